//! The data directory of a node: opening it, and creating its vote and its replica.
//!
//! The vote is what makes a node part of a group, so it is created first. If a crash leaves a vote
//! without a replica, the next start creates the replica.
//!
//! There are two locks. The lock of `vote/` is held for as long as the node is open or its store
//! exists. The lock of the data directory itself is held by the replica, or by a [`ReplicaDir`]
//! while the replica is created or rebuilt.

use std::path::{Path, PathBuf};

use outrigger_net::internals::rpc::Encoding;
use outrigger_replica::Identity;
use outrigger_replica::internals::generation::GenerationState;
use outrigger_replica::internals::layout::{BOOTSTRAP, CONTROL, ENTRIES, LOG, STORE, VOTE, vote};
use outrigger_replica::internals::voters::{Acceptor, VoterFile};
use outrigger_replica::internals::{
    ConfigError, DataPart, DualSlotFile, FileKind, FileSlots, Rules,
};
use outrigger_wal::internals::disk::{DirLock, LOCK_NAME, replace, write_private};
use outrigger_wal::{ClusterId, InstanceId, LogId, Lsn, Shortage};

use super::{migration, origin};
use crate::error::Error;
use crate::group::config::NodeConfig;
use crate::host::rebuild::OpenStore;
use crate::host::replica_dir::read_identity;
use crate::host::{ReplicaDir, data_dir};
use crate::node_core::{SHARD, generation_state_at_start};
use crate::process::random;
use crate::state_machine::external::markers::Markers;
use crate::state_machine::forget_layouts;
use crate::voter_host::{VoterHost, vote_slots};

/// What a node finds in its directory.
pub(crate) struct NodeFiles {
    pub(crate) lock: DirLock,
    pub(crate) instance: InstanceId,
    /// The group of the replica, if there is a replica.
    pub(crate) replica_group: Option<ClusterId>,
    pub(crate) vote: Option<VoterHost>,
    pub(crate) generation_state: GenerationState,
    /// The first state of the node's group. For an empty node, it is the one that is asked for.
    pub(crate) origin: Option<u64>,
}

/// Locks and reads the directory of a node, and creates it if it is missing.
pub(crate) fn open(config: &NodeConfig, open_store: &OpenStore) -> Result<NodeFiles, Error> {
    let dir = &config.data_dir;
    let vote_dir = dir.join(VOTE);
    data_dir::create_dir(dir)?;

    // ORDER: locking writes a file, so the names are checked first.
    if !vote_dir.exists() && !dir.join(CONTROL[0]).exists() {
        check_names_are_free(dir)?;
    }
    migration::refuse_unreleased_files(dir)?;

    let mut replica_dir = ReplicaDir::lock(dir)?;
    data_dir::create_dir(&vote_dir)?;
    let lock = DirLock::acquire(&vote_dir)?;
    replica_dir.settle_rebuild(OpenStore::clone(open_store))?;

    let vote = open_vote(dir)?;
    let identity = read_identity(dir)?;
    let instance = match identity {
        Some(Identity { segment_bytes, .. }) if segment_bytes != config.segment_bytes => {
            let cause =
                format!("its log has other segments; set `segment_bytes` to {segment_bytes}");
            return Err(Error::config(dir, Error::NO_LINE, cause));
        }
        Some(identity) => identity.instance,
        None => {
            // Beside a vote, any data is left from the interrupted creation of the replica.
            if vote.is_none() {
                check_empty(config, open_store)?;
            }
            first_instance(config)?
        }
    };

    // The generations may differ, because a forced recovery replaces the vote before the replica.
    let replica_group = identity.map(|identity| identity.cluster);
    if let Some(vote) = &vote
        && let Some(group) = replica_group
        && !vote.acceptor().cluster().is_same_cluster(group)
    {
        return Err(Error::path(
            dir,
            "holds a vote and a replica of different groups",
            "move the directory away; the node joins again",
        ));
    }

    let group = vote.as_ref().map(|vote| vote.acceptor().cluster()).or(replica_group);
    if let Some((found, named)) = group.zip(config.group)
        && !found.is_same_cluster(named)
    {
        let cause = format!("it belongs to group {found}, but `group` is {named}");
        let advice = "correct `group`, or start the node with an empty directory";
        return Err(Error::config(dir, Error::NO_LINE, cause).with_advice(advice));
    }

    // An empty node compares its setting with those of the members before it enters.
    let origin = if group.is_some() { origin::check(config)? } else { config.first_state() };

    migration::migrate_generation_state(dir)?;
    let saved = read_generation_state(dir, generation_state_slots(dir))?;
    let generation_state = generation_state_at_start(group, vote.is_some(), saved);
    if generation_state.is_active() {
        remove_generation_state(dir)?;
    }
    Ok(NodeFiles { lock, instance, replica_group, vote, generation_state, origin })
}

