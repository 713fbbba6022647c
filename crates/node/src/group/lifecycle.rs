//! A node without an open replica: before it enters a group, and while it is rebuilt.
//!
//! A replica that lacks log which no other node has any more gets the state of the primary. If that
//! fails or is interrupted, the node goes on with the old files, and begins again. A replica with
//! commits that the primary lacks is never rebuilt, because it may be their last copy.
//!
//! A replica whose state is too corrupt to open is rebuilt in the same way, once a primary serves
//! without it. Its log cannot be compared with the primary's then, so its files are set aside.
//!
//! Throughout, a [`RequestPort`] listens in the replica's place, so that the node goes on voting,
//! reporting and forwarding writes.

use std::path::Path;
use std::sync::{Arc, Weak};
use std::time::Duration;

use outrigger_net::{RebuildRisk, TransportConfig};
use outrigger_replica::voters::Acceptor;
use outrigger_replica::{RequestPort, StateStore};
use outrigger_wal::disk::DirLock;
use outrigger_wal::{ClusterId, InstanceId};
use tokio::time::{sleep, timeout};

use super::founding::{EntryStep, entry_step, first_voter};
use super::member::{PollPause, RebuildDemand};
use super::protocol::{MemberChange, NodeRequest, ask_within};
use super::requests::NodeRequests;
use super::running::Running;
use super::{Shared, blocking_task, directory};
use crate::data_dir;
use crate::error::{Error, ErrorKind};
use crate::process::{build_runtime, replica_error};
use crate::rebuild::{self, OpenStore, RebuildProgress};
use crate::state_machine::ReplicatedState;

/// Pause after the replica could not be opened.
const REOPEN_INTERVAL: Duration = Duration::from_secs(1);
/// Pause after a failed rebuild, before the next one.
const FAILURE_PAUSE: Duration = Duration::from_secs(5);
/// How long a primary may refuse or be unreachable before the rebuild fails.
const SOURCE_TIMEOUT: Duration = Duration::from_secs(10);
/// Interval at which a node checks whether its old store has no reader left.
const RELEASE_INTERVAL: Duration = Duration::from_millis(5);

/// Takes the node into a group, and then rebuilds its replica whenever that is needed.
pub(super) async fn supervise<S: ReplicatedState>(weak: Weak<Shared<S>>) {
    loop {
        let Some(shared) = weak.upgrade() else { return };
        let demands = shared.running().map(|running| running.member.rebuild.subscribe());
        // Only the embedder's handles keep a working node alive.
        drop(shared);
        let demand = match demands {
            Some(mut demands) => {
                demands.wait_for(Option::is_some).await.ok().and_then(|it| it.clone())
            }
            None => None,
        };
        let Some(shared) = weak.upgrade() else { return };
        let replacing = shared.replacing.lock().await;
        let outcome = match demand {
            _ if shared.is_closing() || shared.local.vote_failure.borrow().is_some() => return,
            Some(demand) => shared.rebuild(demand).await,
            None if shared.local.acceptor().is_some() => {
                shared.keep_reopening().await;
                Ok(Duration::ZERO)
            }
            None => shared.enter_group().await.map(|()| Duration::ZERO),
        };
        let pause = match outcome {
            Ok(pause) => pause,
            Err(error) => return shared.local.fail(error.to_string()),
        };
        drop(replacing);
        drop(shared);
        sleep(pause).await;
    }
}

/// Fails the node once its vote cannot be saved. Otherwise the group would look healthy, although
/// it can no longer survive the loss of another node.
pub(super) async fn fail_with_vote<S: ReplicatedState>(weak: Weak<Shared<S>>) {
    let Some(mut failure) = weak.upgrade().map(|shared| shared.local.vote_failure.subscribe())
    else {
        return;
    };
    let Ok(Some(error)) = failure.wait_for(Option::is_some).await.map(|error| error.clone()) else {
        return;
    };

    let Some(shared) = weak.upgrade() else { return };
    shared.local.fail(format!("cannot save the vote: {error}"));

    // The port stays open, so that an administrator can ask the node what has happened.
    let _replacing = shared.replacing.lock().await;
    if !shared.is_closing() {
        let shared = Arc::clone(&shared);
        if let Err(error) = blocking_task(move || shared.close_replica()).await {
            tracing::warn!(%error, "the failed node cannot listen for administrators");
        }
    }
}

