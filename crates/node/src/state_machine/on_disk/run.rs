//! Applies a run of records to a database, in as few transactions as possible.
//!
//! To undo a refused command, the transaction is dropped, and the commands before it are applied
//! again and committed. That needs no savepoints, and costs nothing while no command is refused. No
//! command is applied more than twice.

use outrigger_replica::StoreError;
use outrigger_replica::internals::batches;
use outrigger_wal::{Lsn, Record};

use super::entries::{commit_with_mark, history_of};
use super::store::Live;
use super::{OnDisk, OnDiskStateMachine, OnDiskStore};
use crate::state_machine::entry::{self, MigrationRecord};
use crate::state_machine::{ApplyContext, ReplicatedState};

impl<M: OnDiskStateMachine> OnDiskStore<M> {
    pub(super) fn apply_run(&self, live: &mut Live, run: &[Record]) -> Result<(), StoreError> {
        let new = batches(run, live.applied)?.map(<[Record]>::len).sum::<usize>();
        let mut records = &run[run.len() - new..];

        if live.is_history_ahead && !records.is_empty() {
            let retained_from = live.history.retained_from;
            live.history = history_of(&self.machine.node_entries()?)?;
            live.history.retained_from = retained_from;
            live.is_history_ahead = false;
        }

        while let Some(first) = records.first() {
            let count = match MigrationRecord::decode(&first.body) {
                Some(migration) => self.migrate(live, first, migration).map(|()| 1)?,
                None => self.apply_commands(live, records)?,
            };
            records = &records[count..];
        }
        Ok(())
    }

    /// Commits the commands up to the first refusal or migration, and returns their number.
    fn apply_commands(&self, live: &mut Live, records: &[Record]) -> Result<usize, StoreError> {
        let codec = &OnDisk::<M>::CODEC;
        let schema_version = live.schema.version;
        let commands = records.iter().take_while(|it| MigrationRecord::decode(&it.body).is_none());

        let mut transaction = self.machine.begin()?;
        let mut effective = Vec::new();
        let mut replies = Vec::new();
        let mut is_refused = false;
        for record in commands {
            let (head, reply) = live.history.apply(codec, record, &self.replay_end, |command| {
                let context = ApplyContext { schema_version, ..ApplyContext::current() };
                let reply = context.scope(|| M::apply(&mut transaction, command))?;

                is_refused = M::is_refusal(&reply);
                if !is_refused {
                    effective.push((record, context));
                }
                Ok(reply)
            })?;

            replies.push((head, reply, record.end));
            if is_refused {
                break;
            }
        }

        if is_refused {
            drop(transaction);
            transaction = self.machine.begin()?;
            for (record, context) in effective {
                repeat::<M>(&mut transaction, record, context)?;
            }
        }

        let count = replies.len();
        let end = replies.last().map_or(live.applied, |(_, _, end)| *end);
        self.commit(live, transaction, end)?;
        for (head, reply, _) in replies {
            self.replies.hand_out(&head, end, reply);
        }
        Ok(count)
    }

    fn migrate(
        &self,
        live: &mut Live,
        record: &Record,
        MigrationRecord { stamp, to }: MigrationRecord,
    ) -> Result<(), StoreError> {
        let known = self.migrations.count();
        if to > known {
            let cause = format!(
                "it migrates to schema version {to}, but this program has only {known} migrations"
            );
            return Err(entry::failure(record, &cause));
        }

        let _running = self.show_running(live.schema);
        let local_work = live.local_work();
        let context = live.history.context_of(record, stamp, &self.replay_end);
        let mut transaction = self.machine.begin()?;

        // Two primaries in turn may each have logged the same migration.
        let mut schema = live.schema;
        if to > schema.version {
            schema = entry::attribute_failure(record, || {
                self.migrations.run(&mut transaction, schema, to, local_work, context)
            })?;
        }

        let before = std::mem::replace(&mut live.schema, schema);
        self.commit(live, transaction, record.end).inspect_err(|_| live.schema = before)?;
        if schema.done != before.done {
            tracing::info!(up_to = schema.done, lsn = %record.lsn, "ran migrations");
        }
        Ok(())
    }

    fn commit<'a>(
        &'a self,
        live: &mut Live,
        mut transaction: M::Transaction<'a>,
        end: Lsn,
    ) -> Result<(), StoreError> {
        for (key, value) in live.history.drain_changed() {
            M::set_node_entry(&mut transaction, &key, value.as_deref())?;
        }
        commit_with_mark(&*self.machine, transaction, end)?;

        live.committed = end;
        self.replies.note_skipped(&live.history);
        self.show_schema(live);
        self.set_applied(live, end);
        Ok(())
    }
}

/// Applies a command again, after its first transaction was dropped.
fn repeat<M: OnDiskStateMachine>(
    transaction: &mut M::Transaction<'_>,
    record: &Record,
    context: ApplyContext,
) -> Result<(), StoreError> {
    let (_, command) = entry::decode(&OnDisk::<M>::CODEC, record)?;
    entry::attribute_failure(record, || {
        if M::is_refusal(&context.scope(|| M::apply(transaction, command))?) {
            return Err(StoreError::other(
                "it was refused when it was repeated, so `apply` is not deterministic",
            ));
        }
        Ok(())
    })
}
