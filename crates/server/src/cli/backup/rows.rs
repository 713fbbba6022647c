//! `outrigger backup get` and `export`: rows of the past, without a cluster.
//!
//! Both restore one content at a time into a temporary directory.

use clap::Args;
use outrigger_archive::{Archive, Inventory, Plan, Target, restore};
use outrigger_cluster::PartitionMap;
use outrigger_kv::{Buckets, row_key, row_range, row_to_json, to_export_line};
use outrigger_replica::KeyRange;

use super::Source;
use crate::Error;
use crate::output::{Lines, print_bytes, print_error, print_json};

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

struct Reader {
    archive: Archive,
    plan: Plan,
    buckets: Buckets,
}

impl PastState {
    fn open(&self, only_shard: Option<i32>) -> Result<Reader, Error> {
        let archive = self.source.open()?;
        let mut inventory = Inventory::for_restore(&archive, self.nearest)?;
        if let Some(warning) = inventory.warning {
            print_error(format_args!("warning: {warning}"));
        }
        if let Some(shard) = only_shard {
            inventory.retain_shard(shard);
        }

        let plan = inventory.plan(&self.to)?;
        if self.nearest {
            print_error(format_args!(
                "the nearest sound state has every commit before {}",
                plan.time
            ));
        } else if matches!(self.to, Target::Time(time) if plan.time < time) {
            print_error(format_args!(
                "warning: rows were moving, so this state is EARLIER than the target; it has every \
                 commit before {}",
                plan.time
            ));
        }

        if !plan.layout.is_key_value {
            return Err(super::not_key_value());
        }
        let map = PartitionMap::of_layout(&plan.layout).ok_or_else(super::not_key_value)?;
        let buckets = Buckets::from_partition_map(&map).map_err(|_| super::not_key_value())?;
        Ok(Reader { archive, plan, buckets })
    }

    pub(super) fn print_row(&self, key: &str) -> Result<(), Error> {
        let reader = self.open(None)?;
        let from = row_key(key.as_bytes());
        let mut found = None;
        let range = KeyRange { to: Some([&*from, &[0]].concat().into()), from };
        reader.read(reader.owner(key.as_bytes()), &range, |_, value| {
            found = Some(value.to_vec());
            Ok(())
        })?;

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

        let mut lines = Lines::new();
        for shard in shards {
            reader.read(shard, &row_range(), |key, value| {
                if self.source.client.json {
                    return lines.json(&row_to_json(key, value));
                }
                lines.text(format_args!("{}", to_export_line(key, value)))
            })?;
        }
        lines.finish()
    }
}

impl Reader {
    fn owner(&self, key: &[u8]) -> i32 {
        self.buckets.shard_of(key).0
    }

    fn read(
        &self,
        shard: i32,
        range: &KeyRange,
        mut take: impl FnMut(&[u8], &[u8]) -> Result<(), Error>,
    ) -> Result<(), Error> {
        let plan = self.plan.shards.iter().find(|plan| plan.shard == shard);
        let plan = plan.ok_or_else(|| Error::Option {
            option: "--content",
            cause: format!("that state has no content {shard}"),
        })?;
        let dir = super::scratch_dir()?;
        let store = restore::into_directory(
            &self.archive,
            plan,
            dir.path(),
            &outrigger_kv::open_store,
            &mut |_| {},
        )?;

        let failed = |error| Error::at(dir.path(), error);
        for pair in store.snapshot(range).map_err(failed)? {
            let (key, value) = pair.map_err(failed)?;
            // During an expansion, a second content may hold a copy.
            if let Some(key) = key.get(1..)
                && self.owner(key) == shard
            {
                take(key, &value)?;
            }
        }
        Ok(())
    }
}
