//! Tests of volumes, using symbolic links. Mount points differ only in how they are detected.

use std::os::unix::fs::symlink;

use outrigger_wal::FileId;
use outrigger_wal::internals::disk::NEW_DISK_NAME;
use tempfile::TempDir;

use super::*;

/// Returns a data directory whose parts are claimed links.
fn linked() -> TempDir {
    let dir = tempfile::tempdir().unwrap();
    for part in DataPart::both(dir.path()) {
        attach(part, &format!("{}-disk", part.name));
    }
    claim_volumes(dir.path()).unwrap();
    dir
}

fn attach(part: DataPart<'_>, disk: &str) {
    fs::create_dir_all(part.data_dir.join(disk).join("lost+found")).unwrap();
    remove_all(&part.path()).unwrap();
    symlink(disk, part.path()).unwrap();
}

fn fill(dir: &Path) {
    fs::create_dir_all(dir.join("saved")).unwrap();
    for number in 0..2 {
        fs::write(dir.join(FileId::Segment(number).name()), "data").unwrap();
    }
}

#[test]
fn a_move_that_is_killed_after_any_step_moves_all_files_or_none() {
    for (name, is_outward) in [(LOG, true), (LOG, false), (STORE, true), (STORE, false)] {
        for done in 0..=5 {
            let dir = linked();
            let part = DataPart { data_dir: dir.path(), name };
            let other = part.work_dir().join("other");
            fill(&if is_outward { part.path() } else { other.clone() });

            let steps = if is_outward { part.steps_out(&other) } else { part.steps_in(&other) };
            let steps = steps.unwrap();
            assert_eq!(steps.len(), 5);
            steps[..done].iter().try_for_each(Step::run).unwrap();
            claim_volumes(dir.path()).unwrap();

            let is_in_part = if is_outward { done < 5 } else { done > 0 };
            let counts = [&part.path(), &other].map(|dir| part.entries(dir).unwrap().len());
            assert_eq!(counts, if is_in_part { [3, 0] } else { [0, 3] }, "{done} of {steps:?}");
            assert_eq!(other.exists(), !is_in_part);
            assert_eq!(part.is_vacant(), !is_in_part);
            assert!(part.path().is_symlink() && part.path().join("lost+found").exists());
        }
    }
}

#[test]
fn only_an_empty_disk_that_was_accepted_replaces_a_volume() {
    for name in [LOG, STORE] {
        let dir = linked();
        let part = DataPart { data_dir: dir.path(), name };
        let claim = || claim_volumes(dir.path());
        let accept = || fs::write(part.path().join(NEW_DISK_NAME), "").unwrap();

        attach(part, "dangling");
        fs::remove_dir_all(dir.path().join("dangling")).unwrap();
        assert!(matches!(claim(), Err(VolumeError::Missing(_))));

        // A mount point without its disk is an ordinary directory.
        fs::remove_file(part.path()).unwrap();
        fs::create_dir(part.path()).unwrap();
        assert!(matches!(claim(), Err(VolumeError::Missing(_))));

        attach(part, "used");
        fill(&part.path());
        accept();
        assert!(matches!(claim(), Err(VolumeError::Foreign(_))));
        part.clear().unwrap_err();

        attach(part, "new");
        accept();
        claim().unwrap();

        // The first disk lacks what was acknowledged since.
        attach(part, &format!("{name}-disk"));
        accept();
        assert!(matches!(claim(), Err(VolumeError::Foreign(_))));
    }
}

#[test]
fn a_claim_that_is_killed_after_any_step_is_finished_by_the_next_one() {
    for done in 0..=6 {
        let dir = linked();
        let part = DataPart::log(dir.path());
        attach(part, "new");
        fs::write(part.path().join(NEW_DISK_NAME), "").unwrap();

        let scratch = part.id_path().with_extension("new");
        let steps: [&dyn Fn() -> io::Result<()>; 6] = [
            &|| fs::write(part.new_record_path(), ""),
            &|| fs::write(part.new_record_path(), "1"),
            &|| fs::create_dir(part.volume_dir()),
            &|| fs::write(&scratch, "1"),
            &|| fs::rename(&scratch, part.id_path()),
            &|| fs::rename(part.new_record_path(), part.record_path()),
        ];
        steps[..done].iter().try_for_each(|step| step()).unwrap();

        claim_volumes(dir.path()).unwrap();
        assert_eq!(fs::read(part.id_path()).unwrap(), fs::read(part.record_path()).unwrap());
        assert!(!part.path().join(NEW_DISK_NAME).exists());
    }
}

