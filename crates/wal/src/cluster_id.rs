//! Id of a cluster or group, together with its generation.
//!
//! When a cluster has lost its majority, a forced recovery starts a new generation. The generation
//! is part of the id, so every check that keeps two clusters apart also keeps two generations
//! apart.

use std::fmt;
use std::num::ParseIntError;

/// The generation in an id that stands for every generation of its cluster.
const ANY_GENERATION: u64 = u64::MAX;

/// Id of one generation of a cluster or group.
///
/// The low 64 bits name the cluster, and are random. The high 64 bits name the generation: zero for
/// the first one, and then the second in which it started, with a random number. The default value
/// names no cluster.
///
/// ```
/// # use outrigger_wal::ClusterId;
/// let first = ClusterId::first(0xC1);
/// let second = first.next_generation(0x7000_0000, 0xAB);
/// assert!(second.is_later_than(first));
/// assert_eq!(second.first_generation(), first);
/// assert_eq!(second.to_string(), "00000000000000c1-70000000000000ab");
/// ```
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default)]
pub struct ClusterId(pub u128);

impl ClusterId {
    /// Returns the id of a new cluster, from random bits.
    #[must_use]
    pub const fn first(random: u128) -> Self {
        Self(random).first_generation()
    }

    /// Returns the id with which the cluster began. All of its generations have the same one.
    #[doc(hidden)]
    #[must_use]
    pub const fn first_generation(self) -> Self {
        self.with_generation(0)
    }

    /// Returns the id of a generation that is later than this one, whatever the clock says. The
    /// time only orders generations whose survivors did not know of each other.
    #[doc(hidden)]
    #[must_use]
    pub fn next_generation(self, unix_seconds: u64, nonce: u32) -> Self {
        let after_this = (self.generation() >> 32) + 1;
        let started_at = unix_seconds.max(after_this).min(u64::from(u32::MAX - 1));
        self.with_generation(started_at << 32 | u64::from(nonce))
    }

    /// Returns whether this is a later generation of the same cluster.
    #[must_use]
    pub fn is_later_than(self, other: Self) -> bool {
        self.is_same_cluster(other) && self.generation() > other.generation()
    }

    /// Returns whether both ids name generations of one cluster.
    #[must_use]
    pub fn is_same_cluster(self, other: Self) -> bool {
        self.first_generation() == other.first_generation()
    }

    /// Returns the id by which a client asks for this cluster in whichever generation it is.
    #[doc(hidden)]
    #[must_use]
    pub fn any_generation(self) -> Self {
        if self == Self::default() { self } else { self.with_generation(ANY_GENERATION) }
    }

    /// Returns whether a client that asks for this id wants a process of `found`. The default id
    /// asks for any cluster.
    #[doc(hidden)]
    #[must_use]
    pub fn accepts(self, found: Self) -> bool {
        self == Self::default() || self == found || self == found.any_generation()
    }

    const fn generation(self) -> u64 {
        (self.0 >> 64) as u64
    }

    const fn with_generation(self, generation: u64) -> Self {
        Self((generation as u128) << 64 | self.0 & u64::MAX as u128)
    }
}

/// Writes the cluster in hexadecimal, and after a hyphen any generation but the first.
impl fmt::Display for ClusterId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:016x}", self.first_generation().0)?;
        match self.generation() {
            0 | ANY_GENERATION => Ok(()),
            generation => write!(f, "-{generation:016x}"),
        }
    }
}

impl fmt::Debug for ClusterId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

impl std::str::FromStr for ClusterId {
    type Err = ParseIntError;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let (cluster, generation) = text.split_once('-').unwrap_or((text, "0"));
        let cluster = Self(u64::from_str_radix(cluster, 16)?.into());
        Ok(cluster.with_generation(u64::from_str_radix(generation, 16)?))
    }
}

// TOML and JSON have no numbers of 128 bits, so text formats get the hexadecimal form.
#[cfg(feature = "serde")]
impl serde::Serialize for ClusterId {
    fn serialize<S: serde::Serializer>(&self, to: S) -> Result<S::Ok, S::Error> {
        if to.is_human_readable() { to.collect_str(self) } else { self.0.serialize(to) }
    }
}

#[cfg(feature = "serde")]
impl<'de> serde::Deserialize<'de> for ClusterId {
    fn deserialize<D: serde::Deserializer<'de>>(from: D) -> Result<Self, D::Error> {
        if from.is_human_readable() {
            String::deserialize(from)?.parse().map_err(serde::de::Error::custom)
        } else {
            u128::deserialize(from).map(Self)
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_generation_is_later_than_its_parent_although_the_clock_went_back() {
        let parent = ClusterId::first(7).next_generation(2_000, u32::MAX);
        let child = parent.next_generation(1_000, 0);

        assert!(child.is_later_than(parent));
        assert!(!child.is_later_than(ClusterId::first(8)));
        assert_eq!(child.to_string().parse(), Ok(child));
    }

    #[test]
    fn only_a_client_that_asks_for_any_generation_accepts_another_one() {
        let first = ClusterId::first(7);
        let second = first.next_generation(1, 0);

        assert!(!first.accepts(second) && !second.accepts(first));
        assert!(first.any_generation().accepts(second));
        assert!(!first.any_generation().accepts(ClusterId::first(8)));
    }
}
