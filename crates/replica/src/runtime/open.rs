//! Creates and opens the directory of an instance.
//!
//! ORDER: take the lock, read the control file and write it again, recover the log, and remove the
//! mark of the last clean shutdown. Recovery also finishes a truncation that had begun. Everything
//! else starts afterwards.

use std::path::{Path, PathBuf};
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use outrigger_wal::internals::disk::{
    DirLock, Disk, DiskExt, PlainDisk, PlainOptions, choose_method, make_dir,
};
use outrigger_wal::internals::{CreateOptions, create};
use outrigger_wal::{ClusterId, Dir, Error, FileId, Lsn, MethodConstraints, Micros};

use super::applier::Applier;
use super::config_store::{ConfigSink, ConfigStore};
use super::connections::Connections;
use super::driver::{DriverState, Shared};
use super::{AcceptedVersion, ClientService, ReplicaError, ReplicaOptions, disk_space};
use crate::control::{ControlError, ControlFile, Identity};
use crate::core::checkpoint_schedule::CheckpointSchedule;
use crate::core::{ReplicaCore, RetainReason};
use crate::data_part::{DataPart, claim_volumes};
use crate::if_missing::IfMissing;
use crate::log_recovery::{LogCheck, recover_log};
use crate::rules::Rules;
use crate::store::{StateStore, StoreError};

/// Bytes that are read at a time to find out whether a log is blank.
const BLANK_CHUNK_BYTES: u32 = 1 << 20;

fn log_dir(data_dir: &Path) -> PathBuf {
    DataPart::log(data_dir).path()
}

/// Opens the disk for setup, with a single thread.
fn disk(data_dir: &Path, if_missing: IfMissing) -> Result<PlainDisk, ReplicaError> {
    let mut options = PlainOptions::new(log_dir(data_dir));
    options.instance_dir = Some(data_dir.to_owned());
    options.threads = 1;
    options.create = if_missing == IfMissing::Create;
    Ok(PlainDisk::open(options)?)
}

/// Opens the disk for the control file alone. A replica whose log is missing still exists.
fn control_disk(data_dir: &Path) -> Result<PlainDisk, ReplicaError> {
    let mut options = PlainOptions::new(data_dir);
    options.instance_dir = Some(data_dir.to_owned());
    options.threads = 1;
    Ok(PlainDisk::open(options)?)
}

/// Opens the disk for a running log, and chooses its write method.
fn log_disk(
    data_dir: &Path,
    threads: usize,
    wanted: MethodConstraints,
) -> Result<PlainDisk, ReplicaError> {
    let mut options = PlainOptions::new(log_dir(data_dir));
    options.instance_dir = Some(data_dir.to_owned());
    options.method =
        choose_method(&options.log_dir, wanted.with_environment().map_err(Error::from)?);
    // One thread stays free for slow operations, such as preallocating the next segment.
    options.threads = threads.max(options.method.in_flight.saturating_add(1));
    Ok(PlainDisk::open(options)?)
}

pub(super) fn control_error(data_dir: &Path) -> impl Fn(ControlError) -> ReplicaError + '_ {
    move |cause| ReplicaError::Control { directory: data_dir.display().to_string(), cause }
}

pub(super) fn init(data_dir: &Path, identity: Identity) -> Result<(), ReplicaError> {
    make_dir(data_dir)?;
    init_locked(&DirLock::acquire(data_dir)?, identity)
}

pub(super) fn init_locked(lock: &DirLock, identity: Identity) -> Result<(), ReplicaError> {
    let data_dir = lock.dir();
    claim_volumes(data_dir)?;

    let mut disk = disk(data_dir, IfMissing::Create)?;
    if disk.blocking().len(FileId::Control(0))?.is_some() || !remove_blank_log(&mut disk)? {
        return Err(ReplicaError::Exists { directory: data_dir.display().to_string() });
    }

    let Identity { log, shard, segment_bytes, .. } = identity;
    create(&mut disk, &CreateOptions::new(log, shard, segment_bytes))?;

    // ORDER: the control file is written last. The instance exists once it is there.
    let control = ControlFile { identity, ..ControlFile::default() };
    control.create(&mut disk.blocking()).map_err(control_error(data_dir))?;
    disk.close();
    Ok(())
}

