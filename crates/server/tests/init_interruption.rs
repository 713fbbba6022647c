//! An `--init` that was killed at any step resumes when it is started again, with the instance id
//! that the coordinator knows. Foreign files are left alone.

use std::fs;
use std::path::Path;

use crate::support::{Process, ask, config, instance_keys, run, wait_until};

/// The states that an `--init` may leave behind when it is killed.
const STEPS: [&str; 6] = [
    "the instance id is drawn",
    "the folder of the log exists",
    "a segment is partly allocated",
    "the log exists",
    "the control file exists under a temporary name",
    "the control file exists",
];

/// Turns a complete data directory into one of an `--init` that was killed at this step.
fn back_to(step: usize, dir: &Path, name: &str) {
    fs::write(dir.join("newborn"), name).unwrap();
    // These files are created after all of the steps.
    for later in ["owned-by", "probe", "release", "wal/probe", "wal/method"] {
        fs::remove_file(dir.join(later)).ok();
    }
    if step == 5 {
        return;
    }
    let segment = fs::read_dir(dir.join("wal"))
        .unwrap()
        .map(|entry| entry.unwrap().path())
        .find(|path| path.is_file() && path.file_name().is_some_and(|name| name != "lock"))
        .unwrap();
    if step == 4 {
        fs::rename(dir.join("control-0"), dir.join("control-new")).unwrap();
    } else {
        fs::remove_file(dir.join("control-0")).unwrap();
    }
    fs::remove_file(dir.join("control-1")).unwrap();
    fs::remove_dir_all(dir.join("store")).unwrap();
    match step {
        0 => fs::remove_dir_all(dir.join("wal")).unwrap(),
        1 => {
            fs::remove_dir_all(dir.join("wal")).unwrap();
            fs::create_dir_all(dir.join("wal/saved")).unwrap();
        }
        2 => {
            let file = fs::File::options().write(true).open(segment).unwrap();
            file.set_len(4096).unwrap();
        }
        _ => {}
    }
}

#[test]
fn an_interrupted_instance_init_resumes_with_the_same_id() {
    let home = tempfile::tempdir().unwrap();
    let coordinator = Process::start("coordinator", &config(home.path(), "c", ""), true);
    let path = config(home.path(), "one", &instance_keys(&coordinator));
    let dir = home.path().join("one");
    Process::start("instance", &path, true).kill();
    assert!(!dir.join("newborn").exists(), "the marker is gone after a complete init");
    let replicas = || {
        let state = ask(&coordinator, &["state", "--json"]).json();
        state[0]["contents"][0]["copies"].as_array().unwrap().clone()
    };
    let name = replicas()[0]["instance"].as_str().unwrap().to_owned();
    for (step, what) in STEPS.iter().enumerate() {
        back_to(step, &dir, &name);
        Process::start("instance", &path, true).kill();
        assert!(!dir.join("newborn").exists(), "{what}");
        let known = replicas();
        assert_eq!(known.len(), 1, "{what}: the coordinator counts a replica that does not exist");
        assert_eq!(known[0]["instance"], *name, "{what}");
        // From now on it is an instance like any other.
        let again = run(&["instance", "--config", path.to_str().unwrap(), "--init"]).error(2);
        assert!(again.contains("is not empty") && again.contains("without --init"), "{again}");
    }
}

#[test]
fn an_interrupted_coordinator_init_can_be_repeated() {
    let home = tempfile::tempdir().unwrap();
    let path = config(home.path(), "c", "");
    let dir = home.path().join("c");
    Process::start("coordinator", &path, true).kill();
    for (step, what) in STEPS.iter().enumerate() {
        back_to(step, &dir, "11111111111111111111111111111111");
        let coordinator = Process::start("coordinator", &path, true);
        assert!(!dir.join("newborn").exists(), "{what}");
        wait_until(|| ask(&coordinator, &["state"]).code == Some(0));
        coordinator.kill();
    }
}

#[test]
fn a_resumed_init_keeps_foreign_files() {
    // A foreign file lies in the directory of a killed `--init`.
    let home = tempfile::tempdir().unwrap();
    let path = config(home.path(), "c", "");
    let dir = home.path().join("c");
    Process::start("coordinator", &path, true).kill();
    back_to(3, &dir, "11111111111111111111111111111111");
    fs::write(dir.join("mine"), "x").unwrap();
    let error = run(&["coordinator", "--config", path.to_str().unwrap(), "--init"]).error(2);
    assert!(error.contains("is not empty"), "{error}");
    assert!(dir.join("mine").exists() && dir.join("wal").exists());
    // A control file without the marker belongs to an instance, of which nothing is touched.
    fs::remove_file(dir.join("mine")).unwrap();
    fs::remove_file(dir.join("newborn")).unwrap();
    let error = run(&["coordinator", "--config", path.to_str().unwrap(), "--init"]).error(2);
    assert!(error.contains("is not empty"), "{error}");
    assert!(dir.join("wal").exists());
}
