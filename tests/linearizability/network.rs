//! Partitions without root: a proxy at the address of each node, which listens somewhere else.
//!
//! A link that is cut stays silent, and delivers what was sent once it is healed, as TCP does.

use std::io::{self, Read, Write};
use std::net::{Shutdown, SocketAddr, TcpListener, TcpStream};
use std::sync::{Arc, Condvar, Mutex};
use std::{fs, thread};

use rustix::process::Pid;
use socket2::{Domain, Socket, Type};

use crate::support::{Group, NODES};

#[derive(Default)]
pub(crate) struct Network {
    partition: Mutex<Option<Partition>>,
    healed: Condvar,
}

struct Partition {
    links: Vec<[usize; 2]>,
    pids: [Pid; NODES],
}

impl Network {
    pub(crate) fn start(group: &Group, listen: [String; NODES]) -> Arc<Self> {
        let network = Arc::<Self>::default();
        for (node, target) in listen.into_iter().enumerate() {
            let port = TcpListener::bind(&group.peers[node]).unwrap();
            let network = Arc::clone(&network);
            thread::spawn(move || {
                for caller in port.incoming().flatten() {
                    let network = Arc::clone(&network);
                    let target = target.clone();
                    thread::spawn(move || network.relay(&caller, node, &target));
                }
            });
        }

        network
    }

    /// Cuts the links between these pairs of nodes.
    pub(crate) fn cut(&self, group: &Group, links: &[[usize; 2]]) {
        let pids = std::array::from_fn(|node| group.pid(node));
        *self.partition.lock().unwrap() = Some(Partition { links: links.to_vec(), pids });
    }

    pub(crate) fn heal(&self) {
        *self.partition.lock().unwrap() = None;
        self.healed.notify_all();
    }

    fn relay(&self, caller: &TcpStream, node: usize, target: &str) -> io::Result<()> {
        let callee = &TcpStream::connect(target)?;
        let ends = [caller.peer_addr()?, caller.local_addr()?];
        let copy = |mut from: &TcpStream, mut to: &TcpStream| {
            to.set_nodelay(true).ok();
            let mut buffer = [0; 16 << 10];
            let mut origin = None;
            loop {
                let bytes = from.read(&mut buffer).unwrap_or(0);
                let is_open = self.wait_for_link(&mut origin, ends, node) && bytes > 0;
                if !is_open || to.write_all(&buffer[..bytes]).is_err() {
                    return to.shutdown(Shutdown::Both);
                }
            }
        };

        thread::scope(|scope| {
            scope.spawn(|| copy(callee, caller));
            copy(caller, callee)
        })
    }

    /// Waits while the link of a connection is cut. Returns `false` if there is a partition and no
    /// node holds the calling end any more.
    fn wait_for_link(&self, origin: &mut Option<usize>, ends: [SocketAddr; 2], to: usize) -> bool {
        let Some(pids) = self.partition.lock().unwrap().as_ref().map(|partition| partition.pids)
        else {
            return true;
        };

        *origin = origin.or_else(|| owner(ends, pids));
        let Some(from) = *origin else { return false };
        let is_cut = |partition: &mut Option<Partition>| {
            let mut links = partition.iter().flat_map(|partition| &partition.links);
            links.any(|link| *link == [from, to] || *link == [to, from])
        };
        self.healed.wait_while(self.partition.lock().unwrap(), is_cut).is_ok()
    }
}

/// Asks the kernel which process has opened a connection, because on loopback all of them call
/// from the same address.
fn owner(ends: [SocketAddr; 2], pids: [Pid; NODES]) -> Option<usize> {
    let socket = format!("socket:[{}]", socket_inode(ends)?);
    pids.iter().position(|pid| {
        let files = fs::read_dir(format!("/proc/{}/fd", pid.as_raw_nonzero()));
        let mut files = files.into_iter().flatten().flatten();
        files.any(|file| fs::read_link(file.path()).is_ok_and(|link| *link.as_os_str() == *socket))
    })
}

/// Looks up one TCP socket by its local and remote address, as sock_diag(7) describes.
///
/// `/proc/net/tcp` has the same answer, but lists every socket of the machine. On a busy machine,
/// reading it delays a connection until its node gives up and opens another, which adds to the
/// delay, so that the group never recovers.
fn socket_inode(ends: [SocketAddr; 2]) -> Option<u32> {
    const SOCK_DIAG_BY_FAMILY: u16 = 20;
    const REQUEST_BYTES: u32 = 72;
    const INODE_OFFSET: usize = 84;

    // The `nlmsghdr`, whose sequence number and port are not needed.
    let mut request = REQUEST_BYTES.to_ne_bytes().to_vec();
    request.extend(SOCK_DIAG_BY_FAMILY.to_ne_bytes());
    request.extend(u16::try_from(libc::NLM_F_REQUEST).unwrap().to_ne_bytes());
    request.extend([0; 8]);

    // The `inet_diag_req_v2`, for a socket in any state, on any interface and with any cookie.
    request
        .extend([libc::AF_INET, libc::IPPROTO_TCP, 0, 0].map(|byte| u8::try_from(byte).unwrap()));
    request.extend(u32::MAX.to_ne_bytes());
    request.extend(ends.iter().flat_map(|end| end.port().to_be_bytes()));
    for end in ends {
        let SocketAddr::V4(end) = end else { panic!("{end} is not IPv4") };
        request.extend(end.ip().octets());
        request.extend([0; 12]);
    }
    request.extend([0; 4]);
    request.extend([u8::MAX; 8]);

    let protocol = Some(libc::NETLINK_SOCK_DIAG.into());
    let mut kernel = Socket::new(Domain::from(libc::AF_NETLINK), Type::DGRAM, protocol).unwrap();
    kernel.write_all(&request).unwrap();
    let mut answer = [0; 1024];
    let length = kernel.read(&mut answer).unwrap();

    // The kernel answers with an error message if the socket no longer exists.
    let answer = &answer[..length];
    if answer[4..6] != SOCK_DIAG_BY_FAMILY.to_ne_bytes() {
        return None;
    }
    answer[INODE_OFFSET..].first_chunk().copied().map(u32::from_ne_bytes)
}
