//! Why commits wait while the group is full, and what the administrator can do about it.

use std::fmt;

use serde::{Deserialize, Serialize};

use super::group_log::Log;
use super::state::{Mode, State};

/// The group has `max_log_bytes` of log that it must not trim, so it receives no more.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) struct CommitWait {
    pub(crate) cause: WaitCause,
    /// The addresses of the listed servers that lack the log. Empty if the archive is the cause.
    pub(crate) standbys: Vec<String>,
    pub(crate) max_log_bytes: u64,
    pub(crate) remedies: Vec<Remedy>,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum WaitCause {
    Archive,
    Standby,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Remedy {
    RepairArchive,
    StartStandby,
    UnlistStandby,
    RaiseLimit,
    ChooseDiscarding,
}

impl CommitWait {
    /// Returns `None` unless the group is full and the primary's commits depend on the group.
    pub(crate) fn of(state: &State) -> Option<Self> {
        let log = state.log.as_ref()?;
        if state.mode != Some(Mode::Protect) || !log.guarantee.is_given() {
            return None;
        }
        Self::of_full(log)
    }

    fn of_full(log: &Log) -> Option<Self> {
        use Remedy::{ChooseDiscarding, RaiseLimit, RepairArchive, StartStandby, UnlistStandby};

        let max_log_bytes = log.exhausted_budget()?;
        let standbys: Vec<String> = log.blocking_standbys().map(str::to_owned).collect();
        let (cause, remedies) = if standbys.is_empty() {
            (WaitCause::Archive, vec![RepairArchive, RaiseLimit])
        } else {
            (WaitCause::Standby, vec![StartStandby, UnlistStandby, RaiseLimit, ChooseDiscarding])
        };
        Some(Self { cause, standbys, max_log_bytes, remedies })
    }
}

impl fmt::Display for CommitWait {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.cause {
            WaitCause::Archive => write!(f, "commits wait for the archive")?,
            WaitCause::Standby => write!(f, "commits wait for {}", self.standbys.join(" and "))?,
        }

        let remedies: Vec<_> = self.remedies.iter().map(|remedy| remedy.advice()).collect();
        write!(
            f,
            ", because the log that is missing there fills the group's {} MiB; {}",
            self.max_log_bytes >> 20,
            remedies.join(", or ")
        )
    }
}

impl WaitCause {
    /// Returns the name that it has in JSON, for the log and the metrics.
    pub(crate) const fn name(self) -> &'static str {
        match self {
            Self::Archive => "archive",
            Self::Standby => "standby",
        }
    }
}

impl Remedy {
    const fn advice(self) -> &'static str {
        match self {
            Self::RepairArchive => "repair the archive",
            Self::StartStandby => "start the standby and let it catch up",
            Self::UnlistStandby => "remove it from `postgresql` on all nodes",
            Self::RaiseLimit => "raise `max_log_bytes`",
            Self::ChooseDiscarding => "give up its log with `when_full = \"discard\"` on all nodes",
        }
    }
}
