//! What somebody gets who depends on `outrigger`: few names, few crates, and none of our programs.

use std::collections::BTreeSet;
use std::process::Command;

/// Lists what `src/lib.rs` exports, which consists of `pub use` items in flat modules.
fn exported_names() -> Vec<String> {
    let lines = include_str!("../src/lib.rs").lines().filter(|line| !line.starts_with("//"));
    let (mut names, mut module) = (Vec::new(), String::new());
    for item in lines.collect::<String>().split(';') {
        let Some((before, path)) = item.split_once("pub use ") else { continue };
        if let Some((_, name)) = before.rsplit_once("pub mod ") {
            module = format!("{}::", name.trim_end_matches([' ', '{']));
        }
        let list = path.rsplit("::").next().unwrap_or_default().split(['{', ',', '}']);
        names.extend(list.map(str::trim).filter(|it| !it.is_empty()).map(|it| module.clone() + it));
    }
    names.sort();
    names
}

#[test]
fn the_exported_names_are_those_of_the_listing() {
    let names = exported_names();
    assert_eq!(names, include_str!("api.txt").lines().collect::<Vec<_>>(), "update tests/api.txt");
    assert!(names.len() <= 80, "{} names", names.len());
    assert!(!include_str!("../src/lib.rs").contains("doc(hidden)"));
}

#[test]
fn the_default_build_has_at_most_75_crates_and_none_of_the_programs() {
    let output = Command::new(env!("CARGO"))
        .args([
            "tree",
            "--locked",
            "--offline",
            "-p",
            "outrigger",
            "-e",
            "normal",
            "--prefix",
            "none",
        ])
        .current_dir(env!("CARGO_MANIFEST_DIR"))
        .output()
        .unwrap();
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    let tree = String::from_utf8(output.stdout).unwrap();
    let crates: BTreeSet<Vec<_>> =
        tree.lines().map(|line| line.split(' ').take(2).collect()).collect();
    assert!(crates.len() <= 75, "{} crates: {crates:?}", crates.len());
    let ours = crates.iter().map(|it| it[0]).filter(|name| name.starts_with("outrigger-"));
    assert_eq!(
        Vec::from_iter(ours),
        ["outrigger-net", "outrigger-node", "outrigger-replica", "outrigger-wal"]
    );
}
