//! The announcement of the address at which an instance serves its clients.
//!
//! The address belongs to a process, which may get another port at each start. So it is not recorded
//! in the catalog: the instance repeats it on each connection to a coordinator.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;

const MAX_CLIENT_ADDRESS_BYTES: usize = 255;

/// Reports the client address of this instance to the coordinator.
#[derive(Clone)]
pub struct Announcer {
    pub(crate) send: Arc<dyn Fn(String) + Send + Sync>,
    /// The addresses at which the cluster reaches the instance.
    pub(crate) advertise: Vec<String>,
}

impl Announcer {
    /// As [`ClusterInstance::announce`](crate::ClusterInstance::announce).
    pub fn announce(&self, address: impl ToString) -> io::Result<()> {
        let address = replace_wildcard(address.to_string(), &self.advertise);
        check_client_address(&address)?;
        (self.send)(address);
        Ok(())
    }
}

fn replace_wildcard(address: String, advertise: &[String]) -> String {
    if let Ok(socket) = address.parse::<SocketAddr>()
        && socket.ip().is_unspecified()
        && let Some((host, _)) = advertise.first().and_then(|own| own.rsplit_once(':'))
    {
        return format!("{host}:{}", socket.port());
    }
    address
}

/// Checks that an address is fit for an administrator's terminal.
pub(crate) fn check_client_address(address: &str) -> io::Result<()> {
    if (1..=MAX_CLIENT_ADDRESS_BYTES).contains(&address.len())
        && address.bytes().all(|byte| byte.is_ascii_graphic())
    {
        return Ok(());
    }

    let message = format!(
        "a client address must have 1 to {MAX_CLIENT_ADDRESS_BYTES} printable ASCII characters, \
         without spaces"
    );
    Err(io::Error::new(io::ErrorKind::InvalidInput, message))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_wildcard_is_announced_as_the_host_of_the_instance() {
        let announced = |address: &str| replace_wildcard(address.into(), &["sdw1:6000".into()]);
        assert_eq!(announced("0.0.0.0:80"), "sdw1:80");
        assert_eq!(announced("[::]:80"), "sdw1:80");
        assert_eq!(announced("10.0.0.1:80"), "10.0.0.1:80");
        assert_eq!(announced("https://db1"), "https://db1");
    }
}
