//! Hosts, `host:port`, and lists of those.
//!
//! An address stays the text that was written, without the white space around it. Groups and
//! catalogs store and compare that text, so it is never rewritten into a canonical form.

use std::fmt;
use std::net::{IpAddr, Ipv6Addr};

use serde::de::{self, SeqAccess, Visitor};
use serde::{Deserialize, Deserializer};

use crate::error::ValueError;
use crate::format::{Format, read_string};

/// Returns `host:port`, with brackets around an IPv6 address.
#[must_use]
pub fn join_address(host: &str, port: u16) -> String {
    let host = host.trim_matches(['[', ']']);
    if host.contains(':') { format!("[{host}]:{port}") } else { format!("{host}:{port}") }
}

/// Returns the host of `host:port`, without brackets, and the port.
#[must_use]
pub fn split_address(address: &str) -> Option<(&str, u16)> {
    let (host, port) = address.rsplit_once(':')?;
    Some((host.trim_matches(['[', ']']), port.parse().ok()?))
}

/// A host name or an IP address, without a port.
#[derive(Debug)]
pub struct Host;

impl Host {
    /// Parses a host.
    ///
    /// # Errors
    /// The text has another form.
    pub fn parse(text: &str) -> Result<String, ValueError> {
        let host = text.trim().to_owned();
        Self::check(&host)?;
        Ok(host)
    }
}

/// Returns whether a resolver could take a text for a host.
fn is_host(text: &str) -> bool {
    if let Some((ip, zone)) = text.split_once('%') {
        return ip.parse::<Ipv6Addr>().is_ok() && is_label(zone);
    }

    // A resolver reads `10.0.1` as 10.0.0.1, and `010.0.0.1` as 8.0.0.1.
    let is_numeric = text.chars().all(|character| character.is_ascii_digit() || character == '.');
    let name = text.strip_suffix('.').unwrap_or(text);
    text.parse::<IpAddr>().is_ok() || (!is_numeric && name.split('.').all(is_label))
}

fn is_label(text: &str) -> bool {
    !text.is_empty()
        && text.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-_".contains(&byte))
}

impl Format for Host {
    type Value = String;

    fn unit() -> String {
        "host name or IP address".to_owned()
    }

    fn read<'de, D: Deserializer<'de>>(input: D) -> Result<String, D::Error> {
        Ok(read_string(input, "a host name or an IP address")?.trim().to_owned())
    }

    fn check(host: &String) -> Result<(), ValueError> {
        if is_host(host) {
            return Ok(());
        }
        Err(ValueError::new(format_args!(
            "{host:?} is not an address; use a host name or an IP address, without a port"
        )))
    }

    fn show(host: &String) -> String {
        format!("{host:?}")
    }
}

/// `host:port`. The port may be 0, with which a listener takes a free one.
#[derive(Debug)]
pub struct Address;

impl Address {
    /// Parses an address.
    ///
    /// # Errors
    /// The text has another form.
    pub fn parse(text: &str) -> Result<String, ValueError> {
        let address = text.trim().to_owned();
        Self::check(&address)?;
        Ok(address)
    }

    /// Parses an address to connect to.
    ///
    /// # Errors
    /// The text has another form, or port 0.
    pub fn parse_remote(text: &str) -> Result<String, ValueError> {
        let address = Self::parse(text)?;
        if matches!(split_address(&address), Some((_, 0))) {
            return Err(ValueError::new(format_args!("{address:?} cannot be reached at port 0")));
        }
        Ok(address)
    }
}

/// Returns why a text is not `host:port`.
fn fault(address: &str) -> Option<&'static str> {
    let Some((host, port)) = address.rsplit_once(':') else {
        return Some(if address.is_empty() { "it is empty" } else { "it has no port" });
    };
    let in_brackets = host.strip_prefix('[').and_then(|host| host.strip_suffix(']'));

    if address.contains("://") {
        Some("leave out the scheme")
    } else if address.contains([',', ';']) || address.trim().contains(char::is_whitespace) {
        Some("it has a separator or a space, so it may be several addresses")
    } else if port.parse::<u16>().is_err() {
        Some("it does not end with a port, which is a number up to 65535")
    } else if !is_host(in_brackets.unwrap_or(host)) {
        Some("it does not begin with a host name or an IP address")
    } else {
        None
    }
}

