//! Tests of the live views on sample clusters. `tests/monitoring/` tests them on real processes.

use std::time::{Duration, Instant};

use outrigger_cluster::admin::{ClusterState, Diagnostics};
use outrigger_wal::{Lsn, ShardId};
use ratatui::Terminal;
use ratatui::backend::TestBackend;
use ratatui::termion::event::Key;

use super::cluster_metrics;
use super::overview::{Level, Overview};
use super::rates::Rates;
use super::screen::Screen;
use crate::cli::state::tests::sample_clusters::{
    double_fault, failed_over, healthy, rebuilding, with_replica, without_agents,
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
    let levels = [healthy(), failed_over(), double_fault()].map(|state| overview(&state).level);
    assert_eq!(levels, [Level::Ok, Level::Warning, Level::Critical]);
    assert!(overview(&healthy()).problems.is_empty());
    let cells = &overview(&failed_over()).tables[0].rows[1].cells;
    assert!(cells[1].starts_with("sdw2:") && cells[2].ends_with("(down)"), "{cells:?}");
    assert_eq!(cells[4], "4.00 KiB");
    assert!(overview(&rebuilding()).tables[0].rows[1].cells[2].contains("84%"));
}

#[test]
fn a_new_coordinator_does_not_count_the_whole_log_as_a_rate() {
    let (mut state, mut rates, start) = (healthy(), Rates::default(), Instant::now());
    for (second, commit, rate) in [(0, 0, None), (1, 9000, None), (3, 9500, Some(250))] {
        with_replica(&mut state, 2, |primary| primary.commit = Lsn(commit));
        rates.record(start + Duration::from_secs(second), &state);
        assert_eq!(rates.bytes_per_second(ShardId(0)), rate);
    }
}

#[test]
fn top_does_not_call_a_cluster_healthy_that_does_not_answer() {
    let (mut screen, now) = (Screen::default(), Instant::now());
    screen.update(now, Ok(overview(&healthy())));
    assert!(draw(&mut screen, now, 80, 24).contains("healthy"));
    assert!(draw(&mut screen, now + Duration::from_secs(5), 80, 24).contains("5 s ago"));
    screen.update(now, Err("connection refused".to_owned()));
    let text = draw(&mut screen, now + Duration::from_secs(7), 80, 24);
    assert!(["7 s old", "connection refused", "sdw2"].iter().all(|it| text.contains(it)), "{text}");
    assert!(!text.contains("healthy"));
}

#[test]
fn top_reaches_the_last_row_on_a_small_terminal() {
    let (mut screen, now) = (Screen::default(), Instant::now());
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
    let path = concat!(env!("CARGO_MANIFEST_DIR"), "/../../docs/monitoring.md");
    let book = std::fs::read_to_string(path).unwrap();
    for (name, help) in include_str!("metrics.txt").lines().filter_map(|it| it.split_once(' ')) {
        assert!(book.contains(&format!("| `{name}` | {help} |")), "{name}");
    }
}
