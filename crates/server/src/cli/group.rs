//! `outrigger group`: commands for a group of nodes, which has no coordinator.

use std::path::PathBuf;

use clap::{Args, Subcommand};
use outrigger_net::internals::rpc::RpcError;
use outrigger_node::internals::{GroupState, NodeReport, TlsArguments, build_runtime};
use outrigger_node::{Certificates, MemberKind, NewGeneration, NodeRole, ProcessKind};
use outrigger_wal::Lsn;

use super::admin_client::{DryRun, NO_CLUSTER, Timeouts};
use super::page::{Cell, Label, Page, Row, UNTITLED};
use crate::{Error, Verdict};

const COLUMNS: &[Label] = &[
    ("Node", "address"),
    ("Role", "role"),
    ("Ready", "ready"),
    ("In sync", "in_sync"),
    ("Epoch", "epoch"),
    ("Applied", "applied"),
    ("Version", "version"),
];

#[derive(Debug, Args)]
pub(super) struct Group {
    /// Addresses of one or more nodes; they name the others
    #[arg(long, value_name = "HOST:PORT,...", env = "OUTRIGGER_PEERS", value_delimiter = ',')]
    #[arg(global = true, default_value = "127.0.0.1:7001,127.0.0.1:7002,127.0.0.1:7003")]
    peers: Vec<String>,
    #[arg(from_global)]
    tls: Option<PathBuf>,
    #[command(flatten)]
    other_tls: TlsArguments,
    #[command(flatten)]
    dry_run: DryRun,
    #[command(flatten)]
    timeouts: Timeouts,
    /// Print one JSON object
    #[arg(long, global = true)]
    json: bool,
    #[command(subcommand)]
    verb: Verb,
}

#[derive(Debug, Subcommand)]
enum Verb {
    /// Bootstrap a group of running nodes with empty directories; once, when the group is new
    Init,
    /// Show the role and the progress of each node, and what needs attention
    State,
    /// Make a mirror the primary, after the open writes have committed
    Switchover {
        /// The mirror that takes over [default: one that is in sync]
        #[arg(long, value_name = "HOST:PORT")]
        to: Option<String>,
    },
    /// Add a node that was started with an empty directory, and with this group among its peers
    AddNode {
        /// Its address
        address: String,
        /// It only votes, and holds no data
        #[arg(long)]
        witness: bool,
        /// It holds the data, but neither votes nor delays commits
        #[arg(long, conflicts_with = "witness")]
        read_replica: bool,
    },
    /// Go on without a majority that is lost for good: the survivor with the best log takes over
    ForcePrimary {
        /// The nodes that are off, and stay off
        #[arg(long, value_name = "HOST:PORT,...", value_delimiter = ',')]
        lost: Vec<String>,
        /// Confirm that they are off, and that writes which only they have acknowledged are lost
        #[arg(long)]
        accept_data_loss: bool,
    },
    /// Remove a node, whether it runs or not; a primary switches over first
    RemoveNode {
        /// Its address
        address: String,
    },
}

