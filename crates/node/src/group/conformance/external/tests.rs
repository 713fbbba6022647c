//! The conformance test detects faults: for each of its rules, a value breaks just that one.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::SeqCst};
use std::time::Duration;

use outrigger_replica::{FingerprintJob, StoreError};
use outrigger_testkit::eventually;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tokio::sync::OwnedMutexGuard;

use self::Command::{Get, Put, Remove};
use super::lab::Lab;
use super::{Verdict, check_external, check_in_group};
use crate::group::tests::Group;
use crate::state_machine::external::tests::{Tables, Trap};
use crate::state_machine::on_disk_tests::Command::{Add, Set};
use crate::{ApplyContext, ExternalStateMachine};

/// Each fault, and how the message about it begins.
const FAULTS: &[(Fault, &str)] = &[
    (Fault::SharesData, "`open` must return values that share no data"),
    (Fault::ShowsNothing, "`commands` must change the data"),
    (Fault::RepliesAtRandom, "`apply` must not depend on a clock"),
    (Fault::SkipsReplays, "neither the data nor the reply may depend on `ApplyContext::is_replay`"),
    (Fault::IsNeverEmpty, "`is_empty` must be true for a new value"),
    (Fault::IsEmptyDespiteCounter, "`is_empty` must be false unless"),
    (Fault::IsEmptyOnlyIfUnused, "`is_empty` must be true after a `reset`"),
    (Fault::ResetKeepsCounter, "`reset` must remove all data"),
    (Fault::ResetKeepsOldFile, "`reset` must remove all data"),
    (Fault::ResetTruncatesLink, "`reset` has changed \"marker\""),
    (Fault::SaveOmitsCounter, "`save` must write all that commands depend on"),
    (Fault::SaveLinksJournal, "a command after `save` has changed \"journal\""),
    (Fault::SavesRememberedData, "`restore` must discard what `capture` and `save` remember"),
    (Fault::CaptureTakesData, "`capture`, `save` and `verify` must not change the value"),
    (Fault::CapturesLate, "`capture` must take data that later commands do not change"),
    (Fault::VerifyRefuses, "`verify` must accept what `save` has written"),
    (Fault::VerifyRestores, "`capture`, `save` and `verify` must not change the value"),
    (Fault::RestoreMovesFile, "`restore` has changed \"data\""),
    (Fault::RestoreLinksJournal, "a command after `restore` has changed \"journal\""),
    (Fault::RestoreTruncatesLink, "`restore` on the value that has saved it has changed"),
    (Fault::RestoresLazily, "`restore` must read, copy or link all that it needs"),
    (Fault::RestoresOnce, "`restore` must work more than once"),
    (Fault::RestoreMerges, "`restore` must replace all that the value has held"),
    (Fault::RestoreKeepsCache, "`restore` must replace all that the value has held"),
    (Fault::RestoreKeepsCounter, "`restore` must replace all that the value has held"),
    (Fault::RestoreKeepsOldFile, "`restore` must replace all that the value has held"),
    (Fault::HashesOnlyKeys, "`fingerprint` must hash all replicated data"),
    (Fault::HashesItsPast, "`fingerprint` must depend on the data alone"),
    (Fault::HashesLate, "`fingerprint` must capture the data before it returns its job"),
];

const COMMANDS: &[Command] = &[Put(1), Get(1), Put(1), Put(2), Remove(1), Remove(2), Put(3)];

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Fault {
    None,
    SharesData,
    ShowsNothing,
    RepliesAtRandom,
    SkipsReplays,
    IsNeverEmpty,
    IsEmptyDespiteCounter,
    IsEmptyOnlyIfUnused,
    ResetKeepsCounter,
    ResetKeepsOldFile,
    ResetTruncatesLink,
    SaveOmitsCounter,
    SaveLinksJournal,
    SavesRememberedData,
    SaveDropsCommands,
    CaptureTakesData,
    CaptureHoldsLock,
    CapturesLate,
    VerifyRefuses,
    VerifyRestores,
    RestoreMovesFile,
    RestoreLinksJournal,
    RestoreTruncatesLink,
    RestoresLazily,
    RestoresOnce,
    RestoreMerges,
    RestoreKeepsCache,
    RestoreKeepsCounter,
    RestoreKeepsOldFile,
    HashesOnlyKeys,
    HashesItsPast,
    HashesLate,
}

