//! What this machine's own network stack and resolver say about addresses.
//!
//! Nothing here sends a packet or waits for a look-up, apart from [`LocalAddresses::new`].

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, UdpSocket};

use outrigger_input::{join_address, split_address};
use outrigger_net::internals::Resolver;

use crate::catalog::tables::Host;

/// Addresses that are reserved for documentation, so that only a default route leads to them.
const DOCUMENTATION_ADDRESSES: [IpAddr; 2] = [
    IpAddr::V4(Ipv4Addr::new(192, 0, 2, 1)),
    IpAddr::V6(Ipv6Addr::new(0x2001, 0xdb8, 0, 0, 0, 0, 0, 1)),
];

/// The IP addresses of this machine. They can change, so each question goes to the kernel.
#[derive(Clone)]
pub(super) struct LocalAddresses {
    /// The IP addresses on which the agent listens.
    listen: Vec<IpAddr>,
}

impl LocalAddresses {
    pub(super) fn new(listen: &[String]) -> Self {
        let listen = listen.iter().flat_map(|address| Resolver::system().resolve_blocking(address));
        Self { listen: listen.flatten().map(|address| address.ip()).collect() }
    }

    pub(super) fn contains(&self, ip: IpAddr) -> bool {
        // Hosts on loopback addresses share a machine, and each has what its agent listens on.
        if ip.is_loopback() {
            return self.listen.iter().any(|own| *own == ip || own.is_unspecified());
        }

        // With `ip_nonlocal_bind` any address can be bound, but only a local one gets a route.
        UdpSocket::bind((ip, 0)).and_then(|socket| socket.connect(socket.local_addr()?)).is_ok()
    }
}

/// Returns the address from which this machine would reach `ip`, if it has a route there.
pub(super) fn source_for(ip: IpAddr) -> Option<IpAddr> {
    let any: IpAddr =
        if ip.is_ipv4() { Ipv4Addr::UNSPECIFIED.into() } else { Ipv6Addr::UNSPECIFIED.into() };

    // Connecting a UDP socket only makes the kernel choose a route.
    let socket = UdpSocket::bind((any, 0)).ok()?;
    socket.connect((ip, 1)).ok()?;
    Some(socket.local_addr().ok()?.ip())
}

/// Returns the source addresses of this machine's default routes.
pub(super) fn default_sources() -> BTreeSet<IpAddr> {
    DOCUMENTATION_ADDRESSES.into_iter().filter_map(source_for).collect()
}

/// Returns what `host:port` last resolved to, which is nothing if it is unknown.
pub(super) fn resolve(address: &str) -> Vec<SocketAddr> {
    Resolver::system().last_known(address).unwrap_or_default()
}

/// Returns the IP addresses of a host's instances and of its agent, as this machine resolves them.
pub(super) fn resolve_host(host: &Host) -> BTreeSet<IpAddr> {
    let instances = host.addresses.iter().map(|name| join_address(name, 0));
    let addresses = instances.chain(host.agent_addresses.iter().cloned());
    addresses.flat_map(|address| resolve(&address)).map(|address| address.ip()).collect()
}

/// Returns where the agent of a host would listen if the host had these IP addresses.
pub(super) fn agent_addresses_at(host: &Host, ips: &[IpAddr]) -> BTreeSet<String> {
    let ports = host.agent_addresses.iter().filter_map(|address| Some(split_address(address)?.1));
    ports
        .flat_map(|port| ips.iter().map(move |ip| SocketAddr::new(*ip, port).to_string()))
        .collect()
}