impl<S: ReplicatedState> Shared<S> {
    /// Opens the replica of a node that has a vote, or else the port that stands in for it.
    pub(super) fn start(&self) -> Result<(), Error> {
        let Some(vote) = self.local.acceptor() else { return self.open_port() };
        directory::create_replica(&self.local.config, self.local.instance, &vote)?;
        let replicas = &vote.accepted().config.replicas;
        let has_other_copy = replicas.iter().any(|it| it.instance != self.local.instance);
        match self.open_replica() {
            Err(error) if error.kind() == ErrorKind::CorruptState && has_other_copy => {
                tracing::error!(error = error.cause(), "fetching the state from another node");
                self.open_port()
            }
            opened => opened,
        }
    }

    fn open_replica(&self) -> Result<(), Error> {
        let free_address = || drop(self.port.lock().take());
        let running = Running::open(
            Arc::clone(&self.local),
            &self.options,
            self.control.handle(),
            free_address,
        )?;
        *self.running.write() = Some(Arc::clone(&running));
        // ORDER: a caller that sees the role which these tasks publish must find the replica.
        running.member.start(self.control.handle());
        Ok(())
    }

    fn open_port(&self) -> Result<(), Error> {
        let (local, mut port) = (&self.local, self.port.lock());
        if port.is_none() {
            let settings = TransportConfig {
                tcp: local.config.tcp,
                tls: local.tls().cloned(),
                ..TransportConfig::default()
            };
            let identity = directory::identity(
                &local.config,
                local.group().unwrap_or_default(),
                local.instance,
            );
            let requests = NodeRequests::new(Arc::clone(local), self.control.handle().clone());
            let handler = crate::release::serve_release(requests.services());
            let opened =
                RequestPort::open(local.config.listen_address(), settings, identity, handler);
            *port = Some(opened.map_err(|error| replica_error(&local.config.data_dir, error))?);
        }
        Ok(())
    }

    /// Waits until this node can enter a group, and opens its replica. It returns without one if
    /// the node is closed meanwhile.
    async fn enter_group(self: &Arc<Self>) -> Result<(), Error> {
        let Some(acceptor) = self.unless_closed(self.await_entry()).await.transpose()? else {
            return Ok(());
        };
        let shared = Arc::clone(self);
        blocking_task(move || {
            let (local, dir) = (&shared.local, &shared.local.config.data_dir);
            let vote = directory::create_vote(dir, acceptor)?;
            tracing::info!(group = %vote.acceptor().cluster(), "this node has entered a group");
            directory::create_replica(&local.config, local.instance, vote.acceptor())?;
            // The port of an empty node would refuse connections that name the group.
            drop(shared.port.lock().take());
            local.set_vote(vote);
            shared.open_replica()
        })
        .await
    }

    /// Returns the vote that this node has to create, once there is one.
    async fn await_entry(self: &Arc<Self>) -> Result<Acceptor, Error> {
        let local = &self.local;
        let (mut founding, mut pause) = (local.founding.subscribe(), PollPause::default());
        let mut is_state_ready = false;
        let vote = loop {
            let others = local.survey().await;
            let step = entry_step(&local.describe(), &others);
            local.founding.send_modify(|founding| {
                founding.is_peer_restoring = others.values().any(|node| node.is_restoring);
                founding.obstacle = match &step {
                    EntryStep::Blocked(reason) => Some(reason.clone()),
                    _ => None,
                };
            });
            founding.mark_unchanged();
            let voter = first_voter(local.instance);
            match step {
                EntryStep::Wait(reason) | EntryStep::Blocked(reason) => {
                    let pause = pause.next(local.set_waiting(Some(reason)));
                    drop(timeout(pause, founding.changed()).await);
                }
                // A restore may take hours, so the peers are asked again after it.
                EntryStep::Found { .. } if !is_state_ready => {
                    self.prepare_first_state().await?;
                    is_state_ready = true;
                }
                EntryStep::Found { first } => {
                    break Acceptor::create(ClusterId(data_dir::random()?), voter, first);
                }
                EntryStep::Accept { group, first } => break Acceptor::create(group, voter, first),
                EntryStep::Join { group, accepted } => {
                    let new_voter = first_voter(InstanceId(data_dir::random()?));
                    break Acceptor::join(group, new_voter, accepted);
                }
            }
        };
        vote.map_err(|cause| {
            Error::at(
                &local.config.data_dir,
                outrigger_replica::ConfigError::Malformed { place: "vote".to_owned(), cause },
            )
        })
    }

