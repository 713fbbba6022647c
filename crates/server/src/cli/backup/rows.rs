//! `outrigger backup get` and `export`: rows of the past, without a cluster.
//!
//! Both restore one content at a time into a temporary directory.

use std::path::Path;
use std::sync::Arc;

use clap::Args;
use outrigger_archive::Target;
use outrigger_archive::internals::{Archive, Inventory, Plan, restore};
use outrigger_cluster::internals::PartitionMap;
use outrigger_kv::internals::{Buckets, LsmOptions, LsmStore, Rows, reconcile, row_to_json};
use outrigger_replica::StoreError;

use super::Source;
use crate::Error;
use crate::output::{self, Lines, print_bytes, print_error, print_json};
use crate::scratch::scratch_dir;

#[derive(Debug, Args)]
pub(in crate::cli) struct PastState {
    /// A restore point, a time with its zone (2026-03-01T09:30:00Z), or `latest`
    #[arg(long, value_name = "NAME|TIME|latest", default_value_t)]
    to: Target,
    /// Verify the archive first; if it lacks the target or is corrupt, take the newest sound state
    /// before it
    #[arg(long)]
    nearest: bool,
    #[command(flatten)]
    source: Source,
}

/// An archive, and how to restore the chosen state from it.
struct Reader {
    archive: Archive,
    plan: Plan,
    /// Which shard owned which keys in that state.
    buckets: Buckets,
}

impl PastState {
    fn open(&self, only_shard: Option<i32>) -> Result<Reader, Error> {
        let archive = self.source.open()?;
        let mut inventory = Inventory::for_restore(&archive, self.nearest)?;
        if let Some(warning) = inventory.warning {
            print_error(format_args!("warning: {warning}"));
        }
        inventory.reconcile_with(reconcile);

        let plan = match only_shard {
            Some(shard) => self.plan_one(inventory, shard)?,
            None => inventory.plan(&self.to)?,
        };
        self.warn_if_earlier(&plan);

        if !plan.layout.is_key_value {
            return Err(super::not_key_value());
        }
        let map = PartitionMap::of_layout(&plan.layout).ok_or_else(super::not_key_value)?;
        let buckets = Buckets::from_partition_map(&map).map_err(|_| super::not_key_value())?;
        Ok(Reader { archive, plan, buckets })
    }

    /// Plans the restore of one shard, whatever the archive lacks of the others.
    fn plan_one(&self, mut inventory: Inventory, shard: i32) -> Result<Plan, Error> {
        if self.to == Target::Latest && inventory.is_expanding() {
            // Only all logs together show which shard has the last version of a moving row.
            if !self.nearest
                && let Ok(plan) = inventory.plan(&self.to)
                && plan.layout.shards.contains(&shard)
            {
                return Ok(plan);
            }

            print_error(format_args!(
                "warning: content {shard} is read by itself during an expansion, so rows that \
                 were moving may be missing or outdated"
            ));
        }

        inventory.retain_shard(shard)?;
        Ok(inventory.plan(&self.to)?)
    }

    /// Says which state is read, if it need not be the one that was asked for.
    fn warn_if_earlier(&self, plan: &Plan) {
        if self.nearest {
            print_error(format_args!(
                "the nearest sound state has every commit before {}",
                plan.time
            ));
        } else if matches!(self.to, Target::Time(time) if plan.time < time) {
            print_error(format_args!(
                "warning: an expansion was moving rows, so this state is EARLIER than the target; \
                 it has every commit before {}",
                plan.time
            ));
        }
    }

    pub(super) fn print_row(&self, key: &str) -> Result<(), Error> {
        let reader = self.open(None)?;
        let dir = scratch_dir()?;
        let store = reader.restore(reader.owner(key.as_bytes()), dir.path())?;
        let found = store.get(key.as_bytes()).map_err(|error| Error::at(dir.path(), error))?;

        let Some(value) = found else {
            return Err(Error::Partial(format!("no row {key:?} at {}", self.to)));
        };
        if self.source.client.json {
            print_json(&row_to_json(key.as_bytes(), &value))
        } else {
            print_bytes(&[&*value, b"\n"].concat())
        }
    }

    pub(super) fn export(&self, shard: Option<i32>) -> Result<(), Error> {
        let reader = self.open(shard)?;
        let shards = match shard {
            Some(shard) => [shard].into(),
            None => reader.plan.layout.shards.clone(),
        };

        let is_alone = reader.plan.shards.len() == 1;

        let mut lines = Lines::new();
        for shard in shards {
            let dir = scratch_dir()?;
            let store = reader.restore(shard, dir.path())?;

            for row in store.rows() {
                let (key, value) = row.map_err(|error| Error::at(dir.path(), error))?;
                // During an expansion, a second content may hold a copy. A content that is read by
                // itself may have acquired rows since the last recorded map.
                let is_served = is_alone && store.bucket_ownership().may_read(&key).is_some();
                if reader.owner(&key) != shard && !is_served {
                    continue;
                }

                lines.row(&key, &value, self.source.client.json)?;
                if output::has_failed() {
                    return Ok(());
                }
            }
        }
        lines.finish()
    }
}

fn open_store(dir: &Path) -> Result<Arc<LsmStore>, StoreError> {
    LsmStore::open(dir, LsmOptions::default()).map(Arc::new)
}

impl Reader {
    fn owner(&self, key: &[u8]) -> i32 {
        self.buckets.shard_of(key).0
    }

    fn restore(&self, shard: i32, dir: &Path) -> Result<Arc<LsmStore>, Error> {
        let plan = self.plan.shards.iter().find(|plan| plan.shard == shard);
        let plan = plan.ok_or_else(|| Error::Option {
            option: "--content",
            cause: format!("that state has no content {shard}"),
        })?;

        Ok(restore::into_directory(&self.archive, plan, dir, &open_store, &mut |_| {})?)
    }
}
