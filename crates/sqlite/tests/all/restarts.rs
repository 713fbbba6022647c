//! Restarts of a node that has retained a long log.

use std::fs::File;
use std::os::unix::fs::FileExt;

use super::*;

struct Rows;

impl Release for Rows {
    const MIGRATIONS: &'static [Migration] = &[Migration::sql("CREATE TABLE rows (id)")];
}

#[test]
#[ignore = "slow"]
fn a_clean_restart_leaves_old_log_to_the_scrub_which_repairs_it() {
    let site = Site::new(3);
    let mut nodes = site.bootstrap::<Rows>();
    let insert = format!("INSERT INTO rows VALUES (1) /* {} */", "x".repeat(900_000));
    for _ in 0..100 {
        write(&nodes[0], &insert).unwrap();
    }

    let mirror = nodes.iter().position(|node| !is_primary(node)).unwrap();
    assert_eq!(read(&nodes[mirror], "SELECT count(*) FROM rows"), "100");
    nodes.remove(mirror).blocking().shutdown().unwrap();

    let dir = site.path().join(mirror.to_string());
    let segment = dir.join("wal/0000000000000001.seg");
    let sound = std::fs::read(&segment).unwrap();
    let at = sound.windows(8).position(|bytes| bytes == b"xxxxxxxx").unwrap();
    File::options().write(true).open(&segment).unwrap().write_all_at(b"y", at as u64).unwrap();

    let node = site.open::<Rows>(mirror);
    wait_until_ready(&node);
    eventually("the segment is repaired", || std::fs::read(&segment).is_ok_and(|it| it == sound));
    assert_eq!(read(&node, "SELECT count(*) FROM rows"), "100");
    assert!(!dir.join("set-aside").exists(), "the node was rebuilt");
}
