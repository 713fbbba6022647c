//! Checks at the end of a fault test.
//!
//! Every acknowledged row is looked up at the primaries, with its value. Then the cluster is shut
//! down in order. All rows of the closed replicas are compared, and all logs are verified.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::Duration;

use bytes::Bytes;
use outrigger_cluster::admin::Request as AdminRequest;
use outrigger_cluster::placement::Role;
use outrigger_kv::buckets::Buckets;
use outrigger_kv::client::{Client, ClientOptions};
use outrigger_kv::connector::Route;
use outrigger_kv::lsm::{LsmOptions, LsmStore};
use outrigger_kv::protocol::{Answer, Request};
use outrigger_kv::store as kv;
use outrigger_replica::store::StateStore;
use outrigger_server::Error;
use outrigger_server::output::print_error;
use outrigger_wal::{Lsn, ShardId};
use serde::Serialize;
use tokio::time::{Instant, sleep};
use xxhash_rust::xxh3::Xxh3;

use super::super::cluster::Cluster;
use super::super::load::{AckedRow, WritePath, key, value};

/// Time limit for the cluster to shut down.
const STOP_TIMEOUT: Duration = Duration::from_secs(60);
const PAGE_ROWS: u32 = 4_096;
/// Number of problems of one kind that are printed.
const MAX_REPORTED: usize = 10;

#[derive(Debug, Default, Serialize)]
pub(crate) struct VerifyReport {
    /// Acknowledged rows.
    pub(crate) acked: usize,
    /// Rows that a replica acknowledged to a client connected to it alone.
    acked_by_replicas: usize,
    /// Acknowledged rows that are missing, or have another value.
    pub(crate) lost: usize,
    /// Rows that an epoch acknowledged although a newer one had acknowledged others before they
    /// were sent. Epochs in which two replicas acknowledged count, too.
    pub(crate) out_of_turn: usize,
    /// Epochs that acknowledged a row.
    epochs: usize,
    /// Pairs of replicas that were compared.
    pub(crate) compared: usize,
    /// Pairs with the same rows at the same LSN.
    pub(crate) equal: usize,
    pub(crate) logs: usize,
    /// Logs without errors.
    pub(crate) sound: usize,
}

impl VerifyReport {
    pub(crate) const fn is_good(&self) -> bool {
        self.acked > 0
            && self.lost == 0
            && self.out_of_turn == 0
            && self.compared > 0
            && self.equal == self.compared
            && self.sound == self.logs
    }
}

/// Runs all checks, for which the cluster is shut down.
pub(crate) async fn verify(
    cluster: &Cluster,
    shards: &[ShardId],
    acked: &[AckedRow],
    value_bytes: usize,
) -> Result<VerifyReport, Error> {
    let mut found = VerifyReport { acked: acked.len(), ..VerifyReport::default() };
    found.acked_by_replicas =
        acked.iter().filter(|ack| matches!(ack.path, WritePath::Replica(_))).count();
    found.epochs = acked.iter().map(|ack| (ack.shard, ack.epoch)).collect::<BTreeSet<_>>().len();
    found.out_of_turn = out_of_turn(acked);
    let buckets = Buckets::even(shards).map_err(|error| Error::Partial(error.to_string()))?;
    let rows = read_all_rows(cluster).await?;
    for ack in acked {
        let key = key(&buckets, ack.shard, ack.writer, ack.number);
        if rows.get(&key) != Some(&value(&key, value_bytes)) {
            found.lost += 1;
            if found.lost <= MAX_REPORTED {
                print_error(format_args!("LOST {:?}: {ack:?}", key));
            }
        }
    }
    stop_instances(cluster).await?;
    for shard in shards {
        let mut replicas = Vec::new();
        for role in [Role::Primary, Role::Mirror] {
            let placed = cluster.layout.instances.iter();
            let placed = placed.filter(|placed| placed.shard == *shard && placed.role == role);
            for placed in placed {
                let dir = Path::new(&placed.location.data_dir);
                found.logs += 1;
                found.sound += usize::from(is_log_sound(dir));
                replicas.push(store_digest(dir)?);
            }
        }
        found.compared += 1;
        let same = replicas.windows(2).all(|two| two.first() == two.last());
        found.equal += usize::from(same);
        if !same {
            print_error(format_args!("shard {shard}: its replicas differ: {replicas:?}"));
        }
    }
    Ok(found)
}

