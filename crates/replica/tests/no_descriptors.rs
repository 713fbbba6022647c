//! A process without free file descriptors. The limit applies to all threads, so this test has an
//! executable of its own.

use bytes::Bytes;
use outrigger_replica::{DualSlotFile, FileKind, FileSlots};
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

#[test]
fn a_vote_is_saved_while_the_process_has_no_free_descriptor() {
    let dir = tempfile::tempdir().unwrap();
    let open = |stem| {
        DualSlotFile::open(Box::new(FileSlots::new(dir.path(), stem)), FileKind::Voter).unwrap()
    };
    let create = |stem| {
        let (mut file, _) = open(stem);
        file.save(&Bytes::from("first")).unwrap();
        file
    };

    let created = create("created");
    drop(create("reopened"));
    let (reopened, _) = open("reopened");

    let limit = getrlimit(Resource::Nofile);
    setrlimit(Resource::Nofile, Rlimit { current: Some(0), ..limit }).unwrap();
    for mut file in [created, reopened] {
        for value in ["second", "third", "last"] {
            file.save(&Bytes::from(value)).unwrap();
        }
    }
    setrlimit(Resource::Nofile, limit).unwrap();

    for stem in ["created", "reopened"] {
        let (_, value) = open(stem);
        assert_eq!(value.unwrap(), "last");
    }
}
