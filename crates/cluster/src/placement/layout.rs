//! Data types of the planner: hosts, and the instances on them.
//!
//! These are plain values; [`Layout::check`] validates them. As in WarehousePG, a *segment* is a
//! primary or a mirror of a data shard.

use std::fmt;

use outrigger_wal::ShardId;
use serde::{Deserialize, Serialize};

/// The shard of the catalog. Its replicas are the coordinator and the standby.
pub const CATALOG: ShardId = ShardId(-1);

/// Placeholder for the host's name in a data directory.
pub const HOST_PLACEHOLDER: &str = "{host}";

/// A host that can run instances.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct HostSpec {
    /// Unique name, made of letters, digits, `.`, `_` and `-`.
    pub name: String,
    /// One address for each network, with the networks in the same order on every host.
    pub addresses: Vec<String>,
    /// Port of the host's agent; instances on the host cannot use it.
    pub agent_port: Option<u16>,
    /// Rack of the host, if known.
    pub rack: Option<String>,
    /// Storage system that the host shares with others, if any.
    pub storage: Option<String>,
    /// Whether the host carries primaries and mirrors. Otherwise it only serves the coordinator,
    /// the standby or a voter.
    pub carries_segments: bool,
}

/// Placement of mirrors. Each host has K primaries and gets K mirrors.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub enum Mirroring {
    /// No mirrors.
    None,
    /// All mirrors of a host are on the next host.
    Group,
    /// The mirror of a host's k-th primary is on the k-th next host.
    Spread,
    /// Mirrors are spread as evenly as possible within a block of hosts.
    Block {
        /// Number of hosts in a block.
        hosts: usize,
    },
    /// All mirrors of a host are on the next host in another rack.
    Rack,
}

/// Number of an instance in the catalog.
#[derive(
    Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default, Debug, Serialize, Deserialize,
)]
pub struct Dbid(pub u16);

/// Role of an instance in its shard.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Serialize, Deserialize)]
pub enum Role {
    /// Primary; for the catalog, the coordinator.
    Primary,
    /// Mirror; for the catalog, the standby.
    Mirror,
}

impl Role {
    /// Returns WarehousePG's letter: `p` or `m`.
    #[must_use]
    pub const fn letter(self) -> char {
        match self {
            Self::Primary => 'p',
            Self::Mirror => 'm',
        }
    }
}

/// Location of an instance.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct InstanceLocation {
    /// Name of the host.
    pub host: String,
    /// Address of the host that clients and the other replica use.
    pub address: String,
    /// Port that the instance listens on.
    pub port: u16,
    pub data_dir: String,
}

/// An instance with its location.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct PlacedInstance {
    pub dbid: Dbid,
    pub shard: ShardId,
    /// Its current role; in a plan, its initial role.
    pub role: Role,
    pub location: InstanceLocation,
}

/// First ports on every host.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Ports {
    /// First port of the primaries.
    pub primaries: u16,
    /// First port of the mirrors.
    pub mirrors: u16,
}

/// Parent directories of the data directories: one for all instances, or one for each slot of a
/// host.
///
/// A data directory is `<parent>/gpseg<shard>`. [`HOST_PLACEHOLDER`] in the parent stands for the
/// host's name.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Directories {
    /// Parent directories for primaries.
    pub primaries: Vec<String>,
    /// Parent directories for mirrors.
    pub mirrors: Vec<String>,
}

/// All instances of a cluster with their locations, and the rules for placing further ones.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Layout {
    /// The hosts, in the order of placement; those of an expansion come last.
    pub hosts: Vec<HostSpec>,
    /// Placement of the mirrors.
    pub mirroring: Mirroring,
    /// Number of primaries on each host that carries segments.
    pub primaries_per_host: usize,
    /// First ports on every host.
    pub ports: Ports,
    /// Parent directories of the data directories.
    pub directories: Directories,
    /// The instances, in ascending order of dbids.
    pub instances: Vec<PlacedInstance>,
}

