//! The process of an instance: one replica of one shard, and the application that serves its
//! clients.
//!
//! An instance does not choose its role. It recovers its log, connects to the coordinator, and
//! becomes the primary or a mirror as the shard's configuration says. It answers heartbeats from
//! before its log is recovered until it is closed, so that a long recovery does not look like a
//! crash.
//!
//! An incremental `outrigger recover` needs nothing special here. The instance is started on its
//! old files, and its replica compares histories with the primary, truncates what the primary
//! lacks, and receives only the rest of the log. If the primary cannot serve it that way, the
//! instance exits with the reason, and a [rebuild](super::rebuild) must replace its files.
//!
//! Nothing in the data directory is opened before its lock is held. SIGTERM and Ctrl-C shut the
//! instance down cleanly, and it exits by itself when its replica fails.

use std::convert::Infallible;
use std::path::{Path, PathBuf};
use std::sync::atomic::AtomicU64;
use std::sync::{Arc, OnceLock, Weak};
use std::time::Duration;

use outrigger_archive::internals::restore;
use outrigger_net::internals::rpc::{RpcClient, RpcTarget, Services};
use outrigger_net::{Role as PeerRole, Tls};
use outrigger_node::internals::{
    ReplicaDir, ReplicaHost, ReplicaParts, build_runtime, check_exposure, check_release,
    primary_history, remove_when_in_sync, replica_error,
};
use outrigger_node::{Certificates, Error, ErrorKind, ProcessKind};
use outrigger_replica::internals::{Comparison, Event, StagingDir, check_volumes};
use outrigger_replica::{Identity, Replica, Role};
use outrigger_wal::{InstanceId, Lsn};
use tokio::sync::Notify;
use tokio::task::JoinSet;
use tokio::time::sleep;

use crate::admin::{Answer, HeartbeatSecret, Request};
use crate::archive::{InstanceArchive, Order};
use crate::client::admin_rpc::ask_coordinator_once;
use crate::client::comparison::compare_replicas;
use crate::config::InstanceConfig;
use crate::daemon::coordinator_client::CoordinatorClient;
use crate::daemon::fingerprint_responder::FingerprintResponder;
use crate::daemon::heartbeat_auth::HeartbeatKeyring;
use crate::daemon::heartbeat_responder::HeartbeatResponder;
use crate::daemon::monitoring::{self, ReplicaReporter};
use crate::daemon::reserved_ports::ReservedPorts;
use crate::daemon::signals::{Signals, Stop};
use crate::daemon::{StartMode, known_addresses, own_directory, random_u64};
use crate::service::announcer::Announcer;
use crate::service::application::{Application, OnListening, OpenApplication};
use crate::service::client_access::PortSecurity;

// An instance stays below 256 MiB of memory. Its log takes up to 56 MiB: the two limits below, and
// the window of a mirror that has stopped reading. The key-value store takes 44 MiB, and 32 clients
// that never read take up to 3 MiB each. The rest is left to the allocator.

/// Limit of client writes that are not durable yet.
const MAX_PENDING_BYTES: u64 = 16 << 20;
/// Memory for the latest blocks of the log. Older ones are read from the disk.
const TAIL_BYTES: u64 = 16 << 20;
/// How often an instance checks whether it is still connected to a coordinator.
const RECONNECT_CHECK_INTERVAL: Duration = Duration::from_millis(250);
/// Time limit for locating the point where two logs diverge. The rebuild of the replica waits for
/// it.
const DIVERGENCE_TIMEOUT: Duration = Duration::from_secs(2);
/// Time limit of one request to the coordinator.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(2);

