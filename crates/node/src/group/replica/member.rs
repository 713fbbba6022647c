//! The adapter between a node's core and its open replica.
//!
//! It turns the replica's status into a [`ReplicaView`], passes the core's orders to the replica,
//! and routes the replica's configuration requests back to the core.

use std::sync::{Arc, Weak};
use std::time::{Duration, SystemTime};

use outrigger_net::{ConfigVersion, ShardConfig};
use outrigger_replica::internals::{AnnouncedFingerprint, Fingerprint, voters};
use outrigger_replica::{
    ConfigSink, ConfigStore, DurableReport, FailureCause, Initiator, LogReport, ReadLevel, Replica,
    Role,
};
use outrigger_wal::{Epoch, InstanceId, Lsn};
use parking_lot::Mutex;

use super::state_mismatch::lead_round;
use super::state_mismatch_file::{Findings, StateMismatchFile};
use crate::error::{Error, ErrorKind};
use crate::group::control::inbox::Inbox;
use crate::group::local_node::LocalNode;
use crate::group::rpc::requests::NodeRequests;
use crate::group::storage::archive;
use crate::host::{LockedReplica, ReplicaHost, ReplicaParts};
use crate::node_core::{
    Activity, Input, RebuildNeed, ReplicaOrder, ReplicaView, Response, StateHash, set_group_times,
};
use crate::state_machine::{ClonedStore, CopyProgress, Migrator, ReplicatedState, SchemaView};

/// An open replica, independent of the type of its state.
pub(crate) struct Member {
    pub(crate) local: Arc<LocalNode>,
    pub(crate) host: ReplicaHost,
    config_store: Arc<CoreAsConfigStore>,
    pub(crate) state_mismatch: Arc<StateMismatchFile>,
    /// Held from the mark that begins a round until this node has announced its fingerprint. A
    /// replica knows only its latest round, so a mark in between would make it ignore that result.
    pub(crate) round_turn: Arc<tokio::sync::Mutex<()>>,
    /// Looks at the store, while it is open.
    look_at_store: Box<dyn Fn() -> Option<StoreView> + Send + Sync>,
    /// Tries a clone, which may take long. `None` unless the state is in memory.
    is_clone_slow: Option<Arc<dyn Fn() -> bool + Send + Sync>>,
}

#[derive(Default)]
struct StoreView {
    /// The time of the latest command.
    latest_time: Option<SystemTime>,
    schema: Option<SchemaView>,
    copy: Option<CopyProgress>,
}

impl Member {
    pub(crate) fn open<S: ReplicatedState>(
        local: Arc<LocalNode>,
        locked: LockedReplica,
        store: &Arc<S::Store>,
        requests: &Arc<NodeRequests>,
    ) -> Result<Arc<Self>, Error> {
        let config_store = Arc::new(CoreAsConfigStore {
            instance: local.instance,
            inbox: local.inbox.clone(),
            sink: Mutex::default(),
        });
        let state_mismatch = Arc::new(StateMismatchFile::open(&locked.store_dir())?);
        let host = open_host::<S>(&local, locked, store, &config_store, requests)?;

        let is_clone_slow = S::cloned(store).map(|_| {
            let store = Arc::downgrade(store);
            let is_slow =
                |store: Arc<S::Store>| S::cloned(&store).is_some_and(ClonedStore::is_clone_slow);
            Arc::new(move || store.upgrade().is_some_and(is_slow)) as _
        });

        let store = Arc::downgrade(store);
        let look_at_store = Box::new(move || {
            let store = store.upgrade()?;
            Some(StoreView {
                latest_time: Some(S::replies(&store).latest_time()),
                schema: S::migrator(&store).map(Migrator::schema),
                copy: S::copy_progress(&store),
            })
        });
        let member = Arc::new(Self {
            local,
            host,
            config_store,
            state_mismatch,
            round_turn: Arc::default(),
            look_at_store,
            is_clone_slow,
        });
        member.local.set_member(Arc::downgrade(&member));
        Ok(member)
    }

    pub(crate) const fn replica(&self) -> &Replica {
        self.host.replica()
    }

    pub(crate) fn is_serving(&self) -> bool {
        self.replica().serving_epoch().is_some()
    }

