//! Which hosts are guaranteed to hold an acknowledged commit, given the settings of PostgreSQL's
//! primary.

use std::cmp::Ordering;

use serde::{Deserialize, Serialize};

/// The first two variants allow a failover without loss. The others say why there is no guarantee.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize, thiserror::Error)]
#[serde(rename_all = "snake_case")]
pub(crate) enum CommitGuarantee {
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

impl CommitGuarantee {
    /// Judges `synchronous_standby_names` for a group with the name `own` that knows `servers`
    /// servers, while other standbys with the names in `connected` are streaming.
    pub(crate) fn of(names: &str, own: &str, connected: &[String], servers: usize) -> Self {
        let StandbyNames { needed, names } = StandbyNames::parse(names);
        if names.iter().any(|name| name == "*") {
            return Self::Wildcard;
        }
        if !names.iter().any(|name| name == own) {
            return Self::NotNamed;
        }

        // Count the standbys besides the group that can release a commit. Several connections may
        // share a name, and a standby that is absent may connect at any time.
        let present = connected.iter().filter(|name| names.contains(name)).count();
        let absent = names.iter().filter(|name| *name != own && !connected.contains(name)).count();
        let mut others = present + absent;

        // Servers that share one configuration are all listed in it, but a server cannot be its own
        // standby.
        let primary_names_itself = servers > 1 && names.len() == servers + 1 && absent > 0;
        if primary_names_itself {
            others -= 1;
        }

        match others.cmp(&needed) {
            // Every commit waits for the group.
            Ordering::Less => Self::InGroup,
            // A commit that is released without the group is on every one of the others.
            Ordering::Equal => Self::InGroupOrOnStandby,
            Ordering::Greater => Self::TooManyStandbys,
        }
    }

    /// Returns what is left of this guarantee under a value of `synchronous_commit`.
    pub(crate) fn at_level(self, level: String) -> Self {
        // The group reports log as written only once it is durable, unlike a real standby.
        let is_durable = level == "on" || (level == "remote_write" && self == Self::InGroup);
        if self.is_given() && !is_durable { Self::CommitLevel(level) } else { self }
    }

    /// Judges a standby's own `synchronous_standby_names`. Servers are usually configured alike, so
    /// this is evidence of a change on the primary that no node has seen.
    pub(crate) fn is_denied_by(names: &str, own: &str) -> bool {
        matches!(Self::of(names, own, &[], 0), Self::NotNamed | Self::Wildcard)
    }

    pub(crate) fn is_weaker_than(&self, other: &Self) -> bool {
        other.is_given() && self != other && *self != Self::InGroup
    }

    pub(crate) const fn is_given(&self) -> bool {
        matches!(self, Self::InGroup | Self::InGroupOrOnStandby)
    }
}

/// The value of `synchronous_standby_names`, such as `ANY 1 (b, outrigger)`.
pub(crate) struct StandbyNames {
    /// How many standbys a commit waits for.
    pub(crate) needed: usize,
    /// In lower case, because PostgreSQL ignores case when it compares them.
    pub(crate) names: Vec<String>,
}

impl StandbyNames {
    /// Parses a value whose syntax PostgreSQL has checked. The method is ignored, because `FIRST`
    /// guarantees no more than `ANY`.
    pub(crate) fn parse(text: &str) -> Self {
        let mut needed = 1;
        let mut names = Vec::new();
        let mut word = String::new();
        let mut is_quoted = false;

        for letter in text.to_lowercase().chars().chain([',']) {
            match letter {
                '"' => is_quoted = !is_quoted,
                _ if is_quoted => word.push(letter),
                '(' => {
                    // The word so far is the method and the number, as in `any2`.
                    needed = word.trim_start_matches(char::is_alphabetic).parse().unwrap_or(1);
                    word.clear();
                }
                ',' => names.push(std::mem::take(&mut word)),
                _ if letter == ')' || letter.is_whitespace() => {}
                _ => word.push(letter),
            }
        }

        Self { needed, names }
    }
}
