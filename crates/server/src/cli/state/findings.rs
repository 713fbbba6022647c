//! The last part of `outrigger state -e`: what is wrong, where, since when, why, and what to type.
//!
//! The findings stand in the order in which an administrator should deal with them.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use humantime::format_rfc3339_seconds;
use outrigger_cluster::admin::{
    Caveat, CaveatKind, ClusterState, Diagnostics, InstanceCondition, Subject, VoteStatus,
};
use outrigger_cluster::agent::ProcessState;
use outrigger_cluster::archive::ArchiveReport;
use outrigger_cluster::catalog::tables::ClusterRunState;
use outrigger_node::identity::{EXPIRY_WARNING, Expiry};

use super::archive::{self, Problem};
use super::problems::is_down;
use super::replicas::{CATALOG, Pair, ReplicaEntry, data_pairs, pairs};
use crate::cli::page::{Cell, Fact, Page};
use crate::cli::time::rough_duration;
use crate::cli::votes::status_text;

const WAIT: &str = "wait, then `outrigger state -e`";

/// A problem, as the state shows it.
struct Finding {
    subject: Subject,
    what: String,
    place: String,
    /// The cause, unless the coordinator knows a better one.
    reason: String,
    next: String,
}

/// Adds the findings to a page, and returns whether there are any. `own_expiry` is that of the
/// user's certificate.
pub(in crate::cli) fn add(
    page: &mut Page,
    state: &ClusterState,
    diagnostics: &Diagnostics,
    own_expiry: Option<Expiry>,
) -> bool {
    let now = SystemTime::now();
    let describe = |Finding { subject, what, place, reason, next }| {
        let incident = diagnostics.incident(&subject);
        let since = incident.map_or(Cell::Missing("unknown"), |incident| {
            let at = UNIX_EPOCH + Duration::from_secs(incident.since_seconds);
            let earlier = if incident.is_inherited { " or earlier" } else { "" };
            format!("{}{earlier}", moment(at, now)).into()
        });
        let cause = incident.map(|at| at.cause.clone()).filter(|cause| !cause.is_empty());
        block([what.into(), place.into(), since, cause.unwrap_or(reason).into(), next.into()])
    };
    // ORDER: caveats come first, because a recovery may discard what they are about.
    let mut blocks: Vec<_> = state.caveats.iter().map(|at| caveat(state, at, now)).collect();
    blocks.extend(coordinator_disk(state, diagnostics).map(describe));
    blocks.extend(findings(state).into_iter().map(describe));
    for Problem { what, url, since, reason, next } in
        ArchiveReport::of(diagnostics).iter().flat_map(archive::problems)
    {
        let since = moment(now.min(UNIX_EPOCH + Duration::from_micros(since.0)), now);
        blocks.push(block([what.into(), url.into(), since.into(), reason.into(), next.into()]));
    }
    let hosts = diagnostics.certificates.iter();
    let hosts = hosts.map(|(host, end)| (format!("host {host}"), Expiry::from(end.clone())));
    let own = own_expiry.map(|own| ("the directory of --tls".to_owned(), own));
    for (place, expiry) in hosts.chain(own).filter(|(_, expiry)| expiry.is_near(now)) {
        let since = moment((expiry.at - EXPIRY_WARNING).max(UNIX_EPOCH), now);
        let reason = "from that date on, new connections are refused".to_owned();
        let renewal = match expiry.party() {
            Some((kind, name)) => format!(
                "run `outrigger cert DIR --{kind} {name}`, and copy DIR/{kind}-{name} over the \
                 old files"
            ),
            None => {
                "create another authority with `outrigger cert NEWDIR`, and change to it".into()
            }
        };
        let next = format!("{renewal}; nothing needs a restart");
        blocks.push(block([expiry.to_string(), place, since, reason, next].map(Cell::from)));
    }
    let is_wrong = !blocks.is_empty();
    if is_wrong {
        page.rule().line("What to do, in this order").blocks("findings", blocks);
    }
    is_wrong
}

fn caveat(state: &ClusterState, caveat: &Caveat, now: SystemTime) -> Vec<Fact> {
    let (what, next) = match caveat.kind {
        CaveatKind::NotCompared => (
            "two logs were not compared",
            "`outrigger recover`; if its partner was restored from a disk snapshot, copy this \
             data first",
        ),
        CaveatKind::BelowFloor => {
            ("a replica lacks commits", "bring the host of the other replica back")
        }
        CaveatKind::HasLostCommits => (
            "acknowledged rows are not served",
            "move its data directory aside and keep it, then `outrigger recover -F`",
        ),
        CaveatKind::EpochConflict => (
            "two primaries have served",
            "move its data directory aside and keep it, then `outrigger recover -F`",
        ),
        CaveatKind::AheadOfCatalog => (
            "this coordinator is out of date",
            "start the host of the newer coordinator; if it is lost, stop this one, then \
             `outrigger rebuild-catalog --force`",
        ),
    };
    let instance = state.instances.iter().find(|at| at.dbid == caveat.dbid);
    let place =
        instance.map(|at| format!("{}, {}", at.label(), at.row.data_dir)).unwrap_or_default();
    let since = moment(now.min(UNIX_EPOCH + Duration::from_micros(caveat.since_micros)), now);
    block([what.into(), place.into(), since.into(), caveat.text.as_str().into(), next.into()])
}

