//! A rolling upgrade to a release with migrations, while clients write and nodes are killed.
//!
//! No replica may meet a migration that it lacks, a slow migration must cause no failover, the
//! nodes must take turns at local ones, and all databases must end up alike.

use std::time::Duration;

use outrigger_node::internals::SchemaView;
use outrigger_wal::Lsn;

use super::GroupSim;
use super::databases::{Appended, Database};

const RESTART_TIME: Duration = Duration::from_secs(30);
/// How much of that time passes under load.
const LOADED_TIME: Duration = Duration::from_secs(10);
const MIGRATION_TIME: Duration = Duration::from_secs(180);

pub(super) struct Release {
    /// For each migration, whether it is a local one.
    is_local: Vec<bool>,
    /// The records so far, with their schema version and whether a replica has applied them.
    records: Vec<(Appended, u32, bool)>,
    /// How long a logged migration takes on the primary, if that is to outlast any other stall.
    slow_primary: Option<Duration>,
}

impl Release {
    fn is_local(&self, number: u32) -> bool {
        self.is_local[number as usize - 1]
    }
}

impl GroupSim {
    pub(super) fn survive_migrations(&mut self) {
        let is_local =
            Vec::from_iter((0..=self.faults.index(3)).map(|_| self.faults.index(2) == 0));
        let count = u32::try_from(is_local.len()).unwrap_or_default();
        let state_version = u32::from(self.faults.chance_per_mille(300));

        // A busy primary has 64 takeover times. Only short ones keep such a run short.
        let takeover = self.control.plan.takeover;
        let is_slow = takeover < Duration::from_millis(200) && self.faults.chance_per_mille(200);
        let slow_primary = is_slow.then_some(takeover * 70);
        self.control.databases.release =
            Some(Release { is_local, records: Vec::new(), slow_primary });

        self.start_clients();
        let mut old: Vec<_> = self.present_nodes().collect();
        while !old.is_empty() && self.violation.is_none() {
            let node = old.swap_remove(self.faults.index(old.len()));
            self.upgrade(node, count, state_version);
            if !old.is_empty() && self.faults.chance_per_mille(800) {
                self.wait_for_starting_nodes();
            }
        }

        if !is_slow && self.faults.chance_per_mille(400) {
            let delay = self.faults.micros(1_000..2_000_000);
            self.run_for(delay);
            if let Some(node) = self.pick_node(Self::is_up) {
                self.kill(node);
            }
        }

        // Without the clients, the wait costs the simulator little.
        self.are_clients_stopped = true;
        if !self.run_while(MIGRATION_TIME, |sim| sim.unfinished_database(count).is_some()) {
            let node = self.unfinished_database(count).unwrap_or_default();
            let status = self.node_core(node).map(|core| core.status().clone());
            self.record_violation(format!("n{node} does not finish its migrations: {status:?}"));
        }

        self.control.databases.release = None;
        for node in &mut self.control.nodes {
            node.database = Database::default();
        }
        self.start_clients();
        self.converge();
    }

    /// A mirror whose link is slower than the clients gets ready only once they pause.
    fn wait_for_starting_nodes(&mut self) {
        if !self.run_while(LOADED_TIME, Self::has_starting_node) {
            self.are_clients_stopped = true;
            self.run_while(RESTART_TIME - LOADED_TIME, Self::has_starting_node);
            self.start_clients();
        }
    }

    fn upgrade(&mut self, node: usize, migrations: u32, state_version: u32) {
        self.trace(|| format!("n{node} is upgraded"));
        self.kill(node);

        let applied = self.nodes[node].store.applied();
        let database = &mut self.control.nodes[node].database;
        database.listed = migrations;
        database.state_version = state_version;
        database.converted_at = (state_version > 0).then_some(applied);
    }

    fn unfinished_database(&self, count: u32) -> Option<usize> {
        let config = &self.shards[0].config;
        let replicas = config.replicas.iter().filter(|replica| !replica.excluded);
        let mut replicas = replicas.filter_map(|replica| self.node_of(replica.instance));
        let primary = &self.control.nodes[self.node_of(config.primary)?].database;

        replicas.find(|node| {
            let Some(schema) = self.schema_of(*node).filter(|_| self.core(*node).is_some()) else {
                return true;
            };
            schema.version < count
                || schema.has_local_work
                || schema.running.is_some()
                || schema.converted_at != primary.converted_at
        })
    }

