//! Tests of how `state` fits into a terminal.

use std::collections::BTreeSet;

use super::sample_clusters::{catching_up, double_fault, failed_over, rebuilding, with_replica};
use super::{View, assess};
use crate::cli::page::Page;

fn pages() -> Vec<Page> {
    let mut lost_host = failed_over();
    lost_host.hosts[1].agent_connected = false;
    for dbid in [3, 4, 6] {
        with_replica(&mut lost_host, dbid, |replica| replica.is_reachable = false);
    }

    let views = [
        View::Brief,
        View::Segments,
        View::Problems,
        View::Mirrors,
        View::Map,
        View::Standby,
        View::Configured,
        View::Ports,
    ];
    let states = [lost_host, failed_over(), catching_up(), rebuilding(), double_fault()];
    states
        .iter()
        .flat_map(|state| views.map(|view| view.page(state, &assess(state)).page))
        .collect()
}

/// Returns the words of a text, without its rules and the signs between names and values.
fn words(text: &str) -> BTreeSet<&str> {
    text.split_whitespace().filter(|word| !word.trim_matches(['-', '=']).is_empty()).collect()
}

#[test]
fn state_breaks_lines_only_between_words_and_never_inside_a_command() {
    let mut commands = 0;
    for page in pages() {
        let whole = page.text();
        for width in [20, 40, 60, 72, 80, 100] {
            let text = page.text_within(Some(width));
            assert_eq!(words(&text), words(&whole), "{text}");

            for command in whole.split('`').skip(1).step_by(2) {
                assert!(text.contains(command), "{command} is broken in:\n{text}");
                commands += 1;
            }

            for line in text.lines().filter(|line| line.len() > width) {
                let is_command = line.starts_with('`') && line.matches('`').count() == 2;
                assert!(is_command || !line.contains(' '), "{line} is too long in:\n{text}");
            }
        }
    }
    assert!(commands > 0);
}

#[test]
fn a_wide_terminal_shows_what_a_pipe_gets() {
    for page in pages() {
        assert_eq!(page.text_within(Some(500)), page.text());
    }
}
