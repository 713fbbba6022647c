//! Asks Linux who owns a TCP socket.
//!
//! `sock_diag(7)` looks one socket up directly. Small kernels are built without it, and sandboxes
//! may forbid netlink, so `/proc/net/tcp` decides whenever it finds nothing. That lists all sockets.
//!
//! Both report user 0 and inode 0 for a socket that its process has closed, so the inode counts too.

use std::fs::File;
use std::io::{self, BufRead, BufReader, Read};
use std::net::{IpAddr, SocketAddr};

use bytes::{Buf, BufMut};
use socket2::{Domain, Protocol, Socket, Type};

const AF_NETLINK: i32 = 16;
const NETLINK_SOCK_DIAG: i32 = 4;
const SOCK_DIAG_BY_FAMILY: u16 = 20;
const NLM_F_REQUEST: u16 = 1;
const AF_INET: u8 = 2;
const AF_INET6: u8 = 10;
const IPPROTO_TCP: u8 = 6;
const TCP_LISTEN: u8 = 10;

/// The sizes of `nlmsghdr` with `inet_diag_req_v2`, and with `inet_diag_msg`.
const REQUEST_BYTES: u32 = 72;
const ANSWER_BYTES: usize = 88;

pub(super) fn find(from: SocketAddr, to: SocketAddr) -> io::Result<Option<u32>> {
    match ask_kernel(from, to) {
        Ok(Some(Entry { user, inode })) => Ok((inode != 0).then_some(user)),
        Ok(None) | Err(_) => search_lists(from, to),
    }
}

struct Entry {
    user: u32,
    inode: u32,
}

fn ask_kernel(from: SocketAddr, to: SocketAddr) -> io::Result<Option<Entry>> {
    let mut request = Vec::new();
    request.put_u32_ne(REQUEST_BYTES);
    request.put_u16_ne(SOCK_DIAG_BY_FAMILY);
    request.put_u16_ne(NLM_F_REQUEST);
    request.put_bytes(0, 8);

    // The family, the protocol, no extensions, and all states.
    request.put_slice(&[if from.is_ipv4() { AF_INET } else { AF_INET6 }, IPPROTO_TCP, 0, 0]);
    request.put_u32_ne(u32::MAX);

    // The socket's id, on any interface and with any cookie.
    request.put_u16(from.port());
    request.put_u16(to.port());
    for address in [from, to] {
        let octets = octets(address.ip());
        request.put_slice(&octets);
        request.put_bytes(0, 16 - octets.len());
    }
    request.put_u32_ne(0);
    request.put_u64_ne(u64::MAX);

    // The kernel queues its answer before `send` returns.
    let netlink = Protocol::from(NETLINK_SOCK_DIAG);
    let mut socket =
        Socket::new(Domain::from(AF_NETLINK), Type::DGRAM.nonblocking(), Some(netlink))?;
    socket.send(&request)?;
    let mut answer = [0; ANSWER_BYTES];
    let bytes = socket.read(&mut answer)?;

    // If no socket is connected, the kernel returns one that listens at the address.
    let is_found = bytes == ANSWER_BYTES
        && (&answer[4..]).get_u16_ne() == SOCK_DIAG_BY_FAMILY
        && answer[17] != TCP_LISTEN;
    let mut owner = &answer[80..];
    Ok(is_found.then(|| Entry { user: owner.get_u32_ne(), inode: owner.get_u32_ne() }))
}

fn search_lists(from: SocketAddr, to: SocketAddr) -> io::Result<Option<u32>> {
    if from.is_ipv4()
        && let Some(user) = search_list("/proc/thread-self/net/tcp", from, to)?
    {
        return Ok(Some(user));
    }

    // An IPv6 socket can be connected to an IPv4 address too.
    let mapped = |address: SocketAddr| match address.ip() {
        IpAddr::V4(ip) => SocketAddr::new(ip.to_ipv6_mapped().into(), address.port()),
        IpAddr::V6(_) => address,
    };
    match search_list("/proc/thread-self/net/tcp6", mapped(from), mapped(to)) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        found => found,
    }
}

fn search_list(path: &str, from: SocketAddr, to: SocketAddr) -> io::Result<Option<u32>> {
    let wanted = [from, to].map(as_listed);
    for line in BufReader::new(File::open(path)?).lines() {
        let line = line?;
        let columns: Vec<_> = line.split_ascii_whitespace().collect();
        if let [_, local, remote, _, _, _, _, user, _, inode, ..] = columns[..]
            && wanted == [local, remote]
            && inode != "0"
        {
            return Ok(user.parse().ok());
        }
    }
    Ok(None)
}

/// Formats an address as the lists do: each 32-bit word in the machine's byte order.
fn as_listed(address: SocketAddr) -> String {
    let octets = octets(address.ip());
    let words = octets.chunks(4).map(|mut word| format!("{:08X}", word.get_u32_ne()));
    format!("{}:{:04X}", words.collect::<String>(), address.port())
}

fn octets(address: IpAddr) -> Vec<u8> {
    match address {
        IpAddr::V4(address) => address.octets().to_vec(),
        IpAddr::V6(address) => address.octets().to_vec(),
    }
}

#[cfg(test)]
mod tests {
    use std::net::{TcpListener, TcpStream};

    use super::*;

    #[test]
    fn the_lists_name_the_owner_of_an_open_socket_and_of_no_other() {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let to = listener.local_addr().unwrap();
        let client = TcpStream::connect(to).unwrap();
        let from = client.local_addr().unwrap();

        // The kernel may skip an entry while other sockets come and go.
        let own = rustix::process::geteuid().as_raw();
        assert!((0..10).any(|_| search_lists(from, to).unwrap() == Some(own)));
        assert_eq!(find(to, "127.0.0.1:1".parse().unwrap()).unwrap(), None, "it only listens");

        drop(client);
        assert_eq!(search_lists(from, to).unwrap(), None);
    }
}
