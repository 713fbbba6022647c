//! The machine of an agent: the IP addresses at which it has served, and whether it still has them.
//!
//! An agent that starts without them is quarantined from its cluster until [`super::admission`]
//! admits it, or an administrator says that the cluster has moved. Meanwhile it answers questions,
//! but starts no process and does not vote.

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, UdpSocket};
use std::path::{Path, PathBuf};

use bytes::Bytes;
use outrigger_net::internals::rpc::RpcClient;
use outrigger_net::internals::{Resolver, join_address, split_address};
use outrigger_node::Error;
use outrigger_node::internals::replica_error;
use outrigger_replica::Replica;
use outrigger_wal::ClusterId;
use serde::{Deserialize, Serialize};
use tokio::task::JoinSet;

use super::admission::{Evidence, PeerVerdict, is_in_lost_network, quarantine_reason};
use crate::agent::AgentState;
use crate::archive::InstanceArchive;
use crate::catalog::CatalogState;
use crate::catalog::addresses::addresses_in_use;
use crate::catalog::tables::{DesiredState, Host};
use crate::client::agent_rpc::AgentTarget;
use crate::client::machine_rpc::{
    AgentIncarnation, MachineReport, MachineRequest, Neighbour, PROBE_TIMEOUT, ask_machine,
    find_neighbours,
};
use crate::daemon::known_addresses;
use crate::small_file::{load, save};

pub(super) const FILE_NAME: &str = "machine";
/// Addresses that are reserved for documentation, so that only a default route leads to them.
const ELSEWHERE: [IpAddr; 2] = [
    IpAddr::V4(Ipv4Addr::new(192, 0, 2, 1)),
    IpAddr::V6(Ipv6Addr::new(0x2001, 0xdb8, 0, 0, 0, 0, 0, 1)),
];

/// The contents of [`FILE_NAME`].
#[derive(Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub(crate) struct Record {
    /// The addresses of this host that the machine had when it last took part.
    addresses: BTreeSet<IpAddr>,
    /// The addresses from which it took its default routes then, as in a management network.
    default_sources: BTreeSet<IpAddr>,
    /// The addresses that its processes must not contact until it has all of its own again.
    withheld: BTreeSet<String>,
    /// Where another machine has answered as this host. This outlasts that machine's silence.
    original: Option<String>,
}

/// Returns the rows of an agent's backup, which are empty until a coordinator has sent one.
fn backed_up_rows(dir: &Path, state: &AgentState) -> Result<CatalogState, Error> {
    let Some(stored) = &state.catalog_backup else { return Ok(CatalogState::default()) };
    let backup = stored.decode().map_err(|error| {
        let cause = format!("the backup of the catalog cannot be read: {error}");
        Error::path(dir, cause, "install the coordinator's release on this host")
    })?;
    Ok(backup.rows)
}

#[derive(Clone)]
pub(super) struct Machine {
    client: RpcClient,
    dir: PathBuf,
    /// The IP addresses on which the agent listens.
    listen: Vec<IpAddr>,
    incarnation: AgentIncarnation,
    recorded: Record,
    quarantine_reason: Option<String>,
    cluster: ClusterId,
    host: String,
    /// The agent's catalog backup, and its rows.
    backup: Option<Bytes>,
    rows: CatalogState,
}

impl Machine {
    pub(super) fn open(
        dir: &Path,
        listen: &[String],
        state: &AgentState,
        client: RpcClient,
    ) -> Result<Self, Error> {
        let listen = listen.iter().flat_map(|address| Resolver::system().resolve_blocking(address));
        let backup = state.backup_body().cloned();
        Ok(Self {
            client,
            dir: dir.to_owned(),
            listen: listen.flatten().map(|address| address.ip()).collect(),
            incarnation: AgentIncarnation(outrigger_node::internals::random()?),
            recorded: load(&dir.join(FILE_NAME))?.unwrap_or_default(),
            quarantine_reason: None,
            cluster: state.cluster(),
            host: state.host.clone(),
            rows: backed_up_rows(dir, state)?,
            backup,
        })
    }

    /// Returns why the machine is quarantined as a possible copy, if it is.
    pub(super) fn quarantine_reason(&self) -> Option<&str> {
        self.quarantine_reason.as_deref()
    }

    /// Takes the result of [`Self::examine`].
    pub(super) fn judge(&mut self, evidence: Option<&Evidence>) {
        let original = evidence.and_then(|evidence| evidence.original.clone());
        let cause = evidence.and_then(quarantine_reason);
        let is_unproven =
            cause.is_none() && evidence.is_some_and(|evidence| evidence.only_lacks_a_network);

        let saved = self.set_record(Record { original, ..self.recorded.clone() });
        let saved = saved.and_then(|()| {
            if is_unproven && !self.is_network_back() {
                self.withhold_lost_network()
            } else {
                self.release_returned_network()
            }
        });
        if let Err(error) = saved {
            tracing::warn!(%error, "what is known of this machine is not saved; check the disk");
        }
        self.set_quarantine(cause);
    }

