//! Gathers the [`Evidence`] about a machine that lacks one of its recorded addresses.
//!
//! The agent first looks at its own addresses and routes. Then it asks two questions at once: does
//! another agent answer as this host at a missing address, and where do the other hosts think that
//! this host is? It gives no orders to anyone, because it may be a copy that talks to production.

use std::net::IpAddr;

use outrigger_net::internals::rpc::RpcClient;
use outrigger_node::Error;
use tokio::task::JoinSet;

use super::Machine;
use super::addresses::{agent_addresses_at, resolve, resolve_host, source_for};
use super::admission::{Evidence, PeerVerdict, RecordedAddresses};
use crate::catalog::tables::Host;
use crate::client::agent_rpc::AgentTarget;
use crate::client::machine_rpc::{
    MachineReport, MachineRequest, Neighbour, PROBE_TIMEOUT, ask_machine, find_neighbours,
};

impl Machine {
    /// Finds out why the machine lacks a recorded address. Returns `None` if it has them all, or
    /// if the agent has no catalog backup that lists its host.
    pub(crate) async fn examine(self) -> Option<Evidence> {
        let host = self.host_in(&self.catalog)?;
        let recorded = self.recorded_addresses();
        if recorded.missing.is_empty() {
            return None;
        }

        let in_catalog = resolve_host(host);
        let local_in_catalog: Vec<_> =
            in_catalog.iter().copied().filter(|ip| self.local.contains(*ip)).collect();
        let mut evidence = Evidence {
            original: self.record.original.clone(),
            has_catalog_address: !local_in_catalog.is_empty(),
            is_expected_elsewhere: recorded.missing.iter().any(|ip| in_catalog.contains(ip)),
            only_lacks_a_network: self.only_lacks_a_network(&recorded),
            peer_verdicts: Vec::new(),
        };

        // No answer could admit a known copy, or a machine that has none of the host's addresses.
        let has_no_address = !evidence.has_catalog_address && recorded.kept.is_empty();
        if evidence.original.is_some() || has_no_address {
            return Some(evidence);
        }

        let sources = evidence.is_expected_elsewhere.then_some(local_in_catalog.as_slice());
        (evidence.original, evidence.peer_verdicts) = tokio::join!(
            self.find_original(host, &recorded.missing),
            self.ask_peers(host, sources)
        );
        Some(evidence)
    }

    /// See [`Evidence::only_lacks_a_network`].
    fn only_lacks_a_network(&self, recorded: &RecordedAddresses) -> bool {
        // The default route may lead anywhere, but the machine already had it when it took part.
        let mut sources = recorded.missing.iter().filter_map(|ip| source_for(*ip));
        !recorded.kept.is_empty()
            && sources.all(|source| {
                recorded.kept.contains(&source) || self.record.default_sources.contains(&source)
            })
    }

    /// Returns the address at which another agent answers as this host, if one does.
    async fn find_original(&self, host: &Host, missing: &[IpAddr]) -> Option<String> {
        let client = self.cluster_client();
        let mut requests = JoinSet::new();
        for address in agent_addresses_at(host, missing) {
            let agent = AgentTarget::of_host(&client, &host.name, std::slice::from_ref(&address));
            let own_incarnation = self.incarnation;
            requests.spawn(async move {
                // The address may be forwarded to this very agent, which is then not a copy.
                let report = describe(agent, None).await.ok()?;
                (report.incarnation? != own_incarnation).then_some(address)
            });
        }
        requests.join_all().await.into_iter().flatten().min()
    }

    /// Asks every other host where the addresses of `host` lead.
    ///
    /// With `sources`, a peer is contacted only from one of those addresses, and must know them all
    /// as this host's. Its answer then proves that they lead to this machine.
    async fn ask_peers(&self, host: &Host, sources: Option<&[IpAddr]>) -> Vec<PeerVerdict> {
        let client = self.cluster_client();
        let mut requests = JoinSet::new();
        for peer in self.catalog.hosts.values().filter(|peer| peer.name != host.name) {
            let addresses = match sources {
                Some(sources) => agent_addresses_reached_from(peer, sources),
                None => peer.agent_addresses.clone(),
            };
            let agent = AgentTarget::of_host(&client, &peer.name, &addresses);
            requests.spawn(describe(agent, Some(host.name.clone())));
        }

        let answers = requests.join_all().await;
        let sources = sources.unwrap_or_default();
        answers.into_iter().map(|answer| self.verdict(answer, sources)).collect()
    }

    fn verdict(&self, answer: Result<MachineReport, Error>, sources: &[IpAddr]) -> PeerVerdict {
        let Ok(report) = answer else { return PeerVerdict::Silent };

        if report.is_copy {
            PeerVerdict::Copy
        } else if self.leads_here(&report.resolved, sources) {
            PeerVerdict::Confirms { is_quarantined: report.quarantine_reason.is_some() }
        } else if report.resolved.is_empty() {
            // A peer that cannot resolve this host's name has no opinion.
            PeerVerdict::Silent
        } else {
            PeerVerdict::Denies
        }
    }

    /// Returns whether the addresses that a peer has for this host are those of this machine.
    fn leads_here(&self, resolved: &[IpAddr], sources: &[IpAddr]) -> bool {
        let knows_sources = sources.iter().all(|ip| ip.is_loopback() || resolved.contains(ip));
        resolved.iter().any(|ip| self.local.contains(*ip)) && knows_sources
    }

    /// Returns the agents that answer at this host's recorded addresses, or at the address of any
    /// agent in the catalog.
    pub(crate) async fn neighbours(self) -> Vec<Neighbour> {
        let recorded: Vec<_> = self.record.addresses.iter().copied().collect();
        let own = self.host_in(&self.catalog).map(|host| agent_addresses_at(host, &recorded));

        let mut addresses = own.unwrap_or_default();
        addresses.extend(self.catalog.hosts.values().flat_map(|host| host.agent_addresses.clone()));
        find_neighbours(&self.cluster_client(), addresses).await
    }

    fn cluster_client(&self) -> RpcClient {
        self.client.for_cluster(self.cluster)
    }
}

/// Asks an agent about its machine, and how that machine resolves the addresses of a host.
async fn describe(agent: AgentTarget, host: Option<String>) -> Result<MachineReport, Error> {
    ask_machine(&agent, &MachineRequest::Describe { resolve: host }, PROBE_TIMEOUT).await
}

/// Returns the addresses of a peer's agent that this machine would contact from one of `sources`.
fn agent_addresses_reached_from(peer: &Host, sources: &[IpAddr]) -> Vec<String> {
    let resolved = peer.agent_addresses.iter().flat_map(|address| resolve(address));
    let usable = resolved.filter(|address| is_reached_from(address.ip(), sources));
    usable.map(|address| address.to_string()).collect()
}

fn is_reached_from(ip: IpAddr, sources: &[IpAddr]) -> bool {
    ip.is_loopback() || source_for(ip).is_some_and(|source| sources.contains(&source))
}
