//! Turns an existing database into the first state of a group.

use std::path::Path;
use std::time::SystemTime;

use outrigger_replica::StoreError;
use outrigger_wal::Lsn;
use outrigger_wal::internals::disk::make_dir;

use super::entries::{SCHEMA, Schema, commit_with_mark, mark_of};
use super::migration::{LocalWork, Migrations};
use super::{OnDiskStateMachine, OnDiskStore};
use crate::state_machine::ApplyContext;
use crate::state_machine::file_snapshot::check_import;

impl<M: OnDiskStateMachine> OnDiskStore<M> {
    /// Copies the database in `from` to `dir`, migrates the copy, and marks it as the state at `at`.
    pub(in crate::state_machine) fn import(
        from: &Path,
        dir: &Path,
        at: Lsn,
        options: &M::Options,
    ) -> Result<(), StoreError> {
        make_dir(dir)?;
        M::copy_import(from, dir)?;
        check_import(dir, |empty| M::open(empty, options).map(drop))?;

        let machine = M::open(dir, options)?;
        let entries = machine.node_entries()?;
        let is_marked = match mark_of(&entries, from, M::STATE_VERSION) {
            // An import replaces all entries, so it is the way to keep the rows of such a database.
            Err(StoreError::UnknownFormat { .. }) => true,
            mark => mark?.is_some(),
        };
        if !entries.is_empty() && !is_marked {
            return Err(StoreError::other(
                "`node_entries` returns entries of the database that no node has written",
            ));
        }

        machine.verify(&mut |_| true).map_err(|error| match error {
            // No replica exists yet that could be rebuilt.
            StoreError::Corrupt { what, .. } => {
                StoreError::other(format_args!("it is corrupt: {what}"))
            }
            error => error,
        })?;

        let migrations = Migrations::<M>::new();
        let schema = if entries.contains_key(SCHEMA) {
            Schema::of(&entries)?
        } else {
            let version = machine.imported_schema_version()?;
            Schema { version, done: version }
        };
        migrations.check_known(schema, from)?;

        // The client sessions of an earlier group name the LSNs of its log.
        let mut transaction = machine.begin()?;
        for key in entries.keys() {
            M::set_node_entry(&mut transaction, key, None)?;
        }

        // The other replicas begin with a copy of the result, so no migration has to be logged.
        let context = ApplyContext::new(at, 0, SystemTime::now());
        let latest = migrations.count();
        migrations.run(&mut transaction, schema, latest, LocalWork::Now, context).map_err(
            |error| {
                StoreError::other(format_args!(
                    "{error}; if the database has had that migration already, say so in \
                     `imported_schema_version`"
                ))
            },
        )?;
        commit_with_mark(&machine, transaction, at)?;
        machine.sync()
    }
}
