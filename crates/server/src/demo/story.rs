//! The steps that all variants of the demo share: the layout, the load, the kill and the proof.

use std::collections::BTreeMap;
use std::fmt::Display;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use outrigger_cluster::internals::Dbid;
use outrigger_cluster::internals::placement::{CATALOG, Role};
use outrigger_testkit::{
    Cluster, Error, Load, MemorySampler, Row, Verification, WritePath, Writer, ensure, retry,
    signal, verify,
};
use outrigger_wal::ShardId;
use rustix::process::Signal;

use super::report::Summary;
use super::victim::{Kill, Victim, instances_on};
use super::{ACK_LOG, Demo, LOAD_TIME, MAX_WAIT, Mirrors};
use crate::load::ack_log::{Ack, AckLog};
use crate::output::{print_json, print_line};

/// The pause and the value size of each shard's steady writer. The load is paced, so that the
/// cluster's many processes have processor time left even on a small machine.
const WRITE_PAUSE: Duration = Duration::from_millis(8);
const VALUE_BYTES: usize = 512;
/// The rows of the input are spread over this time, so that the kill falls among them.
const INPUT_TIME: Duration = Duration::from_millis(3_600);
const INPUT_REQUESTS: usize = 200;
/// Limits of one request.
const MAX_BATCH_ROWS: usize = 4_096;
const MAX_BATCH_BYTES: usize = 256 << 10;

pub(super) struct Story<'a> {
    pub(super) options: &'a Demo,
    pub(super) cluster: Cluster,
    /// The rows of the input.
    pub(super) rows: Vec<Row>,
    pub(super) victim: Victim,
    pub(super) memory: MemorySampler,
}

