//! The process that holds a port, as far as `/proc` tells.

use std::fs;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

/// The state of a listening socket in the kernel's table.
const TCP_LISTEN: &str = "0A";

#[derive(Clone, Copy, Debug)]
pub(crate) enum Protocol {
    Tcp,
    Udp,
}

/// Adds the holder to the error of a port that is in use.
pub(crate) fn explain(error: io::Error, protocol: Protocol, address: SocketAddr) -> io::Error {
    if error.kind() != io::ErrorKind::AddrInUse {
        return error;
    }

    match holder(protocol, address) {
        Some(holder) => io::Error::new(error.kind(), format!("the port is taken by {holder}")),
        None => error,
    }
}

/// Returns whether this process, and no other, has a TCP socket that keeps others from listening on
/// the address. Its connections do not count, because they come and go.
pub(crate) fn is_held_by(pid: u32, address: SocketAddr) -> bool {
    let mut listeners = conflicting_sockets(Protocol::Tcp, address);
    listeners.retain(|socket| socket.is_listening);
    !listeners.is_empty() && listeners.iter().all(|socket| socket.belongs_to(pid))
}

/// Returns whether this process has the file or directory open.
pub(crate) fn has_open(pid: u32, path: &Path) -> bool {
    let Ok(wanted) = fs::metadata(path) else { return false };
    descriptors(pid)
        .filter_map(|descriptor| fs::metadata(descriptor).ok())
        .any(|open| open.dev() == wanted.dev() && open.ino() == wanted.ino())
}

fn descriptors(pid: u32) -> impl Iterator<Item = PathBuf> {
    fs::read_dir(format!("/proc/{pid}/fd")).into_iter().flatten().flatten().map(|file| file.path())
}

/// Describes the process that keeps others from binding to the address.
fn holder(protocol: Protocol, address: SocketAddr) -> Option<String> {
    let socket = conflicting_sockets(protocol, address).into_iter().next()?;

    // Only root sees the sockets of other users' processes.
    Some(socket.process().unwrap_or_else(|| format!("a process of user {}", socket.user)))
}

fn conflicting_sockets(protocol: Protocol, address: SocketAddr) -> Vec<Socket> {
    let tables = match protocol {
        Protocol::Tcp => ["/proc/net/tcp", "/proc/net/tcp6"],
        Protocol::Udp => ["/proc/net/udp", "/proc/net/udp6"],
    };
    // A host without IPv6 lacks the second table.
    let text = tables.map(|table| fs::read_to_string(table).unwrap_or_default()).concat();
    text.lines().filter_map(Socket::parse).filter(|socket| socket.conflicts_with(address)).collect()
}

/// A line of the kernel's table of sockets.
struct Socket {
    address: SocketAddr,
    is_listening: bool,
    user: u32,
    /// 0 for a connection that has closed.
    inode: u64,
}

impl Socket {
    fn parse(line: &str) -> Option<Self> {
        let fields: Vec<_> = line.split_whitespace().collect();
        let (ip, port) = fields.get(1)?.split_once(':')?;
        Some(Self {
            address: SocketAddr::new(parse_ip(ip)?, u16::from_str_radix(port, 16).ok()?),
            is_listening: *fields.get(3)? == TCP_LISTEN,
            user: fields.get(7)?.parse().ok()?,
            inode: fields.get(9)?.parse().ok()?,
        })
    }

    fn conflicts_with(&self, wanted: SocketAddr) -> bool {
        let own = self.address.ip();
        let other = wanted.ip();
        self.inode != 0
            && self.address.port() == wanted.port()
            && (covers(own, other) || covers(other, own))
    }

    fn belongs_to(&self, pid: u32) -> bool {
        let target = PathBuf::from(format!("socket:[{}]", self.inode));
        descriptors(pid).any(|file| fs::read_link(file).is_ok_and(|link| link == target))
    }

    /// Returns the name and the PID of the process that has this socket open.
    fn process(&self) -> Option<String> {
        fs::read_dir("/proc").ok()?.flatten().find_map(|process| {
            let pid: u32 = process.file_name().to_str()?.parse().ok()?;
            if !self.belongs_to(pid) {
                return None;
            }

            let name = fs::read_to_string(process.path().join("comm")).ok()?;
            Some(format!("{} (PID {pid})", name.trim_end().escape_debug()))
        })
    }
}

/// Parses an address that the kernel has printed: 32-bit words in hexadecimal, each in the
/// machine's byte order.
fn parse_ip(hex: &str) -> Option<IpAddr> {
    let bytes: Vec<_> = (0..hex.len())
        .step_by(8)
        .filter_map(|start| u32::from_str_radix(hex.get(start..start + 8)?, 16).ok())
        .flat_map(u32::to_ne_bytes)
        .collect();

    match <[u8; 4]>::try_from(bytes.as_slice()) {
        Ok(v4) => Some(IpAddr::from(v4)),
        Err(_) => Some(IpAddr::from(<[u8; 16]>::try_from(bytes).ok()?).to_canonical()),
    }
}

/// Returns whether a socket that is bound to `bound` also occupies `other`. The wildcard of IPv6
/// includes the addresses of IPv4.
fn covers(bound: IpAddr, other: IpAddr) -> bool {
    bound == other || (bound.is_unspecified() && (bound.is_ipv6() || other.is_ipv4()))
}

#[cfg(test)]
mod tests {
    use std::net::{TcpListener, UdpSocket};

    use super::*;

    #[test]
    fn the_holder_of_a_port_is_named_only_for_its_address_and_protocol() {
        let own = format!("(PID {})", std::process::id());
        let is_own = |protocol, at| holder(protocol, at).is_some_and(|text| text.ends_with(&own));
        let tcp = TcpListener::bind("127.0.9.1:0").unwrap();
        let at = tcp.local_addr().unwrap();
        assert!(is_own(Protocol::Tcp, at));
        assert!(!is_own(Protocol::Udp, at));
        assert!(!is_own(Protocol::Tcp, ([127, 0, 9, 2], at.port()).into()));

        // Some containers have no IPv6.
        let udp = UdpSocket::bind("[::1]:0").or_else(|_| UdpSocket::bind("127.0.9.3:0")).unwrap();
        assert!(is_own(Protocol::Udp, udp.local_addr().unwrap()));
    }
}
