//! Placement of instances on hosts.
//!
//! One planner creates every layout: the first one ([`plan`]), and those after [`add_mirrors`],
//! [`expand`], [`move_mirrors`] and [`recovery_target`]. [`failure_impact`] shows the effect of
//! losing hosts. All functions are pure: the same input gives the same layout.
//!
//! # Order of hosts
//! Hosts are placed in the order in which they are listed. An expansion appends its hosts, which
//! form a ring of their own; existing mirrors never move. With N hosts that carry segments and K
//! primaries on each, shard i * K + k is the k-th primary of host i. The location of its mirror
//! depends on the mirroring:
//!
//! - group: host (i + 1) mod N
//! - spread: host (i + 1 + k) mod N, which is never i because N > K
//! - block of B: like spread within a block of B hosts, with k counted mod (B - 1)
//! - rack: like group, on the next host in another rack
//!
//! If that host shares its storage system with host i, or already has K mirrors, the next host in
//! the ring is taken. Other mirrors may move to make room. Every host ends up with K mirrors. If an
//! arrangement exists, it is found; otherwise planning fails with the reason ([`PlacementError`]).
//!
//! # Addresses and ports
//! The k-th primary of a host uses the host's k-th address, modulo their number. Its mirror uses
//! the address after that on its own host. With two networks, a pair therefore uses both. On each
//! host, ports count up by shard, from one base for primaries and another one for mirrors.

mod change;
mod error;
mod failure_impact;
mod layout;
mod matching;
mod mirrors;
mod plan;
mod rules;

pub use change::{MirrorMove, add_mirrors, expand, move_mirrors, recovery_target};
pub use error::PlacementError;
pub use failure_impact::{DataLoss, FailureImpact, HostLoss, failure_impact};
pub use layout::{
    CATALOG, Dbid, Directories, HOST_PLACEHOLDER, HostSpec, InstanceLocation, Layout, Mirroring,
    PlacedInstance, Ports, Role,
};
pub use plan::{CoordinatorPlacement, LayoutRequest, plan};
pub use rules::MAX_INSTANCES;
