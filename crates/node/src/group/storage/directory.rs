//! The directory of a node: its vote, and the creation of its replica.
//!
//! The vote is what makes a node part of a group, so it is created first, and a replica that is
//! missing after a crash is created at the next start. It lives in `vote/` with a lock of its own,
//! which the node holds for as long as it is open. The lock of the directory itself belongs to the
//! replica, and passes to a rebuild and back.

use std::path::{Path, PathBuf};

use outrigger_net::rpc::Encoding;
use outrigger_replica::generation::Standing;
use outrigger_replica::voters::{Acceptor, VoterFile};
use outrigger_replica::{
    ControlError, DataPart, DualSlotFile, FileKind, FileSlots, Identity, Replica, ReplicaError,
    Rules,
};
use outrigger_wal::disk::{DirLock, LOCK_NAME, replace, write_private};
use outrigger_wal::{ClusterId, InstanceId, LogId, Lsn};

use crate::error::Error;
use crate::group::config::NodeConfig;
use crate::node_core::{SHARD, standing_at_start};
use crate::process::replica_error;
use crate::rebuild::{self, OpenStore};
use crate::voter_host::{VoterHost, vote_slots};
use crate::{data_dir, ownership, release};

pub(crate) const VOTE_DIR: &str = "vote";
/// The directory in which a restored first state waits for the bootstrap. Until then the node is
/// empty, and may still join a group instead.
const BOOTSTRAP_DIR: &str = "bootstrap";
/// The file in [`VOTE_DIR`] with the instance id and the address of a node that has no replica yet.
/// A bootstrap names the id, so it has to survive a restart.
const INSTANCE_FILE: &str = "instance";

/// What a node finds in its directory.
pub(crate) struct NodeFiles {
    pub(crate) lock: DirLock,
    pub(crate) instance: InstanceId,
    /// The group of the replica, if there is a replica.
    pub(crate) replica_group: Option<ClusterId>,
    pub(crate) vote: Option<VoterHost>,
    pub(crate) standing: Standing,
}

/// Locks the directory of a node, which is created if it is missing.
pub(crate) fn open(config: &NodeConfig, open_store: &OpenStore) -> Result<NodeFiles, Error> {
    let (dir, vote_dir) = (&config.data_dir, config.data_dir.join(VOTE_DIR));
    data_dir::create_dir(dir)?;
    // ORDER: locking writes a file, so the names are checked first.
    if !vote_dir.exists() && !dir.join("control-0").exists() {
        check_names_are_free(dir)?;
    }
    let _replica_lock = DirLock::acquire(dir)?;
    release::check_release(dir)?;
    data_dir::create_dir(&vote_dir)?;
    let lock = DirLock::acquire(&vote_dir)?;
    rebuild::settle_interrupted_rebuild(dir, OpenStore::clone(open_store))?;
    let vote = match VoterFile::open(vote_slots(&vote_dir), Rules::all()) {
        Ok(file) => Some(VoterHost::new(file)),
        Err(outrigger_replica::ConfigError::VoterLost { .. }) => None,
        Err(error) => {
            return Err(Error::slots(dir, error, "move the directory away; the node joins again"));
        }
    };
    let (instance, replica_group) = match read_identity(dir)? {
        Some(Identity { segment_bytes, .. }) if segment_bytes != config.segment_bytes => {
            let cause =
                format!("its log has other segments; set `segment_bytes` to {segment_bytes}");
            return Err(Error::config(dir, Error::NO_LINE, cause));
        }
        Some(identity) => (identity.instance, Some(identity.cluster)),
        None => {
            if vote.is_none() {
                check_empty(config, open_store)?;
            }
            (first_instance(config)?, None)
        }
    };
    if let (Some(vote), Some(group)) = (&vote, replica_group)
        && !vote.acceptor().cluster().is_same_cluster(group)
    {
        return Err(Error::path(
            dir,
            "holds a vote and a replica of different groups",
            "move the directory away; the node joins again",
        ));
    }

    let group = vote.as_ref().map(|vote| vote.acceptor().cluster()).or(replica_group);
    let standing = standing_at_start(group, vote.is_some(), read_standing(dir)?);
    if standing.is_active() {
        remove_standing(dir)?;
    }
    Ok(NodeFiles { lock, instance, replica_group, vote, standing })
}

/// Returns the path of [`BOOTSTRAP_DIR`], which is on the disk of the store.
pub(crate) fn bootstrap_dir(dir: &Path) -> PathBuf {
    DataPart::store(dir).work_dir().join(BOOTSTRAP_DIR)
}

