//! A replica in a real directory receives the files of its source's store. It is killed on its way,
//! either side has corrupt files, and the source continues to write.

use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

use bytes::Bytes;
use outrigger_net::internals::rpc::Encoding;
use outrigger_replica::internals::{
    ControlFile, RebuildError, RebuildStep, RebuildTarget, Staging, StagingDir, TransferResponse,
};
use outrigger_replica::{FileSource, Replica, ReplicaError, StateStore, StoreError, StoreFile};
use outrigger_wal::FileId;
use outrigger_wal::internals::disk::DiskExt;

use crate::rebuild_support::directory::{check, open_store, run_in, run_until};
use crate::rebuild_support::{Primary, REPLICA, Wire, body, identity, plan, short_plan};

/// A primary whose store is on disk, and the directory of a replica.
struct Fixture {
    home: tempfile::TempDir,
    primary: Primary,
}

impl Fixture {
    fn new(rows: u32) -> Self {
        let home = tempfile::tempdir().unwrap();
        let mut primary = Primary::new(1).with_files(&home.path().join("source"));
        primary.fill(rows);
        Self { home, primary }
    }

    fn target_dir(&self) -> PathBuf {
        self.home.path().join("copy")
    }

    fn staging(&self) -> StagingDir {
        StagingDir::new(&self.target_dir(), open_store).unwrap()
    }
}

fn never(_: &RebuildTarget) -> bool {
    false
}

fn tables(store: &Path) -> Vec<PathBuf> {
    let found = std::fs::read_dir(store.join("tables")).unwrap();
    found.map(|entry| entry.unwrap().path()).collect()
}

fn flip(path: &Path) {
    let file = std::fs::File::options().read(true).write(true).open(path).unwrap();
    let at = file.metadata().unwrap().len() / 2;
    let mut byte = [0];
    file.read_exact_at(&mut byte, at).unwrap();
    file.write_all_at(&[byte[0] ^ 0x08], at).unwrap();
}

#[test]
fn an_empty_replica_receives_the_store_files() {
    let mut fixture = Fixture::new(500);
    let dir = fixture.target_dir();
    let mut wire = Wire::new(1);
    assert!(run_until(&dir, &mut wire, &mut fixture.primary, &plan(), never));
    check(&dir, &fixture.primary);

    // The tables are identical, byte for byte.
    let read =
        |store: &Path| tables(store).iter().map(std::fs::read).collect::<Result<Vec<_>, _>>();
    let source = fixture.home.path().join("source");
    assert_eq!(read(&dir.join("store")).unwrap(), read(&source).unwrap());
    assert!(fixture.primary.given[&REPLICA] > 0);
}

#[test]
fn a_corrupt_source_does_not_replace_a_store_of_which_only_the_log_directory_knows() {
    let mut fixture = Fixture::new(20);
    let dir = fixture.target_dir();
    assert!(run_until(&dir, &mut Wire::new(1), &mut fixture.primary, &plan(), never));

    // This is the control file of a replica that was killed before it had recorded a position.
    let mut staging = fixture.staging();
    for slot in 0..2 {
        staging.instance_dir().blocking().remove(FileId::Control(slot)).unwrap();
    }
    let first = ControlFile { identity: identity(REPLICA), ..ControlFile::default() };
    first.create(&mut staging.instance_dir().blocking()).unwrap();
    fixture.primary.corruption = Some("a bad row".to_owned());

    let mut wire = Wire::new(2);
    let unchanged = |_: &mut Primary, answer| answer;
    let ended = run_in(&mut staging, &mut wire, &mut fixture.primary, &plan(), unchanged, never);
    assert!(matches!(ended, Err(RebuildError::Refused(_))), "{ended:?}");
}

#[test]
fn a_long_list_of_files_arrives_with_its_empty_ones() {
    let mut fixture = Fixture::new(1);
    let name = |number: usize| format!("many/{}/{number}", number % 3);
    let bytes = |number: usize| number.to_string().repeat(number % 2);
    let file =
        |number| StoreFile { name: name(number), source: FileSource::Inline(bytes(number).into()) };
    fixture.primary.files.as_mut().unwrap().extra_files = (0..1030).map(file).collect();

    let dir = fixture.target_dir();
    let mut wire = Wire::new(1);
    assert!(run_until(&dir, &mut wire, &mut fixture.primary, &plan(), never));
    assert_eq!(wire.asked["list"], 2);
    for number in 0..1030 {
        let found = std::fs::read_to_string(dir.join("store").join(name(number))).unwrap();
        assert_eq!(found, bytes(number));
    }
}

#[test]
fn the_source_may_write_while_its_files_are_sent() {
    let mut fixture = Fixture::new(50);
    let mut row = 0;
    let mut wire = Wire::new(1);
    let keep_writing = |primary: &mut Primary, answer| {
        for _ in 0..3 {
            row += 1;
            primary.put(&format!("row-{:05}", row % 70), format!("{row:03000}").as_bytes());
        }
        answer
    };

    let mut staging = fixture.staging();
    assert!(
        run_in(&mut staging, &mut wire, &mut fixture.primary, &plan(), keep_writing, never)
            .unwrap()
    );
    assert!(row > 100, "{row} rows");

    drop(staging);
    check(&fixture.target_dir(), &fixture.primary);
}