fn block(cells: [Cell; 5]) -> Vec<Fact> {
    let labels = [
        ("What", "what"),
        ("Where", "where"),
        ("Since", "since"),
        ("Why", "why"),
        ("Next", "next"),
    ];
    labels.into_iter().zip(cells).collect()
}

/// Formats a time as the logs do, with its age.
fn moment(at: SystemTime, now: SystemTime) -> String {
    let age = rough_duration(now.duration_since(at).unwrap_or_default().as_secs());
    format!("{} ({age} ago)", format_rfc3339_seconds(at))
}

fn host_advice(state: &ClusterState, host: &str) -> String {
    let replicas = pairs(state).into_iter().flat_map(|pair| pair.replicas);
    let left = replicas.filter(|it| it.host() == host && !it.is_being_removed());
    let next = match left.map(|it| it.shard).max() {
        None => format!("remove-host {host}"),
        Some(CATALOG) => "remove-standby".to_owned(),
        Some(_) => "recover -p NEWHOST --cluster FILE.toml".to_owned(),
    };
    format!("on {host}: `systemctl start outrigger-agent`; if the host is lost: `outrigger {next}`")
}

fn findings(state: &ClusterState) -> Vec<Finding> {
    let hosts = state.hosts.iter().filter(|at| !at.agent_connected).map(|at| Finding {
        subject: Subject::Host(at.host.name.clone()),
        what: "an agent does not answer".to_owned(),
        place: format!("host {} ({})", at.host.name, at.host.agent_addresses.join(", ")),
        reason: "the agent has exited, or its host is down or cut off".to_owned(),
        next: host_advice(state, &at.host.name),
    });
    let mut found: Vec<_> = hosts.collect();
    found.extend(state.hosts.iter().filter_map(|at| {
        Some(Finding {
            subject: Subject::Host(at.host.name.clone()),
            what: "an agent refuses this coordinator".to_owned(),
            place: format!("host {} ({})", at.host.name, at.host.agent_addresses.join(", ")),
            reason: at.refusal.clone()?,
            next: "if a newer coordinator exists, use that one; otherwise move agent-0 and \
                   agent-1 out of the agent's directory, and `systemctl reload outrigger-agent`"
                .to_owned(),
        })
    }));
    let votes = state.votes.iter().filter(|vote| vote.status != VoteStatus::Voting);
    found.extend(votes.map(|vote| Finding {
        subject: Subject::Vote(vote.host.clone()),
        what: state.vote_count().to_string(),
        place: format!("host {}", vote.host),
        reason: status_text(vote.status).to_owned(),
        next: match vote.status {
            VoteStatus::Lost => "it gets a new one; if not, its agent's log says why".to_owned(),
            _ => format!(
                "start its agent; if the host is lost, a new host gets the vote; without one: \
                 `outrigger votes --take {}`",
                vote.host
            ),
        },
    }));
    if let Some(cluster) = cluster(state) {
        found.push(cluster);
        return found;
    }
    let data = data_pairs(state);
    found.extend(data.iter().filter_map(shard));
    for replica in pairs(state).iter().flat_map(|pair| &pair.replicas) {
        found.extend(instance(state, replica).into_iter().chain(network(replica)));
    }
    found.extend(data.iter().filter_map(roles));
    found
}

fn coordinator_disk(state: &ClusterState, diagnostics: &Diagnostics) -> Option<Finding> {
    diagnostics.incident(&Subject::CoordinatorDisk)?;
    let catalog = pairs(state).into_iter().find(|pair| pair.shard == CATALOG)?;
    let coordinator = catalog.primary()?;
    let standby = catalog.mirrors().find(|it| it.in_sync()).and_then(|it| it.instance);
    let way_out = standby.and_then(|it| it.row.addresses.first()).map(|address| {
        format!("; if that takes long: `outrigger activate-standby --standby {address}`")
    });
    Some(Finding {
        subject: Subject::CoordinatorDisk,
        what: "the coordinator's disk accepts no writes, so failovers wait".to_owned(),
        place: format!("{}, {}", coordinator.label(), coordinator.data_dir()),
        reason: String::new(),
        next: format!("check the disk and its free space{}", way_out.unwrap_or_default()),
    })
}

