//! An instance: one replica of one shard, and its clients.
//!
//! Nothing in the data directory is opened before its lock is held. SIGTERM and Ctrl-C shut the
//! instance down cleanly, and it ends by itself when its replica fails. It answers heartbeats from
//! before its log is recovered until it is closed.

use std::path::Path;
use std::sync::atomic::AtomicU64;
use std::sync::{Arc, OnceLock, Weak};
use std::time::Duration;

use outrigger_archive::restore;
use outrigger_cluster::admin::{Answer, Request};
use outrigger_net::message::Role as PeerRole;
use outrigger_net::rpc::{RpcClient, RpcTarget};
use outrigger_net::transport::tls::Tls;
use outrigger_replica::compare::Comparison;
use outrigger_replica::control::Identity;
use outrigger_replica::core::{Event, Role};
use outrigger_replica::runtime::{ClientService, ConfigStore, Replica, ReplicaOptions};
use outrigger_wal::disk::lock::DirLock;
use outrigger_wal::{InstanceId, Lsn};
use tokio::sync::Notify;
use tokio::time::sleep;

use crate::application::{Application, OnListening, OpenApplication};
use crate::archive::{InstanceArchive, Order};
use crate::backup_service::{BackupThread, RequestDispatcher};
use crate::comparison::compare;
use crate::config::InstanceConfig;
use crate::coordinator_client::CoordinatorClient;
use crate::disk_probe::DiskProbe;
use crate::error::Error;
use crate::heartbeat_auth::HeartbeatKeyring;
use crate::heartbeat_responder::HeartbeatResponder;
use crate::identity::{self, Certificates, ProcessKind};
use crate::monitoring::{self, ReplicaReporter};
use crate::process::{StartMode, close_replica, replica_error};
use crate::repair_worker::{RepairWorker, is_sole_in_sync, repair_offline};
use crate::reserved_ports::ReservedPorts;
use crate::signals::{Signals, Stop};
use crate::store_check::{self, StoreCheck};
use crate::{ErrorKind, admin_rpc, data_dir};

/// Limit of client writes that are not durable yet. Together with the limits on requests it keeps
/// an instance below 256 MiB of memory.
const MAX_PENDING_BYTES: u64 = 16 << 20;
/// How often an instance checks whether it is still connected to a coordinator.
const RECONNECT_CHECK_INTERVAL: Duration = Duration::from_millis(250);
/// Time limit for locating the point where two logs diverge. The rebuild of the replica waits for
/// it.
const DIVERGENCE_TIMEOUT: Duration = Duration::from_secs(2);
/// Time limit of one request to the coordinator.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(2);

