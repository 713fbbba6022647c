//! Changes of a database's schema.
//!
//! A record in the log tells every replica to migrate, so all of them do it between the same two
//! commands. For a local migration the record only makes the work due. [`crate::node_core`] decides
//! when the record is logged, and whose turn it is.

use std::fmt;
use std::path::Path;
use std::time::SystemTime;

use outrigger_replica::{StateStore, StoreError};
use outrigger_wal::Lsn;

use super::entries::{SCHEMA, Schema, commit_with_mark};
use super::{OnDiskStateMachine, OnDiskStore};
use crate::state_machine::ApplyContext;

type Change<M> = dyn for<'a> Fn(&mut <M as OnDiskStateMachine>::Transaction<'a>) -> Result<(), StoreError>
    + Send
    + Sync;

/// One entry of [`OnDiskStateMachine::migrations`].
pub struct Migration<M: OnDiskStateMachine> {
    change: Box<Change<M>>,
    is_local: bool,
}

impl<M: OnDiskStateMachine> Migration<M> {
    /// Creates a migration that every replica runs at the same point of the log. Like a command, it
    /// must be deterministic, and has an [`ApplyContext`].
    ///
    /// The primary first tries it in a transaction that it undoes. If that fails, nothing is logged,
    /// and the group goes on with its schema. Writes wait during the trial and the migration.
    pub fn logged(
        change: impl for<'a> Fn(&mut M::Transaction<'a>) -> Result<(), StoreError>
        + Send
        + Sync
        + 'static,
    ) -> Self {
        Self { change: Box::new(change), is_local: false }
    }

    /// Creates a migration that changes no reply and no fingerprint, such as a new index. The nodes
    /// take turns, and the primary switches over first, so the group keeps serving. No command may
    /// rely on it, but later migrations can.
    pub fn local(
        change: impl for<'a> Fn(&mut M::Transaction<'a>) -> Result<(), StoreError>
        + Send
        + Sync
        + 'static,
    ) -> Self {
        Self { change: Box::new(change), is_local: true }
    }
}

impl<M: OnDiskStateMachine> fmt::Debug for Migration<M> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Migration").field("is_local", &self.is_local).finish_non_exhaustive()
    }
}

/// What a store shows of its schema.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
pub struct SchemaView {
    /// The number of migrations that the log has reached.
    pub version: u32,
    /// Whether a local migration is due.
    pub has_local_work: bool,
    /// Whether the store has applied nothing yet, and so has no schema that a command could use.
    pub is_empty: bool,
    /// The number of the migration that is running, counted from 1.
    pub running: Option<u32>,
    /// The applied LSN at which `open` has last raised the state's version.
    pub converted_at: Option<Lsn>,
}

/// What a node does with the schema of its store. The methods that change something block.
pub trait Migrator: Send + Sync {
    /// Returns the schema, without waiting for a command or a migration.
    fn schema(&self) -> SchemaView;

    /// Tries the next migrations up to `limit` and undoes them. Returns the schema version that the
    /// next record should name, or `None` if no record is due.
    ///
    /// # Errors
    /// A migration or the database has failed. The store is unchanged.
    fn rehearse(&self, limit: u32, time: SystemTime) -> Result<Option<u32>, StoreError>;

    /// Runs the local migrations that are due.
    ///
    /// # Errors
    /// As [`Self::rehearse`].
    fn migrate_locally(&self, time: SystemTime) -> Result<(), StoreError>;
}

/// What [`Migrations::run`] does with local migrations that no logged one follows.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum LocalWork {
    Now,
    Later,
}

pub(crate) struct Migrations<M: OnDiskStateMachine>(Vec<Migration<M>>);

impl<M: OnDiskStateMachine> Migrations<M> {
    pub(crate) fn new() -> Self {
        Self(M::migrations())
    }

    pub(crate) fn count(&self) -> u32 {
        self.0.len().try_into().unwrap_or(u32::MAX)
    }

    /// Refuses a database that a newer release has migrated.
    pub(super) fn check_known(&self, schema: Schema, dir: &Path) -> Result<(), StoreError> {
        let supported = self.count();
        if schema.version > supported {
            let path = dir.to_owned();
            return Err(StoreError::NewerState { path, found: schema.version, supported });
        }
        Ok(())
    }

    /// Returns the migrations after `from` up to `to`, with their numbers.
    fn between(&self, from: u32, to: u32) -> impl Iterator<Item = (u32, &Migration<M>)> {
        (1..=to).zip(&self.0).filter(move |(number, _)| *number > from)
    }

