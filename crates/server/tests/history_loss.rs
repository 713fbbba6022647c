//! Real processes: no command gives up history of an archive without showing that and asking.

use outrigger_testkit::eventually;

use crate::backup_book::{ARCHIVED, source};

#[test]
#[ignore = "slow"]
fn history_is_given_up_only_after_a_plan_and_a_confirmation() {
    let (_shared, cluster) = source(2, ARCHIVED);
    cluster.ask("backup create monday").ok();
    for (command, shown) in [
        ("configure --keep 1h", "afterwards: "),
        ("configure --keep-snapshots 1", "until now: 14days and at least 2 snapshots"),
        ("configure --off", "no later commit can be restored"),
        ("delete monday", "delete the restore point monday"),
    ] {
        let refused = cluster.ask(&format!("backup {command}"));
        assert!(refused.out.contains(shown), "{command}: {}", refused.out);
        assert!(refused.error(2).contains("use -a"), "{command}");
    }
    let keep_seconds = || cluster.state().unwrap()["archive"]["keep_seconds"].clone();
    assert_eq!(keep_seconds(), 14 * 86_400);
    assert!(cluster.ask("backup list").ok().contains("monday"));

    assert!(cluster.ask("backup configure --keep 30d").ok().contains("it keeps 30days"));
    cluster.ask("backup configure --keep 1h -a").ok();
    assert_eq!(keep_seconds(), 3600);
    eventually("the history has the change", || {
        cluster.ask("catalog gp_configuration_history").ok().contains("keeping 1h")
    });

    // It may be an earlier archive of this cluster, which only the hosts can read.
    let refused = cluster.ask("backup configure --archive file:///backups/earlier");
    assert!(refused.out.contains("cannot be read from here"), "{}", refused.out);
    assert!(refused.error(2).contains("use -a"));
}

#[test]
fn a_retention_in_minutes_or_months_must_say_which() {
    let hosts = crate::support::hosts::Hosts::new(2, 2, "archive_keep = '1m'");
    for command in ["init cluster.toml --dry-run", "backup configure --keep '1 m' -a"] {
        let refused = hosts.ask(command);
        assert!(refused.code == Some(2) && refused.err.contains("ambiguous"), "{}", refused.err);
    }
    hosts.write_cluster_file("cluster.toml", 2, "archive_keep = '1month 5min'");
    hosts.ask("init cluster.toml --dry-run").ok();
}

#[test]
fn promote_guesses_no_content() {
    let refused = crate::support::run(&["promote", "--accept-data-loss", "-a", "--timeout", "1"]);
    assert!(refused.code == Some(2) && refused.err.contains("--content"), "{}", refused.err);
}