#[test]
fn a_rebuild_interrupted_after_each_step_reaches_the_same_state() {
    let mut fixture = Fixture::new(30);
    let dir = fixture.target_dir();
    let mut wire = Wire::new(1);
    for steps in 1.. {
        let mut left = steps;
        let ended = run_until(&dir, &mut wire, &mut fixture.primary, &short_plan(), |_| {
            left -= 1;
            left == 0
        });

        // A replica that would start must be complete.
        if ended || Replica::read_identity(&dir).is_ok() {
            break;
        }
        fixture.primary.put("row-00002", format!("after {steps} steps").as_bytes());
    }

    check(&dir, &fixture.primary);
}

#[test]
fn valid_files_of_an_earlier_attempt_are_reused_and_others_removed() {
    let mut fixture = Fixture::new(300);
    let dir = fixture.target_dir();
    let mut first = Wire::new(1);
    let is_fetching_log =
        |target: &RebuildTarget| target.progress().step == RebuildStep::FetchingLog;
    assert!(!run_until(&dir, &mut first, &mut fixture.primary, &plan(), is_fetching_log));
    let staged = dir.join("rebuilding/store");
    let table = tables(&staged).pop().unwrap();
    flip(&table);
    let file = std::fs::File::options().append(true).open(&table).unwrap();
    file.write_all_at(b"of a longer one", file.metadata().unwrap().len()).unwrap();
    std::fs::write(staged.join("tables/4711"), "of another session").unwrap();
    std::fs::create_dir(staged.join("stray")).unwrap();
    std::fs::write(staged.join("stray/file"), "of nobody").unwrap();

    let mut second = Wire::new(2);
    assert!(run_until(&dir, &mut second, &mut fixture.primary, &plan(), never));
    assert!(first.asked["chunk"] > 100, "{:?}", first.asked);
    assert_eq!(second.asked["chunk"], 1, "the chunk with the flipped bit");
    assert!(!dir.join("store/stray/file").exists());
    check(&dir, &fixture.primary);
}

/// A faulty source used to leave a file in place of the directory of tables. After that, no correct
/// source could send its files.
#[test]
fn leftovers_of_an_earlier_attempt_do_not_block_a_rebuild() {
    for broken in ["file for a directory", "directory for a file"] {
        let mut fixture = Fixture::new(50);
        let dir = fixture.target_dir();
        let staged = fixture.target_dir().join("rebuilding/store");
        let is_fetching_log =
            |target: &RebuildTarget| target.progress().step == RebuildStep::FetchingLog;
        assert!(!run_until(
            &dir,
            &mut Wire::new(1),
            &mut fixture.primary,
            &plan(),
            is_fetching_log
        ));

        if broken == "file for a directory" {
            std::fs::remove_dir_all(staged.join("tables")).unwrap();
            std::fs::write(staged.join("tables"), "a file").unwrap();
        } else {
            let table = tables(&staged).pop().unwrap();
            std::fs::remove_file(&table).unwrap();
            std::fs::create_dir_all(table.join("and/more")).unwrap();
        }

        assert!(
            run_until(&dir, &mut Wire::new(2), &mut fixture.primary, &plan(), never),
            "{broken}"
        );
        check(&dir, &fixture.primary);
    }
}

#[test]
fn a_suspended_rebuild_keeps_its_files_for_the_next_one() {
    let mut fixture = Fixture::new(30);
    let dir = fixture.target_dir();
    let is_verifying = |target: &RebuildTarget| target.progress().step == RebuildStep::Verifying;
    assert!(!run_until(&dir, &mut Wire::new(1), &mut fixture.primary, &plan(), is_verifying));
    StagingDir::suspend(&dir).unwrap();

    let mut second = Wire::new(2);
    assert!(run_until(&dir, &mut second, &mut fixture.primary, &plan(), never));
    assert_eq!(second.asked.get("chunk"), None);
    check(&dir, &fixture.primary);
}

#[test]
fn only_the_files_of_a_suspended_rebuild_are_discarded() {
    let mut fixture = Fixture::new(30);
    let dir = fixture.target_dir();
    let staging = dir.join("rebuilding");
    let is_verifying = |target: &RebuildTarget| target.progress().step == RebuildStep::Verifying;
    assert!(!run_until(&dir, &mut Wire::new(1), &mut fixture.primary, &plan(), is_verifying));
    StagingDir::discard(&dir).unwrap();
    assert!(staging.join("store").exists(), "the rebuild is still under way");

    StagingDir::suspend(&dir).unwrap();
    StagingDir::discard(&dir).unwrap();
    assert!(!staging.exists());

    std::fs::create_dir(&staging).unwrap();
    std::fs::write(staging.join("notes"), "of somebody else").unwrap();
    StagingDir::discard(&dir).unwrap();
    assert!(staging.join("notes").exists(), "no rebuild has written this directory");
}

