//! What a recorder gets from the nodes of two groups in one process, compared with
//! docs/embedding/reference.md.
//!
//! This test has an executable of its own, because the recorder gets the metrics of every replica
//! in the process.
#![allow(clippy::unwrap_used, reason = "a test fails by panicking")]

use std::collections::BTreeSet;

use metrics_exporter_prometheus::PrometheusBuilder;
use outrigger::sqlite::{Migration, Sqlite, SqliteStateMachine, rusqlite};
use outrigger::{Node, NodeConfig, StateMachine, WriteOptions};
use outrigger_node::Subject;
use outrigger_node::internals::CertificateAuthority;
use outrigger_replica::PairStore;
use outrigger_testkit::{LoopbackNetwork, TIMEOUT, eventually};
use serde::{Deserialize, Serialize};

const PORT: u16 = 7430;

#[derive(Clone, Default, Serialize, Deserialize)]
struct Nothing;

impl StateMachine for Nothing {
    type Command = ();
    type Reply = ();

    fn apply(&mut self, (): ()) {}
}

impl SqliteStateMachine for Nothing {
    type Command = ();
    type Reply = ();

    const MIGRATIONS: &'static [Migration] = &[Migration::sql("CREATE TABLE nothing_else (x)")];

    fn apply(_: &rusqlite::Connection, (): ()) -> rusqlite::Result<()> {
        Ok(())
    }
}

/// Returns the name, the type and the labels of each series, as the guide's table has them.
fn rows(page: &str) -> BTreeSet<String> {
    let mut rows = BTreeSet::new();
    for metric in page.split("# TYPE ").skip(1) {
        let (head, series) = metric.split_once('\n').unwrap();
        let (name, kind) = head.split_once(' ').unwrap();
        for series in series.trim().lines() {
            let labels =
                series.split(['{', ',']).filter_map(|label| Some(label.split_once('=')?.0));
            let labels = labels.filter(|label| *label != "le").map(|label| format!(" `{label}`"));
            rows.insert(format!("| `{name}` | {kind} |{} ", Vec::from_iter(labels).join(",")));
        }
    }

    rows
}

#[test]
fn nodes_report_exactly_the_metrics_of_the_guide_for_each_group() {
    let recorder =
        PrometheusBuilder::new().set_buckets(&[1.0]).unwrap().install_recorder().unwrap();
    let dir = tempfile::tempdir().unwrap();
    let network = LoopbackNetwork::reserve(5, &[PORT]).unwrap();
    let address = |host| format!("{}:{PORT}", network.address(host));
    let addresses = [0, 1, 2].map(address);
    let config = |index: usize, peers: &[String]| {
        let config = NodeConfig::new(dir.path().join(index.to_string()), &addresses[index], peers);
        config.with_init(true).with_replicas(peers.len()).with_write_timeout(TIMEOUT)
    };
    let authority = CertificateAuthority::open(&dir.path().join("authority")).unwrap();
    let single = config(0, &addresses[..1])
        .with_tls(authority.sign(&Subject::Host("db".into()), 365).unwrap())
        .with_archive(format!("file://{}/archive", dir.path().display()));
    let [single, _primary, mirror] =
        [single, config(1, &addresses[1..]), config(2, &addresses[1..])]
            .map(|config| Node::<Nothing>::open_blocking(config).unwrap());

    let value = |name: &str, node: &Node<Nothing>| {
        let group = node.status().borrow().group.unwrap();
        let series = format!("outrigger_{name}{{group=\"{group}\"}} ");
        recorder.render().lines().find_map(|line| line.strip_prefix(&series)?.parse::<f64>().ok())
    };
    for (node, writes) in [(&single, 5), (&mirror, 3)] {
        for sequence in 1..=writes {
            let once = WriteOptions::new().once(1, sequence);
            _ = node.blocking().write_with((), once).unwrap();
        }
        for name in ["commit", "fsync", "apply"] {
            assert!(value(&format!("{name}_seconds_count"), node) >= Some(writes as f64), "{name}");
            assert!(value(&format!("{name}_seconds_sum"), node) > Some(0.0), "{name}");
        }
    }
    assert_eq!(value("commit_seconds_count", &single), Some(5.0));

    let own = address(4);
    let config = NodeConfig::new(dir.path().join("sqlite"), &own, [&own]).with_init(true);
    let _database = Node::<Sqlite<Nothing>>::open_blocking(config).unwrap();
    for name in ["ready", "schema_version"] {
        let line = format!("outrigger_{name}{{node=\"{own}\"}} 1\n");
        eventually(&line, || recorder.render().contains(&line));
    }

    let address = address(3);
    let config = NodeConfig::new(dir.path().join("engine"), &address, [&address]).with_init(true);
    let engine = outrigger::Engine::new(PairStore::open);
    let node = Node::<outrigger::Engine<PairStore>>::open_with_blocking(config, engine).unwrap();
    let commit = node.blocking().primary().unwrap().append(PairStore::record("a", "b")).unwrap();
    assert!(commit.wait().is_committed() && commit.wait().is_committed());

    let group = node.status().borrow().group.unwrap();
    let counted_once = format!("outrigger_commit_seconds_count{{group=\"{group}\"}} 1\n");
    assert!(recorder.render().contains(&counted_once));

    let (_, section) =
        include_str!("../docs/embedding/reference.md").split_once("\n## Metrics\n").unwrap();
    let table = section.lines().filter(|line| line.starts_with("| `"));
    let listed: BTreeSet<_> = table.map(|row| row.rsplitn(3, '|').last().unwrap().into()).collect();
    for row in &listed {
        let is_reported = || rows(&recorder.render()).contains(row);
        eventually(&format!("{row} is reported"), is_reported);
    }
    assert_eq!(rows(&recorder.render()), listed);
}