    /// Returns whether this node is the primary, even if it cannot commit yet.
    pub(crate) fn is_primary(&self) -> bool {
        self.replica().status().role == Role::Primary
    }

    pub(crate) fn is_store_busy(&self) -> bool {
        let Some(store) = self.host.store() else { return false };
        self.replica().fail_on_panic(|| store.is_busy()) == Some(true)
    }

    /// Returns the core's view of the replica, and the replica's failure if there is one.
    pub(crate) fn observe(&self) -> (ReplicaView, Option<(FailureCause, String)>) {
        let status = self.replica().status();
        let Findings { round, build, differs_at, .. } = self.state_mismatch.findings();
        let StoreView { latest_time, schema, copy } = (self.look_at_store)().unwrap_or_default();
        let lead = latest_time.and_then(|time| time.duration_since(SystemTime::now()).ok());

        let paused = status.paused.clone().or_else(|| self.replica().listener_refusal());

        // The findings follow the replica's rounds with a delay.
        let is_store_busy = self.is_store_busy();
        let latest_round = self.replica().fingerprint_rounds().borrow().clone();
        let activity = if latest_round.own == Fingerprint::Running || latest_round.at > round.at {
            Activity::Hashing
        } else if is_store_busy {
            Activity::Busy
        } else {
            Activity::Idle
        };

        let view = ReplicaView {
            position: (&status).into(),
            mirrors_in_sync: status.mirrors_in_sync,
            has_caught_up: status.has_caught_up,
            role: status.role,
            epoch: status.epoch,
            is_serving: status.serving_epoch.is_some(),
            config: status.config,
            commit: status.commit,
            applied: status.applied,
            primary_heard_ago: status.primary_heard_at.map(|at| status.taken_at.since(at)),
            rebuild_need: status.needs_base_backup.map(RebuildNeed::from),
            paused: paused.map(|fault| Error::caused_by(ErrorKind::System, fault)),
            store_fault: status.store_fault,
            retention: status.retention.and_then(|retention| retention.warning),
            serving_blocker: status.serving_blocker,
            probe_delay: self.host.probe_delay(),
            asked_ago: self.local.asked_at.lock().elapsed(),
            // A read may never end, so it excuses the primary for a while, but no mirror.
            is_store_busy: is_store_busy || self.replica().wait_for_read().is_some(),
            activity,
            is_cloned: self.is_clone_slow.is_some(),
            build,
            time_ahead: lead.unwrap_or_default(),
            state_hash: round.own.value().map(|hash| StateHash { at: round.at, hash, build }),
            differs_at,
            schema,
            // ORDER: read after the status, so that it is there for a failure in that status.
            failed_command: status
                .failed
                .as_ref()
                .and_then(|_| self.local.command_filter.latest_failure()),
            copy,
            archive_fault: archive::fault(&self.host),
            certificate_fault: self.local.certificates.trouble(),
        };

        let cause = status.failure_cause.unwrap_or(FailureCause::Other);
        (view, status.failed.map(|text| (cause, text)))
    }

    /// Passes an order of the core on to the replica, without waiting for it.
    pub(crate) fn execute_order(self: &Arc<Self>, order: ReplicaOrder) {
        let replica = self.replica();
        let Some(sink) = self.config_store.sink.lock().clone() else { return };

        match order {
            ReplicaOrder::Recorded(config) => {
                let epoch = config.epoch.number;
                sink.config_recorded(config, epoch);
            }
            ReplicaOrder::QuorumLost(epoch) => sink.quorum_lost(epoch),
            ReplicaOrder::HostFault(fault) => replica.set_host_fault(fault),
            ReplicaOrder::StoreLoad(load) => replica.set_store_load(load),
            ReplicaOrder::RequestSwitchover { max_pause } => {
                // An error can be ignored, because the core repeats the request.
                replica.request_switchover(replica.instance(), max_pause).ok();
            }
            ReplicaOrder::ConfirmPrimary { id, limit } => {
                let replica = replica.clone();
                let inbox = self.local.inbox.clone();
                tokio::spawn(async move {
                    let read = replica.readable(ReadLevel::Linearizable, limit).await;
                    let result = read.map(drop).map_err(Into::into);
                    inbox.send(Input::PrimaryConfirmed { id, result });
                });
            }
            ReplicaOrder::TryClone { id } => {
                let is_clone_slow = self.is_clone_slow.clone();
                let inbox = self.local.inbox.clone();
                tokio::task::spawn_blocking(move || {
                    let response = if is_clone_slow.is_some_and(|is_slow| is_slow()) {
                        Response::Refused("a clone of its state is slow".to_owned())
                    } else {
                        Response::Done
                    };
                    inbox.send(Input::OrderDone { id, response });
                });
            }
            ReplicaOrder::LeadRound { id, participants } => {
                let member = Arc::downgrade(self);
                let inbox = self.local.inbox.clone();
                tokio::spawn(async move {
                    let response = lead_round(&member, participants).await;
                    inbox.send(Input::OrderDone { id, response });
                });
            }
            ReplicaOrder::Announce(StateHash { at, hash, build }) => {
                // If the epoch has ended, the mirrors still find their majority among themselves.
                replica.announce_fingerprint(at, AnnouncedFingerprint { value: hash, build }).ok();
            }
        }
    }

