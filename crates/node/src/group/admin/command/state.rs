//! The output of `group state`: a row for each node, and a warning with advice for each problem of
//! a node or of the whole group.
//!
//! The nodes may disagree, so each is judged against the one with the newest view of the group.

use outrigger_net::internals::rpc::RpcError;
use outrigger_wal::{InstanceId, Lsn};
use serde_json::{Value, json};

use super::output::{Answer, Cell, Row};
use crate::group::admin::group_state::{GroupState, NodeReport};
use crate::node_core::NodeRole;

const READ_REPLICA: &str = "read replica";

/// `program` is how the advice calls these commands, such as `outrigger group`.
pub(super) fn describe(state: &GroupState, program: &str) -> Answer {
    let mut answer = Answer::default();
    for (address, report) in &state.nodes {
        let problem = problem(state, address, report, program);
        answer
            .rows
            .push(Row { is_bad: problem.is_some(), ..row(state, address, report.as_ref().ok()) });
        answer.warnings.extend(problem.map(|problem| format!("{address} {problem}")));
    }

    // Starting nodes or forcing a recovery would not get the group past a command that fails.
    match command_warning(state, program) {
        Some(warning) => answer.warnings.push(warning),
        None => {
            answer.warnings.extend(primary_warning(state, program));
            answer.warnings.extend(copies_warning(state));
        }
    }

    if let Some(group) = state.newest.group() {
        answer.notes.push(format!("the id of this group is {group}"));
        answer.notes.push(format!("its `min_in_sync` is {}", state.newest.min_in_sync));
    }
    if let Some(count) = state.newest.can_lose {
        let nodes = if count == 1 { "node" } else { "nodes" };
        answer.notes.push(format!("it can lose {count} more {nodes} and still commit"));
    }
    for node in state.reports() {
        // A node that waits has a warning, which also has its copy.
        let notes = node.conditions.iter().filter(|it| !it.is_fault && node.waiting.is_none());
        answer.notes.extend(notes.map(|note| format!("{}: {}", node.address, note.message)));
    }
    answer
}

/// Says if a command keeps every replica from going on.
fn command_warning(state: &GroupState, program: &str) -> Option<String> {
    let command = state.reports().find_map(|node| node.failed_command.as_ref())?;
    state.node_beyond(command).is_none().then(|| {
        format!(
            "no replica has got past the command at LSN {}; deploy a corrected program, or see \
             `{program} skip-command`",
            command.lsn
        )
    })
}

/// Says why the group has no primary, or could not replace it.
fn primary_warning(state: &GroupState, program: &str) -> Option<String> {
    if state.newest.group().is_none() {
        let advice = format!("if they are new, bootstrap a group with `{program} init`");
        return Some(format!("these nodes are empty; {advice}"));
    }

    let voters = &state.newest.voters;
    let total = voters.len();
    let force = force_primary_command(state, program);

    let reports = voters.iter().filter_map(|address| state.nodes.get(address)?.as_ref().ok());
    let emptied = reports.filter(|node| node.group().is_none()).count();
    if emptied * 2 >= total {
        return Some(format!(
            "{emptied} of {total} members have lost their files, so no primary can start; mount \
             their disks, or run {force}"
        ));
    }

    let answering = state.reports().filter(|node| voters.contains(&node.address)).count();
    if answering <= total / 2 {
        return Some(format!(
            "{answering} of {total} nodes answer, so nothing fails over and writes may wait; start \
             the others, or run {force} if they are lost for good"
        ));
    }

    if state.newest.is_primary {
        return None;
    }

    // Opening a long log takes minutes, which is no reason for a forced recovery.
    if state.reports().any(|node| node.role == NodeRole::Starting && node.waiting.is_none()) {
        return Some("no node is the primary yet".to_owned());
    }
    Some(format!(
        "no node is the primary; if that lasts, start one that was in sync, or run {force}"
    ))
}

