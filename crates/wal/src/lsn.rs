//! Log positions, epochs and ids: the newtypes that all crates share.
//!
//! The arithmetic of an [`Lsn`] never wraps. Two [`Epoch`]s are equal only if number *and* nonce
//! are equal. [`crate::format`] defines how these types are stored.

use std::fmt;
use std::time::Duration;

/// Alignment of every block start: 4096 bytes, a constant of the format.
pub const PAGE_BYTES: u64 = PAGE as u64;

/// [`PAGE_BYTES`] as a length in memory.
pub(crate) const PAGE: usize = 4096;

/// Log sequence number: a byte position in the log of one shard.
///
/// ```
/// # use outrigger_wal::Lsn;
/// assert_eq!(Lsn(4097).page_up(), Some(Lsn(8192)));
/// assert_eq!(Lsn(255).to_string(), "0/FF");
/// ```
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
pub struct Lsn(pub u64);

impl Lsn {
    /// Start of every log.
    pub const ZERO: Self = Self(0);

    /// Returns the position `bytes` further on, or `None` past the last possible LSN.
    #[must_use]
    pub const fn checked_add(self, bytes: u64) -> Option<Self> {
        match self.0.checked_add(bytes) {
            Some(at) => Some(Self(at)),
            None => None,
        }
    }

    /// Returns the position `bytes` further on, or the last possible LSN.
    #[must_use]
    pub const fn saturating_add(self, bytes: u64) -> Self {
        Self(self.0.saturating_add(bytes))
    }

    /// Returns the number of bytes from `earlier` to this position, or 0 if `earlier` is after it.
    #[must_use]
    pub const fn since(self, earlier: Self) -> u64 {
        self.0.saturating_sub(earlier.0)
    }

    /// Returns the first page boundary at or after this position, or `None` past the last possible
    /// LSN.
    #[doc(hidden)]
    #[must_use]
    pub const fn page_up(self) -> Option<Self> {
        match self.0.checked_next_multiple_of(PAGE_BYTES) {
            Some(at) => Some(Self(at)),
            None => None,
        }
    }

    /// Returns whether a block may start here.
    #[doc(hidden)]
    #[must_use]
    pub const fn is_aligned(self) -> bool {
        self.0.is_multiple_of(PAGE_BYTES)
    }
}

impl From<u64> for Lsn {
    fn from(bytes: u64) -> Self {
        Self(bytes)
    }
}

impl fmt::Display for Lsn {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:X}/{:X}", self.0 >> 32, self.0 & 0xFFFF_FFFF)
    }
}

impl fmt::Debug for Lsn {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

/// The error for text that cannot be parsed as an [`Lsn`].
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
#[error("give an integer, or X/Y in hexadecimal")]
pub struct InvalidLsn;

/// Reads a plain integer, or two hexadecimal numbers X/Y as they are printed.
impl std::str::FromStr for Lsn {
    type Err = InvalidLsn;

    fn from_str(text: &str) -> Result<Self, InvalidLsn> {
        match text.split_once('/') {
            Some((high, low)) => Ok(Self(parse_half(high)? << 32 | parse_half(low)?)),
            None => text.parse().map(Self).map_err(|_| InvalidLsn),
        }
    }
}

fn parse_half(hex: &str) -> Result<u64, InvalidLsn> {
    // `from_str_radix` would also accept a sign.
    if !hex.bytes().all(|byte| byte.is_ascii_hexdigit()) {
        return Err(InvalidLsn);
    }
    u32::from_str_radix(hex, 16).map(u64::from).map_err(|_| InvalidLsn)
}

/// Term of one primary, comparable to a term in Raft.
///
/// The number strictly increases along a log. The random nonce tells two epochs apart if two
/// primaries chose the same number without knowing of each other.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Default)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
pub struct Epoch {
    /// Strictly increases along a log; 0 stands for a log before its first epoch.
    pub number: u64,
    /// Random. Equal numbers with different nonces are different epochs.
    pub nonce: u128,
}

impl Epoch {
    /// State of a log before its first epoch.
    pub const NONE: Self = Self { number: 0, nonce: 0 };
}

impl fmt::Display for Epoch {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}-{:08x}", self.number, self.nonce >> 96)
    }
}