/// Runs an instance until it is told to stop. The data directory stays locked until the process
/// exits.
///
/// # Errors
/// The instance could not start, or it failed.
pub(super) fn run_instance(
    config: &InstanceConfig,
    config_path: &Path,
    mode: StartMode,
    open_application: OpenApplication<'_>,
    on_listening: OnListening,
) -> Result<Stop, Error> {
    let runtime = build_runtime()?;
    let _runtime_guard = runtime.enter();
    let mut signals = Signals::new()?;

    let dir = &config.data_dir;
    check_release(dir)?;
    check_volumes(dir)?;
    known_addresses::inherit()?;
    check_exposure(&config.listen, config.agent.tls.as_ref(), config.agent.plaintext)?;

    let own = ProcessKind::Instance(config.identity.instance);
    let certificates = Certificates::load(config.agent.tls.as_deref(), own)?;
    let tls = certificates.tls();

    // A port in use is reported before any file is created.
    let ports = ReservedPorts::reserve(&config.listen)?;
    if mode == StartMode::Init {
        create(dir, config.identity, config.restored_contents)?;
    }
    if StagingDir::has_old_replica(dir) {
        runtime.block_on(abandon_rebuild_without_source(config, tls))?;
    }
    if is_of_earlier_generation(config) {
        runtime.block_on(admit(config, tls, open_application))?;
    }

    let running = open(config, config_path, &ports, tls, open_application)?;
    let replica = running.host.replica();
    on_listening(replica.local_addr());

    let ended_by = runtime.block_on(async {
        tokio::select! {
            // These three run for as long as the instance does.
            never = keep_connected(config, config_path, &running.coordinator, tls) => {
                match never {}
            }
            never = keep_reporting(&running.host) => match never {},
            () = remove_when_in_sync(dir, replica) => Ok(Stop::Terminated),

            error = own_directory::removed(dir) => Err(error),
            error = wait_for_failure(dir, replica) => Err(error),
            error = running.rebuild_signal.wait(dir, replica, tls) => Err(error),
            stop = signals.next() => Ok(stop),
        }
    });

    // A primary uploads its last commits to the archive, well before the agent's time limit would
    // kill it. Meanwhile it answers no heartbeats, so that a failover does not wait for it.
    let max_upload_time = config.agent.stop_timeout / 3;
    let closed = running.archive.close(max_upload_time, || drop(running.heartbeat));
    let stop = ended_by?;
    closed?;
    Ok(stop)
}

/// Returns whether the cluster has begun a new generation without this replica.
fn is_of_earlier_generation(config: &InstanceConfig) -> bool {
    own_directory::other_generation(&config.data_dir, config.identity)
        .is_some_and(|found| !found.is_later_than(config.identity.cluster))
}

/// Returns to the old files of an interrupted rebuild if no primary could continue it. They may
/// hold the only copy of commits by now.
async fn abandon_rebuild_without_source(
    config: &InstanceConfig,
    tls: Option<&Tls>,
) -> Result<(), Error> {
    let Err(error) = primary_history(config.identity, &config.primary, tls).await else {
        return Ok(());
    };

    if ReplicaDir::lock(&config.data_dir)?.abandon_rebuild()? {
        tracing::warn!(
            %error,
            "no primary can continue the interrupted rebuild; starting with the old files"
        );
    }
    Ok(())
}

/// S11: brings a replica that was not fenced into the generation of its cluster.
async fn admit(
    config: &InstanceConfig,
    tls: Option<&Tls>,
    open_application: OpenApplication<'_>,
) -> Result<(), Error> {
    let mut dir = ReplicaDir::lock(&config.data_dir)?;
    let primary = primary_history(config.identity, &config.primary, tls).await?;

    let admitted = dir.admit(config.identity, &primary, |store_dir| {
        let application =
            open_application(store_dir, config).map_err(|error| Error::at(store_dir, error))?;
        Ok(application.store.checkpointed())
    });
    admitted.map_err(|error| {
        if error.kind() != ErrorKind::HasOtherCommits {
            return error;
        }
        error.with_advice("its files are kept; `outrigger recover --full` sets them aside")
    })
}

/// The parts of an open instance.
struct Running {
    host: Arc<ReplicaHost>,
    coordinator: Arc<CoordinatorClient>,
    rebuild_signal: RebuildSignal,
    archive: Arc<InstanceArchive>,
    heartbeat: HeartbeatResponder,
}

/// Wakes the instance when its primary says that this replica must be rebuilt.
struct RebuildSignal {
    notify: Arc<Notify>,
}