fn cluster(state: &ClusterState) -> Option<Finding> {
    let (reason, next) = match &state.run_state {
        ClusterRunState::Creating if !state.instances.is_empty() => {
            ("its creation is not complete", "`outrigger init FILE.toml`")
        }
        ClusterRunState::Stopped => ("an administrator stopped it", "`outrigger start`"),
        ClusterRunState::ShutDown { reason } => (reason.as_str(), "`outrigger start`"),
        _ => return None,
    };
    let [what, place, reason, next] =
        ["the cluster is down", "all hosts", reason, next].map(str::to_owned);
    Some(Finding { subject: Subject::Cluster, what, place, reason, next })
}

fn shard(pair: &Pair<'_>) -> Option<Finding> {
    let shard = pair.shard;
    let (what, next) = if pair.is_double_fault() {
        let last = format!("`outrigger promote --content {shard} --accept-data-loss`");
        (
            "serves no requests",
            format!("`outrigger recover`; only if no in-sync replica will return: {last}"),
        )
    } else if pair.is_below_min_in_sync() {
        let next = "`outrigger recover`, with -F if a replica has lost its files; to go on with \
                    one disk: `outrigger config --set min_in_sync=1`";
        ("takes no writes", next.to_owned())
    } else {
        let next = format!("{WAIT}; if it lasts, check the votes and the coordinator's disk");
        pair.is_changing().then_some(("has a change in progress", next))?
    };
    Some(Finding {
        subject: Subject::Shard(shard),
        what: format!("content {shard} {what}"),
        place: pair.replicas.iter().map(ReplicaEntry::label).collect::<Vec<_>>().join(", "),
        reason: pair.note().to_owned(),
        next,
    })
}

fn instance(state: &ClusterState, replica: &ReplicaEntry<'_>) -> Option<Finding> {
    let is_standby = replica.shard == CATALOG;
    if replica.is_being_removed() || is_standby && replica.is_primary() {
        return None;
    }
    let (host, content) = (replica.host(), replica.shard);
    let has_agent = state.hosts.iter().any(|at| at.host.name == host && at.agent_connected);
    let (what, next) = if is_down(replica) {
        let first = match replica.process() {
            _ if !has_agent => format!("start the agent of {host}, then "),
            Some(ProcessState::Exited { .. }) => format!("remove the cause on {host}, then "),
            _ => String::new(),
        };
        let replace = "`outrigger remove-standby`, then `outrigger init-standby --host HOST`";
        let next = match (is_standby, replica.process()) {
            (true, Some(ProcessState::Running { .. })) => {
                format!("`outrigger recover`; if it stays out: {replace}")
            }
            (true, _) => format!("{first}`outrigger start`; or {replace}"),
            (false, _) => format!("{first}`outrigger recover`"),
        };
        let runs = matches!(replica.process(), Some(ProcessState::Running { .. }))
            && replica.condition() != InstanceCondition::Dead;
        match (runs, replica.in_sync() && !is_standby) {
            (true, true) => (
                "has no connection to the coordinator",
                format!("if it lasts, check that {host} reaches the coordinator's TCP port"),
            ),
            (true, false) => ("runs, but is left out", next),
            (false, _) => ("is down", next),
        }
    } else if !replica.in_sync() {
        ("is catching up", WAIT.to_owned())
    } else {
        let is_suspect = replica.condition() == InstanceCondition::Suspect;
        is_suspect.then(|| ("is late with its heartbeats", WAIT.to_owned()))?
    };
    let name = match (is_standby, replica.is_primary()) {
        (true, _) => "the standby coordinator".to_owned(),
        (false, true) => format!("the primary of content {content}"),
        (false, false) => format!("a replica of content {content}"),
    };
    Some(Finding {
        subject: Subject::Instance(replica.dbid()?),
        what: format!("{name} {what}"),
        place: format!("{}, {}", replica.label(), replica.data_dir()),
        reason: replica.symptom(),
        next,
    })
}

fn network(replica: &ReplicaEntry<'_>) -> Option<Finding> {
    let instance = replica.instance.filter(|at| !at.unreachable_addresses.is_empty())?;
    Some(Finding {
        subject: Subject::Network(instance.dbid),
        what: "an instance is reachable on some of its paths only".to_owned(),
        place: replica.label(),
        reason: format!("no answer from {}", instance.unreachable_addresses.join(", ")),
        next: format!("check that network, and open port {} for TCP and UDP", replica.port()),
    })
}

fn roles(pair: &Pair<'_>) -> Option<Finding> {
    let has_mirror = pair.mirrors().any(|mirror| !mirror.is_being_removed());
    let primary = pair.primary().filter(|_| has_mirror && pair.roles_are_switched())?;
    let first = if pair.is_synchronized() { "" } else { "when the pair is in sync: " };
    Some(Finding {
        subject: Subject::Roles(pair.shard),
        what: format!("the mirror of content {} acts as primary", pair.shard),
        place: primary.label(),
        reason: "see `outrigger catalog gp_configuration_history`".to_owned(),
        next: format!("{first}`outrigger recover -r`"),
    })
}
