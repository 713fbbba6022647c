//! `outrigger catalog`: the catalog's tables, with WarehousePG's columns in WarehousePG's order.
//!
//! Columns without a value here are empty, and null in JSON. `outrigger state` shows more than
//! these columns can.

use clap::{Args, ValueEnum};
use outrigger_cluster::internals::admin::ClusterState;
use outrigger_cluster::internals::{HistoryEntry, SyncMode};
use serde_json::Value;

use super::admin_client::AdminClient;
use super::page::{Cell, Label, Page, Row, UNTITLED, columns};
use super::state::replicas::{CATALOG, ReplicaEntry, pairs};
use super::time::utc;
use crate::output::print_json;
use crate::{Error, Verdict};

const CONFIGURATION: &[Label] =
    columns!(dbid content role preferred_role mode status port hostname address datadir);
const HISTORY: &[Label] = columns!(time dbid description);
const REPLICATION: &[Label] = columns!(
    gp_segment_id pid usesysid usename application_name client_addr client_hostname client_port
    backend_start backend_xmin state sent_location write_location flush_location replay_location
    sync_priority sync_state sync_error
);
const SLOTS: &[Label] = columns!(
    gp_segment_id slot_name plugin slot_type datoid database temporary active active_pid xmin
    catalog_xmin restart_lsn confirmed_flush_lsn
);
/// WarehousePG's name for the connection of every mirror.
const WALRECEIVER: &str = "gp_walreceiver";
/// WarehousePG's name for the replication slot of every primary.
const SLOT: &str = "internal_wal_replication_slot";

#[derive(Debug, Args)]
pub(super) struct Catalog {
    /// Table to show
    #[arg(value_enum)]
    table: Table,
    /// Show at most this many rows of history, the newest ones
    #[arg(long, value_name = "N", default_value_t = 4096)]
    limit: u32,
    #[command(flatten)]
    client: AdminClient,
}

#[derive(Clone, Copy, Debug, ValueEnum)]
enum Table {
    /// Every instance with its role, mode, status and place
    #[value(name = "gp_segment_configuration")]
    Configuration,
    /// Events, the oldest first
    #[value(name = "gp_configuration_history")]
    History,
    /// One row for each replication stream to a mirror or to the standby
    #[value(name = "gp_stat_replication")]
    Replication,
    /// One row for each mirror for which its primary retains log
    #[value(name = "gp_replication_slots")]
    Slots,
}

impl Catalog {
    pub(super) async fn run(self) -> Result<Verdict, Error> {
        let (columns, rows) = match self.table {
            Table::Configuration => (CONFIGURATION, configuration(&self.client.state().await?)),
            Table::History => (HISTORY, history(&self.client.history(self.limit).await?)),
            Table::Replication => (REPLICATION, replication(&self.client.state().await?)),
            Table::Slots => (SLOTS, slots(&self.client.state().await?)),
        };

        let mut page = Page::default();
        page.rows("rows", UNTITLED, columns, rows);
        if self.client.json {
            let rows = page.json().remove("rows").unwrap_or(Value::Array(Vec::new()));
            print_json(&rows)?;
        } else {
            page.print_text()?;
        }
        Ok(Verdict::Good)
    }
}

fn empty() -> Cell {
    Cell::Missing("")
}

fn number(number: u16) -> Cell {
    u64::from(number).into()
}

/// Returns the shard as a number.
fn segment(replica: &ReplicaEntry<'_>) -> Cell {
    Cell::Signed(i64::from(replica.shard.0))
}

fn configuration(state: &ClusterState) -> Vec<Row> {
    let mut replicas: Vec<_> = pairs(state).into_iter().flat_map(|pair| pair.replicas).collect();
    replicas.sort_by_key(ReplicaEntry::dbid);
    let row = |replica: &ReplicaEntry<'_>| {
        let letter = |primary: bool| if primary { "p" } else { "m" };

        // WarehousePG always shows these values for the catalog's own shard, where they mean
        // nothing.
        let mode = match (replica.shard, replica.is_primary()) {
            (CATALOG, true) => SyncMode::NotInSync,
            (CATALOG, false) => SyncMode::InSync,
            _ => replica.sync_mode(),
        };

        Row::new([
            replica.dbid().map_or_else(empty, |dbid| number(dbid.0)),
            segment(replica),
            letter(replica.is_primary()).into(),
            letter(replica.prefers_primary()).into(),
            mode.letter().to_string().into(),
            replica.up_status().letter().to_string().into(),
            number(replica.port()),
            replica.host().into(),
            replica.address().into(),
            replica.data_dir().into(),
        ])
    };
    replicas.iter().map(row).collect()
}