impl RebuildSignal {
    fn subscribe(replica: &Replica) -> Self {
        let notify = Arc::new(Notify::new());
        let sender = Arc::clone(&notify);
        replica.on_event(move |event| {
            if matches!(event, Event::NeedsBaseBackup { .. }) {
                sender.notify_one();
            }
            true
        });
        Self { notify }
    }

    /// Returns the reason once the primary demands a rebuild.
    async fn wait(&self, dir: &Path, replica: &Replica, tls: Option<&Tls>) -> Error {
        // The status is read first, because the primary may have said so before we subscribed.
        let mut cause = loop {
            let status = replica.status();
            match status.needs_base_backup {
                Some(need) if status.role == Role::Mirror => break need.reason,
                _ => self.notify.notified().await,
            }
        };

        if let Some(divergence) = describe_divergence(replica, tls).await {
            cause.push_str(&format!("; {divergence}"));
        }
        let advice = "this replica must be rebuilt from its primary: run `outrigger recover`";
        Error::path(dir, cause, advice)
    }
}

/// Describes where this replica's log diverges from its primary's. Running hashes also show a
/// divergence within one epoch.
async fn describe_divergence(replica: &Replica, tls: Option<&Tls>) -> Option<String> {
    let status = replica.status();
    let identity = replica.identity();
    let primary = status.config.as_ref().and_then(|config| config.replica(config.primary))?;

    let remote = RpcTarget {
        addresses: primary.addresses.clone(),
        cluster: identity.cluster,
        shard: identity.shard,
        instance: primary.instance,
        role: PeerRole::Operator,
    };
    let local = RpcTarget {
        addresses: vec![replica.local_addr().to_string()],
        instance: identity.instance,
        ..remote
    };

    let client = RpcClient::new(tls.cloned()).for_cluster(identity.cluster);
    let comparison =
        compare_replicas(&client, Comparison::of_headers(), [&remote, &local], DIVERGENCE_TIMEOUT);
    let report = tokio::time::timeout(DIVERGENCE_TIMEOUT, comparison).await.ok()?.ok()?;
    Some(report.difference?.describe(["the primary", "this replica"]))
}

/// Locks the data directory, opens the application's store, and recovers the log.
fn open(
    config: &InstanceConfig,
    config_path: &Path,
    ports: &ReservedPorts,
    tls: Option<&Tls>,
    open_application: OpenApplication<'_>,
) -> Result<Running, Error> {
    let dir = &config.data_dir;
    let listen = ports.bound();
    let identity = own_directory::read_identity(dir, config.identity)?;
    let locked = ReplicaDir::lock(dir)?.into_replica(config.settings)?;

    // The embedder's threads are never joined, so they can use the store until the process exits.
    std::mem::forget(locked.share_lock());

    // ORDER: heartbeats are answered before the log is recovered, which may take long.
    let recovery_progress = Arc::new(AtomicU64::new(0));
    let heartbeat = HeartbeatResponder::start(
        listen,
        identity,
        random_u64()?,
        Some(locked.probe_age()),
        Arc::clone(&recovery_progress),
        tls.map(|tls| heartbeat_keys(tls, identity, config, config_path)).transpose()?,
    )?;

    let store_dir = locked.store_dir();
    let Application { store, store_hooks, requests, follow_marks } =
        open_application(&store_dir, config).map_err(|error| Error::at(store_dir, error))?;

    let accepted =
        Replica::read_accepted_version(dir).map_err(|error| replica_error(dir, error))?;
    let coordinator = CoordinatorClient::new(identity, accepted);
    coordinator.answer_heartbeats(heartbeat.over_connections());

    let archive_settings = InstanceArchive::saved(dir)?.settings;
    let mut options = locked.options(listen, tls, config.agent.tcp);
    options.net.plaintext = config.agent.plaintext;
    options.core.log.max_pending_bytes = MAX_PENDING_BYTES;
    options.core.log.tail_bytes = TAIL_BYTES;
    options.metrics.fsync_seconds = metrics::histogram!("outrigger_fsync_seconds");
    options.store_hooks = store_hooks;
    options.recovery_progress = Some(recovery_progress);
    options.is_archived = archive_settings.location.is_some();

    let archive_slot = ArchiveSlot::default();
    let host = Arc::new(locked.open(ReplicaParts {
        options,
        store,
        config_store: Arc::clone(&coordinator) as _,
        services: archive_slot.add_to(Arc::clone(&requests).services()),
        connections: None,
    })?);

    let replica = host.replica();
    let security = PortSecurity { tls: tls.cloned(), plaintext: config.agent.plaintext };
    requests.set_replica(replica, announcer(Arc::clone(&coordinator), config), security);
    heartbeat.set_replica(replica);
    coordinator.answer_fingerprints(FingerprintResponder::new(&host));
    crate::service::usage::measure_disk(dir);
    let rebuild_signal = RebuildSignal::subscribe(replica);

    let archive = InstanceArchive::start(dir, Arc::clone(&host), follow_marks, archive_settings);
    archive_slot.fill(&archive);
    Ok(Running { host, coordinator, rebuild_signal, archive, heartbeat })
}