fn standing_slots(dir: &Path) -> Box<FileSlots> {
    Box::new(FileSlots::new(dir.join(VOTE_DIR), "standing"))
}

fn open_standing(dir: &Path) -> Result<(DualSlotFile, Option<bytes::Bytes>), Error> {
    DualSlotFile::open(standing_slots(dir), FileKind::Standing)
        .map_err(|error| Error::slots(dir, error, "move the directory away; the node joins again"))
}

fn read_standing(dir: &Path) -> Result<Option<Standing>, Error> {
    let (_, body) = open_standing(dir)?;
    body.map(|body| {
        Standing::decode(&body).map_err(|error| Error::path(dir, error, "").with_source(error))
    })
    .transpose()
}

/// Saves the standing of a node that leaves its generation.
///
/// # Durability
/// The standing is durable when this returns.
pub(crate) fn save_standing(dir: &Path, standing: &Standing) -> Result<(), Error> {
    let body = standing.encode().map_err(|error| Error::path(dir, error, "").with_source(error))?;
    let (mut file, _) = open_standing(dir)?;
    file.save(&body).map_err(|error| Error::at(dir, error))
}

/// Removes a standing that a new vote has voided. It would count again if that vote were lost.
fn remove_standing(dir: &Path) -> Result<(), Error> {
    standing_slots(dir).files().iter().try_for_each(|file| data_dir::remove_entry(file))
}

pub(crate) fn read_identity(dir: &Path) -> Result<Option<Identity>, Error> {
    match Replica::read_identity(dir) {
        Ok(identity) => Ok(Some(identity)),
        Err(ReplicaError::Control { cause: ControlError::Missing, .. }) => Ok(None),
        Err(error) => Err(replica_error(dir, error)),
    }
}

/// Refuses a new directory in which somebody else uses a name whose contents a node replaces.
fn check_names_are_free(dir: &Path) -> Result<(), Error> {
    // A start that failed early leaves its lock, which holds a process id.
    let is_pid = |text: String| text.trim().bytes().all(|byte| byte.is_ascii_digit());
    let is_own_lock = std::fs::read_to_string(dir.join(LOCK_NAME)).is_ok_and(is_pid);
    let mut names = ownership::ENTRIES.into_iter().chain(["store", "wal", BOOTSTRAP_DIR]);
    let is_taken = |name: &&str| is_in_use(&dir.join(name)) && !(*name == LOCK_NAME && is_own_lock);
    let Some(name) = names.find(is_taken) else {
        return Ok(());
    };
    Err(Error::path(
        dir,
        format!("is not the directory of a node, and `{name}` in it has other data"),
        "a node begins with an empty state, so choose an empty directory",
    ))
}

fn is_in_use(path: &Path) -> bool {
    !DataPart::is_preparation(path)
        && path.read_dir().map_or_else(|_| path.exists(), |mut entries| entries.next().is_some())
}

/// Refuses a directory that belongs to no group and holds data all the same. Its node would tell
/// its peers that it is empty, and a rebuild would replace that data.
fn check_empty(config: &NodeConfig, open_store: &OpenStore) -> Result<(), Error> {
    let (dir, store) = (&config.data_dir, config.data_dir.join("store"));
    // A restore puts its own store here, so the place has to stay free.
    let has_state =
        if config.bootstrap_terms().restore.is_some() && DataPart::store(dir).is_vacant() {
            false
        } else {
            let opened = open_store(&store).map_err(|error| Error::at(store, error))?;
            opened.applied() > Lsn::ZERO
        };
    if has_state || is_in_use(&dir.join("wal")) {
        return Err(Error::path(
            dir,
            "holds a log or a state, but neither a control file nor a vote",
            "move the directory away, or choose an empty one",
        ));
    }
    Ok(())
}

/// Returns the id that the replica of this node is going to have.
fn first_instance(config: &NodeConfig) -> Result<InstanceId, Error> {
    let path = instance_file(&config.data_dir);
    let text = std::fs::read_to_string(&path).unwrap_or_default();
    // Machines are often cloned from one on which the program has run. They differ in the address.
    let own = text.trim_end().split_once(' ').filter(|(_, address)| *address == config.address);
    if let Some(instance) = own.and_then(|(instance, _)| instance.parse().ok()) {
        return Ok(instance);
    }
    let (instance, new) = (InstanceId(data_dir::random()?), path.with_extension("new"));
    write_private(&new, format!("{instance} {}\n", config.address))
        .and_then(|()| replace(&new, &path).map_err(std::io::Error::other))
        .map_err(|cause| Error::file("cannot be written", &path, cause))?;
    Ok(instance)
}

fn instance_file(dir: &Path) -> PathBuf {
    dir.join(VOTE_DIR).join(INSTANCE_FILE)
}

