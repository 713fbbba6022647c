//! Ports that stay reserved between the start of a process and the moment when it listens on them.
//!
//! A port in use is thus reported before any file is created, and nobody else can take a port that
//! was drawn for `:0`.

use std::io;
use std::net::SocketAddr;
use std::os::fd::OwnedFd;

use outrigger_input::{join_address, split_address};
use outrigger_net::internals::Resolver;
use outrigger_node::{Error, ErrorKind};
use rustix::net::sockopt::set_socket_reuseaddr;
use rustix::net::{AddressFamily, SocketFlags, SocketType, bind, getsockname, socket_with};

use crate::daemon::port_holder::{self, Protocol};

/// Bound sockets that do not listen. A listener that shares the address (`SO_REUSEADDR`) can still
/// use it.
#[derive(Debug)]
pub(crate) struct ReservedPorts {
    bound: Vec<String>,
    _sockets: Vec<OwnedFd>,
}

impl ReservedPorts {
    /// Reserves the given addresses; a port 0 becomes a free port.
    ///
    /// # Errors
    /// An address is in use or cannot be bound.
    pub(crate) fn reserve(listen: &[String]) -> Result<Self, Error> {
        let mut bound = Vec::new();
        let mut sockets = Vec::new();
        for address in listen {
            let found = reserve_address(address).map_err(|cause| listen_error(address, &cause))?;
            for (resolved, socket) in found {
                if !bound.contains(&resolved.to_string()) {
                    bound.push(resolved.to_string());
                }
                sockets.push(socket);
            }
        }
        Ok(Self { bound, _sockets: sockets })
    }

    /// Checks that the addresses can be reserved once the process `holder` has exited.
    ///
    /// # Errors
    /// An address is in use by another process, or cannot be bound.
    pub(crate) fn check_free_after(holder: u32, listen: &[String]) -> Result<(), Error> {
        for address in listen {
            check_address_free_after(holder, address)
                .map_err(|cause| listen_error(address, &cause))?;
        }
        Ok(())
    }

    /// Returns the IP addresses to listen on, with their ports.
    pub(crate) fn bound(&self) -> &[String] {
        &self.bound
    }
}

fn check_address_free_after(holder: u32, address: &str) -> io::Result<()> {
    let resolved = Resolver::system().resolve_blocking(address)?;

    // While the holder has the port, binding any other port shows that the address is this host's.
    let is_held = resolved.iter().any(|at| port_holder::is_held_by(holder, *at));
    let tried = match split_address(address) {
        Some((host, _)) if is_held => join_address(host, 0),
        _ => address.to_owned(),
    };
    reserve_address(&tried)?;
    Ok(())
}

/// Reserves all the IP addresses of a name that belong to this host, because a peer may know only
/// one of them.
fn reserve_address(address: &str) -> io::Result<Vec<(SocketAddr, OwnedFd)>> {
    let mut found = Vec::new();
    let mut reason = io::ErrorKind::AddrNotAvailable.into();
    for resolved in Resolver::system().resolve_blocking(address)? {
        match bind_shared(resolved) {
            // Each address would draw a different port, so only the first is used.
            Ok(socket) if resolved.port() == 0 => return Ok(vec![socket]),
            Ok(socket) => found.push(socket),
            Err(error) if error.kind() == io::ErrorKind::AddrInUse => {
                return Err(port_holder::explain(error, Protocol::Tcp, resolved));
            }
            Err(error) => reason = error,
        }
    }

    if found.is_empty() { Err(reason) } else { Ok(found) }
}

fn listen_error(address: &str, cause: &io::Error) -> Error {
    let advice = match cause.kind() {
        io::ErrorKind::NotFound => "check DNS and /etc/hosts on this host",
        io::ErrorKind::AddrNotAvailable => {
            "it is no address of this host; after a change of addresses, run `outrigger start \
             --cluster NEW.toml --readdress`"
        }
        _ => "stop the process that uses it, or choose another address",
    };
    Error::peer(address, "cannot be listened on", cause, advice).with_kind(ErrorKind::InUse)
}

fn bind_shared(address: SocketAddr) -> io::Result<(SocketAddr, OwnedFd)> {
    let family = if address.is_ipv4() { AddressFamily::INET } else { AddressFamily::INET6 };
    let socket = socket_with(family, SocketType::STREAM, SocketFlags::CLOEXEC, None)?;
    set_socket_reuseaddr(&socket, true)?;
    bind(&socket, &address)?;
    let address = getsockname(&socket)?.try_into()?;
    Ok((address, socket))
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::net::TcpListener;

    #[test]
    fn a_reserved_port_stays_reserved_until_it_is_used() {
        let ports = ReservedPorts::reserve(&["127.0.0.1:0".to_owned()]).unwrap();
        let at: SocketAddr = ports.bound()[0].parse().unwrap();
        assert_ne!(at.port(), 0);

        let stranger =
            socket_with(AddressFamily::INET, SocketType::STREAM, SocketFlags::CLOEXEC, None);
        assert!(bind(stranger.unwrap(), &at).is_err());

        let ours = TcpListener::bind(at).unwrap();
        drop(ports);
        assert_eq!(ours.local_addr().unwrap(), at);
    }

    #[test]
    fn a_port_in_use_is_an_error_that_names_it_and_its_holder() {
        let taken = TcpListener::bind("127.0.0.1:0").unwrap();
        let address = taken.local_addr().unwrap().to_string();
        let error = ReservedPorts::reserve(std::slice::from_ref(&address)).unwrap_err().to_string();
        assert!(error.contains(&address), "{error}");
        assert!(error.contains(&format!("(PID {})", std::process::id())), "{error}");
    }

    #[test]
    fn every_address_of_a_name_that_the_host_has_is_listened_on() {
        let drawn = ReservedPorts::reserve(&["0.0.0.0:0".to_owned()]).unwrap();
        let port = drawn.bound()[0].parse::<SocketAddr>().unwrap().port();
        let ips = ["192.0.2.1", "127.0.0.2", "127.0.0.3"];
        Resolver::system().remember("own.invalid", ips.map(|ip| ip.parse().unwrap()).into());
        let ports = ReservedPorts::reserve(&[format!("own.invalid:{port}")]).unwrap();
        assert_eq!(ports.bound(), &ips.map(|ip| format!("{ip}:{port}"))[1..]);
    }
}
