//! Removes passwords and tokens from URLs, before a URL reaches a message or another crate's log.

/// Returns a URL without its user and password. It need not be valid: a password may contain any
/// character, so everything up to the last `@` counts.
pub(crate) fn without_password(url: &str) -> String {
    let Some((before, host)) = url.rsplit_once('@') else { return url.to_owned() };
    match before.split_once("://") {
        Some((scheme, _)) => format!("{scheme}://{host}"),
        None => host.to_owned(),
    }
}

/// Returns a URL without its user, password and query, which may hold a token.
pub(crate) fn url(url: &str) -> String {
    without_password(url).split('?').next().unwrap_or_default().to_owned()
}

/// Applies [`url`] to each URL in the message of another crate.
#[cfg(feature = "directory")]
pub(crate) fn message(text: &str) -> String {
    let word = |word: &str| if word.contains("://") { url(word) } else { word.to_owned() };
    text.split(' ').map(word).collect::<Vec<_>>().join(" ")
}

#[cfg(test)]
#[cfg(feature = "directory")]
mod tests {
    #[test]
    fn a_message_keeps_hosts_and_paths_and_loses_secrets() {
        assert_eq!(
            super::message("GET http://a:b/@c@host:1/x?sig=d failed for me@here (https://e:f@g/y)"),
            "GET http://host:1/x failed for me@here (https://g/y)"
        );
    }
}
