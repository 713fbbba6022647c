//! The check of an agent's file, before a running agent exits to let a new one read it.

use std::fs;

use outrigger_node::internals::check_exposure;
use outrigger_node::{Certificates, Error, ProcessKind};

use super::process;
use crate::config::{AgentConfig, InstanceConfig};
use crate::daemon::known_addresses::KnownAddresses;
use crate::daemon::port_holder;
use crate::daemon::reserved_ports::ReservedPorts;

/// Checks that an agent with this configuration can take the place of the one that has the process
/// id `running`. It changes nothing.
///
/// # Errors
/// The new agent would refuse its directory, its certificate or an address. Or the configuration
/// names another directory than the running agent's, so the new one would not know the instances.
/// Or it names other certificates than those that a running instance uses.
pub fn check_reload(config: &AgentConfig, running: u32) -> Result<(), Error> {
    let dir = &config.data_dir;
    if !port_holder::has_open(running, dir) {
        return Err(Error::path(
            dir,
            format!("is not the directory of the running agent (PID {running})"),
            "correct `data_dir`; to change it, stop the agent and move the directory",
        ));
    }

    outrigger_node::internals::check_release(dir)?;
    check_exposure(&config.listen, config.tls.as_ref(), config.plaintext)?;
    Certificates::load(config.tls.as_deref(), ProcessKind::Agent)?;
    check_same_certificates(config)?;

    // Like a start, this works while the name service is down.
    KnownAddresses::load(dir)?;
    ReservedPorts::check_free_after(running, &config.listen)
}

/// An instance keeps the certificate directory with which it has started. Only the agent reports the
/// state of its files, so a revocation in another directory would seem to have taken effect.
fn check_same_certificates(config: &AgentConfig) -> Result<(), Error> {
    let files = fs::read_dir(config.data_dir.join("instances")).into_iter().flatten().flatten();
    for path in files.map(|file| file.path()) {
        let is_running = path.extension().is_some_and(|extension| extension == "pid")
            && fs::read_to_string(&path).is_ok_and(|text| process::named_in(&text).is_some());
        if !is_running {
            continue;
        }

        let instance = InstanceConfig::read(&path.with_extension("toml"))?;
        if instance.agent.tls != config.tls {
            return Err(Error::path(
                &instance.data_dir,
                "belongs to a running instance that has started with another `tls`",
                "put the new files into the present directory, or stop this host's instances first",
            ));
        }
    }
    Ok(())
}