fn announcer(coordinator: Arc<CoordinatorClient>, config: &InstanceConfig) -> Announcer {
    Announcer {
        send: Arc::new(move |addresses| coordinator.announce(addresses)),
        advertise: config.advertise.clone(),
    }
}

/// Stands in for the archive in the replica's services. The archive needs the open replica, and the
/// replica needs its services to open.
#[derive(Default)]
struct ArchiveSlot(Arc<OnceLock<Weak<InstanceArchive>>>);

impl ArchiveSlot {
    /// Adds the handler of the coordinator's orders. It turns them away while the slot is empty.
    fn add_to(&self, services: Services) -> Services {
        let slot = Arc::clone(&self.0);
        services.serve(move |order: Order, reply| match slot.get().and_then(Weak::upgrade) {
            Some(archive) => archive.request(order, reply),
            None => reply.caller().hang_up(),
        })
    }

    fn fill(&self, archive: &Arc<InstanceArchive>) {
        self.0.get_or_init(|| Arc::downgrade(archive));
    }
}

/// Returns the instance's heartbeat keys. Each new key is sent over TLS to whichever coordinator is
/// active.
fn heartbeat_keys(
    tls: &Tls,
    identity: Identity,
    config: &InstanceConfig,
    config_path: &Path,
) -> Result<HeartbeatKeyring, Error> {
    let sender = KeySender {
        client: RpcClient::new(Some(tls.clone())).for_cluster(identity.cluster),
        config_path: config_path.to_owned(),
        initial_coordinators: config.coordinators.clone(),
    };
    let runtime = build_runtime()?;
    HeartbeatKeyring::start(move |key| runtime.block_on(sender.send(key)))
}

struct KeySender {
    client: RpcClient,
    config_path: PathBuf,
    /// These are used if the file cannot be read again.
    initial_coordinators: Vec<String>,
}

impl KeySender {
    /// Returns whether a coordinator has accepted the key.
    async fn send(&self, key: HeartbeatSecret) -> bool {
        // A standby may have been added, or a coordinator moved, since the file was read.
        let coordinators = match InstanceConfig::read(&self.config_path) {
            Ok(latest) => latest.coordinators,
            Err(_) => self.initial_coordinators.clone(),
        };

        // All are asked at once, so that an unreachable coordinator does not delay the active one.
        let mut requests = JoinSet::new();
        for address in coordinators {
            let client = self.client.clone();
            let request = Request::HeartbeatKey { key };
            requests.spawn(async move {
                ask_coordinator_once(&client, &address, &request, REQUEST_TIMEOUT).await
            });
        }

        while let Some(answer) = requests.join_next().await {
            if matches!(answer, Ok(Ok(Answer::Done { .. }))) {
                return true;
            }
        }
        false
    }
}

