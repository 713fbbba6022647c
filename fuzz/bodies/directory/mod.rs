//! Interprets arbitrary bytes as a history of a log directory. It runs on a simulated disk and is
//! checked against a model.
//!
//! The events are appends, batches, truncations, recycling, closes, kills, power cuts and failing
//! operations, in any order. Each can be interrupted at any disk operation. After every opening the
//! log must contain a prefix of the appended records, with everything that was acknowledged.
//! Batches must be complete, and records must keep their LSNs. The running log must return the same
//! records. On duplicates of the disk, bits are flipped and files are shortened, lost or mixed up.
//! Recovery must then fail or leave a correct part.
//!
//! The first three bytes are the options of the log. Each further group of three bytes is an event
//! and its two parameters. The simulated disk decides what survives a crash, from a seed in the
//! event.

mod corruption;
mod model;
mod scenario;

use std::time::Duration;

use outrigger_sim::internals::OpKind;
use outrigger_wal::internals::format::max_record_bytes;
use scenario::{Crash, LogScenario};

/// More events only take more time.
const MAX_EVENTS: usize = 300;

/// Runs one history on segments of at most 1 MiB. The sizes in its events shrink with the segments.
pub(crate) fn run(data: &[u8], segment_bytes: u64) {
    let Some((first, rest)) = data.split_first_chunk::<3>() else { return };
    let mut scenario = LogScenario::begin(*first, segment_bytes);
    for event in rest.as_chunks::<3>().0.iter().take(MAX_EVENTS) {
        apply_event(&mut scenario, *event);
    }

    // Every history ends with a close or a crash, followed by an opening.
    scenario.close(0);
    scenario.crash(Crash::Power, 0, 0);
}

fn apply_event(scenario: &mut LogScenario, [kind, first, second]: [u8; 3]) {
    let crash = if first & 1 == 0 { Crash::Kill } else { Crash::Power };
    let segment_bytes = scenario.segment_bytes;
    let max_record = max_record_bytes(segment_bytes) as usize;

    match kind % 32 {
        0..6 => scenario.append(1, (usize::from(first) << (second % 8)).min(max_record)),
        6 => scenario.append(2 + usize::from(first % 5), usize::from(second) * 5),
        7 | 8 => scenario.fill(1 + first % 6, usize::from(second) * max_record / 256),
        9..14 => scenario.step(Duration::from_micros(u64::from(first) * 16 + u64::from(second))),
        14 => drop(scenario.settle()),
        15 => scenario.write_control(),
        16 => scenario.commit(first),
        17 => scenario.recycle_below(first),
        18 => scenario.read_from(first, second),
        19..22 => scenario.crash(crash, first, second),
        22 => scenario.close(second),
        23 => scenario.truncate(first, second),
        24 => scenario.fail(OpKind::Write, first),
        25 => scenario.fail(OpKind::Sync, first),
        26 => scenario.fail(OpKind::Name, first),
        27 => scenario.fail(OpKind::Read, first),
        28 => scenario.limit_free_space(u64::from(first) * segment_bytes / 128),
        29 => scenario.evict(),
        30 => scenario.flip(first, second),
        _ => scenario.mix_up_files(first, second),
    }
}
