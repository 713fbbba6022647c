//! Keeps a copy of a host, such as a clone of its virtual machine, out of the cluster.
//!
//! A copy has the same files as its original, so only their IP addresses tell the two apart:
//!
//! 1. While a machine takes part in the cluster, its agent records the host's addresses in a file.
//! 2. If one of them is missing when the agent starts, [`examination`] gathers evidence.
//! 3. From that evidence, [`admission`] decides whether the machine may take part.
//! 4. If it may not, it is *quarantined*: the agent answers questions, but starts no process and
//!    does not vote. This lasts until a later examination admits the machine, or an administrator
//!    declares that the cluster has moved.
//!
//! [`Machine`] also keeps the host's processes away from addresses where they might meet the
//! original: those that the cluster has left, and those in a network that the machine has lost.

mod addresses;
mod admission;
mod examination;

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::path::{Path, PathBuf};

use bytes::Bytes;
use outrigger_net::internals::rpc::RpcClient;
use outrigger_node::Error;
use outrigger_wal::ClusterId;
use serde::{Deserialize, Serialize};

use self::addresses::{LocalAddresses, default_sources, resolve, resolve_host};
use self::admission::{Admission, QuarantineCause, RecordedAddresses};
use crate::agent::AgentState;
use crate::catalog::CatalogState;
use crate::catalog::addresses::addresses_in_use;
use crate::catalog::tables::Host;
use crate::client::machine_rpc::{AgentIncarnation, MachineReport};
use crate::daemon::known_addresses;
use crate::small_file::{load, save};

pub(super) use self::admission::Evidence;

pub(super) const FILE_NAME: &str = "machine";

/// The contents of [`FILE_NAME`].
#[derive(Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub(crate) struct Record {
    /// The addresses of this host that the machine had when it last took part.
    addresses: BTreeSet<IpAddr>,
    /// The source addresses of its default routes at that time, as in a management network.
    default_sources: BTreeSet<IpAddr>,
    /// The addresses that its processes must not contact until it has all of its own again.
    withheld: BTreeSet<String>,
    /// Where another machine has answered as this host. It stays if that machine falls silent.
    original: Option<String>,
}

/// What an agent knows about its machine. An examination runs on a clone of this value, so that the
/// agent can answer requests meanwhile.
#[derive(Clone)]
pub(super) struct Machine {
    client: RpcClient,
    dir: PathBuf,
    local: LocalAddresses,
    incarnation: AgentIncarnation,
    record: Record,
    quarantine_reason: Option<String>,
    cluster: ClusterId,
    /// `None` until the agent is claimed.
    host: Option<String>,
    /// The agent's encoded catalog backup, which shows whether `catalog` is up to date.
    backup: Option<Bytes>,
    catalog: CatalogState,
}

impl Machine {
    pub(super) fn open(
        dir: &Path,
        listen: &[String],
        state: &AgentState,
        client: RpcClient,
    ) -> Result<Self, Error> {
        Ok(Self {
            client,
            dir: dir.to_owned(),
            local: LocalAddresses::new(listen),
            incarnation: AgentIncarnation(outrigger_node::internals::random()?),
            record: load(&dir.join(FILE_NAME))?.unwrap_or_default(),
            quarantine_reason: None,
            cluster: state.cluster(),
            host: state.host.clone(),
            backup: state.backup_body().cloned(),
            catalog: backed_up_catalog(dir, state)?,
        })
    }

    pub(super) const fn is_quarantined(&self) -> bool {
        self.quarantine_reason.is_some()
    }

    /// Returns the message for administrators if the machine is quarantined.
    pub(super) fn quarantine_reason(&self) -> Option<&str> {
        self.quarantine_reason.as_deref()
    }

    /// Describes the machine to another agent or to an administrator. The report says how this
    /// machine resolves the addresses of `host_to_resolve`.
    pub(super) fn report(&self, host_to_resolve: Option<&str>) -> MachineReport {
        let host = host_to_resolve.and_then(|name| self.catalog.hosts.get(name));
        let is_claimed = self.cluster != ClusterId::default();
        MachineReport {
            incarnation: is_claimed.then_some(self.incarnation),
            quarantine_reason: self.quarantine_reason.clone(),
            is_copy: self.record.original.is_some(),
            resolved: host.into_iter().flat_map(resolve_host).collect(),
            neighbours: Vec::new(),
        }
    }

