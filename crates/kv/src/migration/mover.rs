//! The coordinator's side of a migration: creates the bucket map, and moves rows to new shards.
//!
//! The task takes one step at a time, while its process is the coordinator. An interrupted
//! expansion continues under any later coordinator: every shard without buckets gets its share.
//! Rows move to a shard only once all its replicas are in sync.

use std::time::Duration;

use outrigger_cluster::internals::{MoveConditions, PartitionMap, PartitionMapWriter};
use outrigger_net::Tls;
use outrigger_net::internals::rpc::{RpcError, Service};
use outrigger_wal::{Micros, ShardId};
use tokio::time::{Instant, sleep_until, timeout};

use super::{
    BucketMigration, MigrationAction, MigrationReply, MigrationRequest, Rechecks, RecordError,
};
use crate::buckets::{BucketMove, Buckets, MapVersion, MoveStep};
use crate::connection_pool::{ConnectionPool, Purpose};
use crate::routes::{RouteReceiver, Routes};
use crate::server_error::ServerError;

/// Time limit of one request.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);
/// Pause after the catalog has refused the first map.
const RETRY_INTERVAL: Duration = Duration::from_millis(200);

pub(crate) struct Mover {
    routes: RouteReceiver,
    writer: PartitionMapWriter,
    pool: ConnectionPool,
    started: Instant,
    /// The coordinator's epoch to which `steps` belong.
    epoch: u64,
    steps: BucketMigration,
    last_reason: Option<String>,
}

impl Mover {
    pub(crate) fn new(routes: RouteReceiver, writer: PartitionMapWriter, tls: Option<Tls>) -> Self {
        Self {
            routes,
            writer,
            pool: ConnectionPool::new(tls),
            started: Instant::now(),
            epoch: 0,
            steps: BucketMigration::new(0, 0),
            last_reason: None,
        }
    }

    /// Runs until no more routes can come.
    pub(crate) async fn run(mut self) {
        loop {
            let routes = self.routes.update();
            self.pool.close_stale(&routes);
            let Some(conditions) = routes.move_conditions.clone() else {
                if self.routes.changed().await {
                    continue;
                }
                return;
            };

            if self.epoch != conditions.epoch {
                self.epoch = conditions.epoch;
                self.steps = BucketMigration::new(conditions.epoch, conditions.max_rate_bytes);
            }

            self.steps.max_rate_bytes = conditions.max_rate_bytes;
            self.steps.archived_version = MapVersion(conditions.archived_version);
            self.steps.is_cancelled = conditions.is_cancelled;
            self.steps.set_rechecks(Rechecks {
                epochs: conditions.recheck_epochs.clone(),
                is_map_inherited: conditions.has_inherited_expansion,
            });

            let mut newer = self.routes.clone();
            let ended = newer.wait_for(|table| {
                table.move_conditions.as_ref().is_none_or(|newest| {
                    newest.epoch != conditions.epoch
                        || newest.is_cancelled != conditions.is_cancelled
                })
            });
            tokio::select! {
                biased;
                is_open = ended => {
                    if !is_open {
                        return;
                    }
                    self.steps.interrupt();
                }
                is_open = self.step(&routes, &conditions) => if !is_open { return },
            }
            self.report_reason();
        }
    }

    /// Takes the next step. If there is none, waits for other routes or for the time to continue.
    /// Returns `false` if no more routes can come.
    async fn step(&mut self, routes: &Routes, conditions: &MoveConditions) -> bool {
        let shards: Vec<_> = routes.shards.keys().copied().collect();
        let action = match &routes.buckets {
            None if routes.has_embedders_program => None,
            None if conditions.is_layout_complete && !shards.is_empty() => {
                if let Err(reason) = self.create_map(&shards).await {
                    tracing::warn!(
                        %reason,
                        "cannot distribute the rows over the contents yet; this is tried again, \
                         see `outrigger state -e`"
                    );
                    tokio::time::sleep(RETRY_INTERVAL).await;
                }
                return true;
            }
            None => None,
            Some(map) => self.next_action(routes, map, &shards, conditions),
        };

        match action {
            Some(MigrationAction::Send(shard, request)) => {
                let reply = self.call(routes, shard, &request).await;
                let reply = reply
                    .unwrap_or_else(|error| MigrationReply::Failed { text: error.to_string() });
                self.steps.on_reply(self.now(), reply);
                true
            }
            Some(MigrationAction::Record(step, moves)) => {
                let result = self.record(routes, step, &moves).await;
                self.steps.on_recorded(self.now(), result);
                true
            }
            None => {
                let Some(deadline) = self.steps.deadline() else {
                    return self.routes.changed().await;
                };

                let deadline = self.started + Duration::from_micros(deadline.0);
                tokio::select! {
                    is_open = self.routes.changed() => is_open,
                    () = sleep_until(deadline) => true,
                }
            }
        }
    }

