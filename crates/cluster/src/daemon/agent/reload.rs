//! Checks an agent's configuration file before a reload.
//!
//! In a reload, the running agent exits and a new one reads the file. If the new one refused the
//! file, the host would be left without an agent.

use std::fs;
use std::path::Path;

use outrigger_node::internals::check_exposure;
use outrigger_node::{Certificates, Error, ProcessKind};

use super::{INSTANCES_DIR, process};
use crate::config::{AgentConfig, InstanceConfig};
use crate::daemon::known_addresses::KnownAddresses;
use crate::daemon::port_holder;
use crate::daemon::reserved_ports::ReservedPorts;

/// Checks that an agent with this configuration can take the place of the one that has the process
/// id `running`. It changes nothing.
///
/// # Errors
/// - The new agent would refuse its directory, its certificate or an address.
/// - The configuration names another directory, so the new agent would not know the instances.
/// - It names other certificates than those that a running instance uses.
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

/// Refuses a new certificate directory while an instance runs with the old one. Only the agent
/// reports the state of its files, so a revocation would seem to have reached that instance.
fn check_same_certificates(config: &AgentConfig) -> Result<(), Error> {
    let files = fs::read_dir(config.data_dir.join(INSTANCES_DIR)).into_iter().flatten().flatten();
    for path in files.map(|file| file.path()).filter(|path| is_live_pid_file(path)) {
        let instance = InstanceConfig::read(&path.with_extension("toml"))?;
        if instance.agent.tls != config.tls {
            return Err(Error::path(
                &instance.data_dir,
                "belongs to a running instance that has started with another `tls`",
                "put the new certificates into the old directory, or stop this host's instances \
                 first",
            ));
        }
    }
    Ok(())
}

/// Returns whether this is the PID file of a process that still exists.
fn is_live_pid_file(path: &Path) -> bool {
    path.extension().is_some_and(|extension| extension == "pid")
        && fs::read_to_string(path).is_ok_and(|text| process::named_in(&text).is_some())
}
