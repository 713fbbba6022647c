//! Keeps the register of the simulated shard where a cluster keeps it: in the production catalog,
//! which survives a restart by its checkpoint and the log after it.

use outrigger_cluster::internals::{Catalog, CatalogState, Change, Record, Ticket};
use outrigger_net::ShardConfig;
use outrigger_net::internals::rpc::Encoding;
use outrigger_replica::internals::{MemorySlots, Rules};
use outrigger_replica::{Register, StateStore as _};
use outrigger_wal::{Record as LogRecord, RecordFlag};

use super::ShardSim;
use super::config_store::{DurableRegister, Swap};
use crate::checker::Verdict;
use crate::world::{CLUSTER, LOG, Plan, SEGMENT_BYTES, SHARD};

impl ShardSim {
    /// Creates a new shard: empty logs, all replicas in sync, no process running.
    #[must_use]
    #[expect(clippy::expect_used, reason = "empty slots in memory are readable")]
    pub fn new(plan: Plan) -> Self {
        let slots = MemorySlots::default();
        let catalog = open_catalog(&slots, plan.rules).expect("an empty catalog");
        let last_ticket = Ticket { epoch: 1, number: 0 };
        Self::with_register(plan, CatalogRegister { catalog, slots, log: Vec::new(), last_ticket })
    }
}

struct CatalogRegister {
    catalog: Catalog,
    slots: MemorySlots,
    /// The records after the last checkpoint.
    log: Vec<LogRecord>,
    last_ticket: Ticket,
}

impl CatalogRegister {
    fn append_and_apply(&mut self, change: Change) -> Verdict {
        self.last_ticket.number += 1;
        let record = Record { ticket: self.last_ticket, at: 0, change };
        let body = record.encode().map_err(|error| error.to_string())?;

        let lsn = self.catalog.applied();
        let end = lsn.saturating_add(body.len() as u64 + 1);
        let record = LogRecord { lsn, end, flag: RecordFlag::Record, body };
        self.log.push(record.clone());
        self.catalog.apply(&[record]).map_err(|error| error.to_string())
    }
}

impl DurableRegister for CatalogRegister {
    fn create_shard(&mut self, config: ShardConfig) -> Verdict {
        self.append_and_apply(Change::CreateCluster { cluster: CLUSTER })?;
        self.append_and_apply(Change::CreateShard {
            shard: SHARD,
            log: LOG,
            segment_bytes: SEGMENT_BYTES,
            config,
        })
    }

    fn read(&self) -> Register {
        let register = self.catalog.read(|state| Some(state.shards.get(&SHARD)?.register.clone()));
        register.unwrap_or_default()
    }

    fn record(&mut self, swap: Swap, _rules: Rules) -> Verdict {
        let Swap { seen, new, proposer, reports } = swap;
        self.append_and_apply(Change::SwapConfig { shard: SHARD, seen, new, proposer, reports })
    }

    fn checkpoint(&mut self) -> Verdict {
        let checkpoint = self.catalog.checkpoint().map_err(|error| error.to_string())?;
        self.log.retain(|record| record.end > checkpoint);
        Ok(())
    }

    fn recover(&mut self, rules: Rules) -> Verdict {
        let before = self.catalog.read(CatalogState::clone);

        self.last_ticket.epoch += 1;
        self.catalog = open_catalog(&self.slots, rules)?;
        self.catalog.apply(&self.log).map_err(|error| error.to_string())?;

        if self.catalog.read(|state| *state != before) {
            return Err("the coordinator lost recorded changes when it restarted".to_owned());
        }
        Ok(())
    }
}

fn open_catalog(slots: &MemorySlots, rules: Rules) -> Result<Catalog, String> {
    Catalog::open(Box::new(slots.clone()), rules).map_err(|error| error.to_string())
}