impl Group {
    pub(super) fn run(self) -> Result<Verdict, Error> {
        let tls = self.other_tls.into_config(self.tls, None);
        let caller = Certificates::from_config(tls.as_ref(), ProcessKind::Command)?;
        let limit = self.timeouts.stall();
        let runtime = build_runtime()?;
        let state =
            runtime.block_on(GroupState::read(&self.peers, caller.tls())).map_err(|error| {
                error.with_advice(
                    "give the nodes' own addresses with --peers, and --secret-file or --tls if \
                     they use TLS",
                )
            })?;
        let plan = |steps: String| self.dry_run.stop_for(NO_CLUSTER, &steps, self.json);

        let done = match self.verb {
            Verb::State => return print_state(&state, self.json),
            Verb::Init => {
                plan(format!("bootstrap a group of {}", self.peers.join(", ")))?;
                runtime.block_on(state.init(limit))?;
                let group = runtime.block_on(GroupState::read(&self.peers, caller.tls()))?.newest;
                let id = group.group().unwrap_or_default();
                let members = group.members.join(", ");
                match state.newest.group() {
                    None => format!("bootstrapped group {id} of {members}"),
                    Some(_) => format!("group {id} of {members} was already bootstrapped"),
                }
            }
            Verb::Switchover { to } => {
                let to = to.or(state.mirror_in_sync().map(str::to_owned));
                let to = to.ok_or_else(|| {
                    Error::refused("no mirror is in sync; see `outrigger group state`")
                })?;
                plan(format!("make {to} the primary"))?;
                runtime.block_on(state.switch_over(&to, limit))?;
                format!("{to} is the primary")
            }
            Verb::ForcePrimary { accept_data_loss: false, .. } => {
                if !self.json {
                    print_state(&state, self.json)?;
                }
                return Err(Error::refused(
                    "the writes that only the lost nodes have acknowledged would be lost; make sure \
                     that those stay off, then repeat this with --accept-data-loss",
                ));
            }
            Verb::ForcePrimary { lost, .. } => {
                plan(format!("force a recovery of the group without [{}]", lost.join(", ")))?;
                let generation = runtime.block_on(state.force_primary(&lost, limit))?;
                describe_generation(&generation)
            }
            Verb::AddNode { address, witness, read_replica } => {
                let kind = if witness {
                    MemberKind::Witness
                } else if read_replica {
                    MemberKind::ReadReplica
                } else {
                    MemberKind::Replica
                };

                plan(format!("add {address} to the group"))?;
                runtime.block_on(state.add_node(address.clone(), kind, limit))?;
                format!("{address} is a member; `outrigger group state` shows when it is ready")
            }
            Verb::RemoveNode { address } => {
                plan(format!("remove {address} from the group"))?;
                runtime.block_on(state.remove_node(address.clone(), limit))?;
                format!("{address} was removed from the group")
            }
        };

        Page::default().remark("notes", done).print(self.json)?;
        Ok(Verdict::Good)
    }
}

fn describe_generation(NewGeneration { group, primary, absent, .. }: &NewGeneration) -> String {
    let loss = if absent.is_empty() {
        "no write is lost".to_owned()
    } else {
        format!("a write is lost only if nobody but {} has acknowledged it", absent.join(", "))
    };
    format!("{primary} has the best log, and is the primary of generation {group}; {loss}")
}