    /// Closes the replica, after flushing its log and saving its state. The node's vote stays open.
    pub(crate) fn close(&self) -> Result<(), Error> {
        self.local.set_member(Weak::new());
        self.state_mismatch.close();
        self.host.close()
    }
}

impl Drop for Member {
    fn drop(&mut self) {
        // ORDER: writes to the file must stop before the host unlocks the directory.
        self.state_mismatch.close();
    }
}

fn open_host<S: ReplicatedState>(
    local: &LocalNode,
    locked: LockedReplica,
    store: &Arc<S::Store>,
    config_store: &Arc<CoreAsConfigStore>,
    requests: &Arc<NodeRequests>,
) -> Result<ReplicaHost, Error> {
    let config = &local.config;
    let mut options = locked.options(&[], local.tls(), config.tcp);
    options.net.plaintext = config.plaintext;
    options.port = Some(local.port.clone());

    set_group_times(&mut options.core, config.takeover, config.settings.disk_probe_timeout);

    // In a cluster, heartbeats report ticks as a sign of life. A group has no heartbeats, so a
    // slower tick saves idle CPU. The cost is that a record for which no caller waits is written
    // later.
    options.tick = Duration::from_millis(500);

    options.core.log.spare_segments = config.spare_segments();
    options.metrics = crate::group::metrics::of_replica(locked.identity().cluster);
    options.core.max_apply_lag_bytes = config.max_apply_lag_bytes;

    let store = S::driven(Arc::clone(store), Arc::clone(&local.command_filter));
    options.store_hooks = Some(Arc::clone(&store) as _);

    let parts = ReplicaParts {
        options,
        store,
        config_store: Arc::clone(config_store) as _,
        services: requests.services(),
        connections: None,
    };
    let host = archive::open_host(config, locked, parts)?;
    archive::record_skips(&host, &local.command_filter);

    let inbox = local.inbox.clone();
    host.replica().on_event(move |_| {
        inbox.send(Input::ReplicaChanged);
        true
    });
    Ok(host)
}

/// The replica's [`ConfigStore`]. It passes each request to the node's core, which asks the voters.
struct CoreAsConfigStore {
    instance: InstanceId,
    inbox: Inbox,
    sink: Mutex<Option<ConfigSink>>,
}

impl ConfigStore for CoreAsConfigStore {
    fn attach(&self, sink: ConfigSink) {
        *self.sink.lock() = Some(sink);
    }

    fn read(&self) {
        self.inbox.send(Input::Voters(voters::Input::Read));
    }

    fn compare_and_swap(&self, seen: ConfigVersion, new: ShardConfig) {
        let by = Initiator::Instance(self.instance);
        self.inbox.send(Input::Voters(voters::Input::Swap { seen, new, by }));
    }

    fn report(&self, LogReport { epoch, durable, .. }: LogReport) {
        let report = DurableReport { instance: self.instance, epoch: epoch.number, durable };
        self.inbox.send(Input::Voters(voters::Input::Report(report)));
    }

    fn report_step_down(&self, _epoch: Epoch, _at: Lsn) {
        self.inbox.send(Input::Voters(voters::Input::PrimarySteppedDown));
    }
}