/// Creates the data directory, with the identity that the agent has assigned.
fn create(dir: &Path, identity: Identity, restored_contents: u32) -> Result<(), Error> {
    // A new generation creates only the replicas that it has not inherited. If there are files here
    // anyway, they belong to a shard that no survivor knew, so no primary could ever admit them.
    own_directory::set_other_generation_aside(dir, identity)?;

    let is_restored = u32::try_from(identity.shard.0).is_ok_and(|shard| shard < restored_contents);
    if is_restored {
        if restore::is_staged(dir) {
            return ReplicaDir::lock(dir)?.init_restored(identity);
        }

        // An empty primary would hide that the restored rows are gone.
        if Replica::read_identity(dir).is_err() {
            return Err(Error::path(
                dir,
                "has lost its restored data",
                "run `outrigger recover`, or restore again",
            ));
        }
    }

    ReplicaDir::lock_or_create(dir)?.init(identity)
}

/// Keeps the instance connected to a coordinator. While there is no connection, the
/// addresses are read again from the file at `config_path`.
async fn keep_connected(
    config: &InstanceConfig,
    config_path: &Path,
    coordinator: &Arc<CoordinatorClient>,
    tls: Option<&Tls>,
) -> Infallible {
    let mut coordinators = config.coordinators.clone();
    let mut dialer = coordinator.connect(coordinators.clone(), tls);
    loop {
        sleep(RECONNECT_CHECK_INTERVAL).await;
        if coordinator.is_connected() {
            continue;
        }

        // A standby may have been added, or a coordinator moved, since the file was read.
        match InstanceConfig::read(config_path) {
            Ok(latest) if latest.coordinators != coordinators => {
                coordinators = latest.coordinators;
                let new_dialer = coordinator.connect(coordinators.clone(), tls);

                // The old dialer stops when it is dropped.
                drop(std::mem::replace(&mut dialer, new_dialer));
            }
            Ok(_) => {}
            Err(error) => tracing::debug!(%error, "the configuration file cannot be read again"),
        }
    }
}

/// Reports the health of this instance.
async fn keep_reporting(host: &ReplicaHost) -> Infallible {
    let mut reporter = ReplicaReporter::new();
    loop {
        reporter.report(host, &host.replica().status(), None);
        sleep(monitoring::INTERVAL).await;
    }
}

/// Returns the reason when the replica fails.
async fn wait_for_failure(dir: &Path, replica: &Replica) -> Error {
    // Nothing is ever applied up to this LSN, so the wait ends only with the replica.
    let ended = replica.applied(Lsn(u64::MAX)).await;
    let cause = match (replica.status().failed, ended) {
        (Some(cause), _) => cause,
        (None, Err(error)) => error.to_string(),
        (None, Ok(_)) => String::new(),
    };
    Error::path(dir, cause, "check the disk, then start the instance again")
}

/// Returns the first eight digits of an instance id.
pub fn short_id(instance: InstanceId) -> String {
    instance.to_string().chars().take(8).collect()
}

#[cfg(test)]
mod tests {
    use outrigger_node::ReplicaSettings;
    use outrigger_wal::{ClusterId, LogId, ShardId};

    use super::*;

    #[test]
    fn a_replica_is_created_beside_its_files_of_an_earlier_generation() {
        let root = tempfile::tempdir().unwrap();
        let dir = root.path().join("replica");
        let old = Identity {
            cluster: ClusterId(0xC),
            shard: ShardId(1),
            instance: InstanceId(0xA),
            log: LogId(1),
            segment_bytes: 1 << 20,
        };
        create(&dir, old, 0).unwrap();
        drop(ReplicaDir::lock(&dir).unwrap().into_replica(ReplicaSettings::default()).unwrap());

        let new = Identity { cluster: old.cluster.next_generation(1, 1), log: LogId(2), ..old };
        create(&dir, new, 0).unwrap();
        assert_eq!(Replica::read_identity(&dir).unwrap(), new);

        let entries = std::fs::read_dir(&dir).unwrap().map(|entry| entry.unwrap().path());
        let kept: Vec<_> = entries.flat_map(|path| Replica::read_identity(&path)).collect();
        assert_eq!(kept, [old]);
    }
}