impl Story<'_> {
    /// Returns whether the run has kept its promise.
    pub(super) async fn tell(&mut self) -> Result<bool, Error> {
        self.cluster.create(&["init"]).await?;
        self.watch_memory();
        self.show_layout()?;

        if self.options.disaster {
            return self.disaster().await;
        }

        let mut summary = Summary {
            kill: self.victim.kill,
            mirroring: self.options.mirroring.as_str(),
            hosts: self.options.hosts,
            segments_per_host: self.options.segments_per_host,
            ..Summary::default()
        };

        let acks = AckLog::create(&self.cluster.spec.dir.join(ACK_LOG))?;
        if self.options.mirroring == Mirrors::None && self.victim.kill == Kill::Primary {
            self.lose_only_replica(acks, &mut summary).await?;
        } else {
            self.fail_over(acks, &mut summary).await?;
        }

        if self.options.keep {
            let file = self.cluster.file().display().to_string();
            self.cluster.run(&["start", "--cluster", &file]).await?;
            summary.coordinator = Some(self.cluster.coordinators.join(","));
            summary.dir = Some(self.cluster.spec.dir.clone());
            summary.tls = self.cluster.certificate();
        }

        if self.options.json {
            print_json(&summary)?;
        }

        self.detail(summary.measurements())?;
        self.say(summary.proof())?;
        if self.options.keep {
            self.explain_kept_cluster(&summary)?;
        }
        Ok(summary.is_good())
    }

    /// Tells the user how to work with the cluster of `--keep`.
    fn explain_kept_cluster(&self, summary: &Summary) -> Result<(), Error> {
        let acks = self.cluster.spec.dir.join(ACK_LOG);
        self.say(format!("\nThe cluster is up until Ctrl-C; {} lists the rows.", acks.display()))?;
        if let Some(tls) = &summary.tls {
            self.say(format!("  export OUTRIGGER_TLS={}", tls.display()))?;
        }

        let coordinators = self.cluster.coordinators.join(",");
        self.say(format!("  outrigger state --coordinator {coordinators}"))?;
        self.say(format!("  outrigger kv get KEY --coordinator {coordinators}"))
    }

    /// Prints a line of the story, which `--json` leaves out.
    pub(super) fn say(&self, text: impl Display) -> Result<(), Error> {
        if self.options.json { Ok(()) } else { Ok(print_line(format_args!("{text}"))?) }
    }

    /// Prints a line only with `--verbose`.
    pub(super) fn detail(&self, text: impl Display) -> Result<(), Error> {
        if self.options.verbose { self.say(text) } else { Ok(()) }
    }

    /// With `--verbose`, prints a table of `outrigger state`.
    pub(super) async fn show_state(&self, table: &str) -> Result<(), Error> {
        if self.options.verbose {
            let output = self.cluster.output(&["state", table]).await?;
            self.say(format!("\n$ outrigger state {table}\n{output}"))?;
        }
        Ok(())
    }

    fn show_layout(&self) -> Result<(), Error> {
        let Cluster { spec, layout, .. } = &self.cluster;
        self.say(format!(
            "{} hosts on loopback, {}: {} instances run below {}\n",
            spec.hosts,
            if spec.tls.is_some() { "TLS 1.3" } else { "PLAINTEXT" },
            layout.instances.len(),
            spec.dir.display()
        ))?;

        let width = (3 * usize::from(spec.segments_per_host)).max(12);
        self.say(format!("  host  {:width$}  mirrors of", "primaries of"))?;
        for host in &layout.hosts {
            let [primaries, mirrors] = [Role::Primary, Role::Mirror].map(|role| {
                let data = instances_on(layout, &host.name)
                    .filter(|placed| placed.shard != CATALOG && placed.role == role);
                list(data.map(|placed| placed.shard))
            });
            let catalog = instances_on(layout, &host.name)
                .find(|placed| placed.shard == CATALOG)
                .map_or("", |placed| kind(CATALOG, placed.role));
            let line =
                format!("  {:4}  {primaries:width$}  {mirrors:width$}  {catalog}", host.name);
            self.say(line.trim_end())?;
        }

        self.say("")
    }

    /// Starts to sample the memory of the processes that run now.
    pub(super) fn watch_memory(&self) {
        let Cluster { layout, .. } = &self.cluster;
        for placed in &layout.instances {
            for pid in self.cluster.instance_processes(placed.dbid) {
                self.memory.watch(kind(placed.shard, placed.role), pid);
            }
        }

        for host in 0..layout.hosts.len() {
            for pid in self.cluster.agent_processes(host) {
                self.memory.watch("agent", pid);
            }
        }
    }

    /// Adds writers that store these rows within about `time`, and returns their numbers. Each
    /// shard has a single writer, so the last row of a key wins.
    pub(super) fn write_rows(
        &self,
        load: &mut Load,
        rows: &[Row],
        time: Duration,
    ) -> Result<Vec<usize>, Error> {
        let mut by_shard = BTreeMap::<_, Vec<_>>::new();
        for row in rows {
            by_shard.entry(self.cluster.buckets.shard_of(&row.0)).or_default().push(row.clone());
        }

        let largest = rows.iter().map(|(key, value)| key.len() + value.len()).max().unwrap_or(0);
        let most_rows = (MAX_BATCH_BYTES / largest.max(1)).clamp(1, MAX_BATCH_ROWS);

        let mut writers = Vec::new();
        for (shard, rows) in by_shard {
            let batch_rows = rows.len().div_ceil(INPUT_REQUESTS).min(most_rows);
            let batches: Vec<_> = rows.chunks(batch_rows).map(<[_]>::to_vec).collect();
            let pause = time / u32::try_from(batches.len())?;
            let batches = Box::new(batches.into_iter());
            let writer = Writer { shard, path: WritePath::Routed, pause, batches };
            writers.push(load.add(&self.cluster, writer)?);
        }
        Ok(writers)
    }

    /// Adds a steady writer to each shard, and lets them all write for a while.
    pub(super) async fn write_steadily(&self, load: &mut Load) -> Result<(), Error> {
        let began = load.elapsed();
        load.add_to_each_shard(&self.cluster, &[WritePath::Routed], WRITE_PAUSE, VALUE_BYTES)?;
        tokio::time::sleep(LOAD_TIME).await;
        wait_committed(load, &self.cluster.shards(), began).await
    }

    /// Starts the load. Returns the writers of the input.
    pub(super) async fn start_load(&self, load: &mut Load) -> Result<Vec<usize>, Error> {
        self.say("Clients write to every shard, and note each row that is acknowledged.")?;
        let input = self.write_rows(load, &self.rows, INPUT_TIME)?;
        self.write_steadily(load).await?;
        Ok(input)
    }

    /// Kills the victim. Returns the time in microseconds, by the coordinator's clock.
    pub(super) async fn kill(&mut self, load: &Load, summary: &mut Summary) -> Result<u64, Error> {
        let host = self.cluster.host_index(&self.victim.host);
        let pids = match (self.victim.kill, self.victim.killed.first()) {
            (Kill::Host, _) | (_, None) => self.cluster.host_processes(host),
            (_, Some(placed)) => self.cluster.instance_processes(placed.dbid),
        };
        ensure(!pids.is_empty(), "the victim is not running")?;

        let killed_at = SystemTime::now().duration_since(UNIX_EPOCH)?.as_micros().try_into()?;
        summary.acked_before_kill = load.acked();
        summary.killed_at = load.elapsed();
        signal(&pids, Signal::KILL);
        if self.victim.kill == Kill::Host {
            self.cluster.kill_host(host).await?;
        }

        let title = self.victim.title();
        let rows = summary.acked_before_kill;
        self.say(format!("After {rows} rows, {title} is killed (SIGKILL)."))?;
        Ok(killed_at)
    }

    /// Returns how many milliseconds after the kill the history has an entry for all these dbids.
    /// `None` stands for the whole cluster.
    pub(super) async fn detection_millis(
        &self,
        dbids: impl Iterator<Item = Option<Dbid>>,
        killed_at: u64,
    ) -> Result<Option<u64>, Error> {
        let history = self.cluster.history().await?;

        let mut latest = None;
        for dbid in dbids {
            let first = history.iter().find(|row| row.dbid == dbid && row.at >= killed_at);
            let Some(first) = first else { return Ok(None) };
            latest = latest.max(Some(first.at));
        }
        Ok(latest.map(|time| (time - killed_at) / 1000))
    }

    /// Stops the load and the cluster, and looks for every acknowledged row.
    pub(super) async fn prove(
        &self,
        load: &Load,
        mut log: AckLog,
        summary: &mut Summary,
    ) -> Result<Verification, Error> {
        load.stop().await;
        let acks = load.take_acks();
        for ack in &acks {
            log.append(&Ack {
                shard: ack.shard.0,
                epoch: ack.position.epoch.unwrap_or(0),
                lsn: ack.position.lsn.0,
                end: ack.position.end.0,
                key: String::from_utf8_lossy(&ack.key).into_owned(),
                value_crc32: ack.value_crc32,
            })?;
        }

        log.flush()?;
        summary.add_load(&acks, load.failures());
        self.show_state("-c").await?;
        self.say("\nThe cluster is stopped, and the files of all replicas are read.")?;

        let found = verify(&self.cluster, acks).await?;
        summary.add_verification(&found);
        summary.peak_memory_bytes = self.memory.peaks();
        Ok(found)
    }
}

/// Waits until each of these shards has committed a write that was sent after `since`.
pub(super) async fn wait_committed(
    load: &Load,
    shards: &[ShardId],
    since: Duration,
) -> Result<(), Error> {
    let mut waiting = shards.to_vec();
    let mut seen = 0;
    retry(MAX_WAIT, async || {
        let acks = load.acks_since(seen);
        seen += acks.len();
        waiting
            .retain(|shard| !acks.iter().any(|ack| ack.shard == *shard && ack.started_at > since));
        ensure(waiting.is_empty(), "a shard commits nothing")
    })
    .await
}

pub(super) fn list(shards: impl IntoIterator<Item = ShardId>) -> String {
    shards.into_iter().map(|shard| shard.to_string()).collect::<Vec<_>>().join(" ")
}

const fn kind(shard: ShardId, role: Role) -> &'static str {
    match (shard, role) {
        (CATALOG, Role::Primary) => "coordinator",
        (CATALOG, Role::Mirror) => "standby",
        (_, Role::Primary) => "primary",
        (_, Role::Mirror) => "mirror",
    }
}