#[derive(Serialize, Deserialize)]
enum Command {
    /// Gives a key the next id.
    Put(u8),
    Get(u8),
    Remove(u8),
}

#[derive(Clone, Default, PartialEq, Serialize, Deserialize)]
struct Data {
    ids: BTreeMap<u8, u64>,
    /// Only the reply to a later `Put` reveals it.
    last_id: u64,
}

#[derive(Default)]
struct Memory {
    data: Data,
    /// Only the reply to a later `Get` reveals it.
    cache: BTreeMap<u8, Option<u64>>,
    /// The data of the last capture, until a command changes it.
    remembered: Option<Data>,
    unread_snapshot: Option<PathBuf>,
    commands: u64,
    restores: u64,
}

struct Registry {
    fault: Fault,
    dir: PathBuf,
    /// Whether an earlier value has left files, which the faulty methods overlook.
    has_old_file: bool,
    memory: Arc<Mutex<Memory>>,
    gate: Arc<tokio::sync::Mutex<()>>,
    is_saving: AtomicBool,
}

impl Registry {
    fn open(fault: Fault, dir: &Path) -> Self {
        let has_old_file = dir.join("journal").exists();
        for name in ["journal", "marker"] {
            fs::write(dir.join(name), "0").unwrap();
        }

        let mut memory = Memory::default();
        memory.data.last_id = u64::from(has_old_file);
        Self {
            fault,
            dir: dir.to_owned(),
            has_old_file,
            memory: Arc::new(Mutex::new(memory)),
            gate: Arc::default(),
            is_saving: AtomicBool::new(false),
        }
    }

    fn observe(&self) -> BTreeMap<u8, u64> {
        match self.fault {
            Fault::ShowsNothing => BTreeMap::new(),
            _ => self.memory.lock().data.ids.clone(),
        }
    }

    fn link(&self, name: &str, snapshot: &Path) {
        fs::hard_link(self.dir.join(name), snapshot.join(name)).unwrap();
    }
}

fn load(dir: &Path) -> Result<Data, StoreError> {
    let bytes = fs::read(dir.join("data")).map_err(StoreError::other)?;
    Ok(postcard::from_bytes(&bytes).unwrap())
}

impl ExternalStateMachine for Registry {
    type Command = Command;
    type Reply = Option<u64>;
    type Capture = (Data, Option<OwnedMutexGuard<()>>);

    fn apply(&self, command: Command) -> Result<Option<u64>, StoreError> {
        static RANDOM: AtomicU64 = AtomicU64::new(0);

        let _gate = self.gate.blocking_lock();
        let Memory { data, cache, remembered, unread_snapshot, commands, .. } =
            &mut *self.memory.lock();
        *commands += 1;
        *remembered = None;

        match self.fault {
            Fault::RepliesAtRandom if matches!(command, Get(_)) => {
                return Ok(Some(RANDOM.fetch_add(1, SeqCst)));
            }
            Fault::SkipsReplays if ApplyContext::current().is_replay => return Ok(None),
            Fault::SaveDropsCommands
                if matches!(command, Put(_)) && self.is_saving.swap(false, SeqCst) =>
            {
                return Ok(None);
            }
            Fault::SaveLinksJournal | Fault::RestoreLinksJournal => {
                fs::write(self.dir.join("journal"), commands.to_string()).unwrap();
            }
            _ => {}
        }
        if let Some(dir) = unread_snapshot.take() {
            data.last_id = load(&dir)?.last_id;
        }

        Ok(match command {
            Put(key) => {
                cache.remove(&key);
                data.last_id += 1;
                data.ids.insert(key, data.last_id);
                Some(data.last_id)
            }
            Get(key) => *cache.entry(key).or_insert_with(|| data.ids.get(&key).copied()),
            Remove(key) => {
                cache.remove(&key);
                data.ids.remove(&key)
            }
        })
    }

