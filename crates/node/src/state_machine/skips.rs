//! Keeps commands from a store: for good those that the group has skipped, and for a while one that
//! has failed.
//!
//! The filter lies between the log and the store, so it serves every kind of state machine.
//! [`crate::node_core`] decides what it lets through.
//!
//! The filter sees every attempt to apply a command, so it also knows whether all of them have
//! failed. A replica's applied LSN cannot show that, because a crash takes it back to a checkpoint.

use std::collections::BTreeSet;
use std::time::{Duration, SystemTime};

use outrigger_replica::StoreError;
use outrigger_wal::{Lsn, Record};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use xxhash_rust::xxh3::xxh3_64;

use super::context::ReplayEnd;

/// The most characters of a command, or of its error, that are kept for an administrator.
const MAX_SHOWN_CHARS: usize = 400;

/// Identifies a command in every generation. After a forced recovery, another one may have its LSN.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
pub struct CommandId {
    /// The end of its record.
    pub end: Lsn,
    /// The XXH3-64 of its record.
    pub digest: u64,
}

impl CommandId {
    fn of(record: &Record) -> Self {
        Self { end: record.end, digest: xxh3_64(&record.body) }
    }
}

/// A command that has failed, as an administrator sees it.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct FailedCommand {
    /// Its identity.
    pub id: CommandId,
    /// The start of its record, by which errors name it.
    pub lsn: Lsn,
    /// When it was written, in microseconds since 1970, if its record can be read.
    pub micros: Option<u64>,
    /// The beginning of its contents.
    pub contents: String,
    /// Why it has failed.
    pub cause: String,
    /// Whether this replica knows that it has never applied the command. Otherwise it may have
    /// acknowledged the write before a restart.
    #[serde(default)]
    pub has_always_failed: bool,
}

impl FailedCommand {
    /// Returns when the command was written.
    #[must_use]
    pub fn time(&self) -> Option<SystemTime> {
        SystemTime::UNIX_EPOCH.checked_add(Duration::from_micros(self.micros?))
    }
}

/// Returns the time and the contents of a record's command.
pub(super) type Describe = fn(&Record) -> (Option<u64>, String);

/// Decides which commands reach a store. The default lets all through.
#[derive(Default, Debug)]
pub struct CommandFilter(Mutex<Rules>);

#[derive(Default, Debug)]
struct Rules {
    skipped: BTreeSet<CommandId>,
    held: Option<CommandId>,
    latest_failure: Option<FailedCommand>,
    /// A command that has failed in all attempts of earlier processes, until this one tries it.
    always_failed: Option<CommandId>,
}

impl CommandFilter {
    pub(crate) fn set(&self, skipped: &BTreeSet<CommandId>, held: Option<CommandId>) {
        let mut rules = self.0.lock();
        rules.skipped.clone_from(skipped);
        rules.held = held;
    }

    pub(crate) fn set_always_failed(&self, command: Option<CommandId>) {
        self.0.lock().always_failed = command;
    }

    pub(crate) fn skipped(&self) -> BTreeSet<CommandId> {
        self.0.lock().skipped.clone()
    }

    pub(crate) fn latest_failure(&self) -> Option<FailedCommand> {
        self.0.lock().latest_failure.clone()
    }

    /// Removes the skipped commands from whole records.
    pub(crate) fn remove_skipped(&self, records: &mut Vec<Record>) {
        let rules = self.0.lock();
        records.retain(|record| !rules.skipped.iter().any(|id| is(record, *id)));
    }

    /// Passes a run of whole records on to `apply`, and notes which command fails.
    pub(super) fn apply(
        &self,
        run: &[Record],
        describe: Describe,
        replay_end: &ReplayEnd,
        apply: impl FnOnce(&[Record]) -> Result<(), StoreError>,
    ) -> Result<(), StoreError> {
        let find = |id: CommandId| {
            let index = run.binary_search_by_key(&id.end, |record| record.end).ok()?;
            run.get(index).filter(|record| is(record, id))
        };

        let mut rules = self.0.lock();
        if let Some(record) = rules.held.and_then(find) {
            return Err(StoreError::Held { lsn: record.lsn });
        }
        let has_skipped = rules.skipped.iter().any(|id| find(*id).is_some());
        let always_failed = rules.always_failed.take_if(|id| find(*id).is_some());
        drop(rules);

        let result = if has_skipped {
            let mut rest = run.to_vec();
            self.remove_skipped(&mut rest);
            apply(&rest)
        } else {
            apply(run)
        };

        if let Err(StoreError::Command { lsn, cause }) = &result
            && let Some(record) = run.iter().find(|record| record.lsn == *lsn)
        {
            let (micros, contents) = describe(record);
            let id = CommandId::of(record);
            let is_first_attempt = !replay_end.covers(record.end);
            self.0.lock().latest_failure = Some(FailedCommand {
                id,
                lsn: *lsn,
                micros,
                contents: shortened(&contents),
                cause: shortened(cause),
                has_always_failed: is_first_attempt || always_failed == Some(id),
            });
        }
        result
    }
}

fn is(record: &Record, id: CommandId) -> bool {
    record.end == id.end && CommandId::of(record) == id
}

fn shortened(text: &str) -> String {
    match text.char_indices().nth(MAX_SHOWN_CHARS) {
        Some((end, _)) => format!("{}...", &text[..end]),
        None => text.to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use outrigger_wal::RecordFlag;

    use super::*;

    fn run() -> [Record; 1] {
        [Record { lsn: Lsn(10), end: Lsn(20), flag: RecordFlag::Record, body: "a".into() }]
    }

    fn describe(_: &Record) -> (Option<u64>, String) {
        (None, String::new())
    }

    /// Lets the command fail on a replica whose replay ends at `replayed`.
    fn has_always_failed(filter: &CommandFilter, replayed: u64) -> bool {
        let replay_end = ReplayEnd::default();
        replay_end.set(Lsn(replayed));
        let fail = |_: &[Record]| Err(StoreError::Command { lsn: Lsn(10), cause: String::new() });
        filter.apply(&run(), describe, &replay_end, fail).unwrap_err();
        filter.latest_failure().unwrap().has_always_failed
    }

    #[test]
    fn a_command_that_fails_in_a_replay_may_have_been_applied_before() {
        assert!(has_always_failed(&CommandFilter::default(), 10));
        assert!(!has_always_failed(&CommandFilter::default(), 20));
    }

    #[test]
    fn the_failures_of_earlier_processes_count_only_until_an_attempt_succeeds() {
        let restarted = || {
            let filter = CommandFilter::default();
            filter.set_always_failed(Some(CommandId::of(&run()[0])));
            filter
        };
        assert!(has_always_failed(&restarted(), 20));

        let corrected = restarted();
        corrected.apply(&run(), describe, &ReplayEnd::default(), |_| Ok(())).unwrap();
        assert!(!has_always_failed(&corrected, 20));
    }
}
