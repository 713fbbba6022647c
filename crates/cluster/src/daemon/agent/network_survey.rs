//! What names mean on this host, and which ports its kernel hands out.

use std::net::UdpSocket;

use outrigger_net::transport::{Resolver, join_address};

use crate::agent::{NetworkView, ResolvedAddress};

/// Looks these names up. It blocks as long as the name service does.
pub(super) fn survey(names: &[String]) -> NetworkView {
    let mut addresses = Vec::new();
    for name in names {
        let found = Resolver::system().resolve_blocking(&join_address(name, 0)).unwrap_or_default();
        addresses.extend(found.into_iter().map(|at| ResolvedAddress {
            name: name.clone(),
            ip: at.ip(),
            is_local: UdpSocket::bind(at).is_ok(),
        }));
    }
    NetworkView { addresses, ephemeral_ports: ephemeral_ports().unwrap_or_default() }
}

fn ephemeral_ports() -> Option<(u16, u16)> {
    let text = std::fs::read_to_string("/proc/sys/net/ipv4/ip_local_port_range").ok()?;
    let mut ports = text.split_whitespace().map(str::parse);
    ports.next()?.ok().zip(ports.next()?.ok())
}