fn print_state(state: &GroupState, json: bool) -> Result<Verdict, Error> {
    let mut rows = Vec::new();
    let mut warnings = Vec::new();
    for (address, report) in &state.nodes {
        let problem = problem(state, address, report);
        rows.push(row(state, address, report.as_ref().ok()).bad_if(problem.is_some()));
        if let Some(problem) = problem {
            warnings.push(format!("{address} {problem}"));
        }
    }
    warnings.extend(group_warnings(state));

    let mut page = Page::default();
    page.rows("nodes", UNTITLED, COLUMNS, rows);
    if let Some(group) = state.newest.group() {
        page.remark("notes", format!("the id of this group is {group}"));
        page.remark("notes", format!("its `min_in_sync` is {}", state.newest.min_in_sync));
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

/// Returns what is wrong with the group as a whole: its majority, its primary and its copies.
fn group_warnings(state: &GroupState) -> Vec<String> {
    let mut warnings = Vec::new();
    let members = &state.newest.voters;
    let min_in_sync = state.newest.min_in_sync;
    let voting = state.reports().filter(|node| members.contains(&node.address)).count();
    let reports = members.iter().filter_map(|address| state.nodes.get(address)?.as_ref().ok());
    let emptied = reports.filter(|node| node.group().is_none()).count();
    let is_alone = state.newest.is_primary && state.newest.is_short_of_copies && min_in_sync == 1;

    let is_gone = |address: &&String| state.reports().all(|node| node.address != **address);
    let gone: Vec<_> = state.newest.members.iter().filter(is_gone).map(String::as_str).collect();
    let force = match gone.join(",") {
        lost if lost.is_empty() => "`outrigger group force-primary`".to_owned(),
        lost => format!("`outrigger group force-primary --lost {lost}`"),
    };

    if state.newest.group().is_none() {
        let advice = "if they are new, bootstrap a group with `outrigger group init`";
        warnings.push(format!("these nodes are empty; {advice}"));
    } else if emptied * 2 >= members.len() {
        warnings.push(format!(
            "{emptied} of {} members have lost their files, so no primary can start; mount their \
             disks, or run {force}",
            members.len()
        ));
    } else if voting <= members.len() / 2 {
        warnings.push(format!(
            "{voting} of {} nodes answer, so nothing fails over and writes may wait; start the \
             others, or run {force} if they are lost for good",
            members.len()
        ));
    } else if !state.newest.is_primary {
        warnings.push(format!(
            "no node is the primary; if that lasts, start one that was in sync, or run {force}"
        ));
    }

    let may_be_in_sync = |node: &&NodeReport| state.newest.is_in_sync(&node.address) != Some(false);
    let copies = state.reports().filter(may_be_in_sync).count();
    if is_alone {
        warnings.push("writes need only one disk until another replica has caught up".to_owned());
    } else if copies < min_in_sync {
        let bound = if state.newest.is_primary { "" } else { "at most " };
        warnings.push(format!(
            "writes wait, because they need {min_in_sync} replicas in sync and have {bound}{copies}"
        ));
    }

    warnings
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
        Err(cause) if state.newest.group().is_none() => {
            Some(format!("does not answer: {cause}; a bootstrap needs every peer, so start it"))
        }
        Err(cause) => Some(format!(
            "does not answer: {cause}; start it, or remove it with `outrigger group remove-node \
             {address}`"
        )),
        Ok(node) if is_foreign(state, node) && node.is_same_group(&state.newest) => {
            Some(match is_member {
                true => format!(
                    "has not entered this generation: {}",
                    node.waiting.as_deref().unwrap_or("")
                ),
                false => format!(
                    "was lost, and has returned; take it back with `outrigger group add-node {address}`"
                ),
            })
        }
        Ok(node) if is_foreign(state, node) => Some(format!(
            "belongs to another group, {}, and takes no part in this one; if it should be a \
             member, move its directory away and start it with an empty one",
            node.group().unwrap_or_default()
        )),
        Ok(NodeReport { trouble: Some(cause), .. }) => Some(format!("needs attention: {cause}")),
        Ok(node) if !is_member && node.group().is_none() => {
            Some(format!("is no member; add it with `outrigger group add-node {address}`"))
        }
        Ok(NodeReport { waiting: Some(reason), .. }) => Some(format!("is waiting: {reason}")),
        Ok(_) if !is_member => {
            Some("is no member; shut it down if it was removed, or else add it".to_owned())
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

fn is_foreign(state: &GroupState, node: &NodeReport) -> bool {
    node.group().is_some() && node.group() != state.newest.group()
}

fn row(state: &GroupState, address: &str, report: Option<&NodeReport>) -> Row {
    let role = report.map_or("down", |node| match node.role {
        _ if node.group().is_none() => "empty",
        _ if is_foreign(state, node) && node.is_same_group(&state.newest) => "old generation",
        _ if is_foreign(state, node) => "other group",
        _ if !state.newest.members.contains(&node.address) => "no member",
        NodeRole::Primary => "primary",
        NodeRole::Mirror => "mirror",
        NodeRole::Learner if state.newest.read_replicas.contains(&node.address) => "read replica",
        NodeRole::Learner => "learner",
        NodeRole::Witness => "witness",
        _ => "starting",
    });

    let is_ready = report.map(|node| node.readiness.is_ready() && !is_foreign(state, node));
    let report = report.filter(|node| !is_foreign(state, node));
    let is_empty = report.is_some_and(|node| node.group().is_none());
    let in_sync = state
        .newest
        .replicas
        .get(address)
        .map(|in_sync| if is_empty { Some(false) } else { *in_sync });

    let flag = |known: Option<bool>| known.map_or(Cell::Missing("unknown"), Cell::from);
    let cells = [
        Some(flag(is_ready)),
        in_sync.filter(|_| role != "read replica").map(flag),
        report.map(|node| node.epoch.into()),
        report.filter(|_| in_sync.is_some()).map(|node| Cell::Lsn(Lsn(node.applied))),
        report.map(|node| node.version.as_str().into()),
    ];
    let cells = cells.map(|cell| cell.unwrap_or(Cell::Missing("-")));
    Row::new([address.into(), role.into()].into_iter().chain(cells))
}
