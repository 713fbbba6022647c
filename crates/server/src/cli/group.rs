//! `outrigger group`: commands for a group of nodes, which has no coordinator.
//!
//! Every command first asks all nodes for their reports. [`GroupState`] then carries out a change,
//! and [`super::group_status`] prints the state.

use std::path::PathBuf;
use std::time::Duration;

use clap::{Args, Subcommand};
use outrigger_input::{Address, unless_empty};
use outrigger_node::internals::{GroupState, TlsArguments, build_runtime};
use outrigger_node::{Certificates, MemberKind, NewGeneration, ProcessKind};

use super::confirm::{DryRun, NO_CLUSTER};
use super::group_status::print_state;
use super::page::Page;
use super::timeouts::Timeouts;
use crate::{Error, Verdict};

#[derive(Debug, Args)]
pub(super) struct Group {
    /// Addresses of one or more nodes; the others are found through them
    #[arg(long, value_name = "HOST:PORT,...", env = unless_empty("OUTRIGGER_PEERS"))]
    #[arg(value_delimiter = ',')]
    #[arg(global = true, default_value = "127.0.0.1:7001,127.0.0.1:7002,127.0.0.1:7003")]
    #[arg(value_parser = Address::parse_remote)]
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
    /// Bootstrap a new group from running nodes with empty directories; needed only once
    Init,
    /// Show the role and the progress of each node, and what needs attention
    State,
    /// Make a mirror the primary, after the open writes have committed
    Switchover {
        /// The mirror that takes over [default: one that is in sync]
        #[arg(long, value_name = "HOST:PORT", value_parser = Address::parse_remote)]
        to: Option<String>,
    },
    /// Add a node that was started with an empty directory, and with this group among its peers
    AddNode {
        /// Address of the node
        #[arg(value_parser = Address::parse_remote)]
        address: String,
        /// The node only votes, and holds no data
        #[arg(long)]
        witness: bool,
        /// The node holds the data, but neither votes nor delays commits
        #[arg(long, conflicts_with = "witness")]
        read_replica: bool,
    },
    /// Go on without a majority that is lost for good: the most up-to-date survivor takes over
    ForcePrimary {
        /// The nodes that are off, and stay off
        #[arg(long, value_name = "HOST:PORT,...", value_delimiter = ',')]
        #[arg(value_parser = Address::parse_remote)]
        lost: Vec<String>,
        /// Confirm that the lost nodes are off, and give up the writes that only they have
        /// acknowledged
        #[arg(long)]
        accept_data_loss: bool,
    },
    /// Remove a node, whether it runs or not; a primary switches over first
    RemoveNode {
        /// Address of the node
        #[arg(value_parser = Address::parse_remote)]
        address: String,
    },
}

impl Group {
    pub(super) fn run(self) -> Result<Verdict, Error> {
        let tls = self.other_tls.into_config(self.tls, None);
        let caller = Certificates::from_config(tls.as_ref(), ProcessKind::Command)?;
        let runtime = build_runtime()?;
        let state =
            runtime.block_on(GroupState::read(&self.peers, caller.tls())).map_err(|error| {
                error.with_advice(
                    "give the nodes' own addresses with --peers, and --secret-file or --tls if \
                     they use TLS",
                )
            })?;

        let change = Change {
            state: &state,
            dry_run: self.dry_run,
            limit: self.timeouts.stall(),
            json: self.json,
        };
        let done = match self.verb {
            Verb::State => return print_state(&state, self.json),
            Verb::Init => runtime.block_on(change.init(&self.peers, &caller))?,
            Verb::Switchover { to } => runtime.block_on(change.switch_over(to))?,
            Verb::ForcePrimary { accept_data_loss: false, .. } => return change.demand_consent(),
            Verb::ForcePrimary { lost, .. } => runtime.block_on(change.force_primary(&lost))?,
            Verb::AddNode { address, witness, read_replica } => {
                let kind = match (witness, read_replica) {
                    (true, _) => MemberKind::Witness,
                    (false, true) => MemberKind::ReadReplica,
                    (false, false) => MemberKind::Replica,
                };
                runtime.block_on(change.add_node(&address, kind))?
            }
            Verb::RemoveNode { address } => runtime.block_on(change.remove_node(&address))?,
        };

        Page::default().remark("notes", done).print(self.json)?;
        Ok(Verdict::Good)
    }
}

/// Changes a group. Each method returns a sentence that says what it has done.
struct Change<'a> {
    state: &'a GroupState,
    dry_run: DryRun,
    limit: Duration,
    json: bool,
}

impl Change<'_> {
    fn stop_dry_run(&self, plan: &str) -> Result<(), Error> {
        self.dry_run.stop_for(NO_CLUSTER, plan, self.json)
    }

    async fn init(&self, peers: &[String], caller: &Certificates) -> Result<String, Error> {
        self.stop_dry_run(&format!("bootstrap a group of {}", peers.join(", ")))?;
        self.state.init(self.limit).await?;

        let group = GroupState::read(peers, caller.tls()).await?.newest;
        let id = group.group().unwrap_or_default();
        let members = group.members.join(", ");
        Ok(match self.state.newest.group() {
            None => format!("bootstrapped group {id} of {members}"),
            Some(_) => format!("group {id} of {members} was already bootstrapped"),
        })
    }

    async fn switch_over(&self, to: Option<String>) -> Result<String, Error> {
        let Some(to) = to.as_deref().or(self.state.mirror_in_sync()) else {
            return Err(Error::refused("no mirror is in sync; see `outrigger group state`"));
        };

        self.stop_dry_run(&format!("make {to} the primary"))?;
        self.state.switch_over(to, self.limit).await?;
        Ok(format!("{to} is the primary"))
    }

    /// Refuses a forced recovery without `--accept-data-loss`, and shows what it would start from.
    fn demand_consent(&self) -> Result<Verdict, Error> {
        if !self.json {
            print_state(self.state, self.json)?;
        }
        Err(Error::refused(
            "the writes that only the lost nodes have acknowledged would be lost; make sure that \
             those stay off, then repeat this with --accept-data-loss",
        ))
    }

    async fn force_primary(&self, lost: &[String]) -> Result<String, Error> {
        self.stop_dry_run(&format!("force a recovery of the group without [{}]", lost.join(", ")))?;
        let generation = self.state.force_primary(lost, self.limit).await?;
        Ok(describe_generation(&generation))
    }

    async fn add_node(&self, address: &str, kind: MemberKind) -> Result<String, Error> {
        self.stop_dry_run(&format!("add {address} to the group"))?;
        self.state.add_node(address.to_owned(), kind, self.limit).await?;
        Ok(format!("{address} is a member; `outrigger group state` shows when it is ready"))
    }

    async fn remove_node(&self, address: &str) -> Result<String, Error> {
        self.stop_dry_run(&format!("remove {address} from the group"))?;
        self.state.remove_node(address.to_owned(), self.limit).await?;
        Ok(format!("{address} was removed from the group"))
    }
}

fn describe_generation(NewGeneration { group, primary, absent, .. }: &NewGeneration) -> String {
    let loss = if absent.is_empty() {
        "no write is lost".to_owned()
    } else {
        format!("a write is lost only if nobody but {} has acknowledged it", absent.join(", "))
    };
    format!(
        "{primary} is the most up-to-date survivor, and is the primary of generation {group}; {loss}"
    )
}
