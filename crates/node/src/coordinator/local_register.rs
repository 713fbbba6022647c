//! The configuration store of a coordinator without voters: a register in its own data directory.
//!
//! It runs on a thread of its own, because it waits for the disk. A configuration is recorded
//! before anybody is told. [`crate::voter_client`] is the store of a coordinator with voters.

use std::sync::{Arc, mpsc};

use outrigger_cluster::config_store::FileConfigStore;
use outrigger_net::shard_config::{ConfigVersion, ShardConfig};
use outrigger_replica::runtime::{ConfigSink, ConfigStore};
use outrigger_wal::{Epoch, Lsn};
use parking_lot::Mutex;

use crate::error::Error;

/// The register of this coordinator, as the configuration store of its catalog replica.
pub(super) struct LocalRegister {
    commands: Mutex<mpsc::Sender<RegisterCommand>>,
}

enum RegisterCommand {
    Attach(ConfigSink),
    Read,
    Swap(ConfigVersion, ShardConfig),
}

impl LocalRegister {
    pub(super) fn start(register: FileConfigStore) -> Result<Arc<Self>, Error> {
        let (commands, queue) = mpsc::channel();
        let work = move || serve(register, &queue);
        std::thread::Builder::new().name("register".to_owned()).spawn(work).map_err(|cause| {
            Error::System {
                what: "the register's thread cannot be started",
                cause,
                advice: "check the process limit (ulimit -u)",
            }
        })?;
        Ok(Arc::new(Self { commands: Mutex::new(commands) }))
    }

    fn send(&self, command: RegisterCommand) {
        // After a disk error the register answers nothing, so that nothing is served.
        drop(self.commands.lock().send(command));
    }
}

fn serve(mut register: FileConfigStore, queue: &mpsc::Receiver<RegisterCommand>) {
    let mut sink: Option<ConfigSink> = None;
    for command in queue {
        match command {
            RegisterCommand::Attach(to) => sink = Some(to),
            RegisterCommand::Read => {}
            RegisterCommand::Swap(seen, new) => match register.compare_and_swap(seen, &new) {
                Ok(_) => {}
                Err(outrigger_cluster::Error::Conflict(conflict)) => {
                    tracing::info!(%conflict, "another change of the coordinator's own \
                                               configuration came first");
                }
                Err(error) => {
                    // The change may have been recorded or not, so no configuration may be reported
                    // any more.
                    tracing::error!(%error, "the coordinator's register failed; restart the \
                                             coordinator");
                    return;
                }
            },
        }
        if let (Some(sink), Some(config)) = (&sink, register.config()) {
            sink.config_recorded(config.clone(), config.epoch.number);
        }
    }
}

impl ConfigStore for LocalRegister {
    fn attach(&self, sink: ConfigSink) {
        self.send(RegisterCommand::Attach(sink));
    }

    fn read(&self) {
        self.send(RegisterCommand::Read);
    }

    fn compare_and_swap(&self, seen: ConfigVersion, new: ShardConfig) {
        self.send(RegisterCommand::Swap(seen, new));
    }

    fn report(&self, _: Epoch, _: Lsn, _: Lsn, _: Lsn, _: Option<Lsn>) {
        // There is no other replica whose progress would have to be compared.
    }

    fn report_step_down(&self, _: Epoch, _: Lsn) {
        // There is no other replica that could take over.
    }
}
