//! The parameters of a request, in the encoding of HTML forms.
//!
//! Keys travel here and not in the path, where clients would turn `a/../b` into `b`. The usual
//! parsers accept a stray `%` and replace bytes that are not UTF-8, which also changes a key.

use anyhow::bail;
use bytes::Bytes;

/// Returns the value of each of these parameters. Any other parameter is an error.
pub(super) fn parse<const N: usize>(
    query: &str,
    names: [&str; N],
) -> anyhow::Result<[Option<Bytes>; N]> {
    let mut values = [const { None }; N];
    if query.is_empty() {
        return Ok(values);
    }

    for parameter in query.split('&') {
        let Some((name, value)) = parameter.split_once('=') else {
            bail!("the parameter {parameter:?} has no value; write & as %26");
        };
        let Some((_, slot)) = names.iter().zip(&mut values).find(|(known, _)| **known == name)
        else {
            bail!("unknown parameter {name:?}; expected {}", names.join(" or "));
        };
        let Some(value) = decode(value) else {
            bail!("{name} has a % without two hexadecimal digits; write % as %25");
        };

        if slot.replace(value).is_some() {
            bail!("{name} is given twice");
        }
    }
    Ok(values)
}

pub(super) fn encode(bytes: &[u8]) -> String {
    let mut text = String::new();
    for &byte in bytes {
        if byte.is_ascii_alphanumeric() || b"-._~".contains(&byte) {
            text.push(byte.into());
        } else {
            text.push_str(&format!("%{byte:02X}"));
        }
    }
    text
}

fn decode(text: &str) -> Option<Bytes> {
    let mut decoded = Vec::new();
    let mut bytes = text.bytes();
    while let Some(byte) = bytes.next() {
        decoded.push(match byte {
            b'+' => b' ',
            b'%' => {
                u8::try_from(hex_digit(bytes.next()?)? * 16 + hex_digit(bytes.next()?)?).ok()?
            }
            byte => byte,
        });
    }
    Some(decoded.into())
}

fn hex_digit(byte: u8) -> Option<u32> {
    char::from(byte).to_digit(16)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_byte_of_a_key_survives_its_encoding() {
        let key: Bytes = (0..=u8::MAX).collect();
        assert_eq!(parse(&format!("key={}", encode(&key)), ["key"]).unwrap(), [Some(key)]);
    }
}