    async fn prepare_first_state(&self) -> Result<(), Error> {
        let (local, config) = (&self.local, self.local.config.clone());
        if config.founding_terms().restore.is_some() {
            local.set_waiting(Some("this node restores the first state of its group".to_owned()));
            local.founding.send_modify(|founding| founding.is_restoring = true);
        }
        let options = Arc::clone(&self.options);
        let staged = blocking_task(move || match &config.import {
            Some(from) => super::import::stage::<S>(from, &config.data_dir, &options),
            None => super::archive::stage(&config, &store_opener::<S>(&options)),
        });
        let staged = staged.await;
        local.founding.send_modify(|founding| founding.is_restoring = false);
        staged
    }

    /// Replaces the replica by one with the primary's state. Returns how long to pause before
    /// another rebuild.
    async fn rebuild(self: &Arc<Self>, demand: RebuildDemand) -> Result<Duration, Error> {
        let RebuildDemand { need, primary } = demand;
        let (shared, sources) = (Arc::clone(self), primary.addresses.join(", "));
        let store = blocking_task(move || shared.close_replica()).await?;
        if need.risk == RebuildRisk::LosesCommits {
            return Err(Error::path(
                &self.local.config.data_dir,
                format!(
                    "holds commits that the primary at {sources} lacks, and may be their last \
                     copy, so its files are kept as they are ({})",
                    need.reason
                ),
                "save what you need from this directory, then move it away and start the \
                         node again with an empty one",
            ));
        }
        tracing::info!(reason = %need.reason, "replacing the replica of this node");
        if need.risk == RebuildRisk::Unproven {
            tracing::warn!(
                "the primary cannot prove that it has every commit of this node; the old files \
                 stay in `set-aside` until you remove them"
            );
        }
        self.local.set_waiting(Some(format!("this node fetches the state from {sources}")));
        self.unless_closed(release(store)).await;
        let shared = Arc::clone(self);
        let pause = match blocking_task(move || shared.fetch_state(primary.addresses, need.risk))
            .await
        {
            Ok(()) => Duration::ZERO,
            Err(error) => {
                tracing::warn!(%error, "the replica could not be replaced; going on with the old one");
                FAILURE_PAUSE
            }
        };
        self.keep_reopening().await;
        Ok(pause)
    }

    async fn keep_reopening(self: &Arc<Self>) {
        while !self.is_closing() {
            let shared = Arc::clone(self);
            let Err(error) = blocking_task(move || shared.reopen_replica()).await else { break };
            if error.kind() == ErrorKind::CorruptState {
                self.replace_corrupt_state(&error).await;
            } else {
                self.local.set_waiting(Some(format!("its replica cannot be opened: {error}")));
                self.unless_closed(sleep(REOPEN_INTERVAL)).await;
            }
        }
    }

