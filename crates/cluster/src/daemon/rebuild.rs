//! The process that rebuilds a stopped instance from its primary.
//!
//! The agent runs it in the place of an [instance](super::instance) that cannot catch up from its
//! own files, and starts the instance once it has succeeded. [`ReplicaDir::rebuild`] does the
//! copying.

use outrigger_node::internals::{RebuildOptions, ReplicaDir};
use outrigger_node::{Certificates, Error, ProcessKind};

use super::exit_report::is_child_of_agent;
use super::reserved_ports::ReservedPorts;
use super::signals::{Signals, Stop};
use crate::config::InstanceConfig;

/// Rebuilds the replica in the data directory of `config`. Returns when the instance can be
/// started.
///
/// # Errors
/// The rebuild failed. The fetched data is kept, and the next attempt resumes.
pub(super) fn run_rebuild(
    config: &InstanceConfig,
    options: &RebuildOptions,
) -> Result<Stop, Error> {
    let runtime = outrigger_node::internals::build_runtime()?;
    let _runtime_guard = runtime.enter();
    let mut signals = Signals::new()?;
    let instance = config.identity.instance;

    super::known_addresses::inherit()?;

    // The ports are reserved first. Otherwise each attempt of a recovery would copy the data again,
    // only to fail at a port that is taken.
    let _ports =
        if is_child_of_agent() { Some(ReservedPorts::reserve(&config.listen)?) } else { None };
    let mut dir = ReplicaDir::claim(&config.data_dir, instance)?;
    let certificates =
        Certificates::load(config.agent.tls.as_deref(), ProcessKind::Instance(instance))?;

    runtime.block_on(async {
        tokio::select! {
            done = dir.rebuild(certificates.tls(), options) => done.map(|()| Stop::Terminated),
            // An agent takes exit code 0 for a finished rebuild, whichever signal has stopped it.
            _ = signals.next() => Ok(Stop::Interrupted),
        }
    })
}
