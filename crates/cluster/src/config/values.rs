//! Values that several files have: addresses, and lists that also accept a single value.

use serde::{Deserialize, Deserializer};

use super::InvalidValue;

/// Accepts a list of `host:port` that is not empty.
pub(super) fn check_addresses(key: &str, addresses: &[String]) -> Result<(), InvalidValue> {
    if addresses.is_empty() {
        return Err(InvalidValue::new(key, "no address is given"));
    }

    if let Some(address) = addresses.iter().find(|address| port_of(address).is_none()) {
        let cause = format!("{address:?} is not host:port, as in \"127.0.0.1:7001\"");
        return Err(InvalidValue::new(key, cause));
    }
    Ok(())
}

/// Returns the port of `host:port`, or `None` if the address has another form.
pub(super) fn port_of(address: &str) -> Option<u16> {
    let (host, port) = address.rsplit_once(':')?;
    if host.is_empty() { None } else { port.parse().ok() }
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
