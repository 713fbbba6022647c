//! The table of RPC services. Each entry has the service's number, who may call it, and whether the
//! caller's handshake must identify the target cluster and instance.
//!
//! Authorization depends on this table alone, and happens before a request is decoded. An
//! unauthorized caller therefore cannot even reach the service's decoder.

/// The kind of a caller, as far as authorization distinguishes them.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub enum Principal {
    /// An administrator.
    Operator,
    /// A node, or an instance of a cluster; the coordinator is one too.
    Instance,
    /// A client that reads and writes rows.
    Client,
    /// The agent of a host.
    Agent,
}

/// What a connection has named of the process that it wants.
///
/// Addresses are reused, so a caller that left a name out may have reached a process by mistake.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Naming {
    /// Nothing, which suffices to find out who answers at an address.
    Nothing,
    /// The cluster or group.
    Cluster,
    /// The cluster or group, and the instance in it.
    Instance,
}

macro_rules! services {
    ($(#[doc = $purpose:literal] $number:literal $name:ident: $($caller:ident)|+, $naming:ident;)*) => {
        /// A service that a process may offer.
        #[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
        #[non_exhaustive]
        pub enum Service {
            $(#[doc = $purpose] $name,)*
            /// A number that only a newer release knows. Nobody may call it.
            Other(u8),
        }

        impl Service {
            pub(crate) const fn number(self) -> u8 {
                match self {
                    $(Self::$name => $number,)*
                    Self::Other(number) => number,
                }
            }

            pub(crate) const fn from_number(number: u8) -> Self {
                match number {
                    $($number => Self::$name,)*
                    other => Self::Other(other),
                }
            }

            /// Returns whether this kind of caller may use the service.
            #[must_use]
            pub const fn permits(self, caller: Principal) -> bool {
                match self {
                    $(Self::$name => matches!(caller, $(Principal::$caller)|+),)*
                    Self::Other(_) => false,
                }
            }

            /// Returns what a connection must have named to use the service.
            #[must_use]
            pub const fn naming(self) -> Naming {
                match self {
                    $(Self::$name => Naming::$naming,)*
                    Self::Other(_) => Naming::Instance,
                }
            }
        }
    };
}

services! {
    /// Tells the release of a process.
    1 Release: Operator | Instance | Client | Agent, Nothing;
    /// Reads the log and the state of a replica, for a rebuild, a comparison or a repair.
    2 ReplicaReads: Operator | Instance, Instance;
    /// Asks a voter. The request names the voter, which may have moved to another host.
    3 Vote: Operator | Instance, Cluster;

    /// Describes a node.
    10 NodeDiscovery: Operator | Instance, Nothing;
    /// Bootstraps a group, which has no name until then.
    11 NodeBootstrap: Operator, Nothing;
    /// Serves the other nodes of a group: forwarded writes, and members that return.
    12 NodePeers: Operator | Instance, Instance;
    /// Changes the members or the primary of a group.
    13 NodeAdmin: Operator, Instance;

    /// Tells the state of a cluster, and where its shards are.
    20 ClusterStatus: Operator | Instance | Client, Instance;
    /// Changes a cluster, and tells its history.
    21 ClusterAdmin: Operator, Instance;
    /// Registers the key for the heartbeats of an instance.
    22 HeartbeatKey: Instance, Instance;
    /// Registers the address at which an instance serves its clients.
    23 ClientAddress: Instance, Instance;
    /// Reports those addresses whenever they or the primaries change.
    24 Routes: Operator | Instance | Client, Instance;

    /// Tells who an agent is, and the state of its processes.
    30 AgentStatus: Operator | Instance, Nothing;
    /// Tells what the voter of an agent holds.
    31 AgentVoter: Operator | Instance | Agent, Nothing;
    /// Tells what the host of an agent has: data directories and addresses.
    32 AgentSurvey: Operator, Nothing;
    /// Takes the orders of a coordinator.
    33 AgentOrders: Operator | Instance, Instance;
    /// Starts and stops coordinators, and fences a host for a new generation.
    34 AgentAdmin: Operator, Instance;
    /// Restores data directories from an archive.
    35 Restore: Operator, Instance;
    /// Tells whether the machine of an agent is the one that its cluster knows.
    36 DescribeMachine: Operator | Instance | Agent, Instance;
    /// Tells an agent that its machine has moved, or is a copy.
    37 MoveMachine: Operator, Instance;

    /// Gives an instance the settings of the archive.
    40 Archive: Operator | Instance, Instance;
    /// Asks for a heartbeat, over the connection that an instance has opened to its coordinator.
    41 Heartbeat: Instance, Instance;
    /// Tells a primary over the same connection that the disk of its mirror has failed.
    42 DiskVerdict: Instance, Instance;
    /// Reads and writes the rows of an application.
    43 Rows: Operator | Instance | Client, Instance;
    /// Moves those rows between shards.
    44 MoveRows: Operator | Instance, Instance;
    /// Asks for the fingerprint of a state, over an instance's connection to its coordinator.
    45 Fingerprints: Instance, Instance;
}