/// Opens the vote of a node, or returns `None` if it has none.
fn open_vote(dir: &Path) -> Result<Option<VoterHost>, Error> {
    match VoterFile::open(vote_slots(&dir.join(VOTE)), Rules::all()) {
        Ok(file) => Ok(Some(VoterHost::new(file))),
        Err(ConfigError::VoterLost { .. }) => Ok(None),
        Err(error) => {
            Err(Error::slots(dir, error, "move the directory away; the node joins again"))
        }
    }
}

/// Returns the path of [`BOOTSTRAP`], which is on the disk of the store.
pub(crate) fn bootstrap_dir(dir: &Path) -> PathBuf {
    DataPart::store(dir).work_dir().join(BOOTSTRAP)
}

pub(super) fn generation_state_slots(dir: &Path) -> FileSlots {
    FileSlots::new(dir.join(VOTE), vote::GENERATION_STATE)
}

fn open_generation_state(
    dir: &Path,
    slots: FileSlots,
) -> Result<(DualSlotFile, Option<bytes::Bytes>), Error> {
    DualSlotFile::open(Box::new(slots), FileKind::GenerationState)
        .map_err(|error| Error::slots(dir, error, "move the directory away; the node joins again"))
}

pub(super) fn read_generation_state(
    dir: &Path,
    slots: FileSlots,
) -> Result<Option<GenerationState>, Error> {
    let (file, Some(body)) = open_generation_state(dir, slots)? else { return Ok(None) };
    match GenerationState::decode(&body) {
        Ok(state) => Ok(Some(state)),
        Err(cause) => {
            Err(Error::at(dir, ConfigError::Unreadable { place: file.location(), cause }))
        }
    }
}

/// Saves the generation state of a node that leaves its generation.
///
/// # Durability
/// The generation state is durable when this returns.
pub(crate) fn save_generation_state(
    dir: &Path,
    generation_state: &GenerationState,
) -> Result<(), Error> {
    let body =
        generation_state.encode().map_err(|error| Error::path(dir, error, "").with_inner(error))?;
    let (mut file, _) = open_generation_state(dir, generation_state_slots(dir))?;
    file.save(&body).map_err(|error| Error::at(dir, error))
}

/// Removes a generation state that a new vote has superseded, because it would take effect again if
/// that vote were lost.
fn remove_generation_state(dir: &Path) -> Result<(), Error> {
    generation_state_slots(dir).files().iter().try_for_each(|file| data_dir::remove_entry(file))
}

/// Refuses a new directory that holds foreign data under a name that the node would overwrite.
fn check_names_are_free(dir: &Path) -> Result<(), Error> {
    // A start that failed early leaves its lock file, which holds only a process id.
    let is_own_lock = unless_refused(&dir.join(LOCK_NAME), |lock| std::fs::read_to_string(lock))?
        .is_some_and(|text| text.trim().bytes().all(|byte| byte.is_ascii_digit()));

    for name in ENTRIES.iter().map(|entry| entry.name) {
        if is_in_use(&dir.join(name))? && !(name == LOCK_NAME && is_own_lock) {
            return Err(Error::path(
                dir,
                format!("is not the directory of a node, and `{name}` in it has other data"),
                "a node begins with an empty state, so choose an empty directory",
            ));
        }
    }
    Ok(())
}

fn is_in_use(path: &Path) -> Result<bool, Error> {
    if DataPart::is_preparation(path) {
        return Ok(false);
    }

    match unless_refused(path, Path::read_dir)? {
        Some(mut entries) => Ok(entries.next().is_some()),
        // A file, or a directory that cannot be listed, may hold anything.
        None => Ok(path.exists()),
    }
}

