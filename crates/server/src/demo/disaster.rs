//! The demo of a disaster: a mistake, the loss of all hosts, and a restore into a new cluster.
//!
//! The run counts only if the archive contains the mistake too, and if the restore needs log after
//! the restore point.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use bytes::Bytes;
use outrigger_archive::Time;
use outrigger_kv::{Change, Route};
use outrigger_testkit::{Cluster, ClusterSpec, Error, Load, Row, ensure};
use serde_json::json;
use tokio::task::JoinSet;

use super::MAX_WAIT;
use super::story::Story;
use crate::output::print_json;

impl Story<'_> {
    /// Replaces the cluster by a restored one, and returns whether that has exactly the rows of the
    /// moment before the mistake.
    pub(super) async fn disaster(&mut self) -> Result<bool, Error> {
        let spec = self.cluster.spec.clone();
        let url = format!("file://{}/archive", spec.dir.canonicalize()?.display());
        self.load_archived(&url).await?;

        let expected: BTreeMap<_, _> = self.rows.iter().cloned().collect();
        let moment = Time::now().to_string();
        let old_id = self.cluster.state().await?.cluster;
        let left = self.delete_a_third(&expected).await?;

        for host in 0..usize::from(spec.hosts) {
            self.cluster.kill_host(host).await?;
            std::fs::remove_dir_all(self.cluster.host_dir(host))?;
        }
        self.say(format!(
            "DISASTER: all {} hosts are killed, and their disks erased.",
            spec.hosts
        ))?;

        let began = Instant::now();
        self.cluster = Cluster::plan(ClusterSpec { dir: spec.dir.join("new"), ..spec })?;
        let restore = ["restore", "--from", &url, "--to", &moment];
        self.say(format!("\n$ outrigger {} {}", restore.join(" "), self.cluster.file().display()))?;
        self.cluster.create(&restore).await?;

        let seconds = began.elapsed().as_secs_f64();
        let new_id = self.cluster.state().await?.cluster;
        let address = self.cluster.coordinators.join(",");
        self.say(format!("After {seconds:.1} s, a new cluster serves at {address}."))?;
        self.show_state("-c").await?;

        let found = self.cluster.scan().await?;
        let lost = expected.iter().filter(|(key, value)| found.get(*key) != Some(value)).count();
        let extra = found.keys().filter(|key| !expected.contains_key(*key)).count();
        self.say(format!(
            "{} of {} rows are back with their values: {lost} lost, {extra} unexpected.",
            expected.len() - lost,
            expected.len()
        ))?;

        let is_good = lost == 0 && extra == 0 && left < expected.len() && new_id != old_id;
        if self.options.json {
            print_json(&json!({
                "rows": expected.len(),
                "rows_after_mistake": left,
                "rows_lost": lost,
                "rows_unexpected": extra,
                "restored_to": moment,
                "restore_seconds": seconds,
                "ok": is_good,
            }))?;
        }
        Ok(is_good)
    }

    /// Loads the input. The first rows reach the archive in a snapshot, and the others as log.
    async fn load_archived(&self, url: &str) -> Result<(), Error> {
        let (first, rest) = self.rows.split_at(self.rows.len() / 3);
        let (second, third) = rest.split_at(first.len());
        self.store(first).await?;
        self.run_shown(&["backup", "configure", "--archive", url, "--interval", "1s", "-a"])
            .await?;
        self.store(second).await?;
        self.run_shown(&["backup", "create", "demo"]).await?;
        self.store(third).await
    }

    async fn run_shown(&self, arguments: &[&str]) -> Result<(), Error> {
        self.say(format!("$ outrigger {}", arguments.join(" ")))?;
        self.detail(self.cluster.run(arguments).await?)
    }

    async fn store(&self, rows: &[Row]) -> Result<(), Error> {
        let mut load = Load::start(MAX_WAIT)?;
        let writers = self.write_rows(&mut load, rows, Duration::ZERO)?;
        load.wait_finished(&writers).await?;
        ensure(load.acked() == rows.len(), "not all rows were stored")?;
        self.say(format!("Clients write {} rows.", rows.len()))
    }

    /// Deletes rows, and waits until the archive has that. Returns how many are left.
    async fn delete_a_third(&self, rows: &BTreeMap<Bytes, Bytes>) -> Result<usize, Error> {
        let client = self.cluster.client(Route::ByKey, MAX_WAIT)?;
        let mut deletions = JoinSet::new();
        for key in rows.keys().step_by(3).cloned() {
            deletions.spawn(client.begin(vec![Change::Delete { key }]).await.wait());
        }

        for deletion in deletions.join_all().await {
            deletion?;
        }

        let left = self.cluster.scan().await?.len();
        self.say(format!(
            "\nMISTAKE: a third of the rows is deleted on all replicas; {left} of {} are left.",
            rows.len()
        ))?;
        self.cluster.wait_archived(MAX_WAIT).await?;
        Ok(left)
    }
}
