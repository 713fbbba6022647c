//! Recovery of a lost catalog from what agents, instances and voters still hold.
//!
//! A pure function maps the inventory ([`ClusterInventory`]) to a catalog and a list of caveats, or
//! to an error. For each shard it takes the newest configuration that any replica has accepted,
//! with version, epoch and nonce unchanged.
//!
//! Recovery never invents a version, so no version gets a second value. The lost catalog may have
//! recorded a newer one. If no replica learned of that, none acted on it. A replica that did learn
//! of it names a higher version, is refused, and keeps its shard unverified.
//!
//! All shards start unverified (S8). Nothing is recorded for a shard until each of its replicas has
//! reported under the recovered configuration and durably follows the new coordinator. A shard that
//! holds rows is never left out.
//!
//! [`crate::agent`] collects the inventory, [`outrigger_replica::voters`] records the new
//! coordinator, and [`crate::coordinator`] verifies the shards.

mod error;
mod inventory;
mod plan;

pub use error::{CatalogRecoveryError, RecoveryCaveat};
pub use inventory::{ClusterInventory, HostInventory, QuorumState, newest_backup};
pub use plan::{
    CatalogRecoveryPlan, CoordinatorTarget, Force, RecoveredShard, plan_catalog_recovery,
};
