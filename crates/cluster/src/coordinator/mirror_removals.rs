//! Requests of primaries to remove a mirror that the coordinator sees as healthy.
//!
//! A primary that sends but does not receive takes its mirrors for lost. Their removal would leave
//! no replica that can replace it. So the request is decided only after the primary has answered a
//! heartbeat request on the same connection. This only protects availability: the catalog
//! decides the request by the same rules, however late it arrives.

use std::collections::BTreeMap;

use bytes::Bytes;
use outrigger_net::internals::rpc::Service;
use outrigger_net::{Message, ShardConfig};
use outrigger_replica::internals::LinkId;
use outrigger_wal::{InstanceId, ShardId};

use super::Coordinator;
use super::detection::heartbeat_request;
use super::event::Action;
use super::messages::SwapRequest;

/// The id of the heartbeat request before a removal. Failure detection uses small ids.
pub(super) const CHECK_OP: u64 = u64::MAX;

/// The last request of each shard that waits for the answer of its sender.
pub(super) type MirrorRemovals = BTreeMap<ShardId, SwapRequest>;

impl Coordinator {
    /// Handles the compare-and-swap request of an instance.
    pub(super) fn request_swap(&mut self, swap: SwapRequest, out: &mut Vec<Action>) {
        let SwapRequest { requester, shard, instance, ref new, .. } = swap;
        let removes_healthy_mirror = self.catalog.config(shard).is_some_and(|config| {
            config.primary == instance
                && self.healthy_mirrors(shard, &config).any(|mirror| !new.is_member(mirror))
        });
        if !removes_healthy_mirror {
            return self.swap_config(swap, out);
        }

        let request = heartbeat_request(instance, shard, 0, &self.catalog);
        let body = Bytes::copy_from_slice(&request.encode());
        let message = Message::Request { op: CHECK_OP, service: Service::Heartbeat, body };
        self.send(requester.link, message, out);
        self.mirror_removals.insert(shard, swap);
    }

    /// Decides the request of a primary that has answered on this connection.
    pub(super) fn primary_answered(&mut self, link: LinkId, shard: ShardId, out: &mut Vec<Action>) {
        if self.mirror_removals.get(&shard).is_some_and(|swap| swap.requester.link == link)
            && let Some(swap) = self.mirror_removals.remove(&shard)
        {
            self.swap_config(swap, out);
        }
    }

    /// Returns whether a removal waits for a primary that has not answered on its open connection.
    pub(super) fn removal_awaits_primary(&self, shard: ShardId) -> bool {
        self.mirror_removals.get(&shard).is_some_and(|swap| {
            self.connections.peer(swap.requester.link).is_some()
                && self.catalog.config(shard).is_some_and(|config| config.version == swap.seen)
        })
    }

    /// Returns the in-sync mirrors that are up and connected.
    pub(super) fn healthy_mirrors(
        &self,
        shard: ShardId,
        config: &ShardConfig,
    ) -> impl Iterator<Item = InstanceId> {
        config.members().filter(move |replica| {
            *replica != config.primary
                && self.detection.is_up(*replica)
                && self.is_reachable(shard, *replica)
        })
    }
}