#[test]
fn a_volume_has_one_owner_until_that_releases_it() {
    let first = linked();
    let owned = DataPart::store(first.path());
    fill(&owned.path());

    let second = tempfile::tempdir().unwrap();
    symlink(owned.path(), second.path().join(STORE)).unwrap();
    assert!(matches!(claim_volumes(second.path()), Err(VolumeError::Foreign(_))));
    DataPart::store(second.path()).release_volume().unwrap();
    assert!(!owned.is_vacant());

    owned.release_volume().unwrap();
    assert_eq!(fs::read_dir(owned.path()).unwrap().count(), 1, "only lost+found stays");
    claim_volumes(second.path()).unwrap();
}

#[test]
fn a_store_that_contains_the_log_is_refused() {
    let dir = tempfile::tempdir().unwrap();
    attach(DataPart::store(dir.path()), "disk");
    attach(DataPart::log(dir.path()), "disk/log");
    assert!(matches!(claim_volumes(dir.path()), Err(VolumeError::Overlapping(_))));
}

#[test]
fn a_copy_of_a_data_directory_gets_its_volumes_only_when_the_original_is_gone() {
    let home = tempfile::tempdir().unwrap();
    let [original, copy, disk] = ["original", "copy", "disk"].map(|name| home.path().join(name));
    let create = |dir: &Path| {
        fs::create_dir(dir).unwrap();
        symlink(&disk, dir.join(LOG)).unwrap();
    };
    let copy_record = |from: &Path, to: &Path| {
        fs::copy(DataPart::log(from).record_path(), DataPart::log(to).record_path()).unwrap();
    };

    fill(&disk);
    create(&original);
    claim_volumes(&original).unwrap();
    create(&copy);
    copy_record(&original, &copy);

    claim_volumes(&copy).unwrap_err();
    DataPart::log(&copy).clear().unwrap_err();
    DataPart::log(&copy).release_volume().unwrap();
    assert!(!DataPart::log(&original).is_vacant());

    copy_record(&original, &copy);
    fs::remove_dir_all(&original).unwrap();
    claim_volumes(&copy).unwrap();

    // The volume has a new owner, so now the first path is that of a copy.
    create(&original);
    copy_record(&copy, &original);
    claim_volumes(&original).unwrap_err();
}

#[test]
fn the_files_of_another_replica_below_a_store_are_never_removed() {
    for name in ["outrigger-volume/id", "control-0"] {
        let dir = linked();
        let store = DataPart::store(dir.path());
        let foreign = store.path().join("replicas/other").join(name);
        fs::create_dir_all(foreign.parent().unwrap()).unwrap();
        fs::write(&foreign, "data").unwrap();

        store.move_out("set-aside").unwrap_err();
        store.clear().unwrap_err();
        store.release_volume().unwrap_err();
        assert!(foreign.exists());
    }
}

#[test]
fn a_release_that_is_killed_after_any_step_is_finished_by_the_next_one() {
    for done in 0..=6 {
        let dir = linked();
        let part = DataPart::log(dir.path());
        fill(&part.path());

        let segments = [0, 1].map(|number| FileId::Segment(number).name());
        let rest = ["saved", "outrigger-volume/owner", "outrigger-volume/id", "outrigger-volume"];
        for name in segments.iter().map(String::as_str).chain(rest).take(done) {
            remove_all(&part.path().join(name)).unwrap();
        }

        part.release_volume().unwrap();
        assert!(part.is_vacant() && part.path().is_symlink());
        assert!(!part.id_path().exists() && !part.record_path().exists());
        claim_volumes(dir.path()).unwrap();
    }
}