    /// Returns the version up to which one record can go. It ends before a logged migration that
    /// follows a local one, or all replicas would have to do the local work at once.
    fn next_step(&self, from: u32, limit: u32) -> u32 {
        let mut rest = self.between(from, limit).skip_while(|(_, it)| !it.is_local);
        rest.find(|(_, it)| !it.is_local).map_or(limit, |(number, _)| number - 1)
    }

    /// Takes a database from `schema` to the version `to`, and records the result in its entry.
    pub(super) fn run(
        &self,
        transaction: &mut M::Transaction<'_>,
        schema: Schema,
        to: u32,
        local_work: LocalWork,
        context: ApplyContext,
    ) -> Result<Schema, StoreError> {
        let needed = self.between(schema.done, to);
        let needed = needed.filter(|(_, it)| !it.is_local || local_work == LocalWork::Now);
        let done = needed.last().map_or(schema.done, |(number, _)| number);

        for (number, migration) in self.between(schema.done, done) {
            let context = ApplyContext { schema_version: number - 1, ..context };
            let result = StoreError::catch(|| context.scope(|| (migration.change)(transaction)));
            result.map_err(|error| match error {
                StoreError::Other { .. } | StoreError::Panicked(_) => {
                    StoreError::other(format_args!("migration {number} has failed: {error}"))
                }
                error => error,
            })?;
        }

        let migrated = Schema { version: to, done };
        if migrated != Schema::default() {
            M::set_node_entry(transaction, SCHEMA, Some(&migrated.encode()))?;
        }
        Ok(migrated)
    }
}

/// Shows a migration as running until it is dropped.
pub(super) struct Running<'a, M: OnDiskStateMachine>(&'a OnDiskStore<M>);

impl<M: OnDiskStateMachine> Drop for Running<'_, M> {
    fn drop(&mut self) {
        self.0.shown_schema.lock().running = None;
    }
}

impl<M: OnDiskStateMachine> OnDiskStore<M> {
    pub(super) fn show_running(&self, schema: Schema) -> Running<'_, M> {
        self.shown_schema.lock().running = Some(schema.done + 1);
        Running(self)
    }

    /// Returns the schema version before the last logged migration.
    #[cfg(feature = "conformance")]
    pub(crate) fn previous_schema() -> Option<u32> {
        M::migrations().iter().rposition(|migration| !migration.is_local)?.try_into().ok()
    }

    /// Takes an empty store to a schema version outside any log, for tests of a state machine.
    ///
    /// # Errors
    /// A migration has failed.
    pub fn migrate_for_test(&self, to: u32, has_local_work: bool) -> Result<(), StoreError> {
        let local_work = if has_local_work { LocalWork::Now } else { LocalWork::Later };
        self.migrate_outside_log(Some(to), local_work, SystemTime::UNIX_EPOCH)
    }

    fn migrate_outside_log(
        &self,
        to: Option<u32>,
        local_work: LocalWork,
        time: SystemTime,
    ) -> Result<(), StoreError> {
        let mut live = self.live.lock();
        live.check_intact()?;
        let _running = self.show_running(live.schema);

        let to = to.unwrap_or(live.schema.version);
        let context = ApplyContext::new(live.applied, 0, time);
        let mut transaction = self.machine.begin()?;
        let schema = self.migrations.run(&mut transaction, live.schema, to, local_work, context)?;

        commit_with_mark(&*self.machine, transaction, live.applied).inspect_err(|error| {
            // Nobody knows whether a failed commit has taken effect.
            if error.shortage().is_none() {
                live.failed = Some(error.clone());
            }
        })?;
        tracing::info!(up_to = schema.done, "ran local migrations");
        live.schema = schema;
        self.show_schema(&live);
        Ok(())
    }
}

impl<M: OnDiskStateMachine> Migrator for OnDiskStore<M> {
    fn schema(&self) -> SchemaView {
        *self.shown_schema.lock()
    }

    fn rehearse(&self, limit: u32, time: SystemTime) -> Result<Option<u32>, StoreError> {
        let live = self.live.lock();
        live.check_intact()?;
        let schema = live.schema;
        if schema.version >= limit || schema.done < schema.version {
            return Ok(None);
        }

        let local_work = live.local_work();
        let to = match local_work {
            LocalWork::Now => limit,
            LocalWork::Later => self.migrations.next_step(schema.version, limit),
        };

        let _running = self.show_running(schema);
        let context = ApplyContext::new(self.applied(), 0, time);
        self.migrations.run(&mut self.machine.begin()?, schema, to, local_work, context)?;
        Ok(Some(to))
    }

    fn migrate_locally(&self, time: SystemTime) -> Result<(), StoreError> {
        self.migrate_outside_log(None, LocalWork::Now, time)
    }
}
