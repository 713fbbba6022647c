//! Values that several files have: addresses, ranges, and lists that accept a single value.

use serde::{Deserialize, Deserializer};

/// Accepts `host:port`.
pub(super) fn check_address(
    key: &'static str,
    address: &str,
) -> Result<(), (&'static str, String)> {
    let port = address.rsplit_once(':').filter(|(host, _)| !host.is_empty());
    match port.map(|(_, port)| port.parse::<u16>()) {
        Some(Ok(_)) => Ok(()),
        _ => Err((key, format!("{address:?} is not host:port, as in \"127.0.0.1:7001\""))),
    }
}

/// Accepts a list of `host:port` that is not empty.
pub(super) fn check_addresses(
    key: &'static str,
    addresses: &[String],
) -> Result<(), (&'static str, String)> {
    if addresses.is_empty() {
        return Err((key, "no address is given".to_owned()));
    }
    addresses.iter().try_for_each(|address| check_address(key, address))
}

/// Accepts a value between `min` and `max`.
pub(super) fn check_range(
    key: &'static str,
    found: u64,
    min: u64,
    max: u64,
) -> Result<(), (&'static str, String)> {
    if (min..=max).contains(&found) {
        Ok(())
    } else {
        Err((key, format!("{found} is not between {min} and {max}")))
    }
}

#[derive(Deserialize)]
#[serde(untagged)]
enum OneOrMore {
    One(String),
    More(Vec<String>),
}

impl From<OneOrMore> for Vec<String> {
    fn from(found: OneOrMore) -> Self {
        match found {
            OneOrMore::One(value) => vec![value],
            OneOrMore::More(values) => values,
        }
    }
}

/// Deserializes one value or a list.
pub(super) fn one_or_more<'de, D: Deserializer<'de>>(
    deserializer: D,
) -> Result<Vec<String>, D::Error> {
    OneOrMore::deserialize(deserializer).map(Vec::from)
}