    fn next_action(
        &mut self,
        routes: &Routes,
        map: &Buckets,
        shards: &[ShardId],
        conditions: &MoveConditions,
    ) -> Option<MigrationAction> {
        let counts = map.counts();
        let is_distributed = shards.iter().all(|shard| counts.contains_key(shard));
        let needs_plan = map.moves().next().is_none() && !is_distributed;
        if needs_plan && conditions.is_layout_complete && !conditions.is_cancelled {
            match map.plan_expansion(shards) {
                Ok(moves) if moves.is_empty() => {}
                Ok(moves) => return Some(MigrationAction::Record(MoveStep::Begin, moves)),
                Err(error) => {
                    outrigger_net::limited!(
                        tracing::warn!(%error, "no moves of rows can be planned")
                    );
                }
            }
        }

        let is_ready = |shard| conditions.ready_shards.contains(&shard);
        let epoch_of = |shard| routes.shards.get(&shard).map_or(0, |route| route.epoch);
        self.steps.next_action(self.now(), map, is_ready, epoch_of)
    }

    /// Distributes the rows evenly over the shards of a new cluster.
    async fn create_map(&self, shards: &[ShardId]) -> Result<(), RecordError> {
        let map = Buckets::even(shards)?;
        let map = map.to_partition_map(0);
        Ok(self.writer.replace(None, map).await?)
    }

    /// Records a step in the catalog.
    async fn record(
        &self,
        routes: &Routes,
        step: MoveStep,
        moves: &[BucketMove],
    ) -> Result<(), RecordError> {
        let Some(mut map) = routes.buckets.as_deref().cloned() else { return Ok(()) };
        let known = map.version().0;
        let first = PartitionMap::first_version(self.epoch);
        map.take_step(step, moves, MapVersion(first))?;

        let progress = routes.partition_map.as_ref().and_then(|map| map.moves);
        let planned = progress.map_or(moves.len(), |progress| progress.planned as usize);
        let planned = u32::try_from(planned).unwrap_or(u32::MAX);
        let map = map.to_partition_map(planned);
        Ok(self.writer.replace(Some(known), map).await?)
    }

    /// Sends a request to the acting primary of a shard.
    async fn call(
        &self,
        routes: &Routes,
        shard: ShardId,
        request: &MigrationRequest,
    ) -> Result<MigrationReply, ServerError> {
        let Some(route) = routes.shards.get(&shard) else {
            return Err(ServerError::NoPrimary(shard));
        };

        let body = request.encode();
        let exchange = async {
            let connection =
                self.pool.connection(routes.cluster, shard, route, Purpose::Migration).await?;
            let answer = async { connection.request(Service::MoveRows, body)?.wait().await };
            answer.await.map_err(|error| ServerError::of_primary(shard, error))
        };

        let answer = timeout(REQUEST_TIMEOUT, exchange).await.unwrap_or_else(|_| {
            Err(ServerError::of_primary(shard, RpcError::Timeout { limit: REQUEST_TIMEOUT }))
        })?;
        MigrationReply::decode(&answer).map_err(|error| ServerError::of_primary(shard, error))
    }

    fn now(&self) -> Micros {
        Micros::from_elapsed(self.started.elapsed())
    }

    /// Logs why the migration waits, once for each reason.
    fn report_reason(&mut self) {
        let reason = self.steps.last_error();
        if reason != self.last_reason.as_deref() {
            self.last_reason = reason.map(str::to_owned);
            if let Some(reason) = reason {
                tracing::info!(%reason, "rows cannot move to the new contents yet; trying again");
            }
        }
    }
}
