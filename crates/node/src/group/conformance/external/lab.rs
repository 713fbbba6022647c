//! Creates values, applies the embedder's commands to them, and compares the outcomes.
//!
//! Commands are numbered from 1, and the embedder's list repeats. A value is *at* `n` if it should
//! have the state after command `n`. The standard for that state is a new value that has applied
//! those commands, and to which nothing else was done.

use std::cell::Cell;
use std::fmt::{self, Debug, Display};
use std::path::{Path, PathBuf};
use std::time::{Duration, UNIX_EPOCH};

use outrigger_replica::StoreError;
use outrigger_wal::Lsn;

use super::saved_files::{SavedFiles, Scratch, create_unsynced_dir};
use crate::group::conformance::{PATIENCE, Verdict};
use crate::{ApplyContext, External, ExternalStateMachine, ReplicatedState};

/// Every pair of positions is tried, so a long list of commands is divided into this many steps.
const MAX_STEPS: usize = 16;

pub(super) struct Lab<'a, M: ExternalStateMachine, T> {
    pub(super) open: &'a dyn Fn(&Path) -> M,
    pub(super) commands: &'a [M::Command],
    pub(super) observe: &'a dyn Fn(&M) -> T,
    /// How long commands may take before they count as blocked.
    pub(super) patience: Duration,
    dir: &'a Path,
    directories: Cell<u64>,
}

/// A value under test.
pub(super) struct Value<M> {
    /// Dropped before its directory.
    pub(super) machine: M,
    pub(super) is_replaying: bool,
    dir: Scratch,
}

/// What has happened to a value before it is restored or reset.
#[derive(Clone, Copy)]
pub(super) enum Past {
    Applied(u64),
    /// An earlier value has applied all commands in the same directory, as before a restart.
    Reopened,
}

/// What can be seen of a value: its data, and then the reply and the data after each of one round of
/// further commands.
pub(super) struct Behavior<R, T> {
    at: u64,
    pub(super) data: T,
    pub(super) steps: Vec<(R, T)>,
}

impl<'a, M, T> Lab<'a, M, T>
where
    M: ExternalStateMachine<Reply: PartialEq + Debug>,
    T: PartialEq + Debug,
{
    pub(super) const fn new(
        open: &'a dyn Fn(&Path) -> M,
        dir: &'a Path,
        commands: &'a [M::Command],
        observe: &'a dyn Fn(&M) -> T,
    ) -> Self {
        Self { open, commands, observe, patience: PATIENCE, dir, directories: Cell::new(0) }
    }

    /// Returns the numbers of the commands after which the checks look, from 0 to the last.
    pub(super) fn positions(&self) -> impl DoubleEndedIterator<Item = u64> + use<M, T> {
        let count = self.commands.len();
        let step = count.div_ceil(MAX_STEPS).max(1);
        (0..count).step_by(step).chain([count]).map(|at| at as u64)
    }

    pub(super) fn pasts(&self) -> impl Iterator<Item = Past> + use<M, T> {
        self.positions().map(Past::Applied).chain([Past::Reopened])
    }

    /// Returns the numbers after which commands go on, once a value with this past is at `at`.
    ///
    /// The next commands might repair a stale cache before any of them looks into it. So a second
    /// round skips ahead to the value's last command, which may be what has filled that cache.
    pub(super) fn starts_after(&self, at: u64, past: Past) -> Vec<u64> {
        let count = self.commands.len() as u64;
        match past {
            Past::Applied(last) if last > at + 1 => vec![at, last - 1],
            Past::Applied(last) if (1..=at).contains(&last) => vec![at, last - 1 + count],
            _ => vec![at],
        }
    }

    pub(super) fn value_at(&self, at: u64) -> Verdict<Value<M>> {
        let value = self.open_in(self.scratch()?);
        for number in 1..=at {
            self.step(&value, number)?;
        }
        Ok(value)
    }

    pub(super) fn value_with(&self, past: Past) -> Verdict<Value<M>> {
        match past {
            Past::Applied(at) => self.value_at(at),
            Past::Reopened => {
                let Value { machine, dir, .. } = self.value_at(self.commands.len() as u64)?;
                drop(machine);
                Ok(self.open_in(dir))
            }
        }
    }

    /// Returns a snapshot from another node, which has exited since.
    pub(super) fn snapshot_at(&self, at: u64) -> Verdict<SavedFiles> {
        self.save(&self.value_at(at)?)?.transfer_to(self.scratch()?)
    }

    pub(super) fn save(&self, value: &Value<M>) -> Verdict<SavedFiles> {
        let dir = self.scratch()?;
        let capture = value.machine.capture(dir.path()).map_err(failed("capture"))?;
        value.save(capture, dir)
    }

    pub(super) fn standard_at(&self, at: u64) -> Verdict<Behavior<M::Reply, T>> {
        self.behavior(&self.value_at(at)?, at)
    }

    /// Applies the round of commands after number `at`.
    pub(super) fn behavior(&self, value: &Value<M>, at: u64) -> Verdict<Behavior<M::Reply, T>> {
        let data = (self.observe)(&value.machine);
        let numbers = (at + 1..).take(self.commands.len());
        let steps = numbers.map(|number| self.step(value, number)).collect::<Verdict<_>>()?;
        Ok(Behavior { at, data, steps })
    }

    /// Applies one round of commands, and fails unless the value behaves as the standard does.
    pub(super) fn expect(
        &self,
        value: &Value<M>,
        standard: &Behavior<M::Reply, T>,
        what: impl Display,
        advice: &str,
    ) -> Verdict {
        let difference = match self.behavior(value, standard.at) {
            Ok(found) => found.difference(standard),
            Err(error) => Some(error.to_string()),
        };
        match difference {
            Some(difference) => Err(format!("{advice}: in {what}, {difference}").into()),
            None => Ok(()),
        }
    }

    /// Applies a command, and reads the data. The read is what fills a cache.
    pub(super) fn step(&self, value: &Value<M>, number: u64) -> Verdict<(M::Reply, T)> {
        let command = self.command(number)?;
        let time = UNIX_EPOCH + Duration::from_secs(number);
        let context = ApplyContext {
            is_replay: value.is_replaying,
            ..ApplyContext::new(Lsn(number), 1, time)
        };

        let reply = context.scope(|| value.machine.apply(command));
        let reply = reply.map_err(|error| format!("command {number} has failed: {error}"))?;
        Ok((reply, (self.observe)(&value.machine)))
    }

    /// Returns a command as a replica decodes it from the log.
    pub(super) fn command(&self, number: u64) -> Verdict<M::Command> {
        let index = usize::try_from(number - 1)? % self.commands.len();
        Ok(External::<M>::CODEC.copy_through_log(&self.commands[index])?)
    }

    pub(super) fn scratch(&self) -> Verdict<Scratch> {
        self.create_dir().map(Scratch)
    }

    pub(super) fn create_dir(&self) -> Verdict<PathBuf> {
        let number = self.directories.replace(self.directories.get() + 1);
        let dir = self.dir.join(number.to_string());
        create_unsynced_dir(&dir)?;
        Ok(dir)
    }

    fn open_in(&self, dir: Scratch) -> Value<M> {
        Value { machine: (self.open)(dir.path()), is_replaying: false, dir }
    }
}

