//! `outrigger mirrors move`.
//!
//! A mirror moves by being replaced: a new one is built from the primary, and the old one is removed
//! only once that is in sync. The file that undoes a move exists before the move begins.

use std::io::Write;
use std::path::{Path, PathBuf};
use std::time::{SystemTime, UNIX_EPOCH};

use anyhow::bail;
use clap::Args;
use outrigger_cluster::internals::admin::{
    ClusterState, PlannedRecovery, RecoverMode, Replacement, ReplicaPlan,
};
use outrigger_cluster::internals::placement::{
    InstanceLocation, Layout, MirrorMove, Role, move_mirrors,
};
use outrigger_cluster::internals::{Dbid, Instance};
use outrigger_input::{parse_path, shell_word};
use outrigger_wal::{InstanceId, ShardId};

use super::move_file::{MoveRequest, parse};
use crate::cli::admin_client::AdminClient;
use crate::cli::confirm::Confirm;
use crate::cli::hosts::check_data_dirs;
use crate::cli::input_file;
use crate::cli::layout::{existing_layout, new_row, place_of, with_dbids};
use crate::cli::operations::Follow;
use crate::cli::page::{Cell, Label, Page, Row, UNTITLED};
use crate::cli::recover::lost_commits::warn_of_lost_commits;
use crate::cli::state::replicas::{Pair, data_pairs};
use crate::cli::time::stamp;
use crate::output::print_error;
use crate::{Error, Verdict, output_file};

const MOVES: &[Label] = &[
    ("Content", "content"),
    ("From", "from"),
    ("Port", "from_port"),
    ("Datadir", "from_datadir"),
    ("To", "to"),
    ("Port", "to_port"),
    ("Datadir", "to_datadir"),
];

#[derive(Debug, Args)]
pub(in crate::cli) struct MoveMirrors {
    /// File with one move per line: `CONTENT|HOST|PORT|DATADIR`; ` #` begins a comment
    #[arg(short = 'i', long = "input", value_name = "FILE")]
    #[arg(value_parser = parse_path)]
    input: PathBuf,
    #[command(flatten)]
    follow: Follow,
    #[command(flatten)]
    confirm: Confirm,
    #[command(flatten)]
    client: AdminClient,
}

/// The move of a mirror to another place.
#[derive(Clone, PartialEq, Eq, Debug)]
struct PlannedMove {
    shard: ShardId,
    old: Dbid,
    old_instance: InstanceId,
    preferred: Role,
    from: InstanceLocation,
    to: InstanceLocation,
    /// The new mirror, if an earlier operation has already created it.
    replacement: Option<InstanceId>,
}

impl MoveMirrors {
    pub(in crate::cli) async fn run(self) -> Result<Verdict, Error> {
        let client = &self.client;
        let requests = input_file::read(&self.input, parse)?;
        let state = client.state().await?;
        let layout = existing_layout(&state);

        let planned = self.resolve_moves(&state, &layout, &requests)?;
        if planned.is_empty() {
            client.print_done("no mirror has to move")?;
            return Ok(Verdict::Good);
        }
        check_placement(&layout, &planned)?;

        let mut changes = ReplicaPlan::default();
        let rows = with_dbids(&state, add_replacements(&mut changes, &layout, &planned)?);
        check_data_dirs(client, &state, &[], &rows).await?;

        let mut plan = Page::default();
        plan.rows("moves", UNTITLED, MOVES, planned.iter().map(move_row).collect());
        plan.line("each old mirror is deleted once its new one is in sync");
        warn_of_lost_commits(&mut plan, &state, planned.iter().map(|mirror| mirror.old));
        self.confirm.plan(&plan, client, "Move these mirrors?").await?;

        let undo_file = write_undo_file(&self.input, &planned)?;
        changes.added.rows = rows.into_iter().collect();
        let mut report = self.follow.run(client, changes.into()).await?;
        let undo =
            format!("to undo this, run `outrigger move-mirrors -i {}`", shell_word(&undo_file));
        report.page.remark("notes", undo);
        report.print(client, "the mirrors have moved")
    }

    /// Returns the moves that the file asks for, and warns of mirrors that are in place already.
    fn resolve_moves(
        &self,
        state: &ClusterState,
        layout: &Layout,
        requests: &[MoveRequest],
    ) -> Result<Vec<PlannedMove>, Error> {
        let mut planned = Vec::new();
        for request in requests {
            match resolve_move(state, layout, request) {
                Ok(Some(planned_move)) => planned.push(planned_move),
                Ok(None) => print_error(format_args!(
                    "warning: {}: line {}: the mirror of content {} is already there",
                    self.input.display(),
                    request.number,
                    request.shard
                )),
                Err(cause) => return Err(Error::config(&self.input, request.number, cause)),
            }
        }
        Ok(planned)
    }
}

