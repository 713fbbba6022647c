//! Clients of S3, Google Cloud Storage and Azure, with the credentials of the environment.

use std::env::{home_dir, var, var_os, vars_os};
use std::path::{Path, PathBuf};
use std::time::Duration;

use object_store::aws::{AmazonS3Builder, AmazonS3ConfigKey};
use object_store::azure::MicrosoftAzureBuilder;
use object_store::gcp::{GoogleCloudStorageBuilder, GoogleConfigKey};
use object_store::{ObjectStore, RetryConfig};
use outrigger_wal::disk::private;

use crate::redact::without_password;

type Result<T> = std::result::Result<T, Box<dyn std::error::Error>>;

/// Time limit of a request. After an outage, all shards send 16 MiB at once over one link.
const TIMEOUT: &str = "5m";

pub(super) fn client(scheme: &str, url: &str) -> Result<Box<dyn ObjectStore>> {
    // This fails if the embedder has chosen a provider, which then stays.
    #[expect(deprecated, reason = "the provider that the cluster's connections use")]
    drop(rustls::crypto::ring::default_provider().install_default());
    // The default would hide an outage from `state` for three minutes.
    let retry = RetryConfig {
        max_retries: 4,
        retry_timeout: Duration::from_secs(10),
        ..RetryConfig::default()
    };
    // The builders share no trait.
    macro_rules! build {
        ($builder:expr, $prefix:literal) => {{
            let mut builder = $builder;
            for (name, endpoint) in endpoints_with_passwords($prefix) {
                if let Ok(key) = name.parse() {
                    builder = builder.with_config(key, without_password(&endpoint));
                }
            }
            let builder = builder.with_config("timeout".parse()?, TIMEOUT);
            Box::new(builder.with_url(url).with_retry(retry).build()?)
        }};
    }
    Ok(match scheme {
        "gs" => build!(google_builder()?, "google_"),
        "az" => build!(MicrosoftAzureBuilder::from_env(), "azure_"),
        _ => build!(s3_builder()?, "aws_"),
    })
}

/// Returns the variables with this prefix whose URL names a user, with their names in lower case.
///
/// The HTTP client sends such a password only to a proxy, but it logs every endpoint as it got it.
fn endpoints_with_passwords(prefix: &str) -> impl Iterator<Item = (String, String)> {
    let all = vars_os().filter_map(|(name, value)| {
        Some((name.to_str()?.to_ascii_lowercase(), value.into_string().ok()?))
    });
    all.filter(move |(name, value)| name.starts_with(prefix) && has_unused_password(name, value))
}

fn has_unused_password(name: &str, value: &str) -> bool {
    value.starts_with("http") && value.contains('@') && !name.contains("proxy")
}

fn check_key(path: &Path) -> Result<()> {
    Ok(private::check_key(path).map_err(|cause| format!("{}: {cause}", path.display()))?)
}

fn google_builder() -> Result<GoogleCloudStorageBuilder> {
    let builder = GoogleCloudStorageBuilder::from_env();
    let named = [GoogleConfigKey::ServiceAccount, GoogleConfigKey::ApplicationCredentials];
    let named = named.iter().find_map(|key| builder.get_config_value(key)).map(PathBuf::from);
    let default = || Some(home_dir()?.join(".config/gcloud/application_default_credentials.json"));
    named.or_else(default).iter().try_for_each(|path| check_key(path))?;
    Ok(builder)
}

/// Adds what the files of the AWS tools say, and the environment does not.
fn s3_builder() -> Result<AmazonS3Builder> {
    let mut builder = AmazonS3Builder::from_env();
    let has_keys = builder.get_config_value(&AmazonS3ConfigKey::AccessKeyId).is_some();
    let profile = var("AWS_PROFILE").unwrap_or_else(|_| "default".to_owned());
    for (variable, name) in
        [("AWS_SHARED_CREDENTIALS_FILE", "credentials"), ("AWS_CONFIG_FILE", "config")]
    {
        let path = var_os(variable)
            .map(PathBuf::from)
            .or_else(|| Some(home_dir()?.join(".aws").join(name)));
        let Some(path) = path else { continue };
        let text = std::fs::read_to_string(&path).unwrap_or_default();
        for (key, value) in profile_entries(&text, &profile) {
            let is_foreign_token = has_keys && key == AmazonS3ConfigKey::Token;
            if builder.get_config_value(&key).is_some() || is_foreign_token {
                continue;
            }
            if key == AmazonS3ConfigKey::SecretAccessKey {
                check_key(&path)?;
            }
            builder = if has_unused_password(key.as_ref(), value) {
                builder.with_config(key, without_password(value))
            } else {
                builder.with_config(key, value)
            };
        }
    }
    // As for those tools, an endpoint with http:// is consent to plaintext.
    Ok(match builder.get_config_value(&AmazonS3ConfigKey::Endpoint) {
        Some(endpoint) if endpoint.starts_with("http://") => builder.with_allow_http(true),
        // The client would panic. The value is not shown, because it may hold a password.
        Some(endpoint) if !endpoint.starts_with("https://") => {
            return Err("the endpoint of S3 must begin with http:// or https://".into());
        }
        _ => builder,
    })
}

fn profile_entries<'a>(
    text: &'a str,
    profile: &str,
) -> impl Iterator<Item = (AmazonS3ConfigKey, &'a str)> {
    let headings = [format!("[{profile}]"), format!("[profile {profile}]")];
    let lines =
        text.lines().map(str::trim).skip_while(move |line| headings.iter().all(|it| it != line));
    let entries = lines
        .skip(1)
        .take_while(|line| !line.starts_with('['))
        .filter_map(|line| line.split_once('='));
    entries.filter_map(|(key, value)| Some((key.trim().parse().ok()?, value.trim())))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_chosen_profile_counts() {
        let text = "[default]\nregion=a\n[profile b]\n# region = x\nregion = b\noutput = json\n[c]\nregion=c";
        assert_eq!(Vec::from_iter(profile_entries(text, "b")), [(AmazonS3ConfigKey::Region, "b")]);
        assert_eq!(profile_entries(text, "d").count(), 0);
    }

    #[test]
    fn a_url_without_credentials_fails_at_its_first_request_only() {
        for (scheme, url) in [("s3", "s3://bucket/a/b"), ("gs", "gs://bucket/a")] {
            client(scheme, url).unwrap();
        }
        client("az", "az://container@account.blob.core.windows.net/a").unwrap();
    }
}
