//! The process of one replica. The primary and the mirror run the same code, because the authority
//! decides which is which.

use std::path::Path;
use std::pin::pin;
use std::sync::{Arc, Weak};

use outrigger_net::rpc::Services;
use outrigger_net::{RebuildRisk, TcpOptions};
use outrigger_node::settings::ReplicaSettings;
use outrigger_node::{
    LockedReplica, OpenStore, RebuildOptions, ReplicaHost, ReplicaParts, build_runtime,
    claim_directory, create_data_dir, directory_owner, finish_data_dir, random, rebuild,
    settle_interrupted_rebuild,
};
use outrigger_replica::{BaseBackupNeed, Identity, Replica, Status, StoreError};
use outrigger_wal::{InstanceId, ShardId};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

use crate::authority::{self, ReplicaRequest};
use crate::config_store::RemoteConfig;
use crate::counter::Counter;
use crate::{Error, stop_signal, wire};

/// Far below the defaults, so that a few thousand records make the primary recycle its log.
const SEGMENT_BYTES: u64 = 1 << 20;
const RECORD: &[u8] = &[b'x'; 1024];
const BATCH_RECORDS: usize = 200;

#[derive(Serialize, Deserialize)]
pub(crate) enum Request {
    Append { count: usize },
    Status,
}

pub(crate) fn run(dir: &Path, address: &str, clients: &str, authority: &str) -> Result<(), Error> {
    let current = serve_clients(clients)?;
    let identity = join(dir, address, authority)?;
    let config_store = Arc::new(RemoteConfig::start(authority.to_owned(), identity));
    let runtime = build_runtime()?;
    let mut stop = pin!(stop_signal(&runtime)?);

    loop {
        let server = Arc::new(Server::open(dir, address, Arc::clone(&config_store))?);
        *current.lock() = Arc::downgrade(&server);
        let replica = server.host.replica();
        println!("listening on {address}; the log is written with: {}", replica.write_method());

        // Streaming, replay, promotion and the truncation of a former primary's log all happen
        // during this wait. It returns an error if the replica fails.
        let needs_backup = replica.until(|status| backup_source(status).is_some());
        let status = runtime.block_on(unless(&mut stop, needs_backup)).transpose()?;
        server.host.close()?;
        drop(server);

        let Some(status) = status else { return Ok(()) };
        let Some((need, primary)) = backup_source(&status) else { continue };
        if need.risk == RebuildRisk::LosesCommits {
            return Err(
                format!("this may be the only copy of some commits: {}", need.reason).into()
            );
        }

        println!("fetching a base backup: {}", need.reason);
        let mut options = RebuildOptions::new(primary.to_vec(), store_opener());
        options.keep_old = need.risk == RebuildRisk::Unproven;

        let _lock = claim_directory(dir, identity.instance)?;
        let rebuilt = runtime.block_on(unless(&mut stop, rebuild(dir, None, &options)));
        let Some(rebuilt) = rebuilt else {
            // The next start settles the rebuild. Its threads may still write, so the directory has
            // to stay locked until the process has exited.
            std::process::exit(0)
        };
        if let Err(error) = rebuilt {
            // The primary may have changed, so the old files are opened again to find out.
            eprintln!("the base backup has failed, and will be resumed: {error}");
            settle_interrupted_rebuild(dir, store_opener())?;
        }
    }
}

/// Returns the result of `work`, or `None` if `stop` completes first.
async fn unless<T>(stop: impl Future<Output = ()>, work: impl Future<Output = T>) -> Option<T> {
    tokio::select! {
        () = stop => None,
        result = work => Some(result),
    }
}

/// Creates the replica unless it exists, and has the authority list it at this address.
fn join(dir: &Path, address: &str, authority: &str) -> Result<Identity, Error> {
    let instance = match directory_owner(dir) {
        Some(instance) => {
            let _lock = claim_directory(dir, instance)?;
            settle_interrupted_rebuild(dir, store_opener())?;
            instance
        }
        None => InstanceId(random()?),
    };

    let authority::Shard { cluster, log, .. } =
        authority::call(authority, &authority::Request::Read)?;
    let shard = ShardId(0);
    create_data_dir(dir, Identity { cluster, shard, instance, log, segment_bytes: SEGMENT_BYTES })?;

    // An existing replica keeps its identity, so that the wrong authority refuses it.
    let identity = Replica::read_identity(dir)?;
    let request = ReplicaRequest::Join { address: address.to_owned() };
    authority::call(authority, &authority::Request::FromReplica(identity, request))?;
    Ok(identity)
}

/// Returns why the replica cannot follow the current primary, and that primary's addresses.
fn backup_source(status: &Status) -> Option<(&BaseBackupNeed, &[String])> {
    let config = status.config.as_ref()?;
    let need = status.needs_base_backup.as_ref().filter(|need| need.epoch == config.epoch)?;
    Some((need, &config.replica(config.primary)?.addresses))
}

fn store_opener() -> OpenStore {
    Arc::new(|dir| Ok(Arc::new(Counter::open(dir).map_err(StoreError::other)?)))
}

/// Passes the requests of clients to whichever server the caller puts into the result.
fn serve_clients(address: &str) -> Result<Arc<Mutex<Weak<Server>>>, Error> {
    let listener = wire::listen(address)?;
    let current = Arc::new(Mutex::new(Weak::<Server>::new()));

    let shared = Arc::clone(&current);
    let answer = move |request| {
        let server = shared.lock().upgrade().ok_or("the replica is starting or being rebuilt")?;
        match request {
            Request::Append { count } => server.append(count),
            Request::Status => Ok(server.status()),
        }
    };
    std::thread::spawn(move || wire::serve(&listener, &answer));
    Ok(current)
}

struct Server {
    host: ReplicaHost,
    store: Arc<Counter>,
}

impl Server {
    fn open(dir: &Path, address: &str, config_store: Arc<RemoteConfig>) -> Result<Self, Error> {
        let mut settings = ReplicaSettings::default();
        settings.checkpoint_bytes = SEGMENT_BYTES;
        settings.retain_bytes = SEGMENT_BYTES;

        // ORDER: the directory is locked first, so that two processes never open the store.
        let locked = LockedReplica::lock(dir, settings)?;
        finish_data_dir(dir)?;
        let store = Arc::new(Counter::open(&locked.store_dir())?);

        let options = locked.options(&[address.to_owned()], None, TcpOptions::default());
        let host = locked.open(ReplicaParts {
            options,
            store: store.clone(),
            config_store,
            services: Services::default(),
            connections: None,
        })?;
        Ok(Self { host, store })
    }

    fn append(&self, count: usize) -> Result<String, Error> {
        for done in (0..count).step_by(BATCH_RECORDS) {
            let batch = vec![RECORD; BATCH_RECORDS.min(count - done)];
            let appended = self.host.replica().append_batch(&batch);
            let pending = appended.map_err(|error| format!("after {done} records: {error}"))?;

            if !pending.wait().is_committed() {
                return Err(
                    format!("after {done} records: the next {} are in doubt", batch.len()).into()
                );
            }
        }
        Ok(format!("committed {count} records"))
    }

    fn status(&self) -> String {
        let replica = self.host.replica();
        let status = replica.status();
        let role = match self.host.health(&status) {
            Ok(()) if status.serving_epoch.is_some() => "primary".to_owned(),
            Ok(()) => "mirror in sync".to_owned(),
            Err(unhealthy) => unhealthy.to_string(),
        };

        let records = self.store.records();
        format!("{role}; {records} records; the log starts at {}", replica.log_start())
    }
}