fn history(rows: &[HistoryEntry]) -> Vec<Row> {
    let row = |row: &HistoryEntry| {
        // WarehousePG lists an event of the whole cluster under dbid 0.
        let dbid = row.dbid.map_or(0, |dbid| dbid.0);
        Row::new([utc(row.at).into(), number(dbid), row.description.as_str().into()])
    };
    rows.iter().map(row).collect()
}

/// Returns the replication streams, as far as the replicas' reports show them. A replica writes and
/// syncs in one step, so its write location equals its flush location.
fn replication(state: &ClusterState) -> Vec<Row> {
    let mut rows = Vec::new();
    for pair in pairs(state) {
        for replica in pair.mirrors() {
            let Some((stream, status)) = replica.stream_state().zip(replica.status) else {
                continue;
            };

            let sync = if status.in_sync { "sync" } else { "async" };
            let at = |known: bool, lsn| if known { Cell::Lsn(lsn) } else { empty() };
            rows.push(Row::new([
                segment(replica),
                empty(),
                empty(),
                empty(),
                WALRECEIVER.into(),
                replica.address().into(),
                replica.host().into(),
                empty(),
                empty(),
                empty(),
                stream.into(),
                empty(),
                Cell::Lsn(status.durable),
                Cell::Lsn(status.durable),
                at(status.is_reachable, status.applied.unwrap_or_default()),
                u64::from(status.in_sync).into(),
                sync.into(),
                "none".into(),
            ]));
        }
    }

    rows
}

/// Returns the replicas for which log is retained.
fn slots(state: &ClusterState) -> Vec<Row> {
    let mut rows = Vec::new();
    for pair in pairs(state) {
        for replica in pair.mirrors().filter(|replica| replica.status.is_some()) {
            rows.push(Row::new([
                segment(replica),
                SLOT.into(),
                empty(),
                "physical".into(),
                empty(),
                empty(),
                false.into(),
                replica.stream_state().is_some().into(),
                empty(),
                empty(),
                empty(),
                Cell::Lsn(replica.durable()),
                empty(),
            ]));
        }
    }

    rows
}

#[cfg(test)]
mod tests {
    use super::super::state::tests::sample_clusters;
    use super::*;

    fn cell(rows: &[Row], columns: &[Label], row: usize, name: &str) -> Cell {
        let at = columns.iter().position(|(title, _)| *title == name).unwrap();
        rows[row].cells[at].clone()
    }

    #[test]
    fn a_healthy_cluster_has_one_row_per_instance_ordered_by_dbid() {
        let state = sample_clusters::healthy();
        let rows = configuration(&state);
        let of = |row, name| cell(&rows, CONFIGURATION, row, name);
        assert_eq!(rows.len(), 6);

        let all: Vec<_> = (0..rows.len()).map(|row| of(row, "dbid")).collect();
        assert_eq!(all, (1..=6_u64).map(Cell::from).collect::<Vec<_>>());
        assert_eq!(
            (of(0, "mode"), of(5, "mode")),
            ("n".into(), "s".into()),
            "always the same for the \
             catalog"
        );
        assert_eq!((of(1, "mode"), of(1, "status")), ("s".into(), "u".into()));
        assert!(rows.iter().all(|row| row.cells.len() == CONFIGURATION.len()));
    }

    #[test]
    fn a_failed_over_pair_has_its_roles_swapped_and_the_old_primary_is_down() {
        let state = sample_clusters::failed_over();
        let rows = configuration(&state);
        let of = |row, name| cell(&rows, CONFIGURATION, row, name);
        assert_eq!((of(1, "role"), of(1, "preferred_role")), ("m".into(), "p".into()));
        assert_eq!((of(1, "mode"), of(1, "status")), ("n".into(), "d".into()));
        assert_eq!((of(3, "role"), of(3, "status")), ("p".into(), "u".into()));
    }

    #[test]
    fn there_is_a_row_for_each_stream_and_for_each_slot() {
        let state = sample_clusters::healthy();
        let rows = replication(&state);
        assert_eq!(rows.len(), 3);
        assert!(rows.iter().all(|row| row.cells.len() == REPLICATION.len()));
        assert_eq!(cell(&rows, REPLICATION, 1, "state"), "streaming".into());
        assert_eq!(cell(&rows, REPLICATION, 1, "sync_state"), "sync".into());
        assert!(slots(&state).iter().all(|row| row.cells.len() == SLOTS.len()));

        // The excluded replica has no stream, but log is retained for it.
        let state = sample_clusters::failed_over();
        assert_eq!(replication(&state).len(), 2);
        let kept = slots(&state);
        assert_eq!(cell(&kept, SLOTS, 1, "active"), false.into());
    }
}
