//! The announcement of the addresses at which an instance serves its clients.
//!
//! The addresses belong to a process, which may get another port at each start. So they are not
//! recorded in the catalog: the instance repeats them on each connection to a coordinator.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;

use outrigger_input::{join_address, split_address};

const MAX_CLIENT_ADDRESS_BYTES: usize = 255;
const MAX_CLIENT_ADDRESSES: usize = 32;

/// Reports the client addresses of this instance to the coordinator.
#[derive(Clone)]
pub struct Announcer {
    pub(crate) send: Arc<dyn Fn(Vec<String>) + Send + Sync>,
    /// The addresses at which the cluster reaches the instance.
    pub(crate) advertise: Vec<String>,
}

impl Announcer {
    /// As [`ClusterInstance::announce_all`](crate::ClusterInstance::announce_all).
    pub fn announce(&self, addresses: impl IntoIterator<Item = impl ToString>) -> io::Result<()> {
        let addresses: Vec<_> = addresses
            .into_iter()
            .flat_map(|address| expand_wildcard(address.to_string(), &self.advertise))
            .collect();
        check_client_addresses(&addresses)?;

        (self.send)(addresses);
        Ok(())
    }
}

/// Replaces a wildcard by each host at which the cluster reaches the instance, and keeps its port.
fn expand_wildcard(address: String, advertise: &[String]) -> Vec<String> {
    match address.parse::<SocketAddr>() {
        Ok(socket) if socket.ip().is_unspecified() => advertise
            .iter()
            .filter_map(|own| Some(join_address(split_address(own)?.0, socket.port())))
            .collect(),
        _ => vec![address],
    }
}

/// Checks that the addresses are fit for an administrator's terminal.
pub(crate) fn check_client_addresses(addresses: &[String]) -> io::Result<()> {
    let has_valid_count = (1..=MAX_CLIENT_ADDRESSES).contains(&addresses.len());
    if has_valid_count && addresses.iter().all(|address| is_printable(address)) {
        return Ok(());
    }

    let message = format!(
        "an instance must announce 1 to {MAX_CLIENT_ADDRESSES} client addresses, each of 1 to \
         {MAX_CLIENT_ADDRESS_BYTES} printable ASCII characters without spaces"
    );
    Err(io::Error::new(io::ErrorKind::InvalidInput, message))
}

fn is_printable(address: &str) -> bool {
    (1..=MAX_CLIENT_ADDRESS_BYTES).contains(&address.len())
        && address.bytes().all(|byte| byte.is_ascii_graphic())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_wildcard_is_announced_on_each_network_of_the_instance() {
        let advertise = ["sdw1:6000", "[fd00::1]:6000"].map(String::from);
        let announced = |address: &str| expand_wildcard(address.into(), &advertise);
        assert_eq!(announced("0.0.0.0:80"), ["sdw1:80", "[fd00::1]:80"]);
        assert_eq!(announced("[::]:80"), ["sdw1:80", "[fd00::1]:80"]);
        assert_eq!(announced("10.0.0.1:80"), ["10.0.0.1:80"]);
        assert_eq!(announced("https://db1"), ["https://db1"]);
    }
}