    /// Returns whether addresses are withheld although every recorded address is back.
    fn is_network_back(&self) -> bool {
        let (_, missing) = self.kept_and_missing();
        missing.is_empty() && !self.recorded.withheld.is_empty()
    }

    /// Ends [`Self::withhold_lost_network`] if the recorded addresses are back.
    fn release_returned_network(&mut self) -> Result<(), Error> {
        if !self.is_network_back() {
            return Ok(());
        }

        known_addresses::retire(&self.dir, BTreeSet::new(), &self.recorded.withheld)?;
        self.set_record(Record { withheld: BTreeSet::new(), ..self.recorded.clone() })
    }

    /// Keeps the processes of a machine that lacks a network away from it, because a copy looks the
    /// same until it gets a new address there.
    fn withhold_lost_network(&mut self) -> Result<(), Error> {
        let (kept, missing) = self.kept_and_missing();
        let is_lost = |address: &String| {
            let resolved = Resolver::system().last_known(address).unwrap_or_default();
            !resolved.is_empty()
                && resolved.iter().all(|socket| is_in_lost_network(socket.ip(), &kept, &missing))
        };

        let mut withheld = self.recorded.withheld.clone();
        withheld.extend(addresses_in_use(&self.rows).into_iter().filter(is_lost));

        // ORDER: the record comes first, or a crash could leave the addresses retired for good.
        self.set_record(Record { withheld: withheld.clone(), ..self.recorded.clone() })?;
        known_addresses::retire(&self.dir, withheld, &BTreeSet::new())
    }

    /// Returns the recorded addresses that the machine has, and those that it lacks.
    fn kept_and_missing(&self) -> (Vec<IpAddr>, Vec<IpAddr>) {
        self.recorded.addresses.iter().partition(|ip| self.has(**ip))
    }

    fn set_record(&mut self, record: Record) -> Result<(), Error> {
        if record != self.recorded {
            save(&self.dir.join(FILE_NAME), &record)?;
            self.recorded = record;
        }
        Ok(())
    }

    fn set_quarantine(&mut self, cause: Option<String>) {
        let recorded: Vec<_> = self.recorded.addresses.iter().map(IpAddr::to_string).collect();
        let reason = cause.map(|cause| {
            format!(
                "this machine is quarantined from the cluster: host {} was at {}, and {cause}. \
                 If it is a copy, use `outrigger start --cluster COPY.toml --new-id`; if the host \
                 has moved, use `--readdress` instead",
                self.host,
                recorded.join(", ")
            )
        });

        match &reason {
            _ if reason == self.quarantine_reason => {}
            Some(reason) => tracing::error!("{reason}"),
            None => tracing::info!("this machine takes part in the cluster"),
        }
        self.quarantine_reason = reason;
    }

    /// Looks into why the machine lacks a recorded address; `None` if it has them all. It asks
    /// other agents, but gives them no orders.
    pub(super) async fn examine(self) -> Option<Evidence> {
        let host = self.rows.hosts.get(&self.host)?;
        let (kept, missing) = self.kept_and_missing();
        if missing.is_empty() {
            return None;
        }

        let in_catalog = resolve(host);
        let claimed: Vec<_> = in_catalog.iter().copied().filter(|ip| self.has(*ip)).collect();
        let is_new =
            |source| !kept.contains(&source) && !self.recorded.default_sources.contains(&source);
        let has_new_route = |ip: &IpAddr| source_for(*ip).is_some_and(is_new);
        let mut evidence = Evidence {
            original: self.recorded.original.clone(),
            has_catalog_address: !claimed.is_empty(),
            is_expected_elsewhere: missing.iter().any(|ip| in_catalog.contains(ip)),
            only_lacks_a_network: !kept.is_empty() && !missing.iter().any(has_new_route),
            peer_verdicts: Vec::new(),
        };

        if evidence.original.is_none() && (evidence.has_catalog_address || !kept.is_empty()) {
            let sources = evidence.is_expected_elsewhere.then_some(claimed.as_slice());
            (evidence.original, evidence.peer_verdicts) =
                tokio::join!(self.find_original(host, &missing), self.ask_peer_verdicts(sources));
        }
        Some(evidence)
    }

    async fn find_original(&self, host: &Host, ips: &[IpAddr]) -> Option<String> {
        let cluster = self.client.for_cluster(self.cluster);
        let probe = |address: String| {
            let agent = AgentTarget::of_host(&cluster, &self.host, std::slice::from_ref(&address));
            let own = self.incarnation;
            async move {
                let request = MachineRequest::Describe { resolve: None };
                let report = ask_machine(&agent, &request, PROBE_TIMEOUT).await.ok()?;
                (report.incarnation? != own).then_some(address)
            }
        };

        let requests: JoinSet<_> = agent_addresses_at(host, ips).into_iter().map(probe).collect();
        requests.join_all().await.into_iter().flatten().min()
    }