impl<M: ExternalStateMachine> Value<M> {
    /// Completes a snapshot as a node does.
    pub(super) fn save(&self, capture: M::Capture, dir: Scratch) -> Verdict<SavedFiles> {
        self.machine.save(capture, dir.path()).map_err(failed("save"))?;
        self.machine
            .verify(dir.path())
            .map_err(|error| format!("`verify` must accept what `save` has written: {error}"))?;
        SavedFiles::read(dir)
    }

    pub(super) fn restore(&self, snapshot: &SavedFiles) -> Verdict {
        Ok(self.machine.restore(snapshot.dir()).map_err(failed("restore"))?)
    }

    pub(super) fn reset(&self) -> Verdict {
        Ok(self.machine.reset().map_err(failed("reset"))?)
    }

    pub(super) fn is_empty(&self) -> Verdict<bool> {
        Ok(self.machine.is_empty().map_err(failed("is_empty"))?)
    }
}

impl Display for Past {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Applied(0) => f.write_str("a new value"),
            Self::Applied(at) => write!(f, "a value that had applied commands up to number {at}"),
            Self::Reopened => f.write_str("a value that was opened on the files of an earlier one"),
        }
    }
}

impl<R: PartialEq + Debug, T: PartialEq + Debug> Behavior<R, T> {
    fn difference(&self, standard: &Self) -> Option<String> {
        if self.data != standard.data {
            return Some(format!("the data is {:?} instead of {:?}", self.data, standard.data));
        }

        for (number, (found, expected)) in
            (self.at + 1..).zip(self.steps.iter().zip(&standard.steps))
        {
            let (reply, data) = found;
            let (expected_reply, expected_data) = expected;
            if reply != expected_reply {
                return Some(format!(
                    "the reply to command {number} is {reply:?} instead of {expected_reply:?}"
                ));
            }
            if data != expected_data {
                return Some(format!(
                    "the data after command {number} is {data:?} instead of {expected_data:?}"
                ));
            }
        }
        None
    }
}

pub(super) fn failed(method: &'static str) -> impl FnOnce(StoreError) -> String {
    move |error| format!("`{method}` has failed: {error}")
}