    /// Acts on the result of [`Self::examine`].
    pub(super) fn admit_or_quarantine(&mut self, evidence: Option<&Evidence>) {
        let admission = evidence.map_or(Admission::Admit, admission::decide);
        let original = evidence.and_then(|evidence| evidence.original.clone());
        if let Err(error) = self.save_admission(&admission, original) {
            tracing::warn!(%error, "cannot save whether this machine is a copy; check the disk");
        }

        match admission {
            Admission::Admit | Admission::AdmitWithoutLostNetwork => self.end_quarantine(),
            Admission::Quarantine(cause) => self.quarantine(&cause),
        }
    }

    fn save_admission(
        &mut self,
        admission: &Admission,
        original: Option<String>,
    ) -> Result<(), Error> {
        self.set_record(Record { original, ..self.record.clone() })?;

        // The network may have returned during the examination.
        if *admission == Admission::AdmitWithoutLostNetwork && !self.is_network_back() {
            self.withhold_lost_network()
        } else {
            self.release_returned_network()
        }
    }

    fn quarantine(&mut self, cause: &QuarantineCause) {
        let recorded: Vec<_> = self.record.addresses.iter().map(IpAddr::to_string).collect();
        let reason = format!(
            "this machine is quarantined from the cluster: host {} was at {}, and {cause}. \
             If it is a copy, use `outrigger start --cluster COPY.toml --new-id`; if the host \
             has moved, use `--readdress` instead",
            self.host.as_deref().unwrap_or_default(),
            recorded.join(", ")
        );

        // The machine is examined every second, so only a change is logged.
        if self.quarantine_reason.as_ref() != Some(&reason) {
            tracing::error!("{reason}");
            self.quarantine_reason = Some(reason);
        }
    }

    fn end_quarantine(&mut self) {
        if self.quarantine_reason.take().is_some() {
            tracing::info!("the quarantine has ended; this machine takes part in the cluster");
        }
    }

    /// Keeps the processes away from the network that the machine has lost. A copy looks the same
    /// as such a machine, and would reach its original as soon as it got a new address there.
    fn withhold_lost_network(&mut self) -> Result<(), Error> {
        let recorded = self.recorded_addresses();
        let in_use = addresses_in_use(&self.catalog).into_iter();
        let mut withheld = self.record.withheld.clone();
        withheld.extend(in_use.filter(|address| leads_only_into_lost_network(address, &recorded)));

        // ORDER: the record comes first, or a crash could leave the addresses retired for good.
        self.set_record(Record { withheld: withheld.clone(), ..self.record.clone() })?;
        known_addresses::retire(&self.dir, withheld, &BTreeSet::new())
    }

    /// Undoes [`Self::withhold_lost_network`] if the recorded addresses are back.
    fn release_returned_network(&mut self) -> Result<(), Error> {
        if !self.is_network_back() {
            return Ok(());
        }

        known_addresses::retire(&self.dir, BTreeSet::new(), &self.record.withheld)?;
        self.set_record(Record { withheld: BTreeSet::new(), ..self.record.clone() })
    }

    /// Returns whether addresses are still withheld although no recorded address is missing.
    fn is_network_back(&self) -> bool {
        self.recorded_addresses().missing.is_empty() && !self.record.withheld.is_empty()
    }

    /// Lets the machine take part in a cluster that has moved from `old` to `new` addresses.
    pub(super) fn relocate(
        &mut self,
        mut old: BTreeSet<String>,
        new: &BTreeSet<String>,
    ) -> Result<(), Error> {
        // ORDER: the old addresses are out of reach before any process can start.
        old.extend(addresses_in_use(&self.catalog));
        known_addresses::retire(&self.dir, old, new)?;

        self.set_record(Record::default())?;
        self.end_quarantine();
        Ok(())
    }

    /// Follows changes in the agent's state and in the machine's addresses. The agent calls this
    /// after each save, and once a second.
    pub(super) fn update(&mut self, state: &AgentState) {
        self.cluster = state.cluster();
        self.host.clone_from(&state.host);
        if let Err(error) = self.update_files(state) {
            tracing::warn!(%error, "cannot record the addresses of this machine; check the disk");
        }
    }