    /// Asks the other hosts about this one. With `sources`, they are asked only where this machine
    /// reaches them from one of those addresses, and have to know them all as this host's.
    async fn ask_peer_verdicts(&self, sources: Option<&[IpAddr]>) -> Vec<PeerVerdict> {
        let cluster = self.client.for_cluster(self.cluster);
        let ask = |other: &Host| {
            let mut addresses = other.agent_addresses.clone();
            if let Some(sources) = sources {
                let resolved =
                    addresses.iter().flat_map(|address| Resolver::system().last_known(address));
                let is_usable = |address: &SocketAddr| {
                    address.ip().is_loopback()
                        || source_for(address.ip()).is_some_and(|source| sources.contains(&source))
                };
                addresses = resolved
                    .flatten()
                    .filter(is_usable)
                    .map(|address| address.to_string())
                    .collect();
            }

            let agent = AgentTarget::of_host(&cluster, &other.name, &addresses);
            let request = MachineRequest::Describe { resolve: Some(self.host.clone()) };
            async move { ask_machine(&agent, &request, PROBE_TIMEOUT).await }
        };

        let others = self.rows.hosts.values().filter(|other| other.name != self.host);
        let requests: JoinSet<_> = others.map(ask).collect();
        let leads_here = |resolved: &[IpAddr]| {
            let sources = sources.unwrap_or_default();
            let knows_sources = sources.iter().all(|ip| ip.is_loopback() || resolved.contains(ip));
            resolved.iter().any(|ip| self.has(*ip)) && knows_sources
        };

        let verdict = |answer: Result<MachineReport, Error>| match answer {
            Ok(report) if report.is_copy => PeerVerdict::Copy,
            Ok(report) if leads_here(&report.resolved) => {
                PeerVerdict::Confirms { is_quarantined: report.quarantine_reason.is_some() }
            }
            Ok(report) if !report.resolved.is_empty() => PeerVerdict::Denies,
            _ => PeerVerdict::Silent,
        };
        requests.join_all().await.into_iter().map(verdict).collect()
    }

    /// Returns the agents that answer wherever this one has known an agent.
    pub(super) async fn neighbours(self) -> Vec<Neighbour> {
        let recorded: Vec<_> = self.recorded.addresses.iter().copied().collect();
        let own = self.rows.hosts.get(&self.host).map(|host| agent_addresses_at(host, &recorded));
        let mut addresses = own.unwrap_or_default();
        addresses.extend(self.rows.hosts.values().flat_map(|host| host.agent_addresses.clone()));
        find_neighbours(&self.client.for_cluster(self.cluster), addresses).await
    }

    pub(super) fn report(&self, resolved_host: Option<&str>) -> MachineReport {
        let host = resolved_host.and_then(|name| self.rows.hosts.get(name));
        let is_claimed = self.cluster != ClusterId::default();
        MachineReport {
            incarnation: is_claimed.then_some(self.incarnation),
            quarantine_reason: self.quarantine_reason.clone(),
            is_copy: self.recorded.original.is_some(),
            resolved: host.map(resolve).unwrap_or_default().into_iter().collect(),
            neighbours: Vec::new(),
        }
    }

    /// Follows the agent's state, and records the addresses of a machine that takes part.
    pub(super) fn update(&mut self, state: &AgentState) {
        self.cluster = state.cluster();
        self.host.clone_from(&state.host);
        let saved = self.follow_backup(state).and_then(|()| self.record());
        if let Err(error) = saved.and_then(|()| self.release_returned_network()) {
            tracing::warn!(%error, "the addresses of this machine are not saved; check the disk");
        }
    }

    fn follow_backup(&mut self, state: &AgentState) -> Result<(), Error> {
        if state.backup_body() == self.backup.as_ref() {
            return Ok(());
        }

        let rows = backed_up_rows(&self.dir, state)?;
        let old = addresses_in_use(&self.rows);
        let new = addresses_in_use(&rows);
        let place = |rows: &CatalogState| {
            let host = rows.hosts.get(&self.host)?;
            Some((host.addresses.clone(), host.agent_addresses.clone()))
        };

        if self.quarantine_reason.is_some() && place(&rows) != place(&self.rows) {
            // This agent was down during the move, and the coordinator has found it here.
            self.relocate(old, &new)?;
        } else {
            // A host that is added may get an address that the cluster once had.
            known_addresses::retire(&self.dir, BTreeSet::new(), &(&new - &old))?;
        }

        self.backup = state.backup_body().cloned();
        self.rows = rows;
        Ok(())
    }

