//! The archive of one shard in an unreliable object store, and then that of an [`expansion`].
//!
//! The shipped uploader, maintenance, verification and restore run here. The replicas are a model
//! with real blocks and stores; [`crate::shard_sim`] proves their protocol. Each task has a thread,
//! but only one runs at a time, in the order of simulated time. A seed therefore always produces
//! the same run.

mod checks;
mod expansion;
mod object_store;
mod replicas;
mod scheduler;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use outrigger_archive::Time;
use outrigger_archive::internals::{
    Archive, ArchiveOptions, ConsistentCut, Layout, Maintenance, RestorePoint, Rule, Source,
    Uploader,
};
use parking_lot::Mutex;

use self::checks::Checker;
use self::object_store::{Bucket, Client};
use self::replicas::{CLUSTER, REPLICAS, Shard};
use self::scheduler::Scheduler;
use crate::panics::catch_panic;

/// The events that each suite must exercise.
pub const ARCHIVE_EVENTS: [&str; 21] = [
    "accepted losses",
    "commits of an old primary",
    "deleted objects",
    "doubled requests",
    "failovers",
    "late requests",
    "listings that lag",
    "log recycled before its upload",
    "names that were taken",
    "outages",
    "promotions that would leave out commits",
    "restarts",
    "restores beyond the last cut",
    "restores of a point",
    "restores of a time",
    "restores of the latest state",
    "restores that stop before a deletion",
    "shards that fell silent in an expansion",
    "swaps that lost",
    "timeouts whose write took effect",
    "writes to a full bucket",
];
/// Faults and commits end at this time. The archive must be complete by the end of the run.
const FAULTS_END: Time = Time(300 * 1_000_000);
const RUN_END: Time = Time(420 * 1_000_000);
const KEEP: Duration = Duration::from_secs(60);

/// The result of a run.
#[derive(PartialEq, Eq, Debug)]
pub struct ArchiveOutcome {
    /// The property that was violated.
    pub violation: Option<String>,
    /// Whether the violation is a panic, and not a verdict of the checker.
    pub panicked: bool,
    /// How often each of [`ARCHIVE_EVENTS`] has happened.
    pub counts: BTreeMap<&'static str, u64>,
    /// A line for each event and each write.
    pub trace: String,
}

/// Runs one seed, without one rule if it is given.
#[must_use]
pub fn run_archive(seed: u64, disabled: Option<Rule>) -> ArchiveOutcome {
    let sim = Arc::new(Scheduler::new(seed, 3 + 2 * REPLICAS));
    let cluster_sim = Arc::new(Scheduler::new(seed, 1));
    let result = catch_panic(|| {
        simulate(&sim, disabled)?;
        expansion::simulate(&cluster_sim)
    });

    let (mut counts, mut trace) = sim.take_records();
    let (cluster_counts, cluster_trace) = cluster_sim.take_records();
    for (event, count) in cluster_counts {
        *counts.entry(event).or_default() += count;
    }
    trace.push_str(&cluster_trace);

    ArchiveOutcome { panicked: result.is_err(), violation: result.flatten().err(), counts, trace }
}

fn simulate(sim: &Arc<Scheduler>, disabled: Option<Rule>) -> Result<(), String> {
    let bucket = Arc::new(Mutex::new(Bucket::new(sim)));
    let open = |is_faulty| {
        let client = Client { sim: Arc::clone(sim), bucket: Arc::clone(&bucket), is_faulty };
        let archive = Archive::new(Arc::new(client), None);
        match disabled {
            None => archive,
            #[cfg(debug_assertions)]
            rule => archive.without(rule),
            #[cfg(not(debug_assertions))]
            Some(rule) => panic!("a release build cannot switch {rule:?} off"),
        }
    };
    let archive = open(true);
    let shard = Mutex::new(Shard::new(sim));
    let mut options = ArchiveOptions::default();
    options.keep = KEEP;
    options.object_bytes = 1000;
    options.snapshot_bytes = 4000;
    options.index_entries = 4;

    let mut checker = Checker::new(open(false));
    let mut result = open(false).claim(CLUSTER, 0).map_err(|error| error.to_string());
    let points = Mutex::new(Vec::new());

    let mut tasks: Vec<Box<dyn FnMut() -> Duration + Send>> = vec![
        Box::new(|| {
            bucket.lock().step(sim);
            shard.lock().step(sim);
            sim.duration_below(Duration::from_secs(2))
        }),
        Box::new(|| {
            if result.is_ok() {
                result = checker.check(sim, &shard.lock(), &points.lock());
            }
            sim.duration_below(Duration::from_secs(12))
        }),
        Box::new(|| administer(sim, &archive, &shard, &points)),
    ];

    for slot in 0..REPLICAS {
        let shard = &shard;
        let new_uploader = || Uploader::new(archive.clone(), options.clone());
        let new_maintenance = || Maintenance::new(archive.clone(), options.clone());
        let mut uploader = new_uploader();
        let mut maintenance = new_maintenance();

        // Errors need no handling: the checks see whatever they have left.
        tasks.push(Box::new(move || {
            if restarts(sim) {
                uploader = new_uploader();
            }

            let replica = shard.lock().replica(slot);
            if matches!(uploader.round(&*replica, sim.chance_per_mille(150)), Ok(true)) {
                Duration::ZERO
            } else {
                Duration::from_secs(5)
            }
        }));

        tasks.push(Box::new(move || {
            if restarts(sim) {
                maintenance = new_maintenance();
            }
            let replica = shard.lock().replica(slot);
            drop(maintenance.round(&*replica));
            sim.duration_below(Duration::from_secs(12))
        }));
    }

    sim.run(tasks, RUN_END);
    result?;
    checker.check_complete(&shard.lock())
}

/// Draws whether a task restarts, and so forgets what it was waiting for.
///
/// Restarts stop when the other faults do. Later restarts could reset a timer indefinitely, or
/// rescue a task that would otherwise have been stuck.
fn restarts(sim: &Scheduler) -> bool {
    let restarts = sim.chance_per_mille(20) && sim.now() < FAULTS_END;
    if restarts {
        sim.count("restarts");
    }
    restarts
}

/// Creates or deletes a restore point, or asks for a snapshot. Returns the next pause.
///
/// Requests fail on purpose here, and the checks see whatever a failure has left.
fn administer(
    sim: &Scheduler,
    archive: &Archive,
    shard: &Mutex<Shard>,
    points: &Mutex<Vec<RestorePoint>>,
) -> Duration {
    let position = shard.lock().primary().confirm();
    if sim.chance_per_mille(100) {
        drop(archive.request_snapshot(0));
    } else if sim.chance_per_mille(200) {
        let point = points.lock().pop();
        if let Some(point) = point {
            drop(archive.delete_point(&point.name));
        }
    } else if let Some(position) = position {
        let cut =
            ConsistentCut { began: sim.now(), ended: sim.now(), positions: [(0, position)].into() };
        let point =
            RestorePoint { name: format!("p{}", sim.now().0), layout: Layout::default(), cut };
        sim.wait(sim.duration_below(Duration::from_secs(90)));
        if archive.try_create_point(CLUSTER, &point).is_ok() {
            points.lock().push(point);
        }
    }

    sim.duration_below(Duration::from_secs(20))
}
