//! The checks of a node's configuration that concern more than the form of one value.

use std::collections::BTreeSet;
use std::fmt::Display;

use outrigger_input::{Table, split_address};
use outrigger_replica::SyncLevel;
use outrigger_wal::internals::format::is_segment_bytes;

use super::{MIN_SEGMENT_BYTES, NodeConfig};
use crate::error::Error;
use crate::group::storage::archive;
use crate::identity::check_tls;

impl NodeConfig {
    /// Validates the configuration, and returns the first error that it finds.
    pub(in crate::group) fn check(&self) -> Result<(), Error> {
        self.check_values().map_err(|error| self.invalid(error))?;
        self.check_peers()?;
        self.check_replication()?;
        self.check_segment_bytes()?;
        if self.import.is_some() && self.import_value {
            return Err(self.invalid("a group begins with `import` or `import_value`, not both"));
        }
        if self.import_hash().is_some() && archive::restore_hash(self).is_some() {
            return Err(self.invalid("a group begins with `import` or `restore`, not both"));
        }

        check_tls(self.listen_address(), self.tls.as_ref(), self.plaintext)?;

        // Otherwise an empty node would notice bad archive settings only after joining a group.
        #[cfg(feature = "archive")]
        archive::open(self)?;
        Ok(())
    }

    fn check_peers(&self) -> Result<(), Error> {
        if self.join.is_none() && !self.peers.contains(&self.address) {
            return Err(self.invalid(format!("{} is not one of the peers", self.address)));
        }
        if self.join.is_none() && self.group.is_some() {
            return Err(self.invalid("`group` names the group to join, so it needs `join`"));
        }

        if self.init && self.join.is_some() && self.peers.len() == 1 {
            return Err(self.invalid(
                "with `init` and a single seed, that seed would start a second, empty group after \
                 the loss of its disk; remove `init` and bootstrap the group once with \
                 `Node::init` or `outrigger group init`, or list several seeds",
            ));
        }

        let mut seen = BTreeSet::new();
        for peer in &self.peers {
            let is_repeated = !seen.insert(peer);
            let is_other_node = is_repeated || *peer != self.address;
            if is_other_node && matches!(split_address(peer), Some((_, 0))) {
                return Err(self.invalid(format!(
                    "the peer {peer} cannot be reached, because only a node's own address may have \
                     port 0; bind a listener for each node first, and list their addresses"
                )));
            }
            if is_repeated {
                return Err(self.invalid(format!("{peer} is listed twice among the peers")));
            }
        }

        // Every peer of a new group votes.
        if self.peers.len() > outrigger_replica::internals::voters::MAX_VOTERS {
            return Err(self.invalid(format!("{} peers are too many", self.peers.len())));
        }
        Ok(())
    }

    fn check_replication(&self) -> Result<(), Error> {
        if self.min_in_sync.is_some_and(|count| !matches!(count, 1 | 2)) {
            return Err(self.invalid("`min_in_sync` must be 1 or 2"));
        }
        if self.replicas == Some(0) {
            return Err(self.invalid("a group needs a node that holds the data"));
        }
        if self.join.is_some() && self.sync_level == SyncLevel::Applied {
            let cause =
                "the `sync_level` applied allows at most two replicas, so it rules out `join`";
            return Err(self.invalid(cause));
        }
        if self.sync_level < SyncLevel::Durable {
            return Err(self.invalid("a reply needs the sync level durable or applied"));
        }
        Ok(())
    }

    fn check_segment_bytes(&self) -> Result<(), Error> {
        if !is_segment_bytes(self.segment_bytes) || self.segment_bytes < MIN_SEGMENT_BYTES {
            return Err(self.invalid("`segment_bytes` is no power of two from 4 MiB to 1 GiB"));
        }
        Ok(())
    }

    /// Refuses `init` on a node whose group has started. If the setting could stay, nodes that start
    /// before their volumes are mounted would bootstrap a second, empty group.
    pub(in crate::group) fn check_init(&self, is_member: bool) -> Result<(), Error> {
        if !self.init || !is_member {
            return Ok(());
        }

        let cause = "`init` is set, but this node belongs to a group already";
        Err(Error::config(&self.data_dir, Error::NO_LINE, cause).with_advice(
            "remove `init` or `--init`, which would bootstrap a second, empty group if the nodes \
             ever started without their disks",
        ))
    }

    fn invalid(&self, cause: impl Display) -> Error {
        Error::config(&self.data_dir, Error::NO_LINE, cause)
            .with_advice("correct the configuration of the node")
    }
}
