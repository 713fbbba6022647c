//! Applies a forced recovery to a data directory: fences the replica, admits it to the new
//! generation, or sets its files aside.
//!
//! The decisions are made in [`outrigger_replica::internals::generation`].

use std::path::Path;
use std::time::Duration;

use outrigger_net::internals::rpc::{RpcClient, RpcTarget};
use outrigger_net::{Role, Tls};
use outrigger_replica::internals::generation::{
    AdmissionError, GenerationState, PrimaryHistory, ReplicaReport, admit_log, fence_log,
};
use outrigger_replica::internals::layout::{Cleanup, KEPT_PREFIX};
use outrigger_replica::internals::{DataPart, Rules, TransferRequest, TransferResponse};
use outrigger_replica::{Identity, Replica};
use outrigger_wal::internals::disk::move_to;
use outrigger_wal::{ClusterId, InstanceId, Lsn};

use super::data_dir::create_dir;
use super::replica_dir::ReplicaDir;
use crate::error::{Error, ErrorKind};
use crate::process::replica_error;

/// How long a primary may take to tell its history.
const HISTORY_TIMEOUT: Duration = Duration::from_secs(5);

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

impl ReplicaDir {
    /// Gives the replica the id that the last fence of `generation_state` has for it, and reads its
    /// log.
    ///
    /// # Errors
    /// The directory holds no complete replica, or cannot be read or written.
    pub fn fence(&mut self, generation_state: &GenerationState) -> Result<ReplicaReport, Error> {
        let dir = self.path();
        Replica::with_files(&self.lock, |disk| fence_log(disk, generation_state, Rules::all()))
            .map_err(|error| replica_error(dir, error))?
            .map_err(|error| Error::at(dir, error))
    }

    /// Brings the replica into the generation of `assigned`. `read_checkpoint` opens the store in a
    /// directory, and returns the LSN up to which it is durable.
    ///
    /// # Errors
    /// [`ErrorKind::HasOtherCommits`] if it has commits that the primary lacks. Any other error
    /// means that only a rebuild can bring it back.
    pub fn admit(
        &mut self,
        assigned: Identity,
        primary: &PrimaryHistory,
        read_checkpoint: impl FnOnce(&Path) -> Result<Lsn, Error>,
    ) -> Result<(), Error> {
        let dir = self.path();
        self.complete_replica()?;

        // The store may have applied more than the log and the control file say is committed.
        let checkpointed = read_checkpoint(&self.store_dir())?;
        let admitted = Replica::with_files(&self.lock, |disk| {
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
            Ok(Err(error)) => Err(Error::path(dir, &error, "").with_inner(error)),
            Err(error) => Err(replica_error(dir, error)),
        }
    }

    /// Moves the files of a replica of `generation` into a directory of their own below this
    /// one, where nothing reads or deletes them.
    ///
    /// # Errors
    /// A file cannot be moved. The call can be repeated.
    pub fn set_generation_aside(&mut self, generation: ClusterId) -> Result<(), Error> {
        self.claim_volumes()?;
        let dir = self.path();
        let parts = [DataPart::store(dir), DataPart::log(dir)];
        let work_dirs = DataPart::work_dirs(dir);
        let mut entries = Vec::new();
        for work_dir in &work_dirs {
            let names =
                Cleanup::NewGeneration.after_parts().filter(|name| work_dir.join(name).exists());
            entries.extend(names.map(|name| (work_dir, name)));
        }

        // A disk that is rolled back twice brings the same generation twice.
        let mut kept = format!("{KEPT_PREFIX}{generation}");
        while parts.iter().any(|part| !part.is_vacant() && part.path_in(&kept).exists())
            || entries.iter().any(|(work_dir, name)| work_dir.join(&kept).join(name).exists())
        {
            kept.push_str(".again");
        }

        let failed = |error| Error::file("cannot be set aside", dir, std::io::Error::other(error));
        create_dir(&dir.join(&kept))?;
        for part in parts {
            part.move_out(&kept).map_err(failed)?;
        }
        for (work_dir, name) in entries {
            let target = work_dir.join(&kept);
            create_dir(&target)?;
            move_to(&work_dir.join(name), &target.join(name)).map_err(failed)?;
        }

        tracing::warn!(
            dir = %dir.join(kept).display(),
            "set the files of an earlier generation aside; remove them when they are no longer needed"
        );
        Ok(())
    }
}
