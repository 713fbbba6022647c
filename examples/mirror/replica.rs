//! The process of one replica. The primary and the mirror run the same code, because the authority
//! decides which is which.

use std::path::Path;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use outrigger::replica::{CommitLoss, MirroredLog, MirroredLogOptions};
use outrigger::{ErrorKind, ReplicaSettings};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

use crate::authority::{self, ReplicaRequest};
use crate::config_store::RemoteConfig;
use crate::counter::Counter;
use crate::{Error, login, stop_signal, wire};

/// Far below the defaults, so that a few thousand records make the primary recycle its log.
const SEGMENT_BYTES: u64 = 1 << 20;
const RECORD: &[u8] = &[b'x'; 1024];
const BATCH_RECORDS: usize = 200;
/// Keeps a base backup that fails at once, as on a full disk, from being retried in a busy loop.
const RETRY_PAUSE: Duration = Duration::from_secs(1);

type Log = MirroredLog<Counter>;

#[derive(Serialize, Deserialize)]
pub(crate) enum Request {
    Append { count: usize },
    Status,
}

pub(crate) async fn run(
    dir: &Path,
    address: &str,
    clients: &str,
    authority: &str,
) -> Result<(), Error> {
    let current = serve_clients(clients)?;
    let mut stop = pin!(stop_signal()?);
    let shard = authority::call(authority, &authority::Request::Read)?;
    let cluster = shard.cluster;

    let mut settings = ReplicaSettings::default();
    settings.checkpoint_bytes = SEGMENT_BYTES;
    settings.retain_bytes = SEGMENT_BYTES;
    let mut options = MirroredLogOptions::new(dir, address, cluster)
        .with_segment_bytes(SEGMENT_BYTES)
        .with_settings(settings);
    options.log = shard.log;

    // Without a secret, a replica listens only on loopback, and admits only its own user.
    options.tls = login::secret()?.map(Into::into);

    let mut log = open(options.clone(), authority.to_owned()).await?;
    let join = ReplicaRequest::Join { address: address.to_owned(), log: Some(log.log_id()) };
    authority::call(authority, &authority::Request::FromReplica(cluster, log.instance(), join))?;

    loop {
        *current.lock() = Some(log.clone());
        println!("listening on {address}; the log is written with: {}", log.write_method());

        // Streaming, replay, promotion and the truncation of a former primary's log all happen
        // during this wait. It returns an error if the replica fails.
        let need = tokio::select! {
            need = log.needs_base_backup() => need?,
            () = &mut stop => return Ok(log.close().await?),
        };

        println!("fetching a base backup: {}", need.reason);
        *current.lock() = None;
        let fetched = tokio::select! {
            fetched = log.fetch_base_backup(CommitLoss::Refuse) => fetched,
            () = &mut stop => return Ok(()),
        };
        match fetched {
            Err(error) if error.kind() == ErrorKind::HasOtherCommits => return Err(error.into()),
            // The primary may have changed, so the old files are opened again to find out.
            Err(error) => {
                eprintln!("the base backup has failed, and will be resumed: {error}");
                tokio::select! {
                    () = tokio::time::sleep(RETRY_PAUSE) => {}
                    () = &mut stop => return Ok(()),
                }
            }
            Ok(()) => {}
        }
        log = open(options.clone(), authority.to_owned()).await?;
    }
}

async fn open(options: MirroredLogOptions, authority: String) -> Result<Log, Error> {
    let cluster = options.cluster;
    let connect = move |instance| RemoteConfig::start(authority, cluster, instance);
    Ok(MirroredLog::open(options, Counter::open, connect).await?)
}

/// Passes the requests of clients to whichever log the caller puts into the result.
fn serve_clients(address: &str) -> Result<Arc<Mutex<Option<Log>>>, Error> {
    let port = wire::Port::bind(address)?;
    let current = Arc::new(Mutex::new(None));

    let shared = Arc::clone(&current);
    let answer = move |request| {
        let log = shared.lock().clone().ok_or("the replica is starting or being rebuilt")?;
        match request {
            Request::Append { count } => append(&log, count),
            Request::Status => Ok(status(&log)),
        }
    };
    std::thread::spawn(move || port.serve(&answer));
    Ok(current)
}

fn append(log: &Log, count: usize) -> Result<String, Error> {
    for done in (0..count).step_by(BATCH_RECORDS) {
        let batch = vec![RECORD; BATCH_RECORDS.min(count - done)];
        let appended = log.append_batch(&batch);
        let pending = appended.map_err(|error| format!("after {done} records: {error}"))?;

        if !pending.wait().is_committed() {
            let size = batch.len();
            return Err(format!("after {done} records: the next {size} are in doubt").into());
        }
    }
    Ok(format!("committed {count} records"))
}

fn status(log: &Log) -> String {
    let role = match log.health() {
        Ok(()) if log.status().serving_epoch.is_some() => "primary".to_owned(),
        Ok(()) => "mirror in sync".to_owned(),
        Err(unhealthy) => unhealthy.to_string(),
    };
    format!("{role}; {} records; the log starts at {}", log.store().records(), log.log_start())
}
