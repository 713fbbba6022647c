//! Why instances cannot be placed on hosts.
//!
//! Administrators read these messages, so they call a shard a *content*, as the commands do, and
//! name the next step if there is one.

use outrigger_wal::ShardId;

use super::layout::Dbid;

/// Why a layout is invalid, or why none satisfies the request.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
#[non_exhaustive]
pub enum PlacementError {
    #[error("there is no host for primaries and mirrors: add one that has `segments = true`")]
    NoHosts,
    #[error("a host needs at least one primary: raise segments_per_host")]
    NoPrimaries,
    #[error("too many {what}: {found}, but the limit is {most}")]
    TooMany {
        /// Name of the exceeded quantity, as a plural.
        what: &'static str,
        found: usize,
        most: usize,
    },
    /// The name would not be safe in a directory name or in a printed table.
    #[error("host name {name:?}: use letters, digits, '.', '_' and '-', and do not start with '.'")]
    InvalidHostName { name: String },
    #[error("host {name} is listed twice: give each host its own name")]
    DuplicateHost { name: String },
    #[error("host {host} has no address: add at least one")]
    NoAddress { host: String },
    #[error(
        "address {address} is given for {first} and again for {second}: an address can belong to \
         one host only"
    )]
    DuplicateAddress {
        address: String,
        /// The first host with this address.
        first: String,
        /// The second host with this address; may be the same.
        second: String,
    },
    #[error(
        "{what} should run on host {name}, which is not in the list of hosts: add it, or correct \
         the name"
    )]
    UnknownHost {
        /// A description of the instance.
        what: String,
        name: String,
    },
    #[error("{what}: host {host} does not have the address {address}: use one of its own")]
    AddressNotOnHost {
        /// A description of the instance.
        what: String,
        host: String,
        address: String,
    },
    /// Mirrors need a second host.
    #[error(
        "{mirroring} mirroring needs at least two hosts for primaries and mirrors, not {hosts}: \
         add a host, or choose no mirroring"
    )]
    TooFewHosts {
        mirroring: String,
        /// Number of hosts.
        hosts: usize,
    },
    /// Spread mirroring needs more hosts than primaries on each.
    #[error(
        "spread mirroring needs more hosts than primaries per host: {hosts} hosts, {primaries} \
         primaries per host; add hosts, or choose group or block mirroring"
    )]
    TooFewHostsToSpread {
        /// Number of hosts.
        hosts: usize,
        /// Number of primaries per host.
        primaries: usize,
    },
    /// The expansion has too few hosts for its mirrors.
    #[error(
        "an expansion with {mirroring} mirroring needs at least two new hosts, not {hosts}, \
         because existing mirrors do not move: add more hosts at once"
    )]
    TooFewNewHosts {
        mirroring: String,
        /// Number of new hosts.
        hosts: usize,
    },
    /// The expansion has too few hosts for spread mirroring.
    #[error(
        "an expansion with spread mirroring needs more new hosts than primaries per host: \
         {hosts} new hosts, {primaries} primaries per host; add more hosts at once, or choose \
         group mirroring"
    )]
    TooFewNewHostsToSpread {
        /// Number of new hosts.
        hosts: usize,
        /// Number of primaries per host.
        primaries: usize,
    },
    /// The block has no second host for mirrors.
    #[error(
        "block_hosts is {hosts}, but must be at least 2, because a mirror goes to another host in \
         its primary's block"
    )]
    BlockSize {
        /// Number of hosts in a block.
        hosts: usize,
    },
    /// The hosts do not fill the last block.
    #[error(
        "{hosts} hosts cannot be divided into blocks of {block}: make their number a multiple of \
         block_hosts"
    )]
    BlockHosts {
        /// Number of hosts.
        hosts: usize,
        /// Number of hosts in a block.
        block: usize,
    },
    /// Rack mirroring needs the rack of every host.
    #[error("host {host} has no rack, and rack mirroring needs one for each host: add it")]
    NoRack { host: String },
    #[error(
        "rack {rack} has {hosts} of {of} hosts, which is more than half, so the other racks have \
         no room for the mirrors of its primaries; move hosts, or choose another kind of mirroring"
    )]
    RackTooLarge {
        rack: String,
        /// Number of hosts in the rack.
        hosts: usize,
        /// Number of hosts in total, or in the block.
        of: usize,
    },
    #[error(
        "storage system {storage} serves {hosts} of {of} hosts, which is more than half, so the \
         other hosts have no room for the mirrors of its primaries; move hosts to other storage"
    )]
    StorageTooLarge {
        storage: String,
        /// Number of its hosts.
        hosts: usize,
        /// Number of hosts in total, or in the block.
        of: usize,
    },
    /// Spread mirroring needs more hosts with other storage.
    #[error(
        "host {host}: spread mirroring needs {needed} hosts that do not use storage system \
         {storage}, one for each primary, but found {others}; add hosts, or choose group mirroring"
    )]
    StorageLeavesTooFew {
        host: String,
        storage: String,
        /// Number of hosts with other storage.
        others: usize,
        /// Number of hosts that are needed.
        needed: usize,
    },
    /// Each rule can be satisfied, but not all of them together.
    #[error(
        "host {host}: its mirrors cannot be placed, because no layout keeps them off their \
         primaries' racks and storage systems and also gives each host the same number of mirrors; \
         assign the hosts to racks or storage systems differently, or add hosts"
    )]
    NoPartner { host: String },
    /// Both replicas are on the same host.
    #[error(
        "content {shard}: its primary and its mirror would both be on host {host}: choose another \
         host for one of them"
    )]
    SameHost {
        /// The shard; -1 is the coordinator with its standby.
        shard: ShardId,
        host: String,
    },
    /// Both replicas use the same storage system.
    #[error(
        "content {shard}: hosts {one} and {other} share storage system {storage}: put the mirror \
         on a host with other storage"
    )]
    SameStorage {
        /// The shard; -1 is the coordinator with its standby.
        shard: ShardId,
        /// Host of the primary.
        one: String,
        /// Host of the mirror.
        other: String,
        storage: String,
    },
    /// Both replicas are in the same rack.
    #[error(
        "content {shard}: hosts {one} and {other} are both in rack {rack}, which rack mirroring \
         forbids: put the mirror in another rack"
    )]
    SameRack {
        shard: ShardId,
        /// Host of the primary.
        one: String,
        /// Host of the mirror.
        other: String,
        rack: String,
    },
    /// The port is out of range.
    #[error(
        "{what} on host {host}: port {port} is not between {least} and 65535: change the base port"
    )]
    PortRange {
        /// A description of the instance.
        what: String,
        host: String,
        port: usize,
        /// The lowest possible port.
        least: u16,
    },
    /// Two instances need the same port.
    #[error("host {host}: {one} and {other} both need port {port}: change one of the base ports")]
    PortTaken {
        host: String,
        port: u16,
        /// The first instance, or the agent.
        one: String,
        other: String,
    },
    /// `data_dirs` or `mirror_data_dirs` has the wrong length.
    #[error(
        "{found} directories are given for {what}: give one for all, or one for each of the \
         {primaries} {what} on a host"
    )]
    DirectoryCount {
        /// Either "primaries" or "mirrors".
        what: &'static str,
        /// Number of directories given.
        found: usize,
        /// Number of primaries per host.
        primaries: usize,
    },
    /// The data directory is invalid.
    #[error("{what}: invalid data directory {path:?}: {cause}")]
    DirectoryPath {
        /// A description of the instance.
        what: String,
        path: String,
        /// The rule that it violates.
        cause: &'static str,
    },
    /// Two data directories are the same, or one contains the other.
    #[error(
        "host {host}: {path} of {one} and {other_path} of {other} overlap on the same machine: \
         give them separate directories (\"{{host}}\" in a path stands for the host's name)"
    )]
    DirectoryTaken {
        /// Host of the first instance.
        host: String,
        path: String,
        one: String,
        /// Data directory of the second instance.
        other_path: String,
        other: String,
    },
    #[error("two instances have dbid {dbid}, so the catalog is corrupt")]
    DuplicateDbid { dbid: Dbid },
    /// The shard has two primaries or two mirrors.
    #[error(
        "content {shard} has two instances in the same role, dbid {one} and dbid {other}: see \
         `outrigger state`"
    )]
    DuplicateRole { shard: ShardId, one: Dbid, other: Dbid },
    #[error("content {shard} has a mirror but no primary: recover it first")]
    NoPrimary { shard: ShardId },
    #[error(
        "content {shard} already has a mirror, dbid {dbid}: mirrors can only be added to a \
         cluster without any; use `outrigger recover` or `outrigger move-mirrors`"
    )]
    HasMirrors {
        shard: ShardId,
        /// Its mirror.
        dbid: Dbid,
    },
    #[error("no mirroring was given: choose group, spread, block or rack")]
    NoMirroringGiven,
    /// The hosts have different numbers of primaries.
    #[error(
        "host {host} has {found} acting primaries, but the layout needs {expected} on each host: \
         restore the preferred roles first (`outrigger recover -r`)"
    )]
    UnevenPrimaries {
        host: String,
        /// Its number of primaries.
        found: usize,
        /// The number that the layout needs.
        expected: usize,
    },
    /// An unmirrored cluster cannot expand with mirrors.
    #[error(
        "the cluster has no mirrors, so an expansion cannot have any: expand without mirrors, \
         then add them to the whole cluster"
    )]
    ClusterHasNoMirrors,
    /// A mirrored cluster cannot expand without mirrors.
    #[error(
        "the cluster has mirrors, so an expansion needs them too: choose group, spread, block or \
         rack mirroring"
    )]
    ClusterHasMirrors,
    #[error("there is no instance with dbid {dbid}: see `outrigger state`")]
    NoInstance { dbid: Dbid },
    /// A move of mirrors names the coordinator or the standby.
    #[error(
        "dbid {dbid} is the coordinator or the standby, and only mirrors can move: to move the \
         standby, run `outrigger standby remove` and then `outrigger standby init`"
    )]
    CatalogInstance { dbid: Dbid },
    /// The instance is an acting primary.
    #[error(
        "dbid {dbid} is the acting primary of content {shard}, and only mirrors can move: move \
         the other instance, or restore the preferred roles first (`outrigger recover -r`)"
    )]
    ActsAsPrimary { dbid: Dbid, shard: ShardId },
    /// Two moves name the same instance.
    #[error("dbid {dbid} is listed twice: list each instance once")]
    DuplicateMove { dbid: Dbid },
}