/// Counts the rows that were acknowledged by an outdated epoch.
fn out_of_turn(acked: &[AckedRow]) -> usize {
    let mut wrong = 0;
    let mut report = |text: String| {
        wrong += 1;
        if wrong <= MAX_REPORTED {
            print_error(format_args!("OUTDATED EPOCH {text}"));
        }
    };
    let mut shards: BTreeMap<ShardId, Vec<&AckedRow>> = BTreeMap::new();
    for ack in acked.iter().filter(|ack| ack.epoch > 0) {
        shards.entry(ack.shard).or_default().push(ack);
    }
    for (shard, mut acks) in shards {
        acks.sort_by_key(|ack| ack.acked_at);
        let mut highest = Vec::with_capacity(acks.len());
        let mut newest_epoch = 0;
        for ack in &acks {
            newest_epoch = newest_epoch.max(ack.epoch);
            highest.push(newest_epoch);
        }
        for ack in &acks {
            let before = acks.partition_point(|other| other.acked_at < ack.started_at);
            let latest_before = before.checked_sub(1).and_then(|at| highest.get(at));
            if latest_before.is_some_and(|latest_before| *latest_before > ack.epoch) {
                report(format!("{ack:?}: epoch {latest_before:?} had acknowledged before"));
            }
        }
        let mut writers_by_epoch: BTreeMap<u64, BTreeSet<u32>> = BTreeMap::new();
        for ack in &acks {
            if let WritePath::Replica(replica) = ack.path {
                writers_by_epoch.entry(ack.epoch).or_default().insert(replica);
            }
        }
        for (epoch, replicas) in writers_by_epoch.iter().filter(|(_, replicas)| replicas.len() > 1)
        {
            report(format!("shard {shard}, epoch {epoch}: replicas {replicas:?} acknowledged"));
        }
    }
    wrong
}

/// Reads all rows from the primaries.
async fn read_all_rows(cluster: &Cluster) -> Result<HashMap<Bytes, Bytes>, Error> {
    let client = Client::new(ClientOptions {
        coordinators: cluster.coordinators.clone(),
        route: Route::ByKey,
        request_timeout: STOP_TIMEOUT,
    })?;
    let mut rows = HashMap::new();
    let mut from = Bytes::new();
    loop {
        let request = Request::Scan { from: from.clone(), limit: PAGE_ROWS, buckets: None };
        let answer = client.read(&request).await;
        let Answer::Rows(page) = answer.map_err(|error| Error::Partial(error.to_string()))? else {
            return Err(Error::Partial("unexpected answer to a scan".to_owned()));
        };
        let Some((last, _)) = page.last() else { return Ok(rows) };
        let mut next = last.to_vec();
        next.push(0);
        from = Bytes::from(next);
        rows.extend(page);
    }
}

/// Stops all instances but the coordinators, in order.
async fn stop_instances(cluster: &Cluster) -> Result<(), Error> {
    cluster.command(&AdminRequest::Stop { host: None }).await?;
    let deadline = Instant::now() + STOP_TIMEOUT;
    let running = || {
        let data = cluster.layout.instances.iter().filter(|placed| placed.shard.0 >= 0);
        data.flat_map(|placed| cluster.hosts.instance_processes(&placed.location.host, placed.dbid))
            .count()
    };
    while running() > 0 {
        if Instant::now() >= deadline {
            return Err(Error::Partial(format!("{} instances are still running", running())));
        }
        sleep(Duration::from_millis(50)).await;
    }
    Ok(())
}

/// Returns the LSN of a closed store, the number of its rows, and their hash.
pub(super) fn store_digest(dir: &Path) -> Result<(Lsn, usize, u128), Error> {
    let folder = dir.join("store");
    let failed = |error| Error::at(&folder, error);
    let store = LsmStore::open(&folder, LsmOptions::default()).map_err(failed)?;
    let rows = store.snapshot(&kv::row_range()).map_err(failed)?;
    let at = rows.at();
    let (mut count, mut hash) = (0, Xxh3::new());
    for pair in rows {
        let (key, value) = pair.map_err(failed)?;
        count += 1;
        for part in [&key, &value] {
            hash.update(&(part.len() as u64).to_le_bytes());
            hash.update(part);
        }
    }
    Ok((at, count, hash.digest128()))
}

fn is_log_sound(dir: &Path) -> bool {
    let Ok(executable) = std::env::current_exe() else { return false };
    let mut command = Command::new(executable);
    command.args(["wal", "verify"]).arg(dir).stdin(Stdio::null()).stdout(Stdio::null());
    let sound = command.status().is_ok_and(|status| status.success());
    if !sound {
        print_error(format_args!("{}: `wal verify` found errors in the log", dir.display()));
    }
    sound
}

#[cfg(test)]
mod tests {
    use super::*;

    fn ack(path: WritePath, epoch: u64, started_at: u64, at: u64) -> AckedRow {
        AckedRow { shard: ShardId(0), path, writer: 0, number: 0, epoch, started_at, acked_at: at }
    }

    #[test]
    fn an_old_epoch_that_acknowledges_after_a_newer_one_is_found() {
        let old = WritePath::Replica(1);
        // The row was sent before the newer epoch acknowledged anything, so it may also have been
        // decided before.
        let fine = [ack(old, 1, 10, 50), ack(WritePath::Routed, 2, 20, 30)];
        assert_eq!(out_of_turn(&fine), 0);
        let late = [ack(old, 1, 31, 50), ack(WritePath::Routed, 2, 20, 30)];
        assert_eq!(out_of_turn(&late), 1);
        // Settled so late that its epoch is no longer known, which proves nothing.
        assert_eq!(out_of_turn(&[ack(old, 0, 31, 50), ack(WritePath::Routed, 2, 20, 30)]), 0);
    }

    #[test]
    fn two_replicas_that_acknowledge_in_one_epoch_are_found() {
        let both = [ack(WritePath::Replica(1), 1, 1, 2), ack(WritePath::Replica(2), 1, 3, 4)];
        assert_eq!(out_of_turn(&both), 1);
    }
}