/// Returns `None` for what cannot be read. A shortage is an error instead, because it says nothing
/// about the file.
fn unless_refused<T>(
    path: &Path,
    read: impl FnOnce(&Path) -> std::io::Result<T>,
) -> Result<Option<T>, Error> {
    match read(path) {
        Err(cause) if Shortage::of(&cause).is_some() => {
            Err(Error::file("cannot be read", path, cause))
        }
        read => Ok(read.ok()),
    }
}

/// Refuses a directory that holds data but belongs to no group. The node would report itself as
/// empty to its peers, and a rebuild would then overwrite that data.
fn check_empty(config: &NodeConfig, open_store: &OpenStore) -> Result<(), Error> {
    let dir = &config.data_dir;
    let store = dir.join(STORE);

    // Opening a store creates it, but a restore or an import needs its place to stay vacant.
    let awaits_state = config.first_state().is_some() && DataPart::store(dir).is_vacant();
    let has_state = if awaits_state {
        false
    } else {
        let opened = open_store(&store).map_err(|error| Error::at(&store, error))?;
        opened.applied() > Lsn::ZERO
    };

    if has_state || is_in_use(&dir.join(LOG))? {
        return Err(Error::path(
            dir,
            "holds a log or a state, but neither a control file nor a vote",
            "move the directory away, or choose an empty one",
        ));
    }

    // The group may yet refuse this program, and the right one must then be able to start here.
    forget_layouts(&store).map_err(|error| Error::at(&store, error))
}

/// Returns the id that the replica of this node is going to have.
fn first_instance(config: &NodeConfig) -> Result<InstanceId, Error> {
    let path = instance_file(&config.data_dir);
    let text = unless_refused(&path, |path| std::fs::read_to_string(path))?.unwrap_or_default();

    // A machine may be cloned after the program has run on it. The clone has a different address,
    // and must not inherit the id.
    if let Some((instance, address)) = text.trim_end().split_once(' ')
        && address == config.address
        && let Ok(instance) = instance.parse()
    {
        return Ok(instance);
    }

    let instance = InstanceId(random()?);
    replace_text(&path, format!("{instance} {}\n", config.address))?;
    Ok(instance)
}

/// Returns the port that [`save_port`] has recorded, if there is one.
pub(crate) fn read_port(dir: &Path) -> Result<Option<u16>, Error> {
    let path = dir.join(VOTE).join(vote::PORT);
    let text = unless_refused(&path, |path| std::fs::read_to_string(path))?;
    Ok(text.and_then(|text| text.trim_end().parse().ok()))
}

pub(crate) fn save_port(dir: &Path, port: u16) -> Result<(), Error> {
    replace_text(&dir.join(VOTE).join(vote::PORT), format!("{port}\n"))
}

/// Replaces a small file, atomically and durably.
pub(super) fn replace_text(path: &Path, text: String) -> Result<(), Error> {
    let new = path.with_extension("new");
    write_private(&new, text)
        .and_then(|()| replace(&new, path).map_err(std::io::Error::other))
        .map_err(|cause| Error::file("cannot be written", path, cause))
}

fn instance_file(dir: &Path) -> PathBuf {
    dir.join(VOTE).join(vote::INSTANCE)
}

/// Creates the vote of a node. This fails if another vote exists, unless that vote belongs to an earlier
/// generation.
///
/// # Durability
/// The vote is durable when this returns.
pub(crate) fn create_vote(dir: &Path, acceptor: Acceptor) -> Result<VoterHost, Error> {
    // An earlier attempt may have created it, and then have been refused its next file.
    let vote = match open_vote(dir) {
        Ok(Some(vote)) if *vote.acceptor() == acceptor => vote,
        Err(error) if error.is_refusal() => return Err(error),
        _ => {
            let file = VoterFile::create(vote_slots(&dir.join(VOTE)), acceptor, Rules::all());
            VoterHost::new(file.map_err(|error| Error::at(dir, error))?)
        }
    };

    remove_generation_state(dir)?;
    Ok(vote)
}

/// Removes a closed vote. The node then counts only after a primary has accepted a new one.
pub(crate) fn discard_vote(dir: &Path) -> Result<(), Error> {
    vote_slots(&dir.join(VOTE)).files().iter().try_for_each(|file| data_dir::remove_entry(file))
}