/// Removes the log of an interrupted creation: a segment of zeros. Returns false if there is
/// anything else, which may be the log of an instance that has lost its control file.
fn remove_blank_log(disk: &mut PlainDisk) -> Result<bool, ReplicaError> {
    let mut disk = disk.blocking();
    let (files, _) = disk.list(Dir::Log)?;

    // Creating a log removes prepared segments.
    let segments: Vec<_> =
        files.into_iter().filter(|file| !matches!(file, FileId::Prepared(_))).collect();
    for file in &segments {
        for at in (0..disk.len(*file)?.unwrap_or(0)).step_by(BLANK_CHUNK_BYTES as usize) {
            if disk.read(*file, at, BLANK_CHUNK_BYTES)?.iter().any(|byte| *byte != 0) {
                return Ok(false);
            }
        }
    }

    for file in segments {
        disk.remove(file)?;
    }
    Ok(true)
}

pub(super) fn identity(data_dir: &Path) -> Result<Identity, ReplicaError> {
    control(data_dir).map(|control| control.identity)
}

pub(super) fn accepted(data_dir: &Path) -> Result<AcceptedVersion, ReplicaError> {
    let ControlFile { version, coordinator_epoch, config, .. } = control(data_dir)?;
    let held_version = config.map(|config| config.version).unwrap_or_default();
    Ok(AcceptedVersion { version, held_version, coordinator_epoch })
}

pub(super) fn control(data_dir: &Path) -> Result<ControlFile, ReplicaError> {
    if !data_dir.is_dir() {
        return Err(control_error(data_dir)(ControlError::Missing));
    }

    check_not_rebuilding(data_dir)?;
    let mut disk = control_disk(data_dir)?;
    let (_, control) = ControlFile::read(&mut disk.blocking()).map_err(control_error(data_dir))?;
    disk.close();
    Ok(control)
}

pub(super) fn set_cluster(data_dir: &Path, cluster: ClusterId) -> Result<(), ReplicaError> {
    let _lock = lock(data_dir)?;
    let mut disk = control_disk(data_dir)?;
    let (generation, mut control) =
        ControlFile::read(&mut disk.blocking()).map_err(control_error(data_dir))?;
    control.identity.cluster = cluster;
    control.replace(&mut disk.blocking(), generation).map_err(control_error(data_dir))?;
    disk.close();
    Ok(())
}

/// Opens the files of a replica whose directory is locked, for work outside of a running process.
pub(super) fn with_files<T>(
    data_dir: &Path,
    work: impl FnOnce(&mut dyn Disk) -> T,
) -> Result<T, ReplicaError> {
    check_not_rebuilding(data_dir)?;
    claim_volumes(data_dir)?;
    let mut disk = disk(data_dir, IfMissing::Fail)?;
    let result = work(&mut disk);
    disk.close();
    Ok(result)
}

pub(super) fn lock(data_dir: &Path) -> Result<DirLock, ReplicaError> {
    if !data_dir.is_dir() {
        return Err(control_error(data_dir)(ControlError::Missing));
    }
    let lock = DirLock::acquire(data_dir)?;
    check_not_rebuilding(data_dir)?;

    // Without a control file, nothing proves that the directory is a replica's.
    if (0..2).any(|slot| data_dir.join(FileId::Control(slot).name()).exists()) {
        claim_volumes(data_dir)?;
    }
    Ok(lock)
}

/// Refuses a replica whose rebuild is not complete.
fn check_not_rebuilding(data_dir: &Path) -> Result<(), ReplicaError> {
    match data_dir.join(FileId::Rebuild.name()).symlink_metadata() {
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => Ok(()),
        Err(error) => {
            let doing = format!("looking for a rebuild in {}", data_dir.display());
            Err(ReplicaError::system(doing, &error))
        }
        Ok(_) => Err(ReplicaError::Rebuilding { directory: data_dir.display().to_string() }),
    }
}

