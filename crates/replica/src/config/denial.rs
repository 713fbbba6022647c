//! A refused request: a typed reason that programs act on, and a message.

use std::fmt;

use serde::{Deserialize, Serialize};

/// A refusal; nothing was changed by the request.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Denial {
    /// Decides what the sender does next.
    pub reason: DenialReason,
    /// Says what is wrong, and what to do.
    pub text: String,
}

/// Why a request was refused.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug, Serialize, Deserialize)]
#[non_exhaustive]
pub enum DenialReason {
    /// The request cannot be carried out as it stands.
    #[default]
    Rejected,
    /// The receiver is not ready yet: the same request may succeed in a moment.
    NotReady,
    /// A coordinator of a higher epoch has taken over (S0).
    StaleEpoch,
    /// The configuration changed between the request and its decision.
    Conflict,
    /// The request might lose committed data, and did not consent to that (S10).
    DataLoss,
    /// The agent belongs to no cluster yet, or was replaced.
    Unclaimed,
    /// The sender's generation was started without the receiver, which waits to be readmitted.
    Superseded,
    /// The request needs a majority of the voters, and too few of them answer.
    NoMajority,
    /// The receiver is fenced by a forced recovery that has not finished.
    Fenced,
}

impl From<String> for Denial {
    fn from(text: String) -> Self {
        Self { reason: DenialReason::Rejected, text }
    }
}

impl From<&str> for Denial {
    fn from(text: &str) -> Self {
        text.to_owned().into()
    }
}

impl fmt::Display for Denial {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.text)
    }
}