/// Returns the command that forces a recovery without the members that do not answer.
fn force_primary_command(state: &GroupState, program: &str) -> String {
    let members = state.newest.members.iter().map(String::as_str);
    let silent = members.filter(|address| state.reports().all(|node| node.address != *address));
    match silent.collect::<Vec<_>>().join(",") {
        lost if lost.is_empty() => format!("`{program} force-primary`"),
        lost => format!("`{program} force-primary --lost {lost}`"),
    }
}

/// Says if writes are stored only once, or wait for more replicas.
fn copies_warning(state: &GroupState) -> Option<String> {
    let newest = &state.newest;
    let min_in_sync = newest.min_in_sync;
    if newest.is_primary && newest.is_short_of_copies && min_in_sync == 1 {
        return Some(
            "writes are stored on only one disk until another replica has caught up".to_owned(),
        );
    }

    // A node counts unless it is known to be out of sync, so without a primary this is a bound.
    let copies =
        state.reports().filter(|node| newest.is_in_sync(&node.address) != Some(false)).count();
    if copies >= min_in_sync {
        return None;
    }

    let bound = if newest.is_primary { "" } else { "at most " };
    Some(format!(
        "writes wait, because they need {min_in_sync} replicas in sync and have {bound}{copies}"
    ))
}

/// Returns what is wrong with a node, and what to do.
fn problem(
    state: &GroupState,
    address: &String,
    report: &Result<NodeReport, RpcError>,
    program: &str,
) -> Option<String> {
    let is_member = state.newest.members.contains(address);
    let is_read_replica = state.newest.read_replicas.contains(address);
    let is_voter = state.newest.voters.contains(address);
    let is_out_of_sync = state.newest.replicas.get(address) == Some(&Some(false));

    match report {
        Err(cause) if cause.is_incompatible() => {
            Some(format!("runs a release that is incompatible with this program: {cause}"))
        }
        Err(cause) if state.newest.group().is_none() => {
            Some(format!("does not answer: {cause}; a bootstrap needs every peer, so start it"))
        }
        Err(cause) => Some(format!(
            "does not answer: {cause}; start it, or remove it with `{program} remove-node \
             {address}`"
        )),
        Ok(node) if is_of_other_generation(state, node) && is_member => {
            let reason = node.waiting.as_deref().unwrap_or("");
            Some(format!("has not entered this generation: {reason}"))
        }
        Ok(node) if is_of_other_generation(state, node) => Some(format!(
            "was lost, and has returned; take it back with `{program} add-node {address}`"
        )),
        Ok(node) if is_foreign(state, node) => Some(format!(
            "belongs to another group, {}, and takes no part in this one; if it should be a \
             member, move its directory away and start it with an empty one",
            node.group().unwrap_or_default()
        )),
        Ok(NodeReport { trouble: Some(cause), .. }) => Some(format!("needs attention: {cause}")),
        Ok(node) if !is_member && node.group().is_none() => {
            Some(format!("is not a member; add it with `{program} add-node {address}`"))
        }
        Ok(NodeReport { waiting: Some(reason), conditions, .. }) => {
            Some(match conditions.iter().find(|condition| condition.kind == "copy") {
                Some(copy) => format!("is waiting: {reason}; {}", copy.message),
                None => format!("is waiting: {reason}"),
            })
        }
        Ok(_) if !is_member => {
            Some("is not a member; shut it down if it was removed, or else add it".to_owned())
        }
        Ok(node) if node.role == NodeRole::Starting => Some("is starting; wait for it".to_owned()),
        Ok(_) if is_read_replica && is_voter => Some(
            "is half removed; finish that with `remove-node`, or undo it with `add-node`".into(),
        ),
        Ok(_) if is_out_of_sync && !is_read_replica => {
            Some("is not in sync; it catches up by itself".to_owned())
        }
        Ok(node) if !node.readiness.is_ready() => Some(format!("is not ready: {}", node.readiness)),
        Ok(node) => due_migration(state, node).map(|reason| format!("has to migrate: {reason}")),
    }
}

