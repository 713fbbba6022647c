//! The one place that records which replica is the primary, and whether its mirror is in sync.
//!
//! A real server keeps [`Shard`] in what it already trusts to decide: a key in etcd or ZooKeeper, a
//! row in its control plane's database, or its own Raft group. It reads the value, lets [`Register`]
//! check the change, and writes the value back unless that has changed meanwhile.
//!
//! A copy beside each replica would not do. During a partition, one would record that the primary
//! goes on alone, and the other that the mirror is promoted.

use std::fs;
use std::path::Path;

use outrigger_net::{ConfigVersion, ReplicaInfo, ReplicaKind, ShardConfig};
use outrigger_node::{build_runtime, random};
use outrigger_replica::{
    Conflict, DurableReport, Identity, Initiator, Register, Rules, first_config,
};
use outrigger_wal::disk::{self, DirLock};
use outrigger_wal::{ClusterId, DurableMark, InstanceId, LogId};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

use crate::{Error, stop_signal, wire};

/// All that the authority stores, and its answer to every request.
#[derive(Clone, PartialEq, Serialize, Deserialize)]
pub(crate) struct Shard {
    pub(crate) cluster: ClusterId,
    pub(crate) log: LogId,
    pub(crate) register: Register,
}

#[derive(Serialize, Deserialize)]
pub(crate) enum Request {
    Read,
    Promote { address: String },
    FromReplica(Identity, ReplicaRequest),
}

#[derive(Serialize, Deserialize)]
pub(crate) enum ReplicaRequest {
    Join { address: String },
    Read,
    Swap { expected: ConfigVersion, new: Box<ShardConfig> },
    Report(DurableReport),
}

pub(crate) fn call(authority: &str, request: &Request) -> Result<Shard, Error> {
    wire::call(authority, request)
}

pub(crate) fn run(dir: &Path, address: &str) -> Result<(), Error> {
    disk::make_dir(dir)?;
    let _lock = DirLock::acquire(dir)?;

    let file = dir.join("shard.json");
    let shard =
        if file.try_exists()? { serde_json::from_slice(&fs::read(&file)?)? } else { Shard::new()? };
    // An existing file is saved too, because its writer may have been killed before the last sync.
    shard.save(&file)?;

    let shard = Mutex::new(shard);
    let listener = wire::listen(address)?;
    let runtime = build_runtime()?;
    let stop = stop_signal(&runtime)?;
    println!("listening on {address}");

    let answer = move |request| {
        let mut shard = shard.lock();
        let before = shard.clone();
        shard.change(request)?;

        // ORDER: nobody hears of a change before it is durable. After a failed sync, it is unknown
        // which value the disk has, so neither may be served.
        if *shard != before
            && let Err(error) = shard.save(&file)
        {
            eprintln!("error: cannot save {}: {error}", file.display());
            std::process::exit(1);
        }
        Ok(shard.clone())
    };
    std::thread::spawn(move || wire::serve(&listener, &answer));

    runtime.block_on(stop);

    // A change may be under way, so the directory has to stay locked until the process has exited.
    std::process::exit(0)
}

impl Shard {
    /// The ids are random, so an authority that has lost its file cannot pass for the old one.
    fn new() -> Result<Self, Error> {
        Ok(Self {
            cluster: ClusterId::first(random()?),
            log: LogId(random()?),
            register: Register::default(),
        })
    }

    /// Changes nothing if it fails.
    fn change(&mut self, request: Request) -> Result<(), Error> {
        let (sender, request) = match request {
            Request::Read => return Ok(()),
            Request::Promote { address } => return self.promote(&address),
            Request::FromReplica(sender, request) => (sender, request),
        };
        if sender.cluster != self.cluster {
            return Err("the replica was created under another authority".into());
        }

        match request {
            ReplicaRequest::Read => {}
            ReplicaRequest::Join { address } => self.join(sender.instance, address)?,
            // These two are refused if they are outdated, which the answer shows to the replica.
            ReplicaRequest::Swap { expected, new } => {
                let initiator = Initiator::Instance(sender.instance);
                self.register.compare_and_swap(expected, &new, initiator, Rules::all()).ok();
            }
            ReplicaRequest::Report(report) => {
                self.register.report(&report).ok();
            }
        }
        Ok(())
    }

    /// Lists a replica. Its primary makes it a member once it has caught up.
    fn join(&mut self, instance: InstanceId, address: String) -> Result<(), Error> {
        let Some(config) = self.register.config() else {
            return Ok(self.register.create(first_config(instance, vec![address]))?);
        };

        let mut new = match instance_at(config, &address) {
            Some(listed) if listed == instance => return Ok(()),
            Some(listed) if config.is_member(listed) => {
                return Err(format!(
                    "another replica at {address} is still recorded as in sync; if that was the \
                     primary, promote its mirror first"
                )
                .into());
            }
            // An emptied directory is a new replica, which takes the place of the old one.
            Some(listed) => config.without_replica(listed),
            None => config.clone(),
        };

        new.version = config.version.next();
        match new.replicas.iter_mut().find(|replica| replica.instance == instance) {
            Some(moved) => moved.addresses = vec![address],
            None => new.replicas.push(ReplicaInfo {
                instance,
                addresses: vec![address],
                is_member: false,
                excluded: false,
                kind: ReplicaKind::Full,
                durable: DurableMark::NONE,
                command_version: 0,
            }),
        }
        Ok(self.register.compare_and_swap(
            config.version,
            &new,
            Initiator::Operator,
            Rules::all(),
        )?)
    }

    /// Your failure detector would call this. A wrong suspicion loses nothing: the new epoch fences
    /// a primary that still runs, and the register refuses a mirror that is not in sync.
    fn promote(&mut self, address: &str) -> Result<(), Error> {
        let config = self.register.config().ok_or(Conflict::NotCreated)?;
        let mirror =
            instance_at(config, address).ok_or(format!("there is no replica at {address}"))?;

        let new = self.register.promotion(mirror, random()?)?;
        Ok(self.register.compare_and_swap(
            config.version,
            &new,
            Initiator::Coordinator,
            Rules::all(),
        )?)
    }

    fn save(&self, file: &Path) -> Result<(), Error> {
        let new = file.with_extension("new");
        fs::write(&new, serde_json::to_vec(self)?)?;
        Ok(disk::replace(&new, file)?)
    }
}

fn instance_at(config: &ShardConfig, address: &str) -> Option<InstanceId> {
    let replica = config.replicas.iter().find(|replica| replica.addresses == [address])?;
    Some(replica.instance)
}
