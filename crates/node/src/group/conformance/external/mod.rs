//! A conformance test of a state machine that the application owns.
//!
//! The first stage, [`checks`], calls the value's methods itself, in every order that a node may. It
//! needs no node, so it can try many cases and say which method is at fault. The second stage runs
//! the value in a [`Group`].

mod checks;
mod lab;
mod saved_files;
#[cfg(test)]
mod tests;

use std::cell::Cell;
use std::error::Error;
use std::fmt::Debug;
use std::path::Path;

use self::lab::Lab;
use super::Verdict;
use super::failovers::Group;
use crate::{External, ExternalStateMachine, WriteError, WriteOptions};

/// Tests an [`ExternalStateMachine`], above all that restoring into a used value gives the same as
/// restoring into a new one. It blocks for a few seconds, so call it outside async code. It also
/// checks that:
///
/// - `apply` is deterministic, also in a replay
/// - `reset` gives a new value, and only such a value claims to be empty
/// - a snapshot has the whole state as of its `capture`, although commands go on
/// - `restore` leaves the snapshot's files unchanged, and does not need them afterwards
/// - `verify` accepts every snapshot, and fingerprints follow the data alone
/// - three real nodes agree after a failover, a restart and a rebuild
///
/// Values are compared by `observe`, and by their replies to further commands. So the test also
/// finds a stale cache, index or counter, provided that one of your commands reveals it.
///
/// - `dir` is an empty directory, and `peers` are three free loopback addresses.
/// - `open` creates a value as your program does at its start. A value with files of its own keeps
///   them in the given directory, which is empty or was left by an earlier value. About a thousand
///   values are opened, a few at a time.
/// - `commands` should add, change, look up and remove data. About a dozen are enough. They are
///   applied in this order, then again from the first, and at times with gaps. In the
///   [`ApplyContext`], command number `n` has the LSN `n` and a time of `n` seconds after 1970,
///   except on the real nodes.
/// - `observe` returns the replicated data of a value as your readers would see it.
///
/// Needs the feature `conformance`.
///
/// ```
/// # use outrigger_node::{ExternalStateMachine, check_external};
/// fn test<M>(commands: &[M::Command], rows: fn(&M) -> Vec<String>)
/// where
///     M: ExternalStateMachine<Reply = u64> + Default,
/// {
///     let dir = tempfile::tempdir().unwrap();
///     let peers = [7071, 7072, 7073].map(|port| format!("127.0.0.1:{port}"));
///     check_external(|_| M::default(), dir.path(), &peers, commands, rows).unwrap();
/// }
/// ```
///
/// # Errors
/// The first check that the state machine fails, with what to correct, or the error of a node.
///
/// [`ApplyContext`]: crate::ApplyContext
pub fn check_external<M, T>(
    open: impl Fn(&Path) -> M,
    dir: &Path,
    peers: &[String; 3],
    commands: &[M::Command],
    observe: impl Fn(&M) -> T,
) -> Result<(), Box<dyn Error + Send + Sync>>
where
    M: ExternalStateMachine<Reply: PartialEq + Debug>,
    T: PartialEq + Debug,
{
    let lab = Lab::new(&open, dir, commands, &observe);
    lab.check_all()?;
    check_in_group(&lab, peers)
}

fn check_in_group<M, T>(lab: &Lab<'_, M, T>, peers: &[String]) -> Verdict
where
    M: ExternalStateMachine<Reply: PartialEq + Debug>,
    T: PartialEq + Debug,
{
    let open = || Ok((lab.open)(&lab.create_dir()?));
    let mut group = Group::<External<M>, T>::start(&lab.create_dir()?, peers, &open, lab.observe)?;
    let last_number = Cell::new(0);

    group.check_failovers(|group| {
        for index in 0..lab.commands.len() {
            // A restart and a rebuild then need both a snapshot and the log after it.
            if index == lab.commands.len() / 2 {
                for node in group.nodes() {
                    // A node that serves reads has a replica.
                    group.read(node)?;
                    node.blocking().take_snapshot()?;
                }
            }

            last_number.set(last_number.get() + 1);
            write(lab, group, last_number.get())?;
        }
        group.read(&group.nodes()[0])
    })
}

/// Writes a command exactly once, whatever failovers occur.
fn write<M, T>(lab: &Lab<'_, M, T>, group: &Group<'_, External<M>, T>, number: u64) -> Verdict
where
    M: ExternalStateMachine<Reply: PartialEq + Debug>,
    T: PartialEq + Debug,
{
    let once = WriteOptions::new().once(1, number);
    group.wait_for("a write", || {
        let command = match lab.command(number) {
            Ok(command) => command,
            Err(error) => return Some(Err(error)),
        };
        match group.nodes()[0].blocking().write_with(command, once) {
            // An earlier attempt has taken effect, with a command that was made at another time.
            Ok(_) | Err(WriteError::NameReused) => Some(Ok(())),
            Err(WriteError::NotWritten { .. } | WriteError::InDoubt { .. }) => None,
            Err(error) => Some(Err(error.into())),
        }
    })?
}
