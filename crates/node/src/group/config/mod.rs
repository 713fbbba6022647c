//! The configuration of a node, with its defaults.

#[cfg(feature = "clap")]
mod arguments;
mod check;
mod clock;
mod formats;

use std::path::PathBuf;
use std::time::Duration;

#[cfg(feature = "archive")]
use outrigger_archive::internals::ArchiveUrl;
use outrigger_input::{Address, AddressList, Opaque, Table, table};
use outrigger_net::TcpOptions;
use outrigger_replica::SyncLevel;
use outrigger_replica::internals::voters::MemberKind;
use outrigger_wal::ClusterId;
use xxhash_rust::xxh3::xxh3_64;

use self::clock::Clock;
use self::formats::{Join, Level};
use super::port::SuppliedListener;
use super::storage::archive;
use crate::identity::TlsConfig;
use crate::node_core::{BootstrapTerms, DEFAULT_TAKEOVER};
use crate::overload::{MAX_FEEDS, MAX_PENDING_BYTES, MAX_PENDING_READS, MAX_PENDING_WRITES};
use crate::settings::ReplicaSettings;
#[cfg(feature = "archive")]
use crate::settings::{Retention, archive_interval, archive_keep, archive_keep_snapshots};
use crate::state_machine::CommandEncoding;
use crate::state_machine::write::MAX_MESSAGE_BYTES;

#[cfg(feature = "clap")]
pub use self::arguments::NodeArgs;

const MIN_SEGMENT_BYTES: u64 = 4 << 20;