/// Checks the places of the mirrors that do not exist yet against the rules of placement.
fn check_placement(layout: &Layout, planned: &[PlannedMove]) -> Result<(), Error> {
    let moves: Vec<_> = planned
        .iter()
        .filter(|mirror| mirror.replacement.is_none())
        .map(|mirror| MirrorMove { dbid: mirror.old, to: mirror.to.clone() })
        .collect();
    move_mirrors(layout, &moves).map_err(Error::refused)?;
    Ok(())
}

/// Adds a replacement to `changes` for each move, and returns the rows that are new.
fn add_replacements(
    changes: &mut ReplicaPlan,
    layout: &Layout,
    planned: &[PlannedMove],
) -> Result<Vec<Instance>, Error> {
    let mut rows = Vec::new();
    for mirror in planned {
        let row = new_row(mirror.shard, mirror.preferred, &mirror.to, layout)?;
        let new = mirror.replacement.unwrap_or(row.instance);
        changes.replaced.push(Replacement { old: mirror.old_instance, new });

        if mirror.replacement.is_some() {
            // An interrupted move continues with what it has copied.
            changes.recovered.push(PlannedRecovery { instance: new, mode: RecoverMode::Auto });
        } else {
            rows.push(row);
        }
    }
    Ok(rows)
}

/// Returns the move that a line asks for, or `None` if the mirror is already there.
fn resolve_move(
    state: &ClusterState,
    layout: &Layout,
    line: &MoveRequest,
) -> anyhow::Result<Option<PlannedMove>> {
    let pairs = data_pairs(state);
    let Some(pair) = pairs.iter().find(|pair| pair.shard == line.shard) else {
        bail!("there is no content {}", line.shard);
    };
    let Some(host) = layout.host(&line.host) else {
        bail!("there is no host {:?}", line.host);
    };

    let mut mirrors: Vec<_> = pair.remaining_mirrors().collect();
    mirrors.sort_by_key(|replica| replica.dbid());

    let to = InstanceLocation {
        host: line.host.clone(),
        address: other_network(layout, pair, &host.addresses),
        port: line.port,
        data_dir: line.data_dir.clone(),
    };

    let there = mirrors.iter().find(|replica| is_same_place(&place_of(replica), &to));
    let old = mirrors.iter().find(|replica| !is_same_place(&place_of(replica), &to));

    let Some((old, dbid)) = old.and_then(|replica| Some((replica, replica.dbid()?))) else {
        return match there {
            Some(_) => Ok(None),
            None => bail!("content {} has no mirror", line.shard),
        };
    };

    Ok(Some(PlannedMove {
        shard: line.shard,
        old: dbid,
        old_instance: old.id(),
        preferred: old.preferred_role(),
        from: place_of(old),
        to,
        replacement: there.map(|replica| replica.id()),
    }))
}

/// Ignores the address, because the file does not choose it.
fn is_same_place(one: &InstanceLocation, other: &InstanceLocation) -> bool {
    one.host == other.host && one.port == other.port && one.data_dir == other.data_dir
}

/// Returns the address that follows the primary's, cyclically, so that primary and mirror use
/// different networks.
fn other_network(layout: &Layout, pair: &Pair<'_>, addresses: &[String]) -> String {
    let primary = pair.primary();
    let index = primary.and_then(|replica| {
        let host = layout.host(replica.host())?;
        host.addresses.iter().position(|address| address == replica.address())
    });
    let index = index.map_or(0, |index| index + 1);
    addresses.iter().cycle().nth(index % addresses.len().max(1)).cloned().unwrap_or_default()
}

fn move_row(mirror: &PlannedMove) -> Row {
    Row::new([
        Cell::Signed(i64::from(mirror.shard.0)),
        mirror.from.host.as_str().into(),
        u64::from(mirror.from.port).into(),
        mirror.from.data_dir.as_str().into(),
        mirror.to.host.as_str().into(),
        u64::from(mirror.to.port).into(),
        mirror.to.data_dir.as_str().into(),
    ])
}

