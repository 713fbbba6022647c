//! `outrigger catalog`: the catalog's tables, with WarehousePG's columns in WarehousePG's order.
//!
//! Columns without a value here are empty, and null in JSON. `outrigger state` shows more than
//! these columns can.

use clap::{Args, ValueEnum};
use outrigger_cluster::internals::admin::ClusterState;
use outrigger_cluster::internals::placement::Role;
use outrigger_cluster::internals::{HistoryEntry, SyncMode};
use serde_json::Value;

use super::admin_client::AdminClient;
use super::page::{Cell, Label, Page, Row, UNTITLED, columns};
use super::state::replicas::{CATALOG, Pair, ReplicaEntry, pairs};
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
/// The value of a column that has no counterpart here.
const NULL: Cell = Cell::Missing("");
/// WarehousePG's name for the connection of every mirror.
const WALRECEIVER: &str = "gp_walreceiver";
/// WarehousePG's name for the replication slot of every primary.
const SLOT: &str = "internal_wal_replication_slot";

#[derive(Debug, Args)]
pub(super) struct Catalog {
    /// Table to show
    #[arg(value_enum)]
    table: Table,
    /// Show only the newest N rows of the history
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

fn configuration(state: &ClusterState) -> Vec<Row> {
    let mut replicas: Vec<_> = pairs(state).into_iter().flat_map(|pair| pair.replicas).collect();
    replicas.sort_by_key(ReplicaEntry::dbid);
    replicas.iter().map(configuration_row).collect()
}

fn configuration_row(replica: &ReplicaEntry<'_>) -> Row {
    let role = if replica.is_primary() { Role::Primary } else { Role::Mirror };

    // WarehousePG always shows these values for the catalog's own shard, where they mean nothing.
    let mode = match (replica.shard, role) {
        (CATALOG, Role::Primary) => SyncMode::NotInSync,
        (CATALOG, Role::Mirror) => SyncMode::InSync,
        _ => replica.sync_mode(),
    };

    Row::new([
        replica.dbid().map_or(NULL, Cell::from),
        replica.shard.into(),
        role.letter().to_string().into(),
        replica.preferred_role().letter().to_string().into(),
        mode.letter().to_string().into(),
        replica.up_status().letter().to_string().into(),
        replica.port().into(),
        replica.host().into(),
        replica.address().into(),
        replica.data_dir().into(),
    ])
}

fn history(entries: &[HistoryEntry]) -> Vec<Row> {
    entries.iter().map(history_row).collect()
}

fn history_row(entry: &HistoryEntry) -> Row {
    // WarehousePG lists an event of the whole cluster under dbid 0.
    let dbid = entry.dbid.map_or(0, |dbid| dbid.0);
    Row::new([utc(entry.at).into(), dbid.into(), entry.description.as_str().into()])
}

/// Returns the replication streams, as far as the replicas' reports show them.
fn replication(state: &ClusterState) -> Vec<Row> {
    pairs(state).iter().flat_map(Pair::mirrors).filter_map(replication_row).collect()
}

fn replication_row(mirror: &ReplicaEntry<'_>) -> Option<Row> {
    let stream = mirror.stream_state()?;
    let status = mirror.status?;
    let replayed =
        if status.is_reachable { status.applied.unwrap_or_default().into() } else { NULL };
    let sync_state = if status.in_sync { "sync" } else { "async" };

    let values = [
        ("gp_segment_id", mirror.shard.into()),
        ("application_name", WALRECEIVER.into()),
        ("client_addr", mirror.address().into()),
        ("client_hostname", mirror.host().into()),
        ("state", stream.as_str().into()),
        // A replica writes and syncs in one step, so these two locations are the same.
        ("write_location", status.durable.into()),
        ("flush_location", status.durable.into()),
        ("replay_location", replayed),
        ("sync_priority", u64::from(status.in_sync).into()),
        ("sync_state", sync_state.into()),
        ("sync_error", "none".into()),
    ];
    Some(sparse_row(REPLICATION, &values))
}

/// Returns the replicas for which log is retained: all mirrors in the configuration of their shard.
fn slots(state: &ClusterState) -> Vec<Row> {
    let pairs = pairs(state);
    let mirrors = pairs.iter().flat_map(Pair::mirrors);
    mirrors.filter(|mirror| mirror.status.is_some()).map(slot_row).collect()
}

fn slot_row(mirror: &ReplicaEntry<'_>) -> Row {
    let values = [
        ("gp_segment_id", mirror.shard.into()),
        ("slot_name", SLOT.into()),
        ("slot_type", "physical".into()),
        ("temporary", false.into()),
        ("active", mirror.stream_state().is_some().into()),
        ("restart_lsn", mirror.durable().into()),
    ];
    sparse_row(SLOTS, &values)
}

/// Returns a row with these values in the columns of their names, and null in all others.
fn sparse_row(columns: &[Label], values: &[(&str, Cell)]) -> Row {
    debug_assert!(values.iter().all(|(name, _)| columns.iter().any(|(title, _)| title == name)));

    Row::new(columns.iter().map(|(title, _)| {
        values.iter().find(|(name, _)| name == title).map_or(NULL, |(_, value)| value.clone())
    }))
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
            "always the same for the catalog"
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
