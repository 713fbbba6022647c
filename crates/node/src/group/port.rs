//! Binds the port of a node, which stays bound until the node closes.
//!
//! The group knows a node by its address. So a node on port 0 records the port that it got, and
//! binds that one again after a restart.

use std::net::TcpListener;
use std::sync::Arc;

use outrigger_input::{join_address, split_address};
use outrigger_net::internals::Port;
use parking_lot::Mutex;

use super::NodeConfig;
use super::storage::directory;
use crate::Error;

/// A socket that the embedder has bound. The clones of a configuration share it, and the first node
/// that opens takes it, so that a configuration which is kept for a restart holds no port.
#[derive(Clone, Default, Debug)]
pub(crate) struct SuppliedListener(Arc<Mutex<Option<TcpListener>>>);

impl SuppliedListener {
    /// Returns the socket if it is bound to `address`. Only that address has been validated, and it
    /// may have been changed since the socket was supplied.
    fn take_at(&self, address: &str) -> Option<TcpListener> {
        let listener = self.0.lock().take()?;
        (listener.local_addr().ok()?.to_string() == address).then_some(listener)
    }
}

impl NodeConfig {
    /// Lets the node serve a socket that you have bound, and sets [`listen`](Self::listen) to its
    /// address. Bind the sockets of all nodes first, and their addresses are known before any node
    /// opens.
    ///
    /// The node makes the socket non-blocking, and closes its descriptor when it shuts down. If a
    /// clone of this configuration is opened later, that node binds the same address itself.
    #[must_use]
    pub fn with_listener(mut self, listener: TcpListener) -> Self {
        self.listen = listener.local_addr().ok().map(|address| address.to_string());
        self.listener = SuppliedListener(Arc::new(Mutex::new(Some(listener))));
        self
    }
}

/// Binds the port, and replaces a port 0 in the node's address with the real one. The node's
/// directory must be locked.
pub(super) fn bind(config: &mut NodeConfig) -> Result<Port, Error> {
    let Some((host, 0)) = split_address(&config.address) else {
        return listen(config, config.listen_address());
    };

    let recorded = directory::read_port(&config.data_dir)?;
    let port = match (split_address(config.listen_address()), recorded) {
        (Some((listen_host, 0)), Some(number)) => {
            let advice = "the node got this port at its first start, and its group knows it there";
            listen(config, &join_address(listen_host, number))
                .map_err(|error| error.with_advice(advice))?
        }
        _ => listen(config, config.listen_address())?,
    };

    // ORDER: the port is durable before any peer learns it.
    let number = port.local_addr().port();
    if recorded != Some(number) {
        directory::save_port(&config.data_dir, number)?;
    }

    let address = join_address(host, number);
    for peer in config.peers.iter_mut().filter(|peer| **peer == config.address) {
        peer.clone_from(&address);
    }
    config.address = address;
    Ok(port)
}

fn listen(config: &NodeConfig, address: &str) -> Result<Port, Error> {
    let port = match config.listener.take_at(address) {
        Some(listener) => Port::adopt(listener),
        None => Port::bind(address, &config.tcp),
    };
    port.map_err(|cause| Error::system(&format!("listening on {address}"), cause, ""))
}
