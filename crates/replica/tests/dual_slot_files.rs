//! Tests of small files that are replaced atomically.

use bytes::Bytes;
use outrigger_replica::internals::{
    ConfigError, DualSlotFile, FileKind, FileSlots, MemorySlots, SlotFormat, SlotStorage,
};

/// Returns a file with the value `old`.
fn create(slots: &MemorySlots) -> DualSlotFile {
    let (mut file, _) = DualSlotFile::open(Box::new(slots.clone()), FileKind::Voter).unwrap();
    file.save(&Bytes::from("old")).unwrap();
    file
}

fn open(slots: &MemorySlots) -> Result<Bytes, ConfigError> {
    DualSlotFile::open(Box::new(slots.clone()), FileKind::Voter).map(|(_, value)| value.unwrap())
}

#[test]
fn the_value_survives_the_loss_of_either_slot() {
    for lost in [0, 1] {
        for rotten in [None, Some(Bytes::from_static(b"rot"))] {
            let slots = MemorySlots::default();
            create(&slots).save(&Bytes::from("new")).unwrap();
            slots.set(lost, rotten);
            assert_eq!(open(&slots).unwrap(), "new");
            slots.set(1 - lost, None);
            let healed = open(&slots).unwrap();
            assert_eq!(healed, "new", "opening restored the lost slot");
        }
    }
}

#[test]
fn a_crash_between_the_slot_writes_leaves_one_value() {
    for left in [0, 1] {
        let slots = MemorySlots::default();
        let mut store = create(&slots);
        slots.fail_after(Some(left));

        let failed = store.save(&Bytes::from("new"));
        assert!(matches!(failed, Err(ConfigError::Io { .. })));
        slots.fail_after(None);

        let poisoned = store.save(&Bytes::from("newer"));
        assert!(matches!(poisoned, Err(ConfigError::Io { .. })), "a failed write is not retried");
        let found = open(&slots).unwrap();
        assert_eq!(found, if left == 0 { "old" } else { "new" });

        slots.set(0, None);
        assert_eq!(open(&slots).unwrap(), found);
    }
}

#[test]
fn a_corrupt_file_and_one_of_another_release_are_refused() {
    let slots = MemorySlots::default();
    create(&slots);
    let register = slots.clone().read(0).unwrap().unwrap();
    let magic = register[..8].try_into().unwrap();

    for found in [1, 3] {
        let other = SlotFormat { magic, version: found };
        slots.set(0, Some(other.encode(1, b"")));
        let refused = open(&slots).unwrap_err();
        assert!(matches!(refused, ConfigError::UnknownVersion { found: at, .. } if at == found));
    }

    slots.set(0, None);
    slots.set(1, Some(Bytes::from_static(b"rot")));
    assert!(
        matches!(open(&slots), Err(ConfigError::Corrupt { .. })),
        "it is never replaced by an \
        empty one"
    );
}

#[test]
fn every_flipped_bit_of_a_slot_is_detected() {
    let slots = MemorySlots::default();
    create(&slots);
    let whole = slots.clone().read(1).unwrap().unwrap();
    slots.set(0, None);

    for bit in 0..whole.len() * 8 {
        let mut bytes = whole.to_vec();
        bytes[bit / 8] ^= 1 << (bit % 8);
        slots.set(1, Some(Bytes::from(bytes)));
        assert!(open(&slots).is_err(), "bit {bit}");
        slots.set(0, None);
    }

    for len in 0..whole.len() {
        slots.set(1, Some(whole.slice(..len)));
        assert!(open(&slots).is_err(), "{len} bytes");
    }
}

#[test]
fn file_slots_keep_the_last_value_and_check_its_kind() {
    let dir = tempfile::tempdir().unwrap();
    let slots = || Box::new(FileSlots::new(dir.path(), "catalog"));
    let (mut saved, found) = DualSlotFile::open(slots(), FileKind::Catalog).unwrap();
    assert_eq!(found, None);

    for body in ["first, and longer", "second"] {
        saved.save(&Bytes::from_static(body.as_bytes())).unwrap();
        let (_, found) = DualSlotFile::open(slots(), FileKind::Catalog).unwrap();
        assert_eq!(found.unwrap(), body);
    }

    let mut names: Vec<_> = std::fs::read_dir(dir.path())
        .unwrap()
        .map(|entry| entry.unwrap().file_name().into_string().unwrap())
        .collect();
    names.sort();
    assert_eq!(names, ["catalog-0", "catalog-1", "catalog-new"]);

    let other = DualSlotFile::open(slots(), FileKind::Voter).unwrap_err();
    assert!(matches!(other, ConfigError::Corrupt { .. }), "a catalog is not a register");
    let lost =
        DualSlotFile::open(Box::new(FileSlots::new("/nonexistent/x", "c")), FileKind::Catalog);
    let (mut lost, _) = lost.unwrap();
    assert!(lost.save(&Bytes::new()).unwrap_err().to_string().contains("/nonexistent/x"));
}

/// Agents once could not write to a full disk, and exited together with the coordinator and all
/// instances below them.
#[test]
fn replacing_a_value_allocates_no_disk_space() {
    use std::os::unix::fs::MetadataExt;

    let dir = tempfile::tempdir().unwrap();
    let (mut saved, _) =
        DualSlotFile::open(Box::new(FileSlots::new(dir.path(), "agent")), FileKind::Agent).unwrap();
    let mut save = |len: usize| saved.save(&vec![7; len].into()).unwrap();
    let taken = || {
        let files = std::fs::read_dir(dir.path()).unwrap().map(|file| file.unwrap().metadata());
        let mut files: Vec<_> =
            files.map(|found| found.map(|found| (found.ino(), found.blocks())).unwrap()).collect();
        files.sort_unstable();
        files
    };

    for _ in 0..2 {
        save(300);
    }
    let before = taken();
    assert_eq!(before.len(), 3);

    for len in [0, 1, 5000, 60_000, 10] {
        save(len);
        assert_eq!(taken(), before, "{len} bytes");
    }

    let (_, found) =
        DualSlotFile::open(Box::new(FileSlots::new(dir.path(), "agent")), FileKind::Agent).unwrap();
    assert_eq!(found.unwrap().len(), 10);
}
