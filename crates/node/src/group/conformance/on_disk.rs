//! Tests an embedder's [`OnDiskStateMachine`]: first single databases, and then a group.

use std::cell::Cell;
use std::fmt::Debug;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use outrigger_replica::{FingerprintJob, StateStore};
use outrigger_wal::internals::disk::make_dir;
use outrigger_wal::{Lsn, Record, RecordFlag};

use super::Verdict;
use super::failovers::Group;
use crate::state_machine::entry::Stamp;
use crate::state_machine::{
    OnDisk, OnDiskStateMachine, OnDiskStore, ReplicatedState, ReplyTicket, WriteReply,
};

/// A key that no node uses.
const TEST_KEY: &[u8] = &[0, 255, 0];

/// Tests an implementation of [`OnDiskStateMachine`], in directories below `dir` and with three
/// nodes at the addresses `peers`. Needs the feature `conformance`. The call blocks.
///
/// `options` creates what `open` needs, and `contents` returns all of your data. Give about a dozen
/// `commands`, with some that are refused. The test checks that:
///
/// - a transaction that is dropped, and a command that is refused, leave nothing behind;
/// - replies and data depend neither on how commands share transactions, nor on restarts, nor on
///   local migrations;
/// - a copy has the same data, node entries and fingerprint, and passes `verify`;
/// - no command fails with the schema before the last logged migration, which it meets during an
///   upgrade;
/// - three nodes agree after a failover, a restart and a rebuild.
///
/// It cannot test what `sync` leaves after a power cut.
///
/// # Errors
/// The first rule that the implementation breaks.
pub fn check_on_disk<M: OnDiskStateMachine, T: PartialEq + Debug>(
    options: impl Fn() -> M::Options,
    dir: &Path,
    peers: &[String],
    commands: &[M::Command],
    contents: impl Fn(&M) -> T,
) -> Verdict
where
    M::Reply: PartialEq + Debug,
{
    let lab = Lab::<M, T> {
        options: Arc::new(options()),
        dir,
        commands,
        contents: &contents,
        databases: Cell::new(0),
    };
    lab.check_transactions()?;
    lab.check_determinism()?;
    lab.check_previous_schema()?;

    let options = || Ok(options());
    let mut group = Group::<OnDisk<M>, T>::start(&dir.join("group"), peers, &options, &contents)?;
    group.check_failovers(|group| {
        let node = group.nodes().first().ok_or("no peers were given")?;
        for command in commands {
            let command = OnDisk::<M>::CODEC.copy_through_log(command)?;

            // The nodes must agree whether or not a failover has lost this write.
            node.blocking().write(command).ok();
        }
        group.read(node)
    })
}

struct Lab<'a, M: OnDiskStateMachine, T> {
    options: Arc<M::Options>,
    dir: &'a Path,
    commands: &'a [M::Command],
    contents: &'a dyn Fn(&M) -> T,
    databases: Cell<u32>,
}

