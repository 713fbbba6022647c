//! The log lines for the events of a replica.

use outrigger_wal::{InstanceId, ShardId};
use tracing::field::display;
use tracing::{error, info, warn};

use crate::core::{Event, ReplicaCore};

/// Writes events in the terms of their reader. The administrator of a group knows no shards, and
/// knows the nodes by their addresses.
pub(super) struct EventLog<'a> {
    shard: ShardId,
    core: &'a ReplicaCore,
}

impl<'a> EventLog<'a> {
    pub(super) const fn new(shard: ShardId, core: &'a ReplicaCore) -> Self {
        Self { shard, core }
    }

    fn name(&self, instance: InstanceId) -> String {
        let config = self.core.config().filter(|_| self.core.is_in_group());
        let address = config.and_then(|config| config.replica(instance)?.addresses.first());
        address.cloned().unwrap_or_else(|| instance.to_string())
    }

    pub(super) fn write(&self, event: &Event, has_switched_over: impl FnOnce() -> bool) {
        let shard = (!self.core.is_in_group()).then(|| display(self.shard));
        let name = |instance: &InstanceId| display(self.name(*instance));

        match event {
            Event::BecamePrimary { epoch, from, .. } => {
                info!(shard, %epoch, %from, "this replica is the primary");
            }
            Event::Serving { epoch } => info!(shard, %epoch, "this primary serves"),
            Event::SwitchedOver { epoch, at, to } => {
                info!(shard, %epoch, %at, to = name(to), "this primary has switched over to a mirror");
            }
            Event::SteppedDown { epoch, sealed, reason } => {
                if has_switched_over() {
                    info!(
                        shard, %epoch, %sealed, reason,
                        "this primary has stepped down with all of its writes committed"
                    );
                } else {
                    warn!(
                        shard, %epoch, %sealed, reason,
                        "this primary has stepped down; any uncommitted writes are in doubt"
                    );
                }
            }
            Event::ForcedStepDown { epoch, at } => warn!(
                shard, %epoch, %at,
                "an administrator has promoted another replica by force; commits that it lacks are lost"
            ),
            Event::ElectionFailed { epoch, reason } => {
                warn!(shard, %epoch, reason, "this replica cannot become the primary");
            }
            Event::Failed { text, .. } => {
                error!(shard, %text, "this replica has failed and no longer serves");
            }
            Event::JoinedInSync { replica, from, to, shipped_bytes, .. } => info!(
                shard, replica = name(replica), %from, %to, shipped_bytes,
                "a replica joined the in-sync set"
            ),
            Event::LeftInSync { replica } => {
                info!(shard, replica = name(replica), "a replica left the in-sync set");
            }
            Event::Rerouted { replica } => info!(
                shard,
                replica = name(replica),
                "the stream to a replica continues at another address"
            ),
            Event::SlotDropped { replica, needs, limit } => warn!(
                shard, replica = name(replica), %needs, %limit,
                advice = "if the replica does not return before that log is recycled, it will need \
                          a rebuild",
                "the log that a replica lacks is no longer retained"
            ),
            Event::WritesPaused { replica, limit } => error!(
                shard, replica = name(replica), %limit,
                advice = "bring the replica back, or remove it from the configuration",
                "writes are paused because a replica is too far behind"
            ),
            // In a group, that replica's node fetches the state by itself, and says so.
            Event::NeedsBaseBackup { text, .. } if self.core.is_in_group() => {
                tracing::debug!(%text, "a replica needs a base backup");
            }
            Event::NeedsBaseBackup { text, .. } => {
                warn!(shard, %text, "a replica needs a base backup")
            }
            Event::ReplicaLost { replica, end } => warn!(
                shard, replica = name(replica), %end,
                "a replica has lost log that was durable, and gets it again; check whether its disk \
                 was rolled back, or ignores syncs"
            ),
            Event::LogTruncated(saved) => warn!(
                shard, from = %saved.from, to = %saved.to, file = saved.file.map(|file| file.name()),
                "truncated the log at the divergence point; the removed bytes were saved"
            ),
            Event::BelowDurableFloor { end, floor } => warn!(
                shard, %end, %floor,
                "this replica has lost log that was durable, so it cannot be the primary without the \
                 logs of other members; start them"
            ),
            Event::CorruptLog { at, text } => {
                info!(shard, %at, %text, "a block of the log is corrupt")
            }
            Event::LogRepaired { from, to, received_bytes } => {
                info!(shard, %from, %to, received_bytes, "a part of the log was repaired");
            }
            Event::InvalidAck { text } => warn!(
                shard, %text,
                "a mirror's acknowledgement contradicts its log, and does not count; compare that \
                 mirror with its primary"
            ),
            Event::ForeignNonce { ours, theirs } => outrigger_net::limited!(tracing::warn!(
                shard, %ours, %theirs,
                "two primaries have used one epoch number, so one comes from a copied or older disk; \
                 stop it"
            )),
            Event::Refused { text } => {
                outrigger_net::limited!(tracing::debug!(shard, %text, "refused"))
            }
        }
    }
}