impl Format for Address {
    type Value = String;

    fn unit() -> String {
        "host:port".to_owned()
    }

    fn read<'de, D: Deserializer<'de>>(input: D) -> Result<String, D::Error> {
        Ok(read_string(input, "host:port, in quotes")?.trim().to_owned())
    }

    fn check(address: &String) -> Result<(), ValueError> {
        match fault(address) {
            Some(fault) => Err(ValueError::new(format_args!(
                "{address:?} is not host:port, as in \"127.0.0.1:7001\": {fault}"
            ))),
            None => Ok(()),
        }
    }

    fn show(address: &String) -> String {
        format!("{address:?}")
    }
}

/// At least one [`Address`]: a list, or one text with commas.
#[derive(Debug)]
pub struct AddressList;

impl AddressList {
    /// Parses addresses to connect to, which are separated by commas.
    ///
    /// # Errors
    /// One of them is invalid. An empty one is not skipped, because it may stand for a variable that
    /// was not set.
    pub fn parse_remote(text: &str) -> Result<Vec<String>, ValueError> {
        text.split(',').map(Address::parse_remote).collect()
    }
}

impl Format for AddressList {
    type Value = Vec<String>;

    fn unit() -> String {
        "host:port, or a list".to_owned()
    }

    fn read<'de, D: Deserializer<'de>>(input: D) -> Result<Vec<String>, D::Error> {
        let entries = input.deserialize_any(TextOrList)?;
        Ok(entries.iter().map(|entry| entry.trim().to_owned()).collect())
    }

    fn check(addresses: &Vec<String>) -> Result<(), ValueError> {
        if addresses.is_empty() {
            return Err(ValueError::new("no address is given"));
        }
        addresses.iter().try_for_each(Address::check)
    }

    fn show(addresses: &Vec<String>) -> String {
        format!("{addresses:?}")
    }
}

struct TextOrList;

impl<'de> Visitor<'de> for TextOrList {
    type Value = Vec<String>;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("host:port in quotes, or a list of those")
    }

    fn visit_str<E: de::Error>(self, text: &str) -> Result<Vec<String>, E> {
        Ok(text.split(',').map(str::to_owned).collect())
    }

    fn visit_seq<S: SeqAccess<'de>>(self, list: S) -> Result<Vec<String>, S::Error> {
        Vec::deserialize(de::value::SeqAccessDeserializer::new(list))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_ipv6_address_has_brackets_before_its_port() {
        assert_eq!(join_address("fd00::1", 7000), "[fd00::1]:7000");
        assert_eq!(join_address("sdw1", 7000), "sdw1:7000");
        for address in ["[fd00::1]:7000", "fd00::1:7000"] {
            assert_eq!(split_address(address), Some(("fd00::1", 7000)));
        }
    }

    #[test]
    fn an_address_is_kept_as_it_was_written() {
        for address in ["DB_1.example.com.:1", "0.0.0.0:0", "[::]:80", "[fe80::1%eth0]:7000"] {
            assert_eq!(Address::parse(&format!(" {address}\r\n")).unwrap(), address);
        }
        assert_eq!(AddressList::parse_remote("a:1, b:2\u{A0},c:3").unwrap(), ["a:1", "b:2", "c:3"]);
    }

    #[test]
    fn an_address_that_cannot_work_is_refused_with_the_cause() {
        for (text, cause) in [
            ("a:1,", "it is empty"),
            ("a:1,b", "it has no port"),
            ("http://a:1", "leave out the scheme"),
            ("a:1 b:2", "several addresses"),
            ("a:1;b:2", "several addresses"),
            ("a:65536", "does not end with a port"),
            ("a:1/", "does not end with a port"),
            ("[fd00::1]", "does not end with a port"),
            (":1", "does not begin with a host"),
            ("fd00::1", "does not begin with a host"),
            ("10.0.1:7000", "does not begin with a host"),
            ("10.0.0.256:7000", "does not begin with a host"),
            ("ann@a:1", "does not begin with a host"),
            ("${HOST}:1", "does not begin with a host"),
            ("a:0", "port 0"),
        ] {
            let error = AddressList::parse_remote(text).unwrap_err().to_string();
            assert!(error.contains(cause), "{text}: {error}");
        }
    }
}