pub(super) fn open(
    lock: Arc<DirLock>,
    mut options: ReplicaOptions,
    store: Arc<dyn StateStore>,
    config_store: Arc<dyn ConfigStore>,
    service: ClientService,
) -> Result<Arc<Shared>, ReplicaError> {
    let data_dir = lock.dir().to_owned();
    check_not_rebuilding(&data_dir)?;

    options.core.store_runs_ahead = store.runs_ahead();
    if store.runs_ahead() && options.store_hooks.is_none() {
        let what = "run ahead, because nothing reopens it; run it in a `Node`";
        return Err(StoreError::Unsupported { what }.into());
    }

    // The core cannot tell why the transport has closed a connection. It has to notice a silence
    // first, or it would take the next connection to a process that hangs for a sign of life.
    let idle_timeout = options.net.idle_timeout;
    options.core.silence_timeout =
        options.core.silence_timeout.min(idle_timeout - idle_timeout / 10);

    // ORDER: the directory is locked before write methods are tried in it.
    let mut disk = log_disk(&data_dir, options.disk_threads, options.disk)?;
    options.core.log.max_writes_in_flight = disk.method().in_flight;

    // ORDER: the control file is durable in both slots before anything acts on it.
    let (generation, mut control) =
        ControlFile::open(&mut disk.blocking()).map_err(control_error(&data_dir))?;
    let identity = control.identity;

    let applied = store.checkpointed();
    let progress = options.recovery_progress.as_ref();
    let recovered =
        recover_log(&mut disk, &mut control, applied, LogCheck::Recent, Rules::all(), progress)?
            .ok_or_else(|| Error::NoLog { directory: log_dir(&data_dir).display().to_string() })?;
    if applied > recovered.end {
        return Err(ReplicaError::StoreAhead { applied, end: recovered.end });
    }

    // ORDER: the store may give up data that is newer than its checkpoint only now that the log has
    // been read.
    store.attach(&data_dir, recovered.start)?;

    // ORDER: the mark of the last clean shutdown is durably gone before anything is written.
    disk.blocking().remove_clean_mark()?;

    let started_at = Instant::now();
    let seed = getrandom::u64().map_err(|error| ReplicaError::System {
        doing: "drawing a random number".to_owned(),
        cause: error.to_string(),
        shortage: None,
    })?;
    tracing::info!(
        shard = options.core.step_down_after.is_none().then(|| tracing::field::display(identity.shard)),
        instance = %identity.instance, end = %recovered.end,
        applied = %applied, torn = recovered.torn_tail.is_some(), method = %disk.method(),
        "opened"
    );
    let schedule = CheckpointSchedule::new(options.checkpoint_bytes, &options.core);
    let mut core = ReplicaCore::new(
        recovered,
        (generation, control),
        applied,
        seed,
        Rules::all(),
        options.core,
        Micros(0),
    );

    // ORDER: the first step of the core may recycle log.
    core.set_state_retention(StoreError::catch(|| store.retain_from())?);
    if options.is_archived {
        core.retain_log(RetainReason::Archive, Some(Lsn::ZERO));
    }
    if let Some(reason) = &options.store_corruption {
        // ORDER: this happens before a primary can connect.
        core.mark_store_corrupt(reason.clone());
    }

    let shared_cell = Arc::new(OnceLock::new());
    let applier = Applier::start(
        store,
        options.store_hooks,
        schedule,
        core.log().end(),
        Arc::clone(&shared_cell),
        Arc::clone(&lock),
    )
    .map_err(|error| ReplicaError::no_thread("starting the store's threads", &error))?;

    let listen: Vec<String> = std::iter::once(options.listen).chain(options.extra_listen).collect();
    let connections = Connections::start(
        &listen,
        options.port,
        options.net,
        identity,
        service,
        Arc::clone(&shared_cell),
    )?;

    let attached_store = Arc::clone(&config_store);
    let shared = Arc::new(Shared::new(
        identity,
        DriverState::new(core, disk.clone()),
        started_at,
        config_store,
        connections,
        applier,
        lock,
        applied,
        options.tick.max(Duration::from_millis(1)),
        options.metrics,
    ));

    let weak = Arc::downgrade(&shared);
    let hook = weak.clone();
    disk.set_on_done(Arc::new(move || {
        if let Some(shared) = hook.upgrade() {
            shared.drive();
        }
    }));
    // The cell is set only here, so this cannot fail.
    shared_cell.set(weak.clone()).ok();
    if let Some(reason) = options.store_corruption {
        shared.applier.calls.report_corruption(reason);
    }
    shared.links.start_timer(weak.clone());
    disk_space::watch(&data_dir, weak.clone()).map_err(|error| {
        ReplicaError::no_thread("starting the thread that monitors the disk space", &error)
    })?;

    attached_store.attach(ConfigSink(weak));
    shared.drive();
    Ok(shared)
}
