//! Where an acknowledged commit is, according to the settings of PostgreSQL's primary.

use serde::{Deserialize, Serialize};

#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize, thiserror::Error)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Promise {
    #[error("every acknowledged commit is in the group")]
    InGroup,
    #[error("every acknowledged commit is in the group or on the standby; take-over needs both")]
    InGroupOrOnStandby,
    #[error("synchronous_standby_names lets several others release a commit")]
    TooManyStandbys,
    #[error("synchronous_standby_names does not name the group")]
    NotNamed,
    #[error("synchronous_standby_names has *, so any receiver can release a commit")]
    Wildcard,
    #[error("synchronous_commit is {0}")]
    CommitLevel(String),
    #[error("the settings could not be read")]
    Unknown,
}

impl Promise {
    /// Judges `synchronous_standby_names` for a group with the name `own` that knows `servers`
    /// servers, while other standbys with the names in `connected` are streaming.
    pub(crate) fn of(names: &str, own: &str, connected: &[String], servers: usize) -> Self {
        let (needed, names) = parse_names(names);
        let present = connected.iter().filter(|name| names.contains(name)).count();
        let absent = names.iter().filter(|name| *name != own && !connected.contains(name)).count();
        // Servers that share one configuration all appear in it, but none is its own standby.
        let names_itself = servers > 1 && names.len() == servers + 1 && absent > 0;
        match present + absent - usize::from(names_itself) {
            _ if names.iter().any(|name| name == "*") => Self::Wildcard,
            _ if names.iter().all(|name| name != own) => Self::NotNamed,
            others if others < needed => Self::InGroup,
            others if others == needed => Self::InGroupOrOnStandby,
            _ => Self::TooManyStandbys,
        }
    }

    pub(crate) const fn is_given(&self) -> bool {
        matches!(self, Self::InGroup | Self::InGroupOrOnStandby)
    }
}

/// Returns how many standbys a commit waits for, and their names. PostgreSQL has checked the
/// syntax, and `FIRST` promises no more than `ANY`.
pub(crate) fn parse_names(text: &str) -> (usize, Vec<String>) {
    let (mut needed, mut names, mut name, mut is_quoted) = (1, Vec::new(), String::new(), false);
    for letter in text.to_lowercase().chars().chain([',']) {
        match letter {
            '"' => is_quoted = !is_quoted,
            _ if is_quoted => name.push(letter),
            '(' => {
                needed = name.trim_start_matches(char::is_alphabetic).parse().unwrap_or(1);
                name.clear();
            }
            ',' => names.push(std::mem::take(&mut name)),
            _ if letter == ')' || letter.is_whitespace() => {}
            _ => name.push(letter),
        }
    }
    (needed, names)
}