impl<M: OnDiskStateMachine, T: PartialEq + Debug> Lab<'_, M, T>
where
    M::Reply: PartialEq + Debug,
{
    fn check_transactions(&self) -> Verdict {
        let store = self.database(OnDisk::<M>::migration_count(), true)?;
        let machine = store.machine();
        let before = machine.node_entries()?;
        let fingerprint_before = fingerprint(&store)?;

        let mut transaction = machine.begin()?;
        M::set_node_entry(&mut transaction, TEST_KEY, Some(b"undone"))?;
        drop(transaction);
        expect(
            "the node's entries after a dropped transaction",
            &machine.node_entries()?,
            &before,
        )?;

        for value in [Some(&b"set"[..]), Some(b""), None] {
            let mut transaction = machine.begin()?;
            M::set_node_entry(&mut transaction, TEST_KEY, value)?;
            machine.commit(transaction)?;

            let found = machine.node_entries()?.remove(TEST_KEY);
            expect("a node entry after its commit", &found.as_deref(), &value)?;
            expect(
                "the fingerprint after a change of a node entry",
                &fingerprint(&store)?,
                &fingerprint_before,
            )?;
        }
        Ok(())
    }

    /// Applies the commands one at a time, each to a copy of the previous database, and then all at
    /// once to databases with and without their local migrations.
    fn check_determinism(&self) -> Verdict {
        let latest = OnDisk::<M>::migration_count();
        let mut store = self.database(latest, true)?;
        let mut replies = Vec::new();

        for index in 0..self.commands.len() {
            let before = (self.contents)(store.machine());
            let fingerprint_before = fingerprint(&store)?;
            replies.extend(self.apply(&store, index..index + 1)?);
            let after = (self.contents)(store.machine());

            if replies.last().is_some_and(M::is_refusal) {
                expect(&format!("the data after command {index} was refused"), &after, &before)?;
            }
            if after != before
                && fingerprint_before.is_some()
                && fingerprint(&store)? == fingerprint_before
            {
                return Err(
                    format!("command {index} changes the data, but not the fingerprint").into()
                );
            }

            let copy = store.copy_through_snapshot(&self.new_dir()?)?;
            expect("the data in a copy", &(self.contents)(copy.machine()), &after)?;
            expect(
                "the node's entries in a copy",
                &copy.machine().node_entries()?,
                &store.machine().node_entries()?,
            )?;
            expect("the fingerprint of a copy", &fingerprint(&copy)?, &fingerprint(&store)?)?;
            store = copy;
        }

        for (has_local_work, how) in
            [(true, "in one transaction"), (false, "before the local migrations")]
        {
            let other = self.database(latest, has_local_work)?;
            let other_replies = self.apply(&other, 0..self.commands.len())?;
            expect(&format!("the replies to commands {how}"), &other_replies, &replies)?;

            let data = (self.contents)(other.machine());
            expect(
                &format!("the data after commands {how}"),
                &data,
                &(self.contents)(store.machine()),
            )?;
            expect(
                &format!("the fingerprint after commands {how}"),
                &fingerprint(&other)?,
                &fingerprint(&store)?,
            )?;
        }
        Ok(())
    }

    fn check_previous_schema(&self) -> Verdict {
        // A new group runs its first migration before any command.
        let Some(previous) = OnDiskStore::<M>::previous_schema().filter(|version| *version > 0)
        else {
            return Ok(());
        };

        let applied = self.apply(&self.database(previous, true)?, 0..self.commands.len());
        applied.map(drop).map_err(|error| {
            format!(
                "a command fails with schema version {previous}, which it meets during an upgrade; \
                 look at `ApplyContext::schema_version` in `apply`: {error}"
            )
            .into()
        })
    }

    fn database(&self, schema_version: u32, has_local_work: bool) -> Verdict<OnDiskStore<M>> {
        let store = OnDiskStore::open(&self.new_dir()?, &self.options)?;
        store.migrate_for_test(schema_version, has_local_work)?;
        Ok(store)
    }

    fn new_dir(&self) -> Verdict<PathBuf> {
        let dir =
            self.dir.join(format!("database-{}", self.databases.replace(self.databases.get() + 1)));
        make_dir(&dir)?;
        Ok(dir)
    }

    /// Applies some of the commands as one run. Each has the same LSN and time in every database.
    fn apply(
        &self,
        store: &OnDiskStore<M>,
        range: std::ops::Range<usize>,
    ) -> Verdict<Vec<M::Reply>> {
        let codec = &OnDisk::<M>::CODEC;
        let mut tickets: Vec<ReplyTicket<M::Reply>> = Vec::new();
        let mut run = Vec::new();

        for (number, command) in (1..).zip(self.commands).take(range.end).skip(range.start) {
            let stamp =
                Stamp::new(1, SystemTime::UNIX_EPOCH + Duration::from_secs(1 << 30 | number));
            let (ticket, body) = OnDisk::<M>::replies(store).record_of(codec, stamp, command)?;
            let lsn = Lsn(number << 12);
            run.push(Record {
                lsn,
                end: lsn.saturating_add(1),
                flag: RecordFlag::Record,
                body: body.into(),
            });
            tickets.push(ticket);
        }
        store.apply(&run)?;

        let replies = tickets.iter_mut().map(|ticket| match ticket.try_take() {
            Some((WriteReply::Reply(reply), _)) => Ok(reply),
            _ => Err("a command has got no reply".into()),
        });
        replies.collect()
    }
}

fn fingerprint(store: &impl StateStore) -> Verdict<Option<u64>> {
    Ok(store.fingerprint()?.map(FingerprintJob::run).transpose()?)
}

fn expect<T: PartialEq + Debug>(what: &str, found: &T, expected: &T) -> Verdict {
    if found == expected {
        return Ok(());
    }
    Err(format!("{what}: expected {expected:?}, but found {found:?}").into())
}
