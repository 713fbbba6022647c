//! The two forms in which `outrigger recover` shows its plan: the page that the administrator
//! confirms, and the file that `-o` writes for `-i`.

use outrigger_cluster::internals::admin::{ClusterState, RecoverMode};

use super::file::format_place;
use super::lost_commits::warn_of_lost_commits;
use super::plan::Plan;
use super::selection::{Recovery, Target};
use crate::cli::page::{Fact, Page, UNTITLED};

const FILE_HEADER: &str = "# [I|F|]HOST|ADDRESS|PORT|DATADIR [HOST|ADDRESS|PORT|DATADIR]\n";

impl Plan {
    /// Returns the plan in the form of WarehousePG's gprecoverseg.
    pub(super) fn page(&self, state: &ClusterState) -> Page {
        let mut page = Page::default();
        for Recovery { dbid, shard, place, .. } in &self.abandoned {
            let host = &place.host;
            page.line(format!(
                "content {shard}: the failed replacement dbid {dbid} on {host} is removed"
            ));
        }

        if let Some(Recovery { place, .. }) = &self.standby {
            page.line(format!("the standby on {} is started again", place.host));
        }

        for (Recovery { dbid, .. }, reason) in self.restarts() {
            page.line(format!("dbid {dbid} runs, but {reason}; its process is restarted"));
        }

        let count = self.recoveries.len();
        for (index, recovery) in self.recoveries.iter().enumerate() {
            page.line(format!("Recovery {} of {count}", index + 1)).rule();
            page.facts("", UNTITLED, facts(recovery)).rule();
        }

        let replaced = self.recoveries.iter().map(|recovery| recovery.dbid);
        warn_of_lost_commits(&mut page, state, replaced);
        page
    }

    /// Returns the file for `-i`. Lines of hosts whose agents are not connected are commented out.
    pub(super) fn to_file(&self, state: &ClusterState) -> String {
        let mut text = FILE_HEADER.to_owned();
        for recovery in &self.recoveries {
            if !is_agent_connected(state, &recovery.place.host) {
                text.push_str("# the agent of this host is not connected: ");
            }
            text.push_str(&file_line(recovery));
        }
        text
    }
}

fn is_agent_connected(state: &ClusterState, host: &str) -> bool {
    state.hosts.iter().any(|member| member.host.name == host && member.agent_connected)
}

fn file_line(recovery: &Recovery) -> String {
    let letter = match recovery.mode {
        RecoverMode::Auto => "I",
        RecoverMode::Full => "F",
    };

    let place = format_place(&recovery.place);
    match &recovery.target {
        Some(target) => format!("{letter}|{place} {}\n", format_place(&target.place)),
        None => format!("{letter}|{place}\n"),
    }
}

fn facts(recovery: &Recovery) -> Vec<Fact> {
    let mode = match (&recovery.target, recovery.mode) {
        (Some(_), _) | (None, RecoverMode::Full) => "Full",
        (None, RecoverMode::Auto) => "Incremental",
    };

    let mut facts = vec![
        Fact::new("Synchronization mode", "mode", mode),
        Fact::new("Failed instance host", "failed_host", &recovery.place.host),
        Fact::new("Failed instance address", "failed_address", &recovery.place.address),
        Fact::new("Failed instance directory", "failed_datadir", &recovery.place.data_dir),
        Fact::new("Failed instance port", "failed_port", u64::from(recovery.place.port)),
    ];

    if let Some(source) = &recovery.source {
        facts.extend([
            Fact::new("Recovery Source instance host", "source_host", &source.host),
            Fact::new("Recovery Source instance address", "source_address", &source.address),
            Fact::new("Recovery Source instance directory", "source_datadir", &source.data_dir),
            Fact::new("Recovery Source instance port", "source_port", u64::from(source.port)),
        ]);
    }

    match &recovery.target {
        None => facts.push(Fact::new("Recovery Target", "target", "in-place")),
        Some(Target { place: to, .. }) => facts.extend([
            Fact::new("Recovery Target instance host", "target_host", &to.host),
            Fact::new("Recovery Target instance address", "target_address", &to.address),
            Fact::new("Recovery Target instance directory", "target_datadir", &to.data_dir),
            Fact::new("Recovery Target instance port", "target_port", u64::from(to.port)),
        ]),
    }

    if recovery.in_progress {
        facts.push(Fact::new("Already in progress", "begun", true));
    }
    facts
}