    pub(super) fn schema_of(&self, node: usize) -> Option<SchemaView> {
        let release = self.control.databases.release.as_ref()?;
        let database = &self.control.nodes[node].database;
        let applied = self.nodes[node].store.applied();

        let reached = release
            .records
            .iter()
            .filter(|(record, _, is_applied)| *is_applied && record.end <= applied);
        let version = reached.map(|(_, to, _)| *to).max().unwrap_or(0);
        Some(SchemaView {
            version,
            has_local_work: version > database.local_done && release.is_local(version),
            is_empty: false,
            running: database.running.map(|(number, _)| number),
            converted_at: database.converted_at,
        })
    }

    pub(super) fn log_migration(&mut self, node: usize, limit: u32) {
        if let Some(schema) = self.schema_of(node)
            && schema.version < limit
            && schema.running.is_none()
            && !schema.has_local_work
            && self.is_serving(node)
            && let Some((epoch, end)) = self.append_probe(node)
            && let Some(release) = &mut self.control.databases.release
        {
            release.records.push((Appended { epoch, end }, schema.version + 1, false));
            self.stats.logged_migrations += 1;
        }

        // The real job waits a while for its record.
        let Some(id) = self.running(node) else { return };
        let delay = self.rng.micros(1_000..200_000);
        self.after_in_node(delay, id, move |world| world.finish_job(node, Ok(())));
    }

    pub(super) fn migrate_locally(&mut self, node: usize) {
        let schema = self.schema_of(node).filter(|schema| schema.has_local_work);
        let Some((SchemaView { version, .. }, id)) = schema.zip(self.running(node)) else {
            return self.finish_job(node, Ok(()));
        };

        let is_busy = |other: &usize| {
            let running = self.control.nodes[*other].database.running;
            let release = self.control.databases.release.as_ref();
            self.is_up(*other)
                && running.zip(release).is_some_and(|((number, _), it)| it.is_local(number))
        };
        let other = self.present_nodes().find(is_busy);
        if let Some(other) = other {
            self.record_violation(format!("n{node} and n{other} migrate locally at once"));
        }

        let duration = self.rng.micros(1_000..2_000_000);
        self.control.nodes[node].database.running = Some((version, self.now.plus(duration)));
        self.stats.local_migrations += 1;
        self.after_in_node(duration, id, move |world| {
            let database = &mut world.control.nodes[node].database;
            database.running = None;
            database.local_done = version;
            world.finish_job(node, Ok(()));
        });
    }

    pub(super) fn passes_migrations(&mut self, node: usize, to: Lsn) -> bool {
        let Some(release) = &self.control.databases.release else { return true };
        let Some(schema) = self.schema_of(node) else { return true };
        let running = self.control.nodes[node].database.running;
        if running.is_some_and(|(number, _)| release.is_local(number)) {
            return false;
        }

        let met =
            (0..release.records.len()).filter(|at| self.meets(node, to, release.records[*at].0));
        let met = Vec::from_iter(met);
        let Some(target) = met.iter().map(|at| release.records[*at].1).max() else {
            return true;
        };

        let logged = (schema.version + 1..=target).rfind(|number| !release.is_local(*number));
        let slow_primary = release.slow_primary.filter(|_| self.is_serving(node));
        if target > self.control.nodes[node].database.listed {
            self.record_violation(format!("n{node} meets migration {target}, which it lacks"));
        }

        match (logged, running) {
            (Some(number), None) => {
                let duration = slow_primary.unwrap_or_else(|| self.rng.micros(100..500_000));
                self.control.nodes[node].database.running = Some((number, self.now.plus(duration)));
                if slow_primary.is_some() {
                    self.expect_to_keep_serving(node, duration);
                }
                return false;
            }
            (Some(_), Some((_, until))) if self.now < until => return false,
            _ => {}
        }

        self.control.nodes[node].database.running = None;
        if let Some(release) = &mut self.control.databases.release {
            met.into_iter().for_each(|at| release.records[at].2 = true);
        }
        true
    }

    fn expect_to_keep_serving(&mut self, node: usize, duration: Duration) {
        let epoch = move |sim: &Self| sim.core(node).and_then(|core| core.serving_epoch());
        let before = epoch(self);
        self.after_if_alive(duration, self.process_id(node), move |world| {
            if epoch(world) != before {
                world.record_violation(format!("a slow migration has ended the epoch of n{node}"));
            }
        });
    }
}