/// Runs an instance until it is told to stop. `incarnation` identifies this process in its
/// heartbeats; without one a random number is used.
///
/// # Errors
/// The instance could not start, or it failed.
pub fn run(
    (config, config_path): (&InstanceConfig, &Path),
    mode: StartMode,
    incarnation: Option<u64>,
    (open_application, on_listening): (OpenApplication<'_>, OnListening),
) -> Result<Stop, Error> {
    let runtime = crate::process::runtime()?;
    let _within = runtime.enter();
    let mut signals = Signals::new()?;
    let dir = &config.data_dir;
    crate::known_addresses::inherit();
    identity::check_exposure(&config.listen, config.tls.as_ref(), config.plaintext)?;
    let own = ProcessKind::Instance(config.identity.instance);
    let certificates = Certificates::load(config.tls.as_deref(), own)?;
    let tls = certificates.tls();
    // A port in use is reported before any file is created.
    let ports = ReservedPorts::reserve(&config.listen)?;
    if mode == StartMode::Init {
        create(config)?;
    }
    let running = match open(config, config_path, &ports, tls, incarnation, open_application) {
        Err(error) if error.kind() == ErrorKind::CorruptLog && is_sole_in_sync(dir) => {
            runtime.block_on(repair_log(dir, tls, error))?;
            open(config, config_path, &ports, tls, incarnation, open_application)?
        }
        opened => opened?,
    };
    on_listening(running.replica.local_addr());
    let ended_by = runtime.block_on(async {
        tokio::select! {
            () = keep_connected(config, config_path, &running.coordinator, tls) => Ok(Stop::Terminated),
            () = crate::set_aside::remove_when_in_sync(dir, &running.replica) => Ok(Stop::Terminated),
            removed = data_dir::removed(dir) => Err(removed),
            () = keep_reporting(&running) => Ok(Stop::Terminated),
            failed = wait_for_failure(dir, &running.replica) => Err(failed),
            needs = running.rebuild_signal.wait(config, &running.replica, tls) => Err(needs),
            stop = signals.next() => Ok(stop),
        }
    });
    // ORDER: the threads that still read the log end before the log is closed.
    running.archive.stop();
    drop((running.repair_worker, running.backup_thread));
    let closed = close_replica(dir, &running.replica);
    let stop = ended_by?;
    closed?;
    Ok(stop)
}

/// Repairs the log of a primary that no other replica can replace. Replicas that are behind may
/// still have the lost range.
async fn repair_log(dir: &Path, tls: Option<&Tls>, corruption: Error) -> Result<(), Error> {
    tracing::error!(%corruption, "the log is corrupt and no in-sync replica can take over; repairing \
                              it from the other replicas");
    let _lock = DirLock::acquire(dir)?;
    repair_offline(dir, &[], tls).await.map(drop).map_err(|why| {
        Error::path(
            dir,
            format!("{corruption}; it could not be repaired: {why}"),
            "start the other replicas, then this instance again",
        )
    })
}

struct Running {
    replica: Replica,
    coordinator: Arc<CoordinatorClient>,
    identity: Identity,
    rebuild_signal: RebuildSignal,
    repair_worker: RepairWorker,
    backup_thread: BackupThread,
    archive: Arc<InstanceArchive>,
    /// These threads end when this is dropped.
    _store_check: StoreCheck,
    _heartbeat: HeartbeatResponder,
    disk_probe: DiskProbe,
}

/// Wakes the instance when its primary says that this replica must be rebuilt.
struct RebuildSignal {
    notify: Arc<Notify>,
}

impl RebuildSignal {
    /// Returns the reason once the primary demands a rebuild.
    async fn wait(&self, config: &InstanceConfig, replica: &Replica, tls: Option<&Tls>) -> Error {
        loop {
            let status = replica.status();
            // The primary may have said so before the event handler was installed.
            if status.role == Role::Mirror
                && let Some(mut cause) = status.needs_base_backup.map(|need| need.reason)
            {
                if let Some(difference) = describe_divergence(replica, tls).await {
                    cause.push_str(&format!("; {difference}"));
                }
                return Error::path(
                    &config.data_dir,
                    cause,
                    "this replica must be rebuilt from its primary: run `outrigger \
                             recover`",
                );
            }
            self.notify.notified().await;
        }
    }
}

/// Describes where this replica's log diverges from its primary's. Running hashes also show a
/// divergence within one epoch.
async fn describe_divergence(replica: &Replica, tls: Option<&Tls>) -> Option<String> {
    let (status, identity) = (replica.status(), replica.identity());
    let primary = status.config.as_ref().and_then(|config| config.replica(config.primary))?;
    let target = |instance, addresses: Vec<String>| RpcTarget {
        addresses,
        cluster: identity.cluster,
        shard: identity.shard,
        instance,
        role: PeerRole::Operator,
    };
    let one = target(primary.instance, primary.addresses.clone());
    let other = target(identity.instance, vec![replica.local_addr().to_string()]);
    let client = RpcClient::new(tls.cloned()).for_cluster(identity.cluster);
    let found = compare(&client, Comparison::logs_only(), [&one, &other], DIVERGENCE_TIMEOUT);
    let report = tokio::time::timeout(DIVERGENCE_TIMEOUT, found).await.ok()?.ok()?;
    Some(report.difference?.describe(["the primary", "this replica"]))
}

fn open(
    config: &InstanceConfig,
    config_path: &Path,
    ports: &ReservedPorts,
    tls: Option<&Tls>,
    incarnation: Option<u64>,
    open_application: OpenApplication<'_>,
) -> Result<Running, Error> {
    let dir = &config.data_dir;
    let listen = ports.bound();
    let failed = |error| replica_error(dir, error);
    let identity = data_dir::read_identity(dir, config.identity)?;
    let lock = crate::process::lock_replica(dir)?;
    data_dir::finish(dir)?;
    let incarnation = match incarnation {
        Some(incarnation) => incarnation,
        None => u64::try_from(data_dir::random()? >> 64).unwrap_or_default(),
    };
    let interval = Duration::from_millis(config.disk_probe_interval_ms);
    let disk_probe = DiskProbe::start(vec![dir.clone(), dir.join("wal")], interval)?;
    // ORDER: heartbeats are answered before the log is recovered, which may take long.
    let progress = Arc::new(AtomicU64::new(0));
    let (first, others) =
        listen.split_first().map_or(("", &[][..]), |(first, others)| (first.as_str(), others));
    let keys = tls
        .map(|tls| {
            heartbeat_keys(
                RpcClient::new(Some(tls.clone())).for_cluster(identity.cluster),
                config,
                config_path,
            )
        })
        .transpose()?;
    let (age, read) = (Some(disk_probe.age()), Arc::clone(&progress));
    let heartbeat = HeartbeatResponder::start(listen, identity, incarnation, age, read, keys)?;
    let folder = dir.join("store");
    let Application { store, requests, follow_marks } =
        open_application(&folder, config).map_err(|error| Error::at(folder, error))?;
    let store_corruption = store_check::check_before_open(dir, &*store);
    let coordinator =
        CoordinatorClient::new(identity, Replica::read_accepted_version(dir).map_err(failed)?);
    coordinator.answer_heartbeats(heartbeat.over_connections());
    let mut options = ReplicaOptions::new(dir, first);
    options.extra_listen = others.to_vec();
    options.core.replica_grace_millis = config.replica_grace_ms;
    options.net.max_clients = config.max_connections;
    options.net.tls = tls.cloned();
    options.net.tcp = config.tcp.into();
    options.core.retain_bytes = config.retain_bytes;
    options.core.slots = config.slot_budget();
    options.core.log.max_pending_bytes = MAX_PENDING_BYTES;
    options.core.log.compress = config.compress.into();
    options.core.log.compress_level = config.compress_level;
    options.checkpoint_bytes = config.checkpoint_bytes;
    options.store_corruption = store_corruption;
    options.recovery_progress = Some(progress);
    let archive_settings = InstanceArchive::saved_settings(dir);
    options.is_archived = archive_settings.location.is_some();
    let dispatcher = Arc::new(RequestDispatcher::default());
    let archive_slot = Arc::new(OnceLock::<Weak<InstanceArchive>>::new());
    let slot = Arc::clone(&archive_slot);
    let services = Arc::clone(&requests).services().serve(move |order: Order, reply| {
        match slot.get().and_then(Weak::upgrade) {
            Some(archive) => archive.request(order, reply),
            None => reply.caller().hang_up(),
        }
    });
    let replica = Replica::open_locked(
        lock,
        options,
        Arc::clone(&store),
        Arc::clone(&coordinator) as Arc<dyn ConfigStore>,
        ClientService::Requests(dispatcher.add_to(services)),
    )
    .map_err(failed)?;
    requests.set_replica(&replica);
    heartbeat.set_replica(&replica);
    let rebuild_needed = Arc::new(Notify::new());
    let signal = Arc::clone(&rebuild_needed);
    replica.on_event(move |event| {
        if matches!(event, Event::NeedsBaseBackup { .. }) {
            signal.notify_one();
        }
        true
    });
    let repair_worker = RepairWorker::start(&replica, config.scrub_bytes_per_second, tls)?;
    let store_check =
        StoreCheck::start(dir, &replica, Arc::clone(&store), config.scrub_bytes_per_second)?;
    let archive =
        InstanceArchive::start(dir, &replica, Arc::clone(&store), follow_marks, archive_settings);
    archive_slot.get_or_init(|| Arc::downgrade(&archive));
    let backup_thread = dispatcher.start_backups(
        &replica,
        store,
        repair_worker.queue(),
        config.backup_bytes_per_second,
    )?;
    let repairs = repair_worker.queue();
    replica.on_event(move |event| {
        if let Event::CorruptLog { at, .. } = event {
            repairs.check_block(*at);
        }
        true
    });
    let rebuild_needed = RebuildSignal { notify: rebuild_needed };
    Ok(Running {
        replica,
        coordinator,
        identity,
        rebuild_signal: rebuild_needed,
        repair_worker,
        backup_thread,
        archive,
        _store_check: store_check,
        _heartbeat: heartbeat,
        disk_probe,
    })
}

/// Returns the instance's heartbeat keys. Each new key is sent over TLS to whichever coordinator is
/// active.
fn heartbeat_keys(
    client: RpcClient,
    config: &InstanceConfig,
    config_path: &Path,
) -> Result<HeartbeatKeyring, Error> {
    let (configured, config_path) = (config.coordinator.clone(), config_path.to_owned());
    let runtime = crate::process::runtime()?;
    HeartbeatKeyring::start(move |key| {
        // A standby may have been added, or a coordinator moved, since the file was read.
        let now = crate::config::read::<InstanceConfig>(&config_path);
        let coordinators = now.map_or_else(|_| configured.clone(), |now| now.coordinator);
        runtime.block_on(async {
            let mut telling = tokio::task::JoinSet::new();
            for coordinator in coordinators {
                let client = client.clone();
                telling.spawn(async move {
                    let request = Request::HeartbeatKey { key };
                    admin_rpc::ask_once(&client, &coordinator, &request, REQUEST_TIMEOUT).await
                });
            }
            // All are asked at once, so that an unreachable coordinator does not delay the active
            // one.
            while let Some(answer) = telling.join_next().await {
                if matches!(answer, Ok(Ok(Answer::Done { .. }))) {
                    return true;
                }
            }
            false
        })
    })
}

/// Creates the data directory, with the identity that the agent has assigned.
fn create(config: &InstanceConfig) -> Result<(), Error> {
    let (dir, identity) = (&config.data_dir, config.replica_identity());
    if identity.shard.0 < config.restored_contents {
        if restore::is_staged(dir) {
            return Ok(restore::create_replica(dir, identity)?);
        }
        // An empty primary would hide that the restored rows are gone.
        if Replica::read_identity(dir).is_err() {
            return Err(Error::path(
                &dir,
                "has lost its restored data",
                "run `outrigger recover`, or restore again",
            ));
        }
    }
    data_dir::create(dir, identity)
}

/// Keeps the instance connected to a coordinator; never returns. While there is no connection, the
/// addresses are read again from the file at `config_path`.
async fn keep_connected(
    config: &InstanceConfig,
    config_path: &Path,
    coordinator: &Arc<CoordinatorClient>,
    tls: Option<&Tls>,
) {
    let mut coordinators = config.coordinator.clone();
    let mut dialer = coordinator.connect(coordinators.clone(), tls);
    loop {
        sleep(RECONNECT_CHECK_INTERVAL).await;
        if coordinator.is_connected() {
            continue;
        }
        // A standby may have been added, or a coordinator moved, since the file was read.
        match crate::config::read::<InstanceConfig>(config_path) {
            Ok(now) if now.coordinator != coordinators => {
                coordinators = now.coordinator;
                drop(std::mem::replace(
                    &mut dialer,
                    coordinator.connect(coordinators.clone(), tls),
                ));
            }
            Ok(_) => {}
            Err(error) => tracing::debug!(%error, "the configuration file cannot be read again"),
        }
    }
}

/// Reports the health of this instance; never returns.
async fn keep_reporting(running: &Running) {
    let mut reporter = ReplicaReporter::new(running.identity.instance);
    loop {
        reporter.report(&running.replica.status(), running.disk_probe.delay(), None);
        sleep(monitoring::INTERVAL).await;
    }
}

/// Returns the reason when the replica fails.
async fn wait_for_failure(dir: &Path, replica: &Replica) -> Error {
    // Nothing is ever applied up to this LSN, so the wait ends only with the replica.
    let ended = replica.applied(Lsn(u64::MAX)).await;
    let failure = replica.status().failed;
    Error::path(
        dir,
        failure.or_else(|| ended.err().map(|error| error.to_string())).unwrap_or_default(),
        "check the disk, then start the instance again",
    )
}

/// Returns the first eight digits of an instance id, for people.
pub fn short_id(instance: InstanceId) -> String {
    instance.to_string().chars().take(8).collect()
}