table! {
    /// Configuration of a node. All nodes of a new group need the same `peers`, `replicas`,
    /// `min_in_sync`, `segment_bytes`, `import` and `restore`.
    ///
    /// ```
    /// # use outrigger_node::NodeConfig;
    /// let peers = ["127.0.0.1:7001", "127.0.0.1:7002", "127.0.0.1:7003"];
    /// let config = NodeConfig::new("/var/lib/accounts", peers[0], peers);
    /// ```
    ///
    /// Use the same configuration at every start, and bootstrap the group once with
    /// [`Node::init`](crate::Node::init).
    ///
    /// It can also be read from TOML, or from any other format of serde. With the feature `clap`,
    /// `NodeConfig::from_args` reads it from the command line.
    ///
    /// A setting that is marked *advanced* should rarely need a change. It is outside the
    /// compatibility promise, so any version may rename or remove it.
    #[derive(Clone, Debug)]
    #[non_exhaustive]
    pub struct NodeConfig {
        /// The directory that holds all files of this node. If this path, `import` or a path in
        /// `tls` is relative, it is resolved when the node opens.
        pub data_dir: PathBuf;
        /// The address of this node, `host:port`, exactly as it appears in `peers`. With port 0,
        /// the node takes a free port at its first start and keeps it from then on;
        /// [`Node::address`](crate::Node::address) returns the result.
        pub address: String as Address;
        /// The node's old address, if it has moved. By setting this you confirm that the node was
        /// moved and not cloned. Without it, a node that has moved waits until it is added at its
        /// new address. Default: none.
        pub previous_address: Option<String> as Option<Address>;
        /// The addresses of all nodes, this one included, in the same order on each node. Three or
        /// more nodes survive the loss of one. A node that is added later needs its own address and
        /// that of one running node. With [`join`](Self::join), these are the seeds instead.
        pub peers: Vec<String> as AddressList;
        /// Lets this node add itself to a group as this kind of member, and lets other nodes add
        /// themselves while it is the primary. In a file it is `"replica"`, `"read-replica"` or
        /// `"witness"`. Default: none, so only an administrator adds nodes.
        ///
        /// `peers` are then *seeds*: any nodes of the group, which need not include this one. Only
        /// the first seed can bootstrap a group, and it does so alone.
        ///
        /// The second replica forms a pair with the first. From three voters on, joins keep their
        /// number odd: a replica is a [learner](crate::NodeRole::Learner) until another one joins,
        /// or until it takes the place of a voter that is gone.
        pub join: Option<MemberKind> as Option<Join>;
        /// The only group that this node may join, as
        /// [`NodeStatus::group`](crate::NodeStatus::group) shows it on any member. The id stays
        /// valid after a forced recovery. A node with this setting never bootstraps a group, and
        /// does not open the directory of another one. Needs [`join`](Self::join). Default: the
        /// group of the seeds.
        pub group: Option<ClusterId> as Option<Opaque<ClusterId>>;
        /// Whether this node bootstraps a group with its peers as soon as all of them answer and
        /// are empty, as [`Node::init`](super::Node::init) does.
        ///
        /// It is for the first start only, and a member of a group refuses to open with it. Nodes
        /// that have lost their disks would otherwise bootstrap a second, empty group. With
        /// [`join`](Self::join) it needs at least two seeds, because the loss of one disk would
        /// otherwise be enough. Default `false`.
        pub init: bool = false;
        /// Existing data that a new group begins with: the directory of a closed database for a
        /// state on disk, one that an external state machine can restore, or a file with a state in
        /// memory as CBOR. All nodes need the same value, but only the first peer needs the data.
        /// It is copied when the group is bootstrapped. It may stay set in that group, and is
        /// refused in any other. Default: the empty state.
        pub import: Option<PathBuf>;
        /// Whether a new group begins with the data that is in the first peer's
        /// [`ExternalStateMachine`](crate::ExternalStateMachine). That value is saved when the
        /// group is bootstrapped, and belongs to the node from then on. All nodes need the same
        /// setting, and the values of the others must be empty. Default `false`.
        ///
        /// Make a backup first. The node restores what it has saved into that same value, which
        /// loses whatever `save` omits.
        pub import_value: bool = false;
        /// The address to listen on. Set it if `address` is not one of this host's own, as behind
        /// NAT or in a container. Default: `address`.
        pub listen: Option<String> as Option<Address>;
        /// The number of nodes of a new group that hold the data: the first ones in `peers`. The
        /// others are witnesses, which only vote. It has no effect with [`join`](Self::join), where
        /// each node chooses its kind. Default: all of them.
        pub replicas: Option<usize>;
        /// How a group with two replicas behaves while one of them is down. With 1, the remaining
        /// replica acknowledges writes alone; with 2, writes wait. A group with more replicas
        /// always commits on a majority. The group records this value at bootstrap, when a witness
        /// is added, and when the last witness is removed.
        ///
        /// Default: 2. With 1, the loss of one disk can lose acknowledged writes.
        pub min_in_sync: Option<u8>;
        /// Advanced: how far a mirror may lag behind its primary in applying the log, in bytes of
        /// log space. A mirror that lags further does not count towards commits, so writes that
        /// need it wait. This bounds what a new primary has to apply before it serves. Default 128
        /// MiB.
        pub max_apply_lag_bytes: u64 = 128 << 20;
        /// How long a primary may be silent before another node takes over, or unable to work
        /// before it steps down. A process that has exited is noticed at once, by its closed
        /// connections. Connections also close after 10 s of silence, or when a vote takes more
        /// than 1.5 s, so no value rules a failover out. Default 700 ms, and at least 50 ms.
        ///
        /// Set it to at least five times the longest round trip between two nodes. The time limits
        /// for connecting and for a silent mirror grow with it, up to three times their defaults.
        pub takeover: Duration = DEFAULT_TAKEOVER, in Duration::from_millis(50)..;
        /// How long a write, a read or a change of the members may take. Default 10 s.
        pub write_timeout: Duration = Duration::from_secs(10), in Duration::from_millis(1)..;
        /// How many writes may wait on this node, including those that other nodes have forwarded
        /// to it, and those whose callers have gone. Further ones fail at once with
        /// `WriteError::Overloaded`. Default 16,384.
        pub max_pending_writes: usize = MAX_PENDING_WRITES, in 1..;
        /// The size of those writes' encoded commands from which further ones fail in the same way.
        /// Default 256 MiB.
        pub max_pending_bytes: usize = MAX_PENDING_BYTES, in 1..;
        /// How many reads may wait on this node, including those that it confirms for other nodes.
        /// Further ones that would have to wait fail at once with `ErrorKind::Overloaded`. Default
        /// 65,536.
        pub max_pending_reads: usize = MAX_PENDING_READS, in 1..;
        /// How many [change feeds](crate::ChangeFeed) this node serves at a time. Further ones fail
        /// with `ErrorKind::Overloaded`. Default 4,096.
        pub max_feeds: usize = MAX_FEEDS;
        /// The largest encoded command that this node accepts, in bytes: from its own callers, and
        /// as the primary from other nodes. It may change at any restart, because a node applies
        /// committed commands of any size. A command takes about five times its size in memory
        /// while it is written. Default 1,000,000.
        pub max_command_bytes: usize = MAX_MESSAGE_BYTES;
        /// The newest version of your commands that this program can apply. Raise it in each
        /// release that adds a command, and write that command with
        /// [`WriteOptions::require_version`](super::WriteOptions::require_version). Default 0.
        pub command_version: u32 = 0;
        /// The name of this build of your program, such as its commit id. States are compared only
        /// between nodes of the same build. Set it if one release has several executables, as on
        /// mixed architectures, or if your code is in a shared library. It must then change with
        /// every release. Default: a hash of the executable.
        pub build: Option<String>;
        /// The longest time between two comparisons of the replicas' states. The first one comes
        /// after a tenth of it, and the pause is at least 50 times as long as a comparison takes.
        /// Default one hour, and at least a second.
        pub compare_interval: Duration = Duration::from_secs(3_600), in Duration::from_secs(1)..;
        /// The address at which this node serves clients. The others learn it, so that they can
        /// redirect clients to the primary
        /// ([`NodeStatus::primary_client_address`](crate::NodeStatus)). Default: none.
        pub client_address: Option<String>;
        /// A shared secret, ordinary certificates, or a host's directory from `outrigger cert`. If
        /// it is set, the nodes use TLS 1.3 and authenticate each other. Needs the feature `tls`.
        /// Default: none.
        pub tls: Option<TlsConfig> as Option<Opaque<TlsConfig>>;
        /// Whether everybody who can reach the port may read and write the state, and administer
        /// the group. It cannot be combined with `tls`. Default `false`: without TLS, the node
        /// listens only on loopback, and admits only its own user and root.
        pub plaintext: bool = false;
        /// What a write waits for: `"durable"` (default), or `"applied"` on both replicas of a
        /// pair. A group that uses `"applied"` accepts no third replica. Lower levels are refused,
        /// because only a committed command has a reply. An [`Engine`](crate::Engine) chooses the
        /// level of each commit itself, so its node also refuses `"applied"`.
        pub sync_level: SyncLevel as Level = SyncLevel::Durable;
        /// Advanced: the size of a log segment, a power of two from 4 MiB to 1 GiB. A node with an
        /// empty log has two segments. All nodes need the same value, which cannot change after
        /// bootstrap. Default 4 MiB.
        pub segment_bytes: u64 = MIN_SEGMENT_BYTES;
        /// The options of the sockets that carry the log.
        pub tcp: TcpOptions = TcpOptions::default();
        /// The URL of the group's archive, the same on each node. Object stores need the feature
        /// `cloud`. Default: none.
        ///
        /// Needs the feature `archive`.
        #[cfg(feature = "archive")]
        pub archive: Option<String> as Option<ArchiveUrl>;
        /// The file with the key that encrypts the archive. Default: none.
        ///
        /// Needs the feature `archive`.
        #[cfg(feature = "archive")]
        pub archive_key_file: Option<PathBuf>;
        /// The interval at which the log is uploaded to the archive. Default `"5s"`.
        ///
        /// Needs the feature `archive`.
        #[cfg(feature = "archive")]
        pub archive_interval: Duration = archive_interval();
        /// How far back a point-in-time restore can go. Default `"14d"`.
        ///
        /// Needs the feature `archive`.
        #[cfg(feature = "archive")]
        pub archive_keep: Duration as Retention = archive_keep();
        /// The number of snapshots that the archive keeps regardless of their age. Default 2.
        ///
        /// Needs the feature `archive`.
        #[cfg(feature = "archive")]
        pub archive_keep_snapshots: usize = archive_keep_snapshots();
        /// The first state of a new group, the same on each node. It is read when the group is
        /// bootstrapped. It may stay set in that group, and is refused in any other. Default: the
        /// empty state.
        ///
        /// Needs the feature `archive`.
        #[cfg(feature = "archive")]
        pub restore: Option<super::Restore> as Option<Opaque<super::Restore>>;
    }
    flatten {
        /// The settings of the node's replica. In a file, their keys are at the top level.
        pub settings: ReplicaSettings = ReplicaSettings::default();
    }
    skip {
        pub(super) listener: SuppliedListener;
        pub(super) clock: Clock;
    }
}

