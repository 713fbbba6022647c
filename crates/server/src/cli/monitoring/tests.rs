//! Tests of the live views on sample clusters. `tests/monitoring/` tests them on real processes.

use std::time::{Duration, Instant};

use outrigger_cluster::internals::admin::{ClusterState, Diagnostics};
use outrigger_cluster::internals::{Dbid, HistoryEntry, STATUS_ROW_PREFIX, Usage};
use ratatui::Terminal;
use ratatui::backend::TestBackend;
use ratatui::termion::event::Key;

use super::cluster_metrics;
use super::overview::Overview;
use super::rates::Rates;
use super::screen::Screen;
use crate::cli::state::findings::Level;
use crate::cli::state::tests::sample_clusters::{
    catching_up, double_fault, failed_over, healthy, rebuilding, with_replica, without_agents,
};

fn overview(state: &ClusterState) -> Overview {
    Overview::new(state, &Diagnostics::default(), &[], &Rates::default())
}

fn draw(screen: &mut Screen, now: Instant, width: u16, height: u16) -> String {
    let mut terminal = Terminal::new(TestBackend::new(width, height)).unwrap();
    terminal.draw(|frame| screen.draw(now, frame)).unwrap();
    terminal.backend().to_string()
}

#[test]
fn the_overview_names_the_acting_primary_and_what_is_going_on() {
    let levels =
        [healthy(), failed_over(), double_fault()].map(|state| overview(&state).assessment.level);
    assert_eq!(levels, [Level::Ok, Level::Warning, Level::Critical]);

    for (state, row) in [
        (healthy(), "Cluster sales is healthy"),
        (failed_over(), "#0 sdw2 sdw1 (down) - - single copy"),
        (rebuilding(), "#0 sdw2 sdw1 (84% copied) - - single copy"),
        // A replica that runs without being in sync is no mirror to count on.
        (catching_up(), "sdw1 connected 0 1 1 - coordinator"),
    ] {
        let mut screen = Screen::default();
        let now = Instant::now();
        screen.update(now, Ok(overview(&state)));
        let text = draw(&mut screen, now, 80, 24);
        let words = |line: &str| line.split_whitespace().collect::<Vec<_>>().join(" ");
        assert!(text.lines().any(|line| words(line).contains(row)), "{text}");
    }
}

#[test]
fn top_keeps_a_command_on_one_line() {
    let mut screen = Screen::default();
    let now = Instant::now();
    screen.update(now, Ok(overview(&double_fault())));

    for width in 60..=80 {
        let text = draw(&mut screen, now, width, 80);
        assert!(text.contains("`outrigger promote --content 0 --accept-data-loss`"), "{text}");
    }
}

#[test]
fn rates_count_neither_the_past_of_an_instance_nor_its_restart() {
    let mut state = healthy();
    let mut rates = Rates::default();
    let start = Instant::now();
    let reports = [(0, None), (1, Some(9000)), (3, Some(9500)), (3, Some(9500)), (4, Some(7))];

    for (second, commits) in reports {
        let usage = commits.map(|count| Usage {
            commits: count,
            commit_micros: count * 80,
            disk_bytes: None,
        });
        with_replica(&mut state, 2, |primary| primary.usage = usage);
        rates.record(start + Duration::from_secs(second), &state);
    }

    let found =
        rates.samples.iter().map(|sample| (sample.commits_per_second, sample.latency_micros));
    assert_eq!(Vec::from_iter(found), [(0.0, None), (250.0, Some(80)), (0.0, None)]);
}

#[test]
fn the_live_views_show_running_operations() {
    let mut state = healthy();
    let mut screen = Screen::default();
    let now = Instant::now();
    let operation = serde_json::json!({
        "id": 7, "title": "expand", "administrator": "ann", "submitted_at": 0, "step": "move rows",
        "completed_steps": 1, "total_steps": 4, "waits": [], "replicas": [], "failures": [],
        "warnings": [],
    });
    state.operations.push(serde_json::from_value(operation).unwrap());
    assert_eq!(serde_json::json!(overview(&state))["operations"][0]["administrator"], "ann");

    screen.update(now, Ok(overview(&state)));
    assert!(screen.text(now).contains("expand: move rows (25%)"));
}

#[test]
fn the_history_is_in_words() {
    let rows = ["added for contentid 0".to_owned(), format!("{STATUS_ROW_PREFIX} for dbid 2")];
    let rows = rows.map(|description| HistoryEntry { at: 0, dbid: Some(Dbid(2)), description });
    let shown = Overview::new(&healthy(), &Diagnostics::default(), &rows, &Rates::default());
    assert_eq!(shown.history, [["1970-01-01 00:00:00", "dbid 2: added for content 0"]]);
}

#[test]
fn top_does_not_call_a_cluster_healthy_that_does_not_answer() {
    let mut screen = Screen::default();
    let now = Instant::now();
    screen.update(now, Ok(overview(&healthy())));
    assert!(draw(&mut screen, now, 80, 24).contains("healthy"));
    assert!(draw(&mut screen, now + Duration::from_secs(5), 80, 24).contains("5 s ago"));

    screen.update(now, Err(crate::Error::Partial("connection refused".to_owned())));
    let text = draw(&mut screen, now + Duration::from_secs(7), 80, 24);
    for words in ["7 s old", "connection refused", "sdw2"] {
        assert!(text.contains(words), "{text}");
    }
    assert!(!text.contains("healthy"));
}

#[test]
fn top_reaches_the_last_row_on_a_small_terminal() {
    let mut screen = Screen::default();
    let now = Instant::now();
    screen.update(now, Ok(overview(&healthy())));
    draw(&mut screen, now, 1, 1);
    assert!(!draw(&mut screen, now, 40, 6).contains("standby"));

    for key in [Key::Right, Key::Right, Key::PageDown] {
        screen.press(key);
    }
    assert!(draw(&mut screen, now, 40, 6).contains("standby"));
}

#[test]
fn metrics_show_a_content_without_primary_and_clusters_without_agents() {
    let mut state = healthy();
    with_replica(&mut state, 2, |primary| primary.is_reachable = false);
    let text = cluster_metrics::render(&state, &Default::default());
    assert!(text.contains("outrigger_content_available{content=\"0\"} 0"), "{text}");
    assert!(text.contains("outrigger_content_available{content=\"1\"} 1"), "{text}");
    assert!(
        cluster_metrics::render(&without_agents(), &Default::default())
            .contains("outrigger_instance_up{")
    );
}

#[test]
fn the_book_explains_every_metric() {
    let path = concat!(env!("CARGO_MANIFEST_DIR"), "/../../docs/operating/monitoring.md");
    let book = std::fs::read_to_string(path).unwrap();
    for (name, help) in include_str!("metrics.txt").lines().filter_map(|line| line.split_once(' '))
    {
        assert!(book.contains(&format!("| `{name}` | {help} |")), "{name}");
    }
}
