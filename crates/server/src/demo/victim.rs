//! Choice of what the demo kills, and the shards that this affects. All functions are pure.
//!
//! A killed host runs neither coordinator nor standby. A single process is killed on such a host
//! too, if there is one.

use clap::ValueEnum;
use outrigger_cluster::internals::placement::{CATALOG, Layout, PlacedInstance, Role};
use outrigger_wal::ShardId;
use serde::Serialize;

use crate::Error;

/// Part of the cluster that is killed under load.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, ValueEnum, Serialize)]
#[serde(rename_all = "lowercase")]
pub(super) enum Kill {
    /// The process of one primary
    Primary,
    /// A host: its agent, and everything that runs on it
    #[default]
    Host,
    /// The process of one mirror
    Mirror,
    /// The process of the coordinator; the standby is activated then
    Coordinator,
    /// The process of the standby
    Standby,
}

impl Kill {
    /// Whether replicas of data are lost.
    pub(super) const fn affects_data(self) -> bool {
        matches!(self, Self::Primary | Self::Host | Self::Mirror)
    }
}

#[derive(Clone, Debug)]
pub(super) struct Victim {
    pub(super) kill: Kill,
    pub(super) host: String,
    /// Instances that are killed, in the roles with which they were created.
    pub(super) killed: Vec<PlacedInstance>,
}

impl Victim {
    /// Chooses the instances to kill.
    ///
    /// # Errors
    /// If the cluster has no such instance.
    pub(super) fn choose(kill: Kill, layout: &Layout) -> Result<Self, Error> {
        let data_host = layout.hosts.iter().find(|host| !has_catalog(layout, &host.name));
        let host = data_host.or(layout.hosts.last()).map_or("", |host| &host.name);

        let killed: Vec<_> = match kill {
            Kill::Host if data_host.is_none() => {
                let cause = "a host without coordinator and standby requires --hosts 3 or more";
                return Err(Error::option("--kill", cause));
            }
            Kill::Host => instances_on(layout, host).cloned().collect(),
            Kill::Primary => Vec::from_iter(first_segment(layout, host, Role::Primary)),
            Kill::Mirror => Vec::from_iter(first_segment(layout, host, Role::Mirror)),
            Kill::Coordinator => Vec::from_iter(layout.replica(CATALOG, Role::Primary).cloned()),
            Kill::Standby => Vec::from_iter(layout.replica(CATALOG, Role::Mirror).cloned()),
        };

        let Some(first) = killed.first() else {
            return Err(Error::option("--kill", "this cluster has none of that kind"));
        };
        Ok(Self { kill, host: first.location.host.clone(), killed })
    }

    /// Describes the victim for the user.
    pub(super) fn title(&self) -> String {
        match (self.kill, self.killed.first()) {
            (Kill::Host, _) => format!("host {}", self.host),
            (_, Some(placed)) => format!("{} on host {}", placed.title(), self.host),
            (_, None) => "nobody".to_owned(),
        }
    }

    /// Returns the data shards that lose their replica in this role.
    pub(super) fn shards(&self, role: Role) -> Vec<ShardId> {
        let killed =
            self.killed.iter().filter(|placed| placed.shard != CATALOG && placed.role == role);
        killed.map(|placed| placed.shard).collect()
    }

    /// Returns the shards whose commits may stall: all of them if none loses a replica.
    pub(super) fn affected(&self, layout: &Layout) -> Vec<ShardId> {
        if self.kill.affects_data() {
            return self.killed.iter().map(|placed| placed.shard).collect();
        }
        layout.segments(Role::Primary).iter().map(|placed| placed.shard).collect()
    }
}

pub(super) fn instances_on<'a>(
    layout: &'a Layout,
    host: &'a str,
) -> impl Iterator<Item = &'a PlacedInstance> {
    layout.instances.iter().filter(move |placed| placed.location.host == host)
}

fn has_catalog(layout: &Layout, host: &str) -> bool {
    instances_on(layout, host).any(|placed| placed.shard == CATALOG)
}

fn first_segment(layout: &Layout, host: &str, role: Role) -> Option<PlacedInstance> {
    instances_on(layout, host)
        .find(|placed| placed.role == role && placed.shard != CATALOG)
        .cloned()
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use super::*;
    use crate::demo::{Demo, Mirrors};

    #[derive(Parser)]
    struct Arguments {
        #[command(flatten)]
        demo: Demo,
    }

    fn layout(hosts: u8, mirroring: Mirrors) -> Layout {
        let demo = Demo { hosts, mirroring, ..Arguments::parse_from(["demo"]).demo };
        demo.plan(tempfile::tempdir().unwrap().path()).unwrap().layout.clone()
    }

    fn choose(hosts: u8, mirroring: Mirrors, kill: Kill) -> Result<Victim, Error> {
        Victim::choose(kill, &layout(hosts, mirroring))
    }

    #[test]
    fn a_killed_host_runs_neither_coordinator_nor_standby() {
        let victim = choose(4, Mirrors::Group, Kill::Host).unwrap();
        assert_eq!(victim.host, "h3");
        assert_eq!(victim.killed.len(), 4);
        assert_eq!(victim.shards(Role::Primary).len(), 2);
        assert_eq!(victim.shards(Role::Mirror).len(), 2);
        let refused = choose(2, Mirrors::Group, Kill::Host).unwrap_err().to_string();
        assert!(refused.contains("--hosts 3 or more"), "{refused}");
    }

    #[test]
    fn a_single_victim_is_chosen_on_a_host_without_catalog_if_possible() {
        for kill in [Kill::Primary, Kill::Mirror] {
            let victim = choose(4, Mirrors::Spread, kill).unwrap();
            assert_eq!((victim.host.as_str(), victim.killed.len()), ("h3", 1), "{kill:?}");
        }
        assert_eq!(choose(2, Mirrors::Group, Kill::Primary).unwrap().host, "h2");
        let refused = choose(4, Mirrors::None, Kill::Mirror).unwrap_err().to_string();
        assert!(refused.contains("has none"), "{refused}");
    }

    #[test]
    fn a_killed_coordinator_affects_every_shard_but_no_data() {
        let layout = layout(4, Mirrors::Group);
        let victim = Victim::choose(Kill::Coordinator, &layout).unwrap();
        assert_eq!(victim.host, "h1");
        assert!(victim.shards(Role::Primary).is_empty());
        assert_eq!(victim.affected(&layout).len(), 8);
        assert_eq!(Victim::choose(Kill::Standby, &layout).unwrap().host, "h2");
    }
}