/// Defines builder methods, each of which sets one field.
macro_rules! builders {
    ($($method:ident($field:ident: $kind:ty) => $value:expr;)*) => {$(
        #[doc = concat!("Sets [`", stringify!($field), "`](Self::", stringify!($field), ").")]
        #[must_use]
        pub fn $method(self, $field: $kind) -> Self {
            Self { $field: $value, ..self }
        }
    )*};
}

impl NodeConfig {
    /// Returns the default configuration for a node with this directory, address and peers.
    #[must_use]
    pub fn new(
        data_dir: impl Into<PathBuf>,
        address: impl Into<String>,
        peers: impl IntoIterator<Item = impl Into<String>>,
    ) -> Self {
        // A program that splits a list at its commas leaves the spaces after them.
        let trimmed = |address: String| address.trim().to_owned();
        Self {
            data_dir: data_dir.into(),
            address: trimmed(address.into()),
            peers: peers.into_iter().map(|peer| trimmed(peer.into())).collect(),
            ..Self::defaults()
        }
    }

    builders! {
        with_join(join: MemberKind) => Some(join);
        with_group(group: ClusterId) => Some(group);
        with_init(init: bool) => init;
        with_import(import: impl Into<PathBuf>) => Some(import.into());
        with_import_value(import_value: bool) => import_value;
        with_listen(listen: impl Into<String>) => Some(listen.into());
        with_client_address(client_address: impl Into<String>) => Some(client_address.into());
        with_previous_address(previous_address: impl Into<String>) => Some(previous_address.into());
        with_tls(tls: impl Into<TlsConfig>) => Some(tls.into());
        with_plaintext(plaintext: bool) => plaintext;
        with_replicas(replicas: usize) => Some(replicas);
        with_min_in_sync(min_in_sync: u8) => Some(min_in_sync);
        with_max_apply_lag_bytes(max_apply_lag_bytes: u64) => max_apply_lag_bytes;
        with_takeover(takeover: Duration) => takeover;
        with_write_timeout(write_timeout: Duration) => write_timeout;
        with_max_pending_writes(max_pending_writes: usize) => max_pending_writes;
        with_max_pending_bytes(max_pending_bytes: usize) => max_pending_bytes;
        with_max_pending_reads(max_pending_reads: usize) => max_pending_reads;
        with_max_feeds(max_feeds: usize) => max_feeds;
        with_max_command_bytes(max_command_bytes: usize) => max_command_bytes;
        with_command_version(command_version: u32) => command_version;
        with_build(build: impl Into<String>) => Some(build.into());
        with_compare_interval(compare_interval: Duration) => compare_interval;
        with_settings(settings: ReplicaSettings) => settings;
        with_sync_level(sync_level: SyncLevel) => sync_level;
        with_segment_bytes(segment_bytes: u64) => segment_bytes;
        with_tcp(tcp: TcpOptions) => tcp;
    }

