//! Changes to the addresses of hosts.
//!
//! An instance listens at its own port on every address of its host, so its addresses change with
//! the host's.

use std::collections::BTreeSet;

use outrigger_input::join_address;

use super::CatalogState;
use super::tables::{Host, Instance};

/// Why hosts cannot take their new addresses.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
#[non_exhaustive]
pub enum ReaddressError {
    #[error("there is no host {host:?}; a host can change its addresses, but not its name")]
    UnknownHost { host: String },
    #[error("host {host} has no address")]
    NoAddress { host: String },
    #[error(
        "the agent of {host} would take the old address of the agent of {other}; give it another \
         port"
    )]
    AgentAddressTaken { host: String, other: String },
}

/// Returns the catalog in which these hosts and their instances have other addresses. Ports stay,
/// and so do the configurations of the shards.
///
/// # Errors
/// A host is unknown, has no address, or takes the present address of another host's agent.
pub fn readdressed(state: &CatalogState, hosts: &[Host]) -> Result<CatalogState, ReaddressError> {
    let mut new = state.clone();
    for host in hosts {
        let name = &host.name;
        let Some(row) = new.hosts.get_mut(name) else {
            return Err(ReaddressError::UnknownHost { host: name.clone() });
        };
        if host.addresses.is_empty() || host.agent_addresses.is_empty() {
            return Err(ReaddressError::NoAddress { host: name.clone() });
        }
        check_agent_addresses(state, host)?;

        for instance in new.instances.values_mut().filter(|instance| instance.host == *name) {
            instance.addresses = instance_addresses(instance, row, host);
        }

        row.addresses.clone_from(&host.addresses);
        row.agent_addresses.clone_from(&host.agent_addresses);
    }

    Ok(new)
}

/// Checks that a host does not take an address at which another host's agent is recorded. Until the
/// change is recorded, its agent would get the orders for that other host.
fn check_agent_addresses(state: &CatalogState, host: &Host) -> Result<(), ReaddressError> {
    for other in state.hosts.values().filter(|other| other.name != host.name) {
        if other.agent_addresses.iter().any(|address| host.agent_addresses.contains(address)) {
            return Err(ReaddressError::AgentAddressTaken {
                host: host.name.clone(),
                other: other.name.clone(),
            });
        }
    }
    Ok(())
}

/// Returns a planned instance at the present addresses of its host, which may have changed since
/// the plan was made.
pub(crate) fn at_present_addresses(state: &CatalogState, planned: &Instance) -> Instance {
    let addresses = match state.hosts.get(&planned.host) {
        Some(host) => instance_addresses(planned, host, host),
        None => planned.addresses.clone(),
    };
    Instance { addresses, ..planned.clone() }
}

/// Returns the addresses (`host:port`) of all agents and instances.
#[must_use]
pub fn addresses_in_use(state: &CatalogState) -> BTreeSet<String> {
    let agents = state.hosts.values().flat_map(|host| &host.agent_addresses);
    agents.chain(state.instances.values().flat_map(|row| &row.addresses)).cloned().collect()
}

/// Returns the addresses of an instance after its host has changed from `old` to `new`. It keeps
/// its first address if the host still has it, and otherwise prefers the new address in the same
/// network.
fn instance_addresses(instance: &Instance, old: &Host, new: &Host) -> Vec<String> {
    let network = preferred_network(instance, new).or_else(|| preferred_network(instance, old));
    let preferred = network.and_then(|index| new.addresses.get(index));

    let others = new.addresses.iter().filter(|address| Some(*address) != preferred);
    preferred
        .into_iter()
        .chain(others)
        .map(|address| join_address(address, instance.port()))
        .collect()
}

/// Returns the position of an instance's first address among those of a host.
fn preferred_network(instance: &Instance, host: &Host) -> Option<usize> {
    host.addresses.iter().position(|address| address == instance.address())
}