impl Layout {
    /// Returns where an instance at this place listens. Its own address comes before the others of
    /// its host, because the other replica prefers another network.
    #[must_use]
    pub fn addresses(&self, place: &InstanceLocation) -> Vec<String> {
        let all = self.host(&place.host).into_iter().flat_map(|host| &host.addresses);
        let others = all.filter(|address| **address != place.address);
        let ordered = std::iter::once(&place.address).chain(others);
        ordered.map(|address| outrigger_input::join_address(address, place.port)).collect()
    }

    #[must_use]
    pub fn host(&self, name: &str) -> Option<&HostSpec> {
        self.hosts.iter().find(|host| host.name == name)
    }

    /// Returns the instance with this dbid.
    #[must_use]
    pub fn instance(&self, dbid: Dbid) -> Option<&PlacedInstance> {
        self.instances.iter().find(|placed| placed.dbid == dbid)
    }

    /// Returns the replica of a shard that has this role.
    #[must_use]
    pub fn replica(&self, shard: ShardId, role: Role) -> Option<&PlacedInstance> {
        self.instances.iter().find(|placed| placed.shard == shard && placed.role == role)
    }

    /// Returns the replicas of all data shards that have this role, in the order of shards.
    #[must_use]
    pub fn segments(&self, role: Role) -> Vec<&PlacedInstance> {
        let mut found: Vec<_> =
            self.with_role(role).filter(|placed| placed.shard != CATALOG).collect();
        found.sort_by_key(|placed| placed.shard);
        found
    }

    /// Returns all instances with this role, including the coordinator or the standby.
    pub(super) fn with_role(&self, role: Role) -> impl Iterator<Item = &PlacedInstance> {
        self.instances.iter().filter(move |placed| placed.role == role)
    }

    /// Returns the lowest dbid above all current ones.
    pub(super) fn next_dbid(&self) -> u32 {
        self.instances.iter().map(|placed| u32::from(placed.dbid.0) + 1).max().unwrap_or(1)
    }
}

impl HostSpec {
    /// Returns the address with this index, modulo their number.
    pub(super) fn address(&self, index: usize) -> String {
        if self.addresses.is_empty() {
            return String::new();
        }
        self.addresses[index % self.addresses.len()].clone()
    }

    /// Returns the index of this address, or 0.
    pub(super) fn address_index(&self, address: &str) -> usize {
        self.addresses.iter().position(|known| known == address).unwrap_or(0)
    }
}

impl Directories {
    /// Returns the data directory of a shard in this slot of a host.
    pub(super) fn of(&self, role: Role, slot: usize, host: &str, shard: ShardId) -> String {
        let directories = match role {
            Role::Primary => &self.primaries,
            Role::Mirror => &self.mirrors,
        };
        let directory =
            directories.get(slot).or_else(|| directories.first()).map_or("", String::as_str);
        let directory = directory.replace(HOST_PLACEHOLDER, host);
        format!("{}/gpseg{shard}", directory.trim_end_matches('/'))
    }
}

impl PlacedInstance {
    /// Returns a name for messages, such as "the primary of content 3".
    #[must_use]
    pub fn title(&self) -> String {
        instance_title(self.shard, self.role)
    }
}

/// Returns the name in messages of the instance that has this role in a shard.
pub(super) fn instance_title(shard: ShardId, role: Role) -> String {
    match (shard, role) {
        (CATALOG, Role::Primary) => "the coordinator".to_owned(),
        (CATALOG, Role::Mirror) => "the standby".to_owned(),
        (shard, Role::Primary) => format!("the primary of content {shard}"),
        (shard, Role::Mirror) => format!("the mirror of content {shard}"),
    }
}

impl fmt::Display for Mirroring {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::None => f.write_str("none"),
            Self::Group => f.write_str("group"),
            Self::Spread => f.write_str("spread"),
            Self::Block { hosts } => write!(f, "block of {hosts}"),
            Self::Rack => f.write_str("rack"),
        }
    }
}

impl fmt::Display for Dbid {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}