    #[cfg(feature = "archive")]
    builders! {
        with_archive(archive: impl Into<String>) => Some(archive.into());
        with_archive_key_file(archive_key_file: impl Into<PathBuf>)
            => Some(archive_key_file.into());
        with_archive_interval(archive_interval: Duration) => archive_interval;
        with_archive_keep(archive_keep: Duration) => archive_keep;
        with_archive_keep_snapshots(archive_keep_snapshots: usize) => archive_keep_snapshots;
        with_restore(restore: super::Restore) => Some(restore);
    }

    /// Returns how many freed segments the log keeps for reuse. A snapshot frees many at once, and
    /// each one that is deleted must later be replaced by a new, zero-filled file.
    pub(super) fn spare_segments(&self) -> usize {
        let freed = self.settings.checkpoint_bytes.div_ceil(self.segment_bytes);
        usize::try_from(freed + 1).unwrap_or(usize::MAX)
    }

    pub(super) fn listen_address(&self) -> &str {
        self.listen.as_ref().unwrap_or(&self.address)
    }

    /// Returns whether this node's value would be the first state of a new group.
    pub(super) fn imports_value_here(&self) -> bool {
        self.import_value && self.peers.first() == Some(&self.address)
    }

    /// Returns a hash of what is imported, with which the peers check that they agree on it.
    fn import_hash(&self) -> Option<u64> {
        match &self.import {
            Some(path) => Some(xxh3_64(path.as_os_str().as_encoded_bytes())),
            None => self.import_value.then_some(0),
        }
    }

    /// Returns a hash of what is restored or imported; `None` if a new group begins empty. Nodes
    /// store it, so the hash is a format.
    pub(super) fn first_state(&self) -> Option<u64> {
        archive::restore_hash(self).or(self.import_hash())
    }

    pub(super) fn bootstrap_terms(
        &self,
        encoding: CommandEncoding,
        origin: Option<u64>,
    ) -> BootstrapTerms {
        BootstrapTerms {
            peers: self.peers.clone(),
            replicas: self.replicas.unwrap_or(usize::MAX).min(self.peers.len()),
            min_in_sync: self.min_in_sync,
            restore: origin,
            segment_bytes: self.segment_bytes,
            encoding,
        }
    }
}
