//! A refused request: the reason is for programs, the text for people.

use std::fmt;

use outrigger_net::codec::{CodecError, FieldReader, FieldWriter};

/// The longest text of a refusal, in bytes; longer ones are cut.
const MAX_TEXT_BYTES: usize = 4096;
const TEXT: &str = "why a request was refused";

/// A refusal; nothing was changed by the request.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Denial {
    /// Decides what the sender does next.
    pub reason: DenialReason,
    /// Says what is wrong, and what to do.
    pub text: String,
}

/// Why a request was refused.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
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

/// Writes a refusal.
pub fn put_denial(put: &mut FieldWriter, denial: &Denial) {
    put.u8(match denial.reason {
        DenialReason::Rejected => 1,
        DenialReason::NotReady => 2,
        DenialReason::StaleEpoch => 3,
        DenialReason::Conflict => 4,
        DenialReason::DataLoss => 5,
        DenialReason::Unclaimed => 6,
    });
    put.truncated_text(TEXT, MAX_TEXT_BYTES, &denial.text);
}

/// Reads a refusal.
pub fn take_denial(take: &mut FieldReader<'_>) -> Result<Denial, CodecError> {
    let reason = match take.u8()? {
        1 => DenialReason::Rejected,
        2 => DenialReason::NotReady,
        3 => DenialReason::StaleEpoch,
        4 => DenialReason::Conflict,
        5 => DenialReason::DataLoss,
        6 => DenialReason::Unclaimed,
        _ => return Err(CodecError::Malformed { what: "an unknown reason of a refusal" }),
    };
    Ok(Denial { reason, text: take.text(TEXT, MAX_TEXT_BYTES)? })
}
