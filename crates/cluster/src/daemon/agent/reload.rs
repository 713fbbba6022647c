//! The check of an agent's file, before a running agent exits to let a new one read it.

use outrigger_node::{Certificates, Error, ProcessKind, check_exposure};

use crate::config::AgentConfig;
use crate::daemon::known_addresses::KnownAddresses;
use crate::daemon::port_holder;
use crate::daemon::reserved_ports::ReservedPorts;

/// Checks that an agent with this configuration can take the place of the one that has the process
/// id `running`. It changes nothing.
///
/// # Errors
/// The new agent would refuse its directory, its certificate or an address. Or the configuration
/// names another directory than the running agent's, so the new one would not know the instances.
pub fn check_reload(config: &AgentConfig, running: u32) -> Result<(), Error> {
    let dir = &config.data_dir;
    if !port_holder::has_open(running, dir) {
        return Err(Error::path(
            dir,
            format!("is not the directory of the running agent (PID {running})"),
            "correct `data_dir`; to change it, stop the agent and move the directory",
        ));
    }

    outrigger_node::check_release(dir)?;
    check_exposure(&config.listen, config.tls.as_ref(), config.plaintext)?;
    Certificates::load(config.tls.as_deref(), ProcessKind::Agent)?;

    // Like a start, this works while the name service is down.
    KnownAddresses::load(dir)?;
    ReservedPorts::check_free_after(running, &config.listen)
}