    /// Waits for a primary, and tries once to fetch its state. The primary refuses for as long as
    /// this replica is in sync, and nothing is changed before it has agreed.
    async fn replace_corrupt_state(self: &Arc<Self>, corruption: &Error) {
        let local = &self.local;
        local.set_waiting(Some(format!(
            "this node needs the state of a primary, because its own is corrupt ({corruption})"
        )));
        let find_primary = async {
            let mut pause = PollPause::default();
            loop {
                let mut others = local.survey().await.into_iter();
                let found = others.find(|(_, it)| it.is_primary && it.group() == local.group());
                match found.and_then(|(address, node)| node.target(&address)) {
                    Some(primary) => {
                        let release = MemberChange::Release { instance: local.instance.0 };
                        let request = NodeRequest::Change(release);
                        ask_within(local.tls(), &primary, &request, SOURCE_TIMEOUT).await.ok();
                        break primary.addresses;
                    }
                    None => sleep(pause.next(false)).await,
                }
            }
        };
        let Some(primary) = self.unless_closed(find_primary).await else { return };
        tracing::warn!("the corrupt files will stay in `set-aside` until you remove them");
        let shared = Arc::clone(self);
        let fetched = blocking_task(move || shared.fetch_state(primary, RebuildRisk::Unproven));
        if let Err(error) = fetched.await {
            tracing::warn!(%error, "the corrupt state could not be replaced; trying again");
            self.unless_closed(sleep(FAILURE_PAUSE)).await;
        }
    }

    /// Closes the replica, and listens in its place. Returns its store, which readers may still
    /// use.
    fn close_replica(&self) -> Result<Option<Arc<S::Store>>, Error> {
        let Some(running) = self.running.write().take() else { return Ok(None) };
        // A replica gives up its port before its last checkpoint, and the vote is out of reach
        // until then. With the state saved already, that takes only a moment. If saving fails,
        // closing reports it.
        running.store.checkpoint().ok();
        if let Err(error) = running.member.close() {
            tracing::warn!(%error, "the replica was not closed cleanly; its log has every commit");
        }
        self.open_port()?;
        Ok(Some(Arc::clone(&running.store)))
    }

    fn reopen_replica(&self) -> Result<(), Error> {
        let dir = &self.local.config.data_dir;
        let settled = DirLock::acquire(dir).map_err(Error::from).and_then(|_lock| {
            rebuild::settle_interrupted_rebuild(dir, store_opener::<S>(&self.options))
        });
        settled.and_then(|()| self.open_replica()).or_else(|error| self.open_port().and(Err(error)))
    }

    /// Fetches the state of the primary, unless the node is closed meanwhile.
    fn fetch_state(&self, primary: Vec<String>, risk: RebuildRisk) -> Result<(), Error> {
        let (local, dir) = (&self.local, &self.local.config.data_dir);
        let _lock = DirLock::acquire(dir)?;
        let options = rebuild::RebuildOptions {
            from: primary,
            mode: None,
            bytes_per_second: None,
            repair: false,
            identity: local
                .group()
                .map(|group| directory::identity(&local.config, group, local.instance)),
            keep_old: risk != RebuildRisk::None,
            keep_until_in_sync: false,
            source_timeout: SOURCE_TIMEOUT,
            on_progress: Arc::new(log_progress),
            open_store: store_opener::<S>(&self.options),
        };
        let rebuilding = rebuild::rebuild(dir, local.tls(), &options);
        build_runtime()?.block_on(self.unless_closed(rebuilding)).unwrap_or(Ok(()))
    }

    pub(super) fn is_closing(&self) -> bool {
        *self.closing.borrow()
    }

    pub(super) async fn unless_closed<T>(&self, work: impl Future<Output = T>) -> Option<T> {
        let mut closing = self.closing.subscribe();
        tokio::select! {
            biased;
            _ = closing.wait_for(|closing| *closing) => None,
            done = work => Some(done),
        }
    }
}

/// Closes a store once its last reader has left. Many databases cannot be opened twice.
async fn release<T: Send + Sync + 'static>(store: Option<Arc<T>>) {
    while store.as_ref().is_some_and(|store| Arc::strong_count(store) > 1) {
        sleep(RELEASE_INTERVAL).await;
    }
    blocking_task(move || drop(store)).await;
}

pub(super) fn store_opener<S: ReplicatedState>(options: &Arc<S::Options>) -> OpenStore {
    let options = Arc::clone(options);
    Arc::new(move |dir: &Path| Ok(Arc::new(S::open_store(dir, &options)?)))
}

fn log_progress(progress: &RebuildProgress<'_>) {
    let RebuildProgress { step, done_bytes, total_bytes, waits_for, .. } = progress;
    tracing::info!(?step, done_bytes, total_bytes, ?waits_for, "fetching the primary's state");
}
