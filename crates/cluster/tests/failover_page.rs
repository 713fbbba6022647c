//! Keeps the pages on failover and the tests consistent: every test they name exists, and they name
//! every decision test.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

fn root() -> PathBuf {
    PathBuf::from(env!("CARGO_MANIFEST_DIR")).join("../..")
}

fn read(path: &str) -> String {
    std::fs::read_to_string(root().join(path)).unwrap()
}

/// Returns the names of all tests in a directory.
fn tests_below(directory: &Path) -> BTreeSet<String> {
    let mut found = BTreeSet::new();
    for entry in std::fs::read_dir(directory).unwrap() {
        let path = entry.unwrap().path();
        if path.is_dir() {
            found.append(&mut tests_below(&path));
        } else if path.extension().is_some_and(|end| end == "rs") {
            let text = std::fs::read_to_string(&path).unwrap();
            let marked = text.split("#[test]").skip(1);
            let named = marked.filter_map(|rest| rest.split("fn ").nth(1)?.split('(').next());
            found.extend(named.map(str::to_owned));
        }
    }

    found
}

/// Returns the paths of test files that the page names.
fn paths(text: &str) -> BTreeSet<String> {
    let quoted = text.split('`').skip(1).step_by(2);
    quoted.filter(|name| name.contains('/') && name.ends_with(".rs")).map(str::to_owned).collect()
}

/// Returns the section with this heading.
fn section(page: &str, heading: &str) -> String {
    let rest = page.split(&format!("\n## {heading}\n")).nth(1).unwrap();
    rest.split("\n## ").next().unwrap().to_owned()
}

/// Returns everything in backquotes that looks like the name of a test.
fn names(text: &str) -> BTreeSet<String> {
    let quoted = text.split('`').skip(1).step_by(2);
    let is_test = |name: &&str| {
        name.matches('_').count() >= 3
            && !name.starts_with("fts_")
            && name.chars().all(|c| c.is_ascii_lowercase() || c.is_ascii_digit() || c == '_')
    };
    quoted.filter(is_test).map(str::to_owned).collect()
}

#[test]
fn every_test_named_on_the_page_exists() {
    let page = read("docs/design/failover.md");
    let mut named = names(&section(&page, "Event, what happens, how long"));
    let cases = section(&read("docs/operating/warehousepg.md"), "WarehousePG's cases");
    named.append(&mut names(&cases));

    let there = tests_below(&root().join("crates"));
    assert!(named.len() > 40, "{} names", named.len());
    let missing: Vec<_> = named.difference(&there).collect();
    assert!(missing.is_empty(), "{missing:?}");

    let crates = root().join("crates");
    let paths = paths(&cases);
    let lost: Vec<_> = paths
        .iter()
        .filter(|path| !root().join(path).is_file() && !crates.join(path).is_file())
        .collect();
    assert!(paths.len() > 5, "{paths:?}");
    assert!(lost.is_empty(), "{lost:?}");
}

#[test]
fn every_decision_test_is_named_on_the_page() {
    let mut named = names(&read("docs/design/failover.md"));
    named.append(&mut names(&read("docs/operating/warehousepg.md")));
    let text = read("crates/cluster/tests/failover_decisions.rs");
    let tests = text.split("#[test]").skip(1).filter_map(|rest| {
        rest.split("fn ").nth(1).and_then(|rest| rest.split('(').next()).map(str::to_owned)
    });
    let missing: Vec<_> = tests.filter(|name| !named.contains(name)).collect();
    assert!(missing.is_empty(), "{missing:?}");
}
