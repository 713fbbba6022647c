//! Switchover: how long writers wait while a primary and its mirror switch roles, in a cluster on
//! this host.

use outrigger_testkit::Error;

use super::replica_pair::ReplicaPair;
use crate::suites::comparison::median;
use crate::suites::failover::switchover_pauses;
use crate::suites::row::{Aim, Row};

/// Switchovers per round. Two writers measure each.
const SWITCHOVERS_PER_ROUND: u32 = 3;

/// Returns the median pause, and the longest.
pub(super) fn pauses(pair: &ReplicaPair) -> Result<Vec<Row>, Error> {
    let (pauses, failed) =
        switchover_pauses(pair.home(), pair.rounds * SWITCHOVERS_PER_ROUND, &pair.interrupts)?;
    let longest = pauses.iter().copied().fold(0.0, f64::max);
    let note = format!("{} pauses, {failed} requests failed", pauses.len());
    let row = |ours| Row { ours, note: Some(note.clone()), ..Row::default() };
    Ok(vec![
        row(median(pauses)).with_aim("ms", Aim::AtMost(20.0)),
        row(longest).with_aim("ms", Aim::AtMost(60.0)),
    ])
}
