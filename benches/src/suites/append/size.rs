//! Space that a record takes besides its own bytes.

use outrigger_testkit::Error;
use outrigger_wal::internals::format::record_frame_bytes;
use outrigger_wal::{BlockBuilder, LogId, Lsn, RecordFlag, RunningHash, Seal};

use super::fixture::{Fixture, wal_options};
use crate::suites::latency::as_f64;
use crate::suites::row::{Aim, Row};

const RECORD_BYTES: usize = 128;

/// Returns the overhead of a 128-byte record in a block as full as the log makes them, header and
/// padding included.
pub(super) fn overhead(fixture: &Fixture) -> Result<Row, Error> {
    fixture.check()?;
    let full = u64::from(wal_options().log.target_block_bytes);
    let mut block = BlockBuilder::new();
    let mut records = 0;
    while u64::from(block.true_len()) + record_frame_bytes(RECORD_BYTES) <= full {
        block.push(&[b'a'; RECORD_BYTES], RecordFlag::Record);
        records += 1;
    }

    let sealed = block.seal(&Seal {
        log: LogId(1),
        lsn: Lsn(0),
        epoch: 1,
        hash_before: RunningHash::default(),
        durable: Lsn::ZERO,
        commit: Lsn::ZERO,
        sealed_micros: 0,
    });

    let extent = sealed.end().since(sealed.lsn());
    let ours = as_f64(extent) / as_f64(records) - as_f64(RECORD_BYTES as u64);
    let note = format!("{records} records in a block of {extent} bytes");
    Ok(Row { ours, note: Some(note), ..Row::default() }
        .with_aim("bytes per record", Aim::AtMost(4.0)))
}