    fn capture(&self, _: &Path) -> Result<Self::Capture, StoreError> {
        let Memory { data, remembered, .. } = &mut *self.memory.lock();
        Ok(match self.fault {
            Fault::CaptureTakesData => (std::mem::take(data), None),
            Fault::CaptureHoldsLock => {
                (data.clone(), Some(Arc::clone(&self.gate).blocking_lock_owned()))
            }
            Fault::SavesRememberedData => (remembered.get_or_insert(data.clone()).clone(), None),
            _ => (data.clone(), None),
        })
    }

    fn save(&self, (mut data, _): Self::Capture, dir: &Path) -> Result<(), StoreError> {
        match self.fault {
            Fault::SaveOmitsCounter => data.last_id = 0,
            Fault::CapturesLate => data = self.memory.lock().data.clone(),
            Fault::SaveLinksJournal => self.link("journal", dir),
            Fault::ResetTruncatesLink | Fault::RestoreTruncatesLink => self.link("marker", dir),
            Fault::RestoreLinksJournal => fs::write(dir.join("journal"), "0").unwrap(),
            Fault::SaveDropsCommands => {
                self.is_saving.store(true, SeqCst);
                eventually("a command is dropped", || !self.is_saving.load(SeqCst));
            }
            _ => {}
        }

        fs::create_dir(dir.join("empty")).unwrap();
        fs::write(dir.join("data"), postcard::to_vec(&data).unwrap()).map_err(StoreError::other)
    }

    fn restore(&self, dir: &Path) -> Result<(), StoreError> {
        assert!(dir.join("empty").is_dir());
        let mut data = load(dir)?;
        let memory = &mut *self.memory.lock();
        memory.restores += 1;

        match self.fault {
            Fault::RestoreMovesFile => fs::rename(dir.join("data"), self.dir.join("data")).unwrap(),
            Fault::RestoreLinksJournal => {
                fs::remove_file(self.dir.join("journal")).unwrap();
                fs::hard_link(dir.join("journal"), self.dir.join("journal")).unwrap();
            }
            Fault::RestoreTruncatesLink => fs::write(self.dir.join("marker"), "").unwrap(),
            Fault::RestoresLazily => memory.unread_snapshot = Some(dir.to_owned()),
            Fault::RestoresOnce if memory.restores > 1 => return Ok(()),
            Fault::RestoreMerges => {
                data.ids = memory.data.ids.clone().into_iter().chain(data.ids).collect()
            }
            Fault::RestoreKeepsCounter => data.last_id = data.last_id.max(memory.data.last_id),
            Fault::RestoreKeepsOldFile => data.last_id += u64::from(self.has_old_file),
            _ => {}
        }

        memory.data = data;
        if self.fault != Fault::RestoreKeepsCache {
            memory.cache.clear();
        }
        Ok(())
    }

    fn reset(&self) -> Result<(), StoreError> {
        let memory = &mut *self.memory.lock();
        let mut data = Data::default();
        match self.fault {
            Fault::ResetKeepsCounter => data.last_id = memory.data.last_id,
            Fault::ResetKeepsOldFile => data.last_id = u64::from(self.has_old_file),
            Fault::ResetTruncatesLink => fs::write(self.dir.join("marker"), "").unwrap(),
            _ => {}
        }

        memory.data = data;
        memory.cache.clear();
        Ok(())
    }

    fn is_empty(&self) -> Result<bool, StoreError> {
        let memory = self.memory.lock();
        Ok(match self.fault {
            Fault::IsNeverEmpty => false,
            Fault::IsEmptyDespiteCounter => memory.data.ids.is_empty() && !self.has_old_file,
            Fault::IsEmptyOnlyIfUnused => memory.commands == 0 && !self.has_old_file,
            _ => memory.data == Data::default(),
        })
    }

    fn verify(&self, dir: &Path) -> Result<(), StoreError> {
        match self.fault {
            Fault::VerifyRefuses => load(&dir.join("empty")).map(drop),
            Fault::VerifyRestores => self.restore(dir),
            _ => load(dir).map(drop),
        }
    }

