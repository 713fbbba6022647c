//! The one place that records which replica is the primary, and whether its mirror is in sync.
//!
//! A real server keeps [`Shard`] in what it already trusts to decide: a key in etcd or ZooKeeper, a
//! row in its control plane's database, or its own Raft group. It reads the value, lets [`Register`]
//! check the change, and writes the value back unless that has changed meanwhile.
//!
//! A copy beside each replica would not do. During a partition, one would record that the primary
//! goes on alone, and the other that the mirror is promoted.

use std::fs::{self, File};
use std::path::Path;

use outrigger::ClusterId;
use outrigger::replica::{ConfigVersion, DurableReport, Initiator, Register, ShardConfig};
use outrigger::wal::{InstanceId, LogId};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

use crate::counter::save;
use crate::{Error, random, stop_signal, wire};

/// All that the authority stores, and its answer to every request.
#[derive(Clone, PartialEq, Serialize, Deserialize)]
pub(crate) struct Shard {
    pub(crate) cluster: ClusterId,
    /// The id of the log, for new replicas. The authority learns it from a member.
    pub(crate) log: Option<LogId>,
    pub(crate) register: Register,
}

#[derive(Serialize, Deserialize)]
pub(crate) enum Request {
    Read,
    Promote { address: String },
    FromReplica(ClusterId, InstanceId, ReplicaRequest),
}

#[derive(Serialize, Deserialize)]
pub(crate) enum ReplicaRequest {
    Join { address: String, log: Option<LogId> },
    Read,
    Swap { expected: ConfigVersion, new: Box<ShardConfig> },
    Report(DurableReport),
}

pub(crate) fn call(authority: &str, request: &Request) -> Result<Shard, Error> {
    wire::call(authority, request)
}

pub(crate) async fn run(dir: &Path, address: &str) -> Result<(), Error> {
    fs::create_dir_all(dir)?;
    File::open(dir.join(".."))?.sync_all()?;
    let lock = File::open(dir)?;
    lock.try_lock().map_err(|error| format!("cannot lock {}: {error}", dir.display()))?;

    let file = dir.join("shard.json");
    let shard = if file.try_exists()? {
        serde_json::from_slice(&fs::read(&file)?)?
    } else {
        // The id is random, so an authority that has lost its file cannot pass for the old one.
        Shard { cluster: ClusterId::first(random()?), log: None, register: Register::default() }
    };
    // An existing file is saved too, because its writer may have been killed before the last sync.
    save(&file, &shard)?;

    let shard = Mutex::new(shard);
    let port = wire::Port::bind(address)?;
    let stop = stop_signal()?;
    println!("listening on {address}");

    let answer = move |request| {
        let mut shard = shard.lock();
        let mut changed = shard.clone();
        changed.change(request)?;

        // ORDER: nobody hears of a change before it is durable. After a failed sync, it is unknown
        // which value the disk has, so neither may be served.
        if changed != *shard
            && let Err(error) = save(&file, &changed)
        {
            eprintln!("error: cannot save {}: {error}", file.display());
            std::process::exit(1);
        }
        *shard = changed;
        Ok(shard.clone())
    };
    std::thread::spawn(move || port.serve(&answer));
    stop.await;

    // A change may be under way, so the directory has to stay locked until the process has exited.
    std::process::exit(0)
}

impl Shard {
    fn change(&mut self, request: Request) -> Result<(), Error> {
        let (instance, request) = match request {
            Request::Read => return Ok(()),
            // Your failure detector would do this. A wrong suspicion loses nothing: the new epoch
            // fences a primary that still runs, and the register refuses a mirror that is not in
            // sync.
            Request::Promote { address } => {
                let mirror = self.instance_at(&address).ok_or("no replica has this address")?;
                return Ok(self.register.promote(mirror, random()?)?);
            }
            Request::FromReplica(cluster, ..) if cluster != self.cluster => {
                return Err("the replica was created under another authority".into());
            }
            Request::FromReplica(_, instance, request) => (instance, request),
        };

        match request {
            ReplicaRequest::Read => {}
            ReplicaRequest::Join { address, log } => {
                // An emptied directory is a new replica. It takes the place of the old one, unless
                // that is still recorded as in sync.
                if let Some(old) = self.instance_at(&address).filter(|old| *old != instance) {
                    self.register.remove(old)?;
                }
                self.register.join(instance, vec![address])?;

                if self.register.config().is_some_and(|config| config.is_member(instance)) {
                    self.log = self.log.or(log);
                }
            }
            // These two are refused if they are outdated, which the answer shows to the replica.
            ReplicaRequest::Swap { expected, new } => {
                self.register.change(expected, &new, Initiator::Instance(instance)).ok();
            }
            ReplicaRequest::Report(report) => {
                self.register.report(&report).ok();
            }
        }
        Ok(())
    }

    fn instance_at(&self, address: &str) -> Option<InstanceId> {
        let replicas = &self.register.config()?.replicas;
        Some(replicas.iter().find(|replica| replica.addresses == [address])?.instance)
    }
}
