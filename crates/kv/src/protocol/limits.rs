//! The limits of keys, values and lists, which both the sender and the receiver of a message check.

use outrigger_net::CodecError;

use super::{Answer, Change, MAX_BODY_BYTES, MAX_KEY_BYTES, MAX_ROWS, MAX_VALUE_BYTES, Request};
use crate::buckets::BucketCount;

pub(super) fn check_request(request: &Request) -> Result<(), CodecError> {
    match request {
        Request::Write { changes, .. } | Request::WriteAtLevel { changes, .. } => {
            check_row_count(changes.len())?;
            for change in changes {
                check_key(change.key())?;
                if let Change::Put { value, .. } = change {
                    check_value(value)?;
                }
            }
            Ok(())
        }
        // The page after the longest key starts at that key and a zero byte.
        Request::Scan { from, .. } => check_key(from.strip_suffix(b"\0").unwrap_or(from)),
        Request::Get { key }
        | Request::Read { key, .. }
        | Request::WriteStatus { key: Some(key), .. }
        | Request::Settle { key: Some(key), .. } => check_key(key),
        _ => Ok(()),
    }
}

pub(super) fn check_answer(answer: &Answer) -> Result<(), CodecError> {
    match answer {
        Answer::Value(Some(value)) => check_value(value),
        Answer::Rows(rows) => {
            check_row_count(rows.len())?;
            for (key, value) in rows {
                check_key(key)?;
                check_value(value)?;
            }
            Ok(())
        }
        Answer::BucketOwners(Some(owners)) if BucketCount::new(owners.0.len()).is_none() => {
            Err(CodecError::Malformed { what: "there is not one owner for each bucket" })
        }
        _ => Ok(()),
    }
}

pub(super) const fn check_body(body: &[u8]) -> Result<(), CodecError> {
    check("a message's length", body.len(), MAX_BODY_BYTES)
}

const fn check_key(key: &[u8]) -> Result<(), CodecError> {
    check("a key's length", key.len(), MAX_KEY_BYTES)
}

const fn check_value(value: &[u8]) -> Result<(), CodecError> {
    check("a value's length", value.len(), MAX_VALUE_BYTES)
}

const fn check_row_count(count: usize) -> Result<(), CodecError> {
    check("a row count", count, MAX_ROWS)
}

const fn check(what: &'static str, found: usize, cap: usize) -> Result<(), CodecError> {
    if found > cap { Err(CodecError::TooLong { what, found, cap }) } else { Ok(()) }
}
