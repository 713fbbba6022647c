//! Takes over the directory of a node from early 0.1 (commit ae661369), and refuses what builds from
//! before it have left and this release would misread.

use std::path::Path;

use outrigger_input::split_address;
use outrigger_replica::internals::FileSlots;
use outrigger_replica::internals::layout::VOTE;

use super::directory::{
    NodeFiles, generation_state_slots, read_generation_state, save_generation_state,
};
use crate::error::{Error, ErrorKind};
use crate::group::config::NodeConfig;
use crate::host::data_dir::remove_entry;
use crate::release::require_release;

const EARLY_STEM: &str = "standing";
/// A marker of a state mismatch and a vote, where builds from before early 0.1 kept them.
const UNRELEASED_FILES: [&str; 3] = ["store/outrigger-diverged", "voter-0", "voter-1"];

/// Refuses a directory in which this release would overlook a fact, and so take a state that differs
/// for a sound one, or a vote for a lost one.
pub(super) fn refuse_unreleased_files(dir: &Path) -> Result<(), Error> {
    for file in UNRELEASED_FILES.map(|name| dir.join(name)) {
        if file.try_exists().map_err(|cause| Error::file("cannot be read", &file, cause))? {
            let cause = "was written by a build from before 0.1, whose nodes cannot be upgraded";
            let advice = "run that build, and copy the data into a new group";
            return Err(Error::path(&file, cause, advice).with_kind(ErrorKind::NewerFormat));
        }
    }
    Ok(())
}

/// Lets a node on port 0 move to the port that it gets. Early 0.1 recorded the address with the 0,
/// which worked for a node without peers.
pub(crate) fn move_from_port_zero(config: &mut NodeConfig, files: &NodeFiles) {
    let is_recorded = files.vote.as_ref().is_some_and(|vote| {
        let mut voters = vote.acceptor().accepted().voters.iter();
        voters.any(|(_, addresses)| addresses.contains(&config.address))
    });

    if is_recorded && matches!(split_address(&config.address), Some((_, 0))) {
        config.previous_address.get_or_insert_with(|| config.address.clone());
    }
}

/// Moves the generation state of a locked directory from `vote/standing-*` to its current name.
///
/// 0.1 neither read nor removed the early files, so a directory that both have used may have a state
/// under each name, and either may be the newer one. The two are merged, because a fence counts
/// wherever it is recorded. After an interruption, the next call merges the same early state again,
/// which changes nothing.
pub(super) fn migrate_generation_state(dir: &Path) -> Result<(), Error> {
    let early_slots = FileSlots::new(dir.join(VOTE), EARLY_STEM);
    let early_files = early_slots.files();
    let Some(mut state) = read_generation_state(dir, early_slots)? else { return Ok(()) };
    if let Some(current) = read_generation_state(dir, generation_state_slots(dir))? {
        state = state.merged(current);
    }

    // ORDER: early 0.1 refuses the directory, and the new files are durable, before the files from
    // which it would read its fence are removed.
    require_release(dir)?;
    save_generation_state(dir, &state)?;

    // The spare file goes first, because nothing would bring this function back to it.
    early_files.iter().rev().try_for_each(|file| remove_entry(file))
}

#[cfg(test)]
mod tests {
    use std::collections::{BTreeMap, BTreeSet};
    use std::fs;

    use outrigger_net::internals::rpc::Encoding;
    use outrigger_replica::internals::generation::{Fence, GenerationState};
    use outrigger_replica::internals::layout::RELEASE;
    use outrigger_replica::internals::{DualSlotFile, FileKind, Rules};
    use outrigger_wal::{ClusterId, InstanceId};

    use super::*;

    const FIRST: ClusterId = ClusterId(7);

    fn generation(seconds: u32) -> ClusterId {
        FIRST.next_generation(seconds.into(), 0)
    }

    fn fenced(fences: &[(u32, &[u128])]) -> GenerationState {
        let mut state = GenerationState::new(FIRST);
        for (seconds, excluded) in fences {
            let fence = Fence {
                parent: FIRST,
                generation: generation(*seconds),
                excluded: BTreeSet::from_iter(excluded.iter().copied().map(InstanceId)),
                adopted: BTreeMap::new(),
            };
            state.fence(fence, Rules::all()).unwrap();
        }
        state
    }