#[test]
fn a_store_verifies_the_files_for_which_its_source_has_no_hash() {
    let mut fixture = Fixture::new(1);
    let path = fixture.home.path().join("invalid");
    std::fs::write(&path, "only the store can tell").unwrap();
    let file =
        StoreFile { name: "invalid".to_owned(), source: FileSource::OnDisk { path, hash: None } };
    fixture.primary.files.as_mut().unwrap().extra_files.push(file);

    let mut staging = fixture.staging();
    let mut wire = Wire::new(1);
    let ended =
        run_in(&mut staging, &mut wire, &mut fixture.primary, &plan(), |_, answer| answer, never);
    assert_eq!(ended.unwrap_err().to_string(), "the store has an invalid file");
    assert!(!fixture.target_dir().join("store").exists());
}

#[test]
fn each_corrupt_file_chunk_is_refetched() {
    let mut fixture = Fixture::new(30);
    let mut pieces = 0;
    let mut wire = Wire::new(1);
    let flip_every_other = |_: &mut Primary, answer: Bytes| match TransferResponse::decode(&answer)
    {
        Ok(TransferResponse::Chunk { range, hash, bytes }) => {
            pieces += 1;
            if pieces % 2 == 0 {
                return answer;
            }
            let bytes: Bytes = bytes.iter().map(|byte| byte ^ 1).collect();
            body(&TransferResponse::Chunk { range, hash, bytes })
        }
        _ => answer,
    };

    let mut staging = fixture.staging();
    let ended =
        run_in(&mut staging, &mut wire, &mut fixture.primary, &plan(), flip_every_other, never);
    assert!(ended.unwrap(), "{pieces}");
    assert!(pieces > 100, "{pieces}");

    drop(staging);
    check(&fixture.target_dir(), &fixture.primary);
}

#[test]
fn a_corrupt_source_table_is_named_and_the_rebuild_stops() {
    let mut fixture = Fixture::new(100);
    fixture.primary.files.as_ref().unwrap().checkpoint().unwrap();
    let rotten = tables(&fixture.home.path().join("source")).pop().unwrap();
    flip(&rotten);

    let mut staging = fixture.staging();
    let mut wire = Wire::new(1);
    let ended =
        run_in(&mut staging, &mut wire, &mut fixture.primary, &plan(), |_, answer| answer, never);
    let Err(RebuildError::CorruptSourceFile(name)) = ended else { panic!("{ended:?}") };
    assert!(rotten.ends_with(&name), "{name}");

    drop(staging);
    let dir = fixture.target_dir();
    assert!(matches!(Replica::read_identity(&dir), Err(ReplicaError::Rebuilding { .. })));

    // Once the table is intact again, the source sends what is still missing.
    flip(&rotten);
    assert!(run_until(&dir, &mut Wire::new(2), &mut fixture.primary, &plan(), never));
    check(&dir, &fixture.primary);
}

#[test]
fn an_empty_replica_copies_the_corrupt_table_of_a_source_that_is_known_to_be_corrupt() {
    let mut fixture = Fixture::new(1);
    let path = fixture.home.path().join("rotten");
    std::fs::write(&path, "no longer what was hashed").unwrap();
    let source = FileSource::OnDisk { path, hash: Some(0) };
    let rotten = StoreFile { name: "tables/rotten".to_owned(), source };
    fixture.primary.files.as_mut().unwrap().extra_files.push(rotten);
    fixture.primary.corruption = Some("a bad table".to_owned());

    let dir = fixture.target_dir();
    assert!(run_until(&dir, &mut Wire::new(1), &mut fixture.primary, &plan(), never));
    assert!(dir.join("store").join(outrigger_replica::internals::CORRUPTION_MARKER).exists());
}

#[test]
fn files_that_do_not_open_are_not_installed_and_not_fetched_again() {
    let mut fixture = Fixture::new(30);
    let dir = fixture.target_dir();
    let refuse = |path: &Path| Err(StoreError::NewerFormat { path: path.to_owned(), found: 9 });
    let mut staging = StagingDir::new(&dir, refuse).unwrap();
    let mut wire = Wire::new(1);
    let ended =
        run_in(&mut staging, &mut wire, &mut fixture.primary, &plan(), |_, answer| answer, never);
    assert!(matches!(ended, Err(RebuildError::Store(StoreError::NewerFormat { .. }))), "{ended:?}");
    assert!(!dir.join("store").exists());
    drop(staging);

    let mut second = Wire::new(2);
    assert!(run_until(&dir, &mut second, &mut fixture.primary, &plan(), never));
    assert_eq!(second.asked.get("chunk"), None);
    check(&dir, &fixture.primary);
}