/// Creates the replica of a node that has a vote, unless it exists.
pub(crate) fn create_replica(
    config: &NodeConfig,
    instance: InstanceId,
    vote: &Acceptor,
) -> Result<(), Error> {
    let dir = &config.data_dir;

    // A replica that exists may be open, so the directory is locked only if there is none.
    if read_identity(dir)?.is_none() {
        init_replica(config, instance, vote)?;
    }

    // A later replica in this directory would be empty, so it must not get the same id.
    data_dir::remove_entry(&instance_file(dir))
}

fn init_replica(config: &NodeConfig, instance: InstanceId, vote: &Acceptor) -> Result<(), Error> {
    let dir = &config.data_dir;
    let identity = identity(config, vote.cluster(), instance);
    let mut locked = ReplicaDir::lock(dir)?;

    // ORDER: the markers of a replica that was lost must not hold for the one that is created now.
    Markers::new(dir).clear().map_err(|error| Error::at(dir, error))?;

    // Only the first primary has an imported or restored state. The other nodes fetch it later.
    if vote.accepted().config.primary == instance {
        if super::import::create_replica(&mut locked, identity)?
            || super::archive::create_restored_replica(&mut locked, identity)?
        {
            return Ok(());
        }

        // An empty primary would hide that the state was lost with the disk of the store.
        if config.first_state().is_some() {
            let advice = "empty the directories of all nodes, and start them again";
            return Err(Error::path(dir, "has lost its restored or imported state", advice));
        }
    }

    locked.init_in_place(identity)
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

    use outrigger_replica::internals::voters::{PaxosRequest, VoterRequest};
    use outrigger_wal::Epoch;
    use outrigger_wal::FileId;

    use super::*;
    use crate::node_core::{first, first_voter};

    /// Returns a new vote, and a request that it has to save.
    fn new_vote(dir: &Path) -> (VoterHost, VoterRequest) {
        fs::create_dir(dir.join(VOTE)).unwrap();
        let cluster = ClusterId(1);
        let from = first(1).config.primary;
        let voter = first_voter(from);
        let vote = create_vote(dir, Acceptor::create(cluster, voter, first(1)).unwrap()).unwrap();
        let request = PaxosRequest::Prepare { epoch: Epoch { number: 1, nonce: 1 } };
        (vote, VoterRequest { cluster, voter, from, op: 0, request })
    }

    #[test]
    fn a_vote_that_cannot_be_saved_logs_that_once_and_answers_nobody() {
        let dir = tempfile::tempdir().unwrap();
        let log = tempfile::NamedTempFile::new().unwrap();
        let (mut vote, request) = new_vote(dir.path());
        fs::remove_dir_all(dir.path().join(VOTE)).unwrap();
        let subscriber = tracing_subscriber::fmt().with_writer(Arc::new(log.reopen().unwrap()));
        tracing::subscriber::with_default(subscriber.finish(), || {
            assert!((0..5).all(|_| vote.handle(&request).is_err()));
        });
        let text = fs::read_to_string(log.path()).unwrap();
        assert_eq!(text.matches("no longer votes").count(), 1, "{text}");
    }

    #[test]
    fn the_creation_of_a_replica_is_repeated_over_a_blank_log_and_deletes_nothing_else() {
        let dir = tempfile::tempdir().unwrap();
        let (vote, request) = new_vote(dir.path());
        let config = NodeConfig::new(dir.path(), "a:1", ["a:1"]).with_segment_bytes(1 << 20);
        let table = dir.path().join("store/table");
        fs::create_dir(dir.path().join("store")).unwrap();
        fs::write(&table, "precious").unwrap();

        for _ in 0..2 {
            create_replica(&config, request.from, vote.acceptor()).unwrap();
            assert_eq!(read_identity(dir.path()).unwrap().unwrap().instance, request.from);
            for slot in 0..2 {
                data_dir::remove_entry(&dir.path().join(FileId::Control(slot).name())).unwrap();
            }
        }

        let segment = dir.path().join("wal").join(FileId::Segment(0).name());
        fs::write(&segment, "precious").unwrap();
        for _ in 0..2 {
            create_replica(&config, request.from, vote.acceptor()).unwrap_err();
        }
        for file in [table, segment] {
            assert_eq!(fs::read_to_string(file).unwrap(), "precious");
        }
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
        let left = fs::read_dir(dir.path().join(VOTE)).unwrap();
        assert_eq!(left.map(|it| it.unwrap().file_name()).collect::<Vec<_>>(), [vote::INSTANCE]);
    }
}
