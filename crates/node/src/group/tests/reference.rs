//! Compares docs/embedding/reference.md with the code.

use outrigger_input::{Table, key_table};

use crate::node_core::Condition;
use crate::{NodeConfig, ReplicaSettings};

const PATH: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../../docs/embedding/reference.md");

fn page() -> String {
    std::fs::read_to_string(PATH).unwrap()
}

/// Replaces each of rustdoc's links, which work only on the item's own page, with its text.
fn without_links(text: &str) -> String {
    let mut parts = text.split("](");
    let first = parts.next().unwrap();
    let rest = parts.map(|part| part.split_once(')').unwrap().1);
    String::from_iter([first].into_iter().chain(rest)).replace('[', "")
}

#[test]
fn the_example_is_a_valid_configuration() {
    let page = page();
    let block = page.split("```toml").nth(1).and_then(|rest| rest.split("```").next());
    toml::from_str::<NodeConfig>(block.unwrap()).unwrap();
}

/// With `UPDATE_DOCS=1`, the table is written instead of compared.
#[test]
fn the_settings_are_derived_from_their_definitions() {
    let mut keys = NodeConfig::keys();
    keys.truncate(keys.len() - ReplicaSettings::keys().len());

    let page = page();
    let (before, table) = page.split_once("---|\n").unwrap();
    let rest = table.split_inclusive('\n').skip_while(|line| line.starts_with('|'));
    let derived =
        format!("{before}---|\n{}{}", without_links(&key_table(keys)), String::from_iter(rest));

    if std::env::var_os("UPDATE_DOCS").is_some() {
        return std::fs::write(PATH, derived).unwrap();
    }
    assert_eq!(page, derived, "run this test with UPDATE_DOCS=1");
}

#[test]
fn every_condition_is_listed() {
    let page = page();
    let section = page.split("\n### ").find(|part| part.starts_with("Conditions")).unwrap();
    let kinds = section.lines().filter_map(|line| line.strip_prefix("| `")?.split('`').next());
    assert_eq!(Vec::from_iter(kinds), Condition::KINDS);
}
