//! Value of the voters' register: a configuration, and the voters that own it.

use std::collections::BTreeSet;

use outrigger_net::ShardConfig;
use serde::{Deserialize, Serialize};

use super::list::VoterList;

/// A configuration with its voters. The epoch and the version of the configuration identify the
/// value for good.
#[derive(Clone, PartialEq, Eq, Hash, Debug, Serialize, Deserialize)]
pub struct RegisterValue {
    /// The primary, its epoch and the recorded set.
    pub config: ShardConfig,
    /// The voters that own it.
    pub voters: VoterList,
}

impl RegisterValue {
    /// Returns the first address of every voter and every replica.
    #[must_use]
    pub fn members(&self) -> BTreeSet<String> {
        let replicas = self.config.replicas.iter().map(|replica| replica.addresses.as_slice());
        let all = self.voters.iter().map(|(_, addresses)| addresses).chain(replicas);
        all.filter_map(<[String]>::first).cloned().collect()
    }

    /// Returns the key that orders values: epoch number, then version.
    #[must_use]
    pub const fn order(&self) -> (u64, u64) {
        (self.config.epoch.number, self.config.version.0)
    }

    /// Returns the next value within the epoch, with other voters.
    pub(super) fn with_voters(&self, voters: VoterList) -> Self {
        let version = self.config.version.next();
        Self { config: ShardConfig { version, ..self.config.clone() }, voters }
    }
}