    fn update_files(&mut self, state: &AgentState) -> Result<(), Error> {
        self.follow_catalog(state)?;

        // A copy that recorded its own addresses would pass for the original at its next start.
        if !self.is_quarantined() {
            self.record_addresses()?;
        }
        self.release_returned_network()
    }

    /// Adopts the agent's catalog backup if it has changed.
    fn follow_catalog(&mut self, state: &AgentState) -> Result<(), Error> {
        if state.backup_body() == self.backup.as_ref() {
            return Ok(());
        }

        let catalog = backed_up_catalog(&self.dir, state)?;
        let old = addresses_in_use(&self.catalog);
        let new = addresses_in_use(&catalog);
        if self.is_quarantined() && self.has_moved_in(&catalog) {
            // This agent was down during the move, and the coordinator has found it here.
            self.relocate(old, &new)?;
        } else {
            // A host that is added may get an address that the cluster has retired.
            known_addresses::retire(&self.dir, BTreeSet::new(), &(&new - &old))?;
        }

        self.backup = state.backup_body().cloned();
        self.catalog = catalog;
        Ok(())
    }

    /// Returns whether a newer catalog gives this host other addresses.
    fn has_moved_in(&self, newer: &CatalogState) -> bool {
        match (self.host_in(&self.catalog), self.host_in(newer)) {
            (Some(old), Some(new)) => {
                old.addresses != new.addresses || old.agent_addresses != new.agent_addresses
            }
            (old, new) => old.is_some() != new.is_some(),
        }
    }

    /// Records which of the host's addresses in the catalog belong to this machine.
    fn record_addresses(&mut self) -> Result<(), Error> {
        let mut addresses = self.host_in(&self.catalog).map(resolve_host).unwrap_or_default();

        // Debian maps a machine's own name to a loopback address, which a copy would have too.
        if addresses.iter().any(|ip| !ip.is_loopback()) {
            addresses.retain(|ip| !ip.is_loopback());
        }

        // An address stays recorded while its network is down.
        addresses.retain(|ip| self.record.addresses.contains(ip) || self.local.contains(*ip));
        if addresses.is_empty() {
            return Ok(());
        }

        // While an address is missing, the default route may be the new one of a copy.
        let mut record = Record { addresses, original: None, ..self.record.clone() };
        if record.addresses.iter().all(|ip| self.local.contains(*ip)) {
            record.default_sources = default_sources();
        }
        self.set_record(record)
    }

    fn set_record(&mut self, record: Record) -> Result<(), Error> {
        if record != self.record {
            save(&self.dir.join(FILE_NAME), &record)?;
            self.record = record;
        }
        Ok(())
    }

    fn recorded_addresses(&self) -> RecordedAddresses {
        let (kept, missing) =
            self.record.addresses.iter().partition(|ip| self.local.contains(**ip));
        RecordedAddresses { kept, missing }
    }

    /// Returns the row of this machine's host.
    fn host_in<'a>(&self, catalog: &'a CatalogState) -> Option<&'a Host> {
        catalog.hosts.get(self.host.as_ref()?)
    }
}

/// Returns the catalog in an agent's backup, which is empty until a coordinator has sent one.
fn backed_up_catalog(dir: &Path, state: &AgentState) -> Result<CatalogState, Error> {
    let Some(stored) = &state.catalog_backup else { return Ok(CatalogState::default()) };
    let backup = stored.decode().map_err(|error| {
        let cause = format!("the backup of the catalog cannot be read: {error}");
        Error::path(dir, cause, "install the coordinator's release on this host")
    })?;
    Ok(backup.rows)
}

/// Returns whether `host:port` resolves to addresses in a lost network, and to no others.
fn leads_only_into_lost_network(address: &str, recorded: &RecordedAddresses) -> bool {
    let resolved = resolve(address);
    !resolved.is_empty() && resolved.iter().all(|socket| recorded.is_in_lost_network(socket.ip()))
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
        open().admit_or_quarantine(Some(&Evidence { original, ..Evidence::default() }));
        assert!(open().report(None).is_copy);

        open().relocate(BTreeSet::new(), &BTreeSet::new()).unwrap();
        assert!(!open().report(None).is_copy);
    }
}
