//! What a new generation does to a data directory: it seals it, admits it, or sets it aside.
//!
//! [`outrigger_replica::generation`] has the decisions.

use std::path::Path;
use std::time::Duration;

use outrigger_net::rpc::{RpcClient, RpcTarget};
use outrigger_net::{Role, Tls};
use outrigger_replica::generation::{
    AdmissionError, PrimaryHistory, ReplicaReport, Standing, admit_log, seal_log,
};
use outrigger_replica::{Identity, Replica, Rules, TransferRequest, TransferResponse};
use outrigger_wal::disk::{DirLock, move_to};
use outrigger_wal::{ClusterId, InstanceId, Lsn};

use crate::data_dir::{SET_ASIDE_PREFIX, create_dir};
use crate::error::{Error, ErrorKind};
use crate::process::replica_error;

/// How long a primary may take to tell its history.
const HISTORY_TIMEOUT: Duration = Duration::from_secs(5);

/// The files of a replica, in the order in which they are set aside.
// ORDER: those with the identity come last, so that an interrupted move can be repeated.
const REPLICA_ENTRIES: [&str; 8] = [
    "store",
    "wal",
    "rebuilding",
    "rebuild-new",
    "control-new",
    "control-0",
    "control-1",
    "rebuild",
];

/// Gives the stopped replica in `dir` the id that the last seal of `standing` has for it, and reads
/// its log.
///
/// # Errors
/// The directory holds no complete replica, or cannot be read or written.
pub fn seal_replica(
    dir: &Path,
    lock: &DirLock,
    standing: &Standing,
) -> Result<ReplicaReport, Error> {
    Replica::with_files(dir, lock, |disk| seal_log(disk, standing, Rules::all()))
        .map_err(|error| replica_error(dir, error))?
        .map_err(|error| Error::at(dir, error))
}

/// Asks the primary at `addresses` for its history, on behalf of a stopped replica.
///
/// # Errors
/// [`ErrorKind::Unreachable`] if no primary answers, or if it cannot tell yet.
pub async fn primary_history(
    identity: Identity,
    addresses: &[String],
    tls: Option<&Tls>,
) -> Result<PrimaryHistory, Error> {
    let target = RpcTarget {
        addresses: addresses.to_vec(),
        cluster: identity.cluster,
        shard: identity.shard,
        instance: InstanceId::default(),
        role: Role::Operator,
    };
    let client = RpcClient::new(tls.cloned()).for_cluster(identity.cluster);
    let request = TransferRequest::History(identity.instance);

    let cause = match client.call(&target, &request, HISTORY_TIMEOUT).await {
        Ok(TransferResponse::History(history)) => return Ok(history),
        Ok(TransferResponse::Refused { reason, .. }) => reason,
        Ok(_) => "it sent an unexpected answer".to_owned(),
        Err(error) => error.to_string(),
    };
    let what = "cannot compare this replica with its primary";
    Err(Error::peer(addresses.join(", "), what, cause, ""))
}

/// Brings the stopped replica in `dir` into the generation of `assigned`. Its store is durable up to
/// `checkpointed`.
///
/// # Errors
/// [`ErrorKind::HasOtherCommits`] if it has commits that the primary lacks. Any other error means
/// that only a rebuild can bring it back.
pub fn admit_replica(
    dir: &Path,
    lock: &DirLock,
    assigned: Identity,
    primary: &PrimaryHistory,
    checkpointed: Lsn,
) -> Result<(), Error> {
    let admitted = Replica::with_files(dir, lock, |disk| {
        admit_log(disk, assigned, primary, checkpointed, Rules::all())
    });

    match admitted {
        Ok(Ok(end)) => {
            tracing::info!(generation = %assigned.cluster, %end, "this replica has joined a new generation");
            Ok(())
        }
        Ok(Err(error @ AdmissionError::HasOtherCommits { .. })) => {
            let advice = "its files are left as they are";
            Err(Error::at(dir, Error::caused_by(ErrorKind::HasOtherCommits, error))
                .with_advice(advice))
        }
        Ok(Err(error)) => Err(Error::path(dir, &error, "").with_source(error)),
        Err(error) => Err(replica_error(dir, error)),
    }
}

/// Moves the files of a replica of `generation` into a directory of their own below `dir`, where
/// nothing reads or deletes them. The caller must hold the lock of `dir`.
///
/// # Errors
/// A file cannot be moved. The call can be repeated.
pub fn set_generation_aside(dir: &Path, generation: ClusterId) -> Result<(), Error> {
    let mut kept = dir.join(format!("{SET_ASIDE_PREFIX}{generation}"));
    let entries = REPLICA_ENTRIES.iter().filter(|name| dir.join(name).exists());

    // A disk that is rolled back twice brings the same generation twice.
    while entries.clone().any(|name| kept.join(name).exists()) {
        kept.as_mut_os_string().push(".again");
    }

    create_dir(&kept)?;
    for name in entries {
        let from = dir.join(name);
        move_to(&from, &kept.join(name))
            .map_err(|error| Error::file("cannot be moved", &from, std::io::Error::other(error)))?;
    }

    tracing::warn!(
        dir = %kept.display(),
        "set the files of an earlier generation aside; remove them when they are no longer needed"
    );
    Ok(())
}
