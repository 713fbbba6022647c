//! Loopback addresses for the hosts of a cluster: one network `127.0.N.0` for each cluster.
//!
//! Clusters that run at the same time have different networks, because each holds a lock socket on
//! its own. Every port that an instance will use was free when it was checked.

use std::net::{Ipv4Addr, SocketAddrV4, TcpListener, UdpSocket};

use tokio::net::TcpSocket;

use crate::Error;

/// Host number and port of the lock socket.
const LOCK_ADDRESS: (u8, u16) = (254, 6899);
/// Values of N in `127.0.N.0` that are tried.
const NETWORKS: std::ops::Range<u8> = 32..232;

/// Network of loopback addresses, one for each host.
#[derive(Debug)]
pub struct LoopbackNetwork {
    network: u8,
    /// Reserves the network while it is open.
    _lock: TcpListener,
}

impl LoopbackNetwork {
    /// Reserves a free network for this many hosts, which use these ports.
    ///
    /// # Errors
    /// All networks are in use.
    pub fn reserve(hosts: u8, ports: &[u16]) -> Result<Self, Error> {
        let count = u32::from(NETWORKS.end - NETWORKS.start);
        // Clusters that start together begin at different networks.
        let first = std::process::id() % count;

        let mut cause = std::io::Error::from(std::io::ErrorKind::AddrInUse);
        for attempt in 0..count {
            let offset = u8::try_from((first + attempt) % count).unwrap_or_default();
            let network = NETWORKS.start + offset;
            match try_reserve(network, hosts, ports) {
                Ok(lock) => return Ok(Self { network, _lock: lock }),
                Err(error) => cause = error,
            }
        }
        Err(format!("no network between 127.0.32.0 and 127.0.231.0 is free: {cause}").into())
    }

    /// Returns the address of a host, counted from 0.
    #[must_use]
    pub fn address(&self, host: u8) -> String {
        address(self.network, host).to_string()
    }
}

const fn address(network: u8, host: u8) -> Ipv4Addr {
    Ipv4Addr::new(127, 0, network, host.saturating_add(1))
}

fn try_reserve(network: u8, hosts: u8, ports: &[u16]) -> std::io::Result<TcpListener> {
    let (host, port) = LOCK_ADDRESS;
    let lock = TcpListener::bind(SocketAddrV4::new(Ipv4Addr::new(127, 0, network, host), port))?;
    for host in 0..hosts {
        for port in ports {
            let socket_address = SocketAddrV4::new(address(network, host), *port);
            // A child that another thread is spawning keeps a copy of the socket until its `exec`.
            // The socket does not listen, so that such a copy keeps no agent from its port.
            let probe = TcpSocket::new_v4()?;
            probe.set_reuseaddr(true)?;
            probe.bind(socket_address.into())?;
            drop(UdpSocket::bind(socket_address)?);
        }
    }

    Ok(lock)
}

#[cfg(test)]
mod tests {
    use super::*;

    const PORT: u16 = 7000;

    #[test]
    fn two_clusters_at_once_have_different_addresses() {
        let one = LoopbackNetwork::reserve(2, &[PORT]).unwrap();
        let other = LoopbackNetwork::reserve(2, &[PORT]).unwrap();
        assert_ne!(one.address(0), other.address(0));
    }

    #[test]
    fn a_network_with_a_port_in_use_is_skipped() {
        let free = LoopbackNetwork::reserve(2, &[PORT]).unwrap();
        let network = free.network;
        // While the network is reserved, no other test probes this port.
        let _taken = UdpSocket::bind((address(network, 1), PORT)).unwrap();
        drop(free);
        assert_ne!(LoopbackNetwork::reserve(2, &[PORT]).unwrap().network, network);
    }
}
