//! Partitions without root: a proxy at the address of each node, which listens somewhere else.
//!
//! A link that is cut stays silent, and delivers what was sent once it is healed, as TCP does.

use std::io::{self, Read, Write};
use std::net::{Shutdown, SocketAddr, TcpListener, TcpStream};
use std::sync::{Arc, Condvar, Mutex};
use std::{fs, thread};

use rustix::process::Pid;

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
    let ends = ends.map(|end| {
        let SocketAddr::V4(end) = end else { panic!("{end} is not IPv4") };
        format!("{:08X}:{:04X}", u32::from_ne_bytes(end.ip().octets()), end.port())
    });
    let ends = ends.join(" ");
    let sockets = fs::read_to_string("/proc/net/tcp").unwrap();
    let inode = sockets.lines().find(|line| line.contains(&ends))?.split_whitespace().nth(9)?;
    let socket = format!("socket:[{inode}]");
    pids.iter().position(|pid| {
        let files = fs::read_dir(format!("/proc/{}/fd", pid.as_raw_nonzero()));
        let mut files = files.into_iter().flatten().flatten();
        files.any(|file| fs::read_link(file.path()).is_ok_and(|link| *link.as_os_str() == *socket))
    })
}