/// Returns why a migration has not run on a node, although no upgrade is missing. Until then it is
/// no problem, or a rolling upgrade that waits for a healthy group would never go on.
fn due_migration<'a>(state: &GroupState, node: &'a NodeReport) -> Option<&'a str> {
    let migrations = |node: &NodeReport| node.program.as_ref().map(|program| program.migrations);
    let mut replicas = state.reports().filter(|other| other.role != NodeRole::Witness);
    let is_due = replicas.all(|other| migrations(other) == migrations(node));

    let pending = node.conditions.iter().find(|it| is_due && it.kind == "pending_migration")?;
    Some(&pending.message)
}

/// Returns whether a node belongs to another group, or to another generation of this one.
fn is_foreign(state: &GroupState, node: &NodeReport) -> bool {
    node.group().is_some() && node.group() != state.newest.group()
}

fn is_of_other_generation(state: &GroupState, node: &NodeReport) -> bool {
    is_foreign(state, node) && node.is_same_group(&state.newest)
}

fn role(state: &GroupState, node: &NodeReport) -> &'static str {
    match node.role {
        _ if node.group().is_none() => "empty",
        _ if is_of_other_generation(state, node) => "old generation",
        _ if is_foreign(state, node) => "other group",
        _ if !state.newest.members.contains(&node.address) => "no member",
        NodeRole::Primary => "primary",
        NodeRole::Mirror => "mirror",
        NodeRole::Learner if state.newest.read_replicas.contains(&node.address) => READ_REPLICA,
        NodeRole::Learner => "learner",
        NodeRole::Witness => "witness",
        _ => "starting",
    }
}

fn row(state: &GroupState, address: &str, report: Option<&NodeReport>) -> Row {
    let role = report.map_or("down", |node| role(state, node));
    let is_ready = report.map(|node| node.readiness.is_ready() && !is_foreign(state, node));

    // The positions of another group or generation mean nothing in this one.
    let report = report.filter(|node| !is_foreign(state, node));
    let is_empty = report.is_some_and(|node| node.group().is_none());

    // Only a node that holds data is listed among the replicas.
    let replica = state.newest.replicas.get(address).copied();
    let in_sync = match replica {
        None => Cell::missing("-"),
        Some(_) if role == READ_REPLICA => Cell::missing("-"),
        Some(_) if is_empty => Cell::flag(Some(false)),
        Some(in_sync) => Cell::flag(in_sync),
    };
    let applied = report.filter(|_| replica.is_some()).map(|node| node.applied);
    let program = report.and_then(|node| node.program.as_ref());

    let columns = vec![
        ("Node", "address", Cell::of(Some(address))),
        ("Role", "role", Cell::of(Some(role))),
        ("Ready", "ready", Cell::flag(is_ready)),
        ("In sync", "in_sync", in_sync),
        ("Epoch", "epoch", Cell::of(report.map(|node| node.epoch))),
        (
            "Applied",
            "applied",
            Cell { json: json!(applied), ..Cell::of(applied.map(|at| Lsn(at).to_string())) },
        ),
        ("Version", "version", Cell::of(report.map(|node| &node.version))),
        ("Build", "build", Cell::of(program.and_then(|program| program.build.as_ref()))),
        (
            "Command version",
            "command_version",
            Cell::of(program.map(|program| program.command_version)),
        ),
        ("Schema", "schema_version", Cell::of(report.and_then(|node| node.schema_version))),
    ];

    // The metrics of a primary name its mirrors by their instances.
    let details: Vec<(_, Value)> = vec![
        ("instance", json!(report.map(|node| InstanceId(node.instance).to_string()))),
        ("state_version", json!(program.map(|program| program.state_version))),
        ("migrations", json!(program.map(|program| program.migrations))),
        ("conditions", json!(report.map(|node| &node.conditions))),
    ];
    Row { columns, details, is_bad: false }
}
