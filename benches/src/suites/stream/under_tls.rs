//! The same stream with TLS, compared with plaintext.

use std::time::Instant;

use outrigger_testkit::Error;

use super::loads::{BULK_BYTES, commit_bytes};
use super::replica_pair::ReplicaPair;
use crate::suites::comparison::compare;
use crate::suites::latency::as_f64;
use crate::suites::row::{Aim, Row};

/// Measures bulk throughput.
pub(super) fn bulk(pair: &ReplicaPair) -> Result<Vec<Row>, Error> {
    let encrypted = pair.under_tls()?;
    let rate = |pair: &ReplicaPair| {
        pair.interrupts.check()?;
        let began = Instant::now();
        commit_bytes(pair, BULK_BYTES)?;
        Ok(as_f64(BULK_BYTES) / 1e6 / began.elapsed().as_secs_f64())
    };

    let mut row = compare(pair.rounds, || rate(&encrypted), || rate(pair))?;
    encrypted.close()?;
    row.raw_method = Some("ours in plaintext".to_owned());
    Ok(vec![row.with_aim("MB/s", Aim::RatioAtLeast(0.6))])
}