    fn record(&mut self) -> Result<(), Error> {
        if self.quarantine_reason.is_some() {
            return Ok(());
        }
        let mut ips = self.rows.hosts.get(&self.host).map(resolve).unwrap_or_default();

        // Every machine has the loopback address to which Debian maps its own name.
        if ips.iter().any(|ip| !ip.is_loopback()) {
            ips.retain(|ip| !ip.is_loopback());
        }

        ips.retain(|ip| self.recorded.addresses.contains(ip) || self.has(*ip));
        if ips.is_empty() {
            return Ok(());
        }

        let mut record = Record { addresses: ips, original: None, ..self.recorded.clone() };
        if record.addresses.iter().all(|ip| self.has(*ip)) {
            record.default_sources = ELSEWHERE.into_iter().filter_map(source_for).collect();
        }
        self.set_record(record)
    }

    /// Lets the machine take part, in a cluster that has moved from `old` to `new` addresses.
    pub(super) fn relocate(
        &mut self,
        mut old: BTreeSet<String>,
        new: &BTreeSet<String>,
    ) -> Result<(), Error> {
        old.extend(addresses_in_use(&self.rows));
        // ORDER: the old addresses are out of reach before any process can start.
        known_addresses::retire(&self.dir, old, new)?;
        self.set_record(Record::default())?;
        self.set_quarantine(None);
        Ok(())
    }

    /// Assigns the data directories of a copy to another cluster, which has no archive.
    pub(super) fn rename_data(&self, state: &AgentState, cluster: ClusterId) -> Result<(), Error> {
        if self.quarantine_reason.is_none() {
            let text = "this machine has its recorded addresses, so it is not a copy".to_owned();
            return Err(Error::refused(text));
        }

        for spec in state.specs.values().filter(|spec| spec.desired_state != DesiredState::Removed)
        {
            let dir = Path::new(&spec.data_dir);
            // An incomplete replica keeps the old id, and so cannot start in the new cluster.
            if !Replica::read_identity(dir).is_ok_and(|found| found.instance == spec.instance) {
                continue;
            }

            Replica::set_cluster(dir, cluster).map_err(|error| replica_error(dir, error))?;
            if spec.shard.0 < 0 {
                save(&crate::daemon::coordinator::copied_from_path(dir), &state.cluster())?;
            } else {
                InstanceArchive::forget_settings(dir)?;
            }
        }

        Ok(())
    }

    /// Returns whether this machine has an address.
    fn has(&self, ip: IpAddr) -> bool {
        if ip.is_loopback() {
            // Hosts on loopback addresses share a machine, and each has what its agent listens on.
            return self.listen.iter().any(|own| *own == ip || own.is_unspecified());
        }
        // With `ip_nonlocal_bind`, any address can be bound, but only an own one gets a route.
        UdpSocket::bind((ip, 0)).and_then(|socket| socket.connect(socket.local_addr()?)).is_ok()
    }
}

/// Returns the address from which this machine would reach `ip`, if it has a route. Nothing is
/// sent.
fn source_for(ip: IpAddr) -> Option<IpAddr> {
    let any: IpAddr =
        if ip.is_ipv4() { Ipv4Addr::UNSPECIFIED.into() } else { Ipv6Addr::UNSPECIFIED.into() };
    let socket = UdpSocket::bind((any, 0)).ok()?;
    socket.connect((ip, 1)).ok()?;
    Some(socket.local_addr().ok()?.ip())
}

/// Returns what the addresses of a host mean here. It waits for no look-up.
fn resolve(host: &Host) -> BTreeSet<IpAddr> {
    let instances = host.addresses.iter().map(|name| join_address(name, 0));
    let addresses = instances.chain(host.agent_addresses.iter().cloned());
    addresses
        .flat_map(|address| Resolver::system().last_known(&address))
        .flatten()
        .map(|address| address.ip())
        .collect()
}

/// Returns where the agent of a host would listen if the host had these IP addresses.
fn agent_addresses_at(host: &Host, ips: &[IpAddr]) -> BTreeSet<String> {
    let ports = host.agent_addresses.iter().filter_map(|address| Some(split_address(address)?.1));
    ports
        .flat_map(|port| ips.iter().map(move |ip| SocketAddr::new(*ip, port).to_string()))
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_machine_remembers_its_original_until_an_administrator_lets_it_in() {
        let dir = tempfile::tempdir().unwrap();
        let open = || {
            Machine::open(dir.path(), &[], &AgentState::default(), RpcClient::new(None)).unwrap()
        };
        let original = Some("10.0.0.1:7070".to_owned());
        open().judge(Some(&Evidence { original, ..Evidence::default() }));
        assert!(open().report(None).is_copy);

        open().relocate(BTreeSet::new(), &BTreeSet::new()).unwrap();
        assert!(!open().report(None).is_copy);
    }
}
