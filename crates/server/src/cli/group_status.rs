//! The output of `outrigger group state`: a row for each node, and a warning with advice for each
//! problem of a node or of the whole group.
//!
//! The nodes may disagree, so each is judged against the one with the newest view of the group.

use outrigger_net::internals::rpc::RpcError;
use outrigger_node::NodeRole;
use outrigger_node::internals::{GroupState, NodeReport};
use outrigger_wal::Lsn;

use super::page::{Cell, Label, Page, Row, UNTITLED};
use crate::{Error, Verdict};

const READ_REPLICA: &str = "read replica";
const COLUMNS: &[Label] = &[
    ("Node", "address"),
    ("Role", "role"),
    ("Ready", "ready"),
    ("In sync", "in_sync"),
    ("Epoch", "epoch"),
    ("Applied", "applied"),
    ("Version", "version"),
];

pub(super) fn print_state(state: &GroupState, json: bool) -> Result<Verdict, Error> {
    let mut rows = Vec::new();
    let mut warnings = Vec::new();
    for (address, report) in &state.nodes {
        let problem = problem(state, address, report);
        rows.push(row(state, address, report.as_ref().ok()).bad_if(problem.is_some()));
        if let Some(problem) = problem {
            warnings.push(format!("{address} {problem}"));
        }
    }
    warnings.extend(primary_warning(state));
    warnings.extend(copies_warning(state));

    let mut page = Page::default();
    page.rows("nodes", UNTITLED, COLUMNS, rows);
    if let Some(group) = state.newest.group() {
        page.remark("notes", format!("the id of this group is {group}"));
        page.remark("notes", format!("its `min_in_sync` is {}", state.newest.min_in_sync));
    }
    if let Some(count) = state.newest.can_lose {
        let nodes = if count == 1 { "node" } else { "nodes" };
        page.remark("notes", format!("it can lose {count} more {nodes} and still commit"));
    }
    for node in state.reports() {
        if let Some(reason) = &node.not_compared {
            page.remark("notes", format!("{}: {reason}", node.address));
        }
    }
    for warning in &warnings {
        page.remark("warnings", warning);
    }

    page.print(json)?;
    Ok(Verdict::good_if(warnings.is_empty()))
}

/// Says why the group has no primary, or could not replace it.
fn primary_warning(state: &GroupState) -> Option<String> {
    if state.newest.group().is_none() {
        let advice = "if they are new, bootstrap a group with `outrigger group init`";
        return Some(format!("these nodes are empty; {advice}"));
    }

    let voters = &state.newest.voters;
    let total = voters.len();
    let force = force_primary_command(state);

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

    if !state.newest.is_primary {
        return Some(format!(
            "no node is the primary; if that lasts, start one that was in sync, or run {force}"
        ));
    }
    None
}

/// Returns the command that forces a recovery without the members that do not answer.
fn force_primary_command(state: &GroupState) -> String {
    let members = state.newest.members.iter().map(String::as_str);
    let silent = members.filter(|address| state.reports().all(|node| node.address != *address));
    match silent.collect::<Vec<_>>().join(",") {
        lost if lost.is_empty() => "`outrigger group force-primary`".to_owned(),
        lost => format!("`outrigger group force-primary --lost {lost}`"),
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
            "does not answer: {cause}; start it, or remove it with `outrigger group remove-node \
             {address}`"
        )),
        Ok(node) if is_of_other_generation(state, node) && is_member => {
            let reason = node.waiting.as_deref().unwrap_or("");
            Some(format!("has not entered this generation: {reason}"))
        }
        Ok(node) if is_of_other_generation(state, node) => Some(format!(
            "was lost, and has returned; take it back with `outrigger group add-node {address}`"
        )),
        Ok(node) if is_foreign(state, node) => Some(format!(
            "belongs to another group, {}, and takes no part in this one; if it should be a \
             member, move its directory away and start it with an empty one",
            node.group().unwrap_or_default()
        )),
        Ok(NodeReport { trouble: Some(cause), .. }) => Some(format!("needs attention: {cause}")),
        Ok(node) if !is_member && node.group().is_none() => {
            Some(format!("is not a member; add it with `outrigger group add-node {address}`"))
        }
        Ok(NodeReport { waiting: Some(reason), .. }) => Some(format!("is waiting: {reason}")),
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
        Ok(_) => None,
    }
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
        None => Cell::DASH,
        Some(_) if role == READ_REPLICA => Cell::DASH,
        Some(_) if is_empty => false.into(),
        Some(in_sync) => Cell::or_missing(in_sync, "unknown"),
    };
    let applied = report.filter(|_| replica.is_some()).map(|node| Cell::Lsn(Lsn(node.applied)));

    Row::new([
        address.into(),
        role.into(),
        Cell::or_missing(is_ready, "unknown"),
        in_sync,
        Cell::or_dash(report.map(|node| node.epoch)),
        Cell::or_dash(applied),
        Cell::or_dash(report.map(|node| node.version.as_str())),
    ])
}