/// Returns the lines of the file that undoes these moves.
fn undo_lines(planned: &[PlannedMove]) -> String {
    let mut text = String::new();
    for PlannedMove { shard, from, .. } in planned {
        let InstanceLocation { host, port, data_dir, .. } = from.clone();
        let request = MoveRequest { number: 0, shard: *shard, host, port, data_dir };
        text.push_str(&format!("{request}\n"));
    }
    text
}

fn write_undo_file(path: &Path, planned: &[PlannedMove]) -> Result<PathBuf, Error> {
    let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    let micros = u64::try_from(now.as_micros()).unwrap_or(u64::MAX);
    let mut name = path.as_os_str().to_owned();
    name.push(format!("_backout_{}", stamp(micros)));

    let undo_file = PathBuf::from(name);
    let lines = undo_lines(planned);
    output_file::create(&undo_file, |first| lines.lines().next() == Some(first))?
        .write_all(lines.as_bytes())
        .map_err(|cause| Error::file("cannot be written", &undo_file, cause))?;
    Ok(undo_file)
}

#[cfg(test)]
mod tests {
    use outrigger_cluster::internals::placement::PlacementError;

    use super::*;
    use crate::cli::state::tests::sample_clusters;

    fn move_request(shard: i32, host: &str, port: u16, data_dir: &str) -> MoveRequest {
        let host = host.to_owned();
        let data_dir = data_dir.to_owned();
        MoveRequest { number: 1, shard: ShardId(shard), host, port, data_dir }
    }

    fn three_hosts() -> ClusterState {
        let mut state = sample_clusters::healthy();
        let mut third = state.hosts[1].clone();
        third.host.name = "sdw3".to_owned();
        third.host.addresses = vec!["127.0.0.3".to_owned()];
        state.hosts.push(third);
        state
    }

    #[test]
    fn a_move_can_be_undone_with_its_undo_file() {
        let state = three_hosts();
        let layout = existing_layout(&state);
        let there = move_request(0, "sdw3", 8000, "/data/sdw3/mirror/gpseg0");
        let planned = resolve_move(&state, &layout, &there).unwrap().unwrap();
        assert_eq!(
            (planned.old, planned.replacement, planned.to.address.as_str()),
            (Dbid(4), None, "127.0.0.3")
        );

        let undo_file = undo_lines(std::slice::from_ref(&planned));
        assert_eq!(undo_file, "0|sdw2|8000|/data/sdw2/mirror/gpseg0\n");
        assert_eq!(
            parse(&undo_file).unwrap(),
            [move_request(0, "sdw2", 8000, "/data/sdw2/mirror/gpseg0")]
        );

        let here = move_request(0, "sdw2", 8000, "/data/sdw2/mirror/gpseg0");
        assert_eq!(resolve_move(&state, &layout, &here).unwrap(), None, "it is already there");
        assert!(resolve_move(&state, &layout, &move_request(7, "sdw3", 8000, "/d")).is_err());
        assert!(resolve_move(&state, &layout, &move_request(0, "sdw9", 8000, "/d")).is_err());
    }

    #[test]
    fn an_interrupted_move_is_resumed() {
        // The new mirror has its row, and the old one is not removed yet.
        let mut state = three_hosts();
        let mut new = sample_clusters::instance(&mut state, 4).clone();
        new.dbid = Dbid(7);
        new.row.instance = InstanceId(7);
        new.row.host = "sdw3".to_owned();
        new.row.addresses = vec!["127.0.0.3:8000".to_owned()];
        new.row.data_dir = "/data/sdw3/mirror/gpseg0".to_owned();

        let mut replica = state.shards[1].replicas[1].clone();
        replica.instance = InstanceId(7);
        state.shards[1].replicas.push(replica);
        state.instances.push(new);

        let there = move_request(0, "sdw3", 8000, "/data/sdw3/mirror/gpseg0");
        let planned = resolve_move(&state, &existing_layout(&state), &there).unwrap().unwrap();
        assert_eq!((planned.old, planned.replacement), (Dbid(4), Some(InstanceId(7))));
        assert!(existing_layout(&state).check().is_ok(), "the older mirror counts");
    }

    #[test]
    fn a_mirror_cannot_move_to_its_primarys_host() {
        let state = three_hosts();
        let layout = existing_layout(&state);
        let planned = resolve_move(&state, &layout, &move_request(0, "sdw1", 8009, "/data/x"))
            .unwrap()
            .unwrap();
        let refusal =
            move_mirrors(&layout, &[MirrorMove { dbid: planned.old, to: planned.to }]).unwrap_err();
        assert!(matches!(refusal, PlacementError::SameHost { .. }), "{refusal}");
    }
}
