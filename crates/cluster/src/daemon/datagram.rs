//! UDP sockets for heartbeats.
//!
//! The kernel draws the port of a sending socket from the range in which instances may listen. All
//! sockets share their address (`SO_REUSEADDR`), so such a port never keeps an instance from
//! starting. A connected socket receives from its peer alone, so sharing does no harm.

use std::io;
use std::net::{SocketAddr, UdpSocket};

use rustix::net::sockopt::set_socket_reuseaddr;
use rustix::net::{AddressFamily, SocketFlags, SocketType, bind, socket_with};

/// Returns a UDP socket bound to this address, which other sockets may share.
pub(crate) fn bind_shared(address: SocketAddr) -> io::Result<UdpSocket> {
    let family = if address.is_ipv4() { AddressFamily::INET } else { AddressFamily::INET6 };
    let socket = socket_with(family, SocketType::DGRAM, SocketFlags::CLOEXEC, None)?;
    set_socket_reuseaddr(&socket, true)?;
    bind(&socket, &address)?;
    Ok(UdpSocket::from(socket))
}