impl fmt::Debug for Epoch {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

macro_rules! id128 {
    ($(#[$doc:meta])* $name:ident) => {
        $(#[$doc])*
        #[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default)]
        pub struct $name(pub u128);

        impl fmt::Display for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                write!(f, "{:032x}", self.0)
            }
        }

        impl fmt::Debug for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                fmt::Display::fmt(self, f)
            }
        }

        impl std::str::FromStr for $name {
            type Err = std::num::ParseIntError;

            fn from_str(text: &str) -> Result<Self, Self::Err> {
                u128::from_str_radix(text, 16).map(Self)
            }
        }

        // TOML and JSON have no numbers of 128 bits, so text formats get the hexadecimal form.
        #[cfg(feature = "serde")]
        impl serde::Serialize for $name {
            fn serialize<S: serde::Serializer>(&self, to: S) -> Result<S::Ok, S::Error> {
                if to.is_human_readable() { to.collect_str(self) } else { self.0.serialize(to) }
            }
        }

        #[cfg(feature = "serde")]
        impl<'de> serde::Deserialize<'de> for $name {
            fn deserialize<D: serde::Deserializer<'de>>(from: D) -> Result<Self, D::Error> {
                if from.is_human_readable() {
                    String::deserialize(from)?.parse().map_err(serde::de::Error::custom)
                } else {
                    u128::deserialize(from).map(Self)
                }
            }
        }
    };
}

id128!(
    /// Random id of the log of one shard. It is the same on all replicas and never reused.
    LogId
);
id128!(
    /// Id of one instance: the process that serves one replica of one shard.
    InstanceId
);

impl InstanceId {
    /// The instance that seals all blocks of a standalone log.
    pub(crate) const STANDALONE: Self = Self(0);
}

/// Running hash of a log up to a block boundary. Equal hashes mean equal logs up to there.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Default)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
pub struct RunningHash(pub u128);

impl fmt::Display for RunningHash {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:032x}", self.0)
    }
}

impl fmt::Debug for RunningHash {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

/// Id of one shard of the cluster's data: 0, 1, and so on. -1 is the coordinator's catalog.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
pub struct ShardId(pub i32);

impl fmt::Display for ShardId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", self.0)
    }
}

impl fmt::Debug for ShardId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

/// A moment in microseconds, on the clock that drives the state machine. Only differences are
/// meaningful.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default, Debug)]
pub struct Micros(pub u64);

impl Micros {
    /// Returns the moment at which the clock has run for `elapsed`.
    #[doc(hidden)]
    #[must_use]
    pub const fn from_elapsed(elapsed: Duration) -> Self {
        let whole_seconds = elapsed.as_secs().saturating_mul(1_000_000);
        Self(whole_seconds.saturating_add(elapsed.subsec_micros() as u64))
    }

    /// Returns the moment that is `span` later, or the last moment of the clock.
    ///
    /// A fraction of a microsecond is rounded up, so that [`Self::since`] has reached `span` at this
    /// deadline. Otherwise a step function would be woken again and again with nothing to do.
    #[doc(hidden)]
    #[must_use]
    pub const fn plus(self, span: Duration) -> Self {
        let rounded_up = span.saturating_add(Duration::from_nanos(999));
        Self(self.0.saturating_add(Self::from_elapsed(rounded_up).0))
    }

    /// Returns the time since `earlier`, which is zero if `earlier` is later.
    #[must_use]
    pub const fn since(self, earlier: Self) -> Duration {
        Duration::from_micros(self.0.saturating_sub(earlier.0))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_span_has_passed_at_its_deadline_and_not_before() {
        let start = Micros(7);
        for nanos in [1, 999, 1_000, 1_001, 333_333_333] {
            let span = Duration::from_nanos(nanos);
            let deadline = start.plus(span);

            assert!(deadline.since(start) >= span, "{span:?}");
            assert!(Micros(deadline.0 - 1).since(start) < span, "{span:?}");
        }
        assert_eq!(start.plus(Duration::MAX), Micros(u64::MAX));
    }

    #[test]
    fn an_lsn_is_parsed_as_printed_and_as_an_integer() {
        for at in [0, 4096, 1 << 32, u64::MAX] {
            assert_eq!(at.to_string().parse(), Ok(Lsn(at)));
            assert_eq!(Lsn(at).to_string().parse(), Ok(Lsn(at)));
        }
        for bad in ["", "/", "x", "-1", "1/", "0/100000000", "+1/+1", "18446744073709551616"] {
            assert_eq!(bad.parse::<Lsn>(), Err(InvalidLsn), "{bad}");
        }
    }
}