/// Creates the vote of a node. A node that has one is refused, unless it is of an earlier generation.
///
/// # Durability
/// The vote is durable when this returns.
pub(crate) fn create_vote(dir: &Path, acceptor: Acceptor) -> Result<VoterHost, Error> {
    let file = VoterFile::create(vote_slots(&dir.join(VOTE_DIR)), acceptor, Rules::all());
    let vote = VoterHost::new(file.map_err(|error| Error::at(dir, error))?);
    remove_standing(dir)?;
    Ok(vote)
}

/// Removes a closed vote. The node then counts only after a primary has accepted a new one.
pub(crate) fn discard_vote(dir: &Path) -> Result<(), Error> {
    vote_slots(&dir.join(VOTE_DIR)).files().iter().try_for_each(|it| data_dir::remove_entry(it))
}

/// Creates the replica of a node that has a vote, unless it exists.
pub(crate) fn create_replica(
    config: &NodeConfig,
    instance: InstanceId,
    vote: &Acceptor,
) -> Result<(), Error> {
    let dir = &config.data_dir;
    if read_identity(dir)?.is_none() {
        let identity = identity(config, vote.cluster(), instance);
        let is_first_node = vote.accepted().config.primary == instance;
        let has_first_state = is_first_node
            && (super::import::create_replica(dir, identity)?
                || super::archive::create_restored_replica(dir, identity)?);
        if !has_first_state {
            // An empty primary would hide that the state was lost with the disk of the store.
            if is_first_node && config.bootstrap_terms().restore.is_some() {
                let advice = "empty the directories of all nodes, and start them again";
                return Err(Error::path(dir, "has lost its restored or imported state", advice));
            }
            Replica::init(dir, identity).map_err(|error| replica_error(dir, error))?;
        }
    }
    // A later replica in this directory would be empty, so it must not get the same id.
    data_dir::remove_entry(&instance_file(dir))
}

pub(crate) const fn identity(
    config: &NodeConfig,
    group: ClusterId,
    instance: InstanceId,
) -> Identity {
    let log = LogId(group.first_generation().0);
    let segment_bytes = config.segment_bytes;
    Identity { cluster: group, shard: SHARD, instance, log, segment_bytes }
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::sync::Arc;

    use outrigger_replica::voters::{PaxosRequest, VoterRequest};
    use outrigger_wal::Epoch;

    use super::*;
    use crate::node_core::{first, first_voter};

    /// Returns a new vote, and a request that it has to save.
    fn new_vote(dir: &Path) -> (VoterHost, VoterRequest) {
        fs::create_dir(dir.join(VOTE_DIR)).unwrap();
        let (cluster, from) = (ClusterId(1), first(1).config.primary);
        let voter = first_voter(from);
        let vote = create_vote(dir, Acceptor::create(cluster, voter, first(1)).unwrap()).unwrap();
        let request = PaxosRequest::Prepare { epoch: Epoch { number: 1, nonce: 1 } };
        (vote, VoterRequest { cluster, voter, from, op: 0, request })
    }

    #[test]
    fn a_vote_that_cannot_be_saved_logs_that_once_and_answers_nobody() {
        let (dir, log) = (tempfile::tempdir().unwrap(), tempfile::NamedTempFile::new().unwrap());
        let (mut vote, request) = new_vote(dir.path());
        fs::remove_dir_all(dir.path().join(VOTE_DIR)).unwrap();
        let subscriber = tracing_subscriber::fmt().with_writer(Arc::new(log.reopen().unwrap()));
        tracing::subscriber::with_default(subscriber.finish(), || {
            assert!((0..5).all(|_| vote.handle(&request).is_err()));
        });
        let text = fs::read_to_string(log.path()).unwrap();
        assert_eq!(text.matches("no longer votes").count(), 1, "{text}");
    }

    #[test]
    fn a_discarded_vote_takes_all_of_its_files_and_no_others() {
        let dir = tempfile::tempdir().unwrap();
        let (mut vote, request) = new_vote(dir.path());
        for number in 1..4 {
            let prepare = PaxosRequest::Prepare { epoch: Epoch { number, nonce: 1 } };
            vote.handle(&VoterRequest { request: prepare, ..request.clone() }).unwrap();
        }
        fs::write(instance_file(dir.path()), "").unwrap();
        discard_vote(dir.path()).unwrap();
        let left = fs::read_dir(dir.path().join(VOTE_DIR)).unwrap();
        assert_eq!(left.map(|it| it.unwrap().file_name()).collect::<Vec<_>>(), [INSTANCE_FILE]);
    }
}