    fn left_out(mut state: GenerationState, seconds: u32) -> GenerationState {
        state.observe_generation(generation(seconds));
        state
    }

    fn save_early(dir: &Path, body: &bytes::Bytes) {
        fs::create_dir_all(dir.join(VOTE)).unwrap();
        let slots = Box::new(FileSlots::new(dir.join(VOTE), EARLY_STEM));
        let (mut file, _) = DualSlotFile::open(slots, FileKind::GenerationState).unwrap();
        file.save(body).unwrap();
    }

    fn migrated(dir: &Path) -> Option<GenerationState> {
        migrate_generation_state(dir).unwrap();
        let early = FileSlots::new(dir.join(VOTE), EARLY_STEM).files();
        assert!(early.iter().all(|file| !file.exists()));
        read_generation_state(dir, generation_state_slots(dir)).unwrap()
    }

    #[test]
    fn a_fence_counts_under_either_name_and_after_an_interruption() {
        let later = left_out(GenerationState::new(generation(2)), 5);
        let cases = [
            (fenced(&[(1, &[])]), left_out(fenced(&[]), 2), left_out(fenced(&[(1, &[])]), 2)),
            (fenced(&[(1, &[])]), fenced(&[(2, &[])]), fenced(&[(1, &[]), (2, &[])])),
            (fenced(&[(1, &[3])]), fenced(&[(1, &[4])]), fenced(&[(1, &[3, 4])])),
            (left_out(fenced(&[]), 1), left_out(fenced(&[]), 2), left_out(fenced(&[]), 2)),
            (left_out(fenced(&[]), 2), later.clone(), later),
        ];

        for (one, other, merged) in &cases {
            for (early, current) in [(one, other), (other, one)] {
                let dir = tempfile::tempdir().unwrap();
                save_early(dir.path(), &early.encode().unwrap());
                save_generation_state(dir.path(), current).unwrap();
                assert_eq!(migrated(dir.path()).as_ref(), Some(merged));

                // It was killed before it had removed the early files.
                save_early(dir.path(), &early.encode().unwrap());
                assert_eq!(migrated(dir.path()).as_ref(), Some(merged));
            }
        }
    }

    #[test]
    fn an_early_state_stays_until_older_releases_are_kept_out() {
        let dir = tempfile::tempdir().unwrap();
        let state = left_out(fenced(&[]), 1);
        save_early(dir.path(), &state.encode().unwrap());

        fs::create_dir_all(dir.path().join(RELEASE).join("obstacle")).unwrap();
        migrate_generation_state(dir.path()).unwrap_err();
        fs::remove_dir_all(dir.path().join(RELEASE)).unwrap();

        assert_eq!(migrated(dir.path()), Some(state));
        assert!(dir.path().join(RELEASE).is_file());
    }

    #[test]
    fn a_file_under_an_unreleased_name_is_not_overlooked() {
        for name in ["store/outrigger-diverged", "voter-0"] {
            let dir = tempfile::tempdir().unwrap();
            fs::create_dir(dir.path().join("store")).unwrap();
            refuse_unreleased_files(dir.path()).unwrap();

            fs::write(dir.path().join(name), "").unwrap();
            let error = refuse_unreleased_files(dir.path()).unwrap_err();
            assert_eq!(error.kind(), ErrorKind::NewerFormat);
        }
    }

    #[test]
    fn a_state_that_is_not_understood_is_refused_and_stays() {
        let dir = tempfile::tempdir().unwrap();
        save_early(dir.path(), &bytes::Bytes::from_static(&[1, 0xa0]));

        for _ in 0..2 {
            let error = migrate_generation_state(dir.path()).unwrap_err();
            assert_eq!(error.kind(), ErrorKind::NewerFormat, "{error}");
            assert!(!error.to_string().contains("away"), "{error}");
        }
        assert!(!dir.path().join(RELEASE).exists());
    }
}