    fn fingerprint(&self) -> Result<Option<FingerprintJob>, StoreError> {
        let Memory { data, commands, .. } = &*self.memory.lock();
        let bytes = match self.fault {
            Fault::HashesOnlyKeys => Ok(Vec::from_iter(data.ids.keys().copied())),
            Fault::HashesItsPast => postcard::to_vec(&(data, commands)),
            Fault::HashesLate => {
                let memory = Arc::clone(&self.memory);
                let bytes = move || postcard::to_vec(&memory.lock().data).unwrap();
                return Ok(Some(FingerprintJob::new(move |hash| hash.add(bytes()))));
            }
            _ => postcard::to_vec(data),
        };
        Ok(Some(FingerprintJob::new(|hash| hash.add(bytes.unwrap()))))
    }
}

type RegistryLab<'a> = Lab<'a, Registry, BTreeMap<u8, u64>>;

fn run(fault: Fault, check: fn(RegistryLab<'_>) -> Verdict) -> Verdict {
    let dir = tempfile::tempdir().unwrap();
    let shared_memory = Arc::default();
    let open = |dir: &Path| match fault {
        Fault::SharesData => {
            Registry { memory: Arc::clone(&shared_memory), ..Registry::open(fault, dir) }
        }
        _ => Registry::open(fault, dir),
    };
    check(Lab::new(&open, dir.path(), COMMANDS, &Registry::observe))
}

#[track_caller]
fn assert_caught(fault: Fault, rule: &str, check: fn(RegistryLab<'_>) -> Verdict) {
    let message = run(fault, check).map_or_else(|error| error.to_string(), |()| "it passes".into());
    assert!(message.starts_with(rule), "{fault:?}: {message}");
}

#[test]
fn a_sound_value_passes_the_checks_without_a_node() {
    run(Fault::None, |lab| lab.check_all()).unwrap();
}

#[test]
#[ignore = "slow"]
fn each_fault_of_a_value_is_reported_as_the_rule_that_it_breaks() {
    for (fault, rule) in FAULTS {
        assert_caught(*fault, rule, |lab| lab.check_all());
    }
}

#[test]
fn a_capture_that_blocks_commands_is_reported_instead_of_hanging_the_test() {
    assert_caught(Fault::CaptureHoldsLock, "a capture must not hold a lock", |mut lab| {
        lab.patience = Duration::from_millis(10);
        lab.check_capture()
    });
}

/// This `save` waits for a command, which the other checks would never apply.
#[test]
fn a_save_that_disturbs_commands_is_reported() {
    let rule = "`save` and `verify` must work while commands go on";
    assert_caught(Fault::SaveDropsCommands, rule, |lab| lab.check_save_beside_apply());
}

fn balances(tables: &Tables) -> [u64; 2] {
    [1, 2].map(|account| tables.balance(account))
}

#[test]
#[ignore = "slow"]
fn a_value_whose_snapshots_are_hard_links_passes_the_conformance_test() {
    let group = Group::new(3);
    let peers = group.peers.clone().try_into().unwrap();
    let commands = [Add(1, 5), Set(2, 7), Add(2, 1)];
    check_external(|_| Tables::new(), group.dir.path(), &peers, &commands, balances).unwrap();
}

#[test]
#[ignore = "slow"]
fn real_nodes_report_a_refused_snapshot_and_a_value_that_differs_after_its_restore() {
    let check = |open: fn(&Path) -> Tables, observe: fn(&Tables) -> [u64; 2]| {
        let group = Group::new(3);
        let lab = Lab::new(&open, group.dir.path(), &[Add(1, 5), Add(2, 1)], &observe);
        check_in_group(&lab, &group.peers).unwrap_err().to_string()
    };

    let failing_save = |_: &Path| {
        let tables = Tables::new();
        tables.set_trap("save", Trap::Fail(StoreError::other("a defect")));
        tables
    };
    let message = check(failing_save, balances);
    assert!(message.contains("`save` failed: a defect"), "{message}");

    let shows_restore = |tables: &Tables| [tables.balance(1), tables.has_called("restore").into()];
    let message = check(|_| Tables::new(), shows_restore);
    assert!(message.starts_with("a node after"), "{message}");
}
