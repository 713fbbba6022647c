//! The settings of a cluster's archive, and its status.

use std::collections::BTreeSet;
use std::time::Duration;

use bytes::Bytes;
use outrigger_archive::internals::{ArchiveOptions, FollowMode, FollowSource, FollowStatus};
use outrigger_archive::{ArchiveStatus, Failure, Location, Time};
use outrigger_net::internals::rpc;
use outrigger_node::{Error, ErrorKind};
use outrigger_wal::ShardId;
use serde::{Deserialize, Serialize};

use crate::admin::{Diagnostics, Request};
use crate::catalog::CatalogState;
use crate::catalog::record::CODEC;

/// The end of a layout whose first cut is uploaded, and that stays valid until rows move.
pub(super) const OPEN_ENDED: Time = Time(u64::MAX);

/// Where a cluster writes its archive, and which one it follows.
#[derive(Clone, PartialEq, Eq, Default, Debug, Serialize, Deserialize)]
pub struct ArchiveSettings {
    /// `None`: the cluster is not archived.
    pub location: Option<Location>,
    /// The options of its archivers.
    pub options: ArchiveOptions,
    /// The archive that a second site follows; `None` in any other cluster.
    pub follow: Option<FollowSettings>,
    /// Whether the retention was ever lowered, so that an earlier archive of the cluster may hold
    /// more history than it permits.
    pub was_shortened: bool,
}

/// The archive that a second site follows.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct FollowSettings {
    /// The archive of the source.
    pub location: Location,
    /// The history in it.
    pub source: FollowSource,
    /// Whether the site is being promoted.
    pub mode: FollowMode,
}

impl ArchiveSettings {
    /// Returns the settings in a catalog.
    ///
    /// # Errors
    /// A newer release has written them.
    pub fn of(state: &CatalogState) -> Result<Self, Error> {
        match &state.archive_settings {
            Some(encoded) => Self::decode(encoded),
            None => Ok(Self::default()),
        }
    }

    pub(crate) fn decode(encoded: &Bytes) -> Result<Self, Error> {
        CODEC.decode(encoded).map_err(|error| {
            let message = format!("the catalog's entry for the archive cannot be read: {error}");
            Error::new(ErrorKind::NewerFormat, message).with_advice("use the release that wrote it")
        })
    }

    /// Returns the request to store these settings, if the catalog still has the `old` ones.
    #[must_use]
    pub fn replacing(&self, old: Option<&Self>) -> Request {
        let expected = old.map(Self::encode);
        Request::SetArchiveSettings { expected, value: self.encode() }
    }

    /// Returns the value for the catalog.
    #[must_use]
    pub fn encode(&self) -> Bytes {
        CODEC.encode(self).unwrap_or_default()
    }
}

/// The status of one shard, from all its replicas that answer.
#[derive(Clone, Default, Debug, Serialize, Deserialize)]
pub struct ShardReport {
    pub shard: ShardId,
    /// Its own archive.
    pub archive: ArchiveStatus,
    /// The archive that it follows.
    pub follow: FollowStatus,
}

/// What the coordinator's scheduled verification has found.
#[derive(Clone, Default, Debug, Serialize, Deserialize)]
pub struct VerificationReport {
    /// When every needed object was last seen to exist, and none was known to be corrupt.
    pub verified_at: Option<Time>,
    /// When every object was last read, and found sound.
    pub read_at: Option<Time>,
    /// The oldest moment that the sound objects restore.
    pub restorable_from: Option<Time>,
    /// The newest such moment. [`ArchiveReport::restorable_until`] also counts later uploads.
    pub sound_until: Option<Time>,
    /// Whether later uploads are useless until a new snapshot is complete.
    pub is_broken: bool,
    /// The missing or corrupt objects whose loss no administrator has accepted.
    pub lost_objects: u64,
    /// The first of them.
    pub loss: Option<Failure>,
    /// A content of the cluster that the archive lacks altogether.
    pub missing_shard: Option<Failure>,
    /// The last error that kept a verification from finishing.
    pub failure: Option<Failure>,
}

/// The status of a cluster's archive. The coordinator renews it once a second.
#[derive(Clone, Default, Debug, Serialize, Deserialize)]
pub struct ArchiveReport {
    pub settings: ArchiveSettings,
    /// Since when this coordinator has these settings.
    pub since: Time,
    /// The coordinator's clock.
    pub now: Time,
    /// The time up to which the archive knows the distribution of the rows.
    pub layout_until: Option<Time>,
    /// The shards that the archive must have: those of that distribution, and all that the clients
    /// of an embedder's program are shown.
    pub layout_shards: BTreeSet<ShardId>,
    /// The coordinator's own last error.
    pub failure: Option<Failure>,
    /// Why a second site cannot go on to the latest layout of its source.
    pub source_failure: Option<Failure>,
    /// Empty until the instances have answered under these settings.
    pub shards: Vec<ShardReport>,
    /// Empty until the first snapshots are complete.
    pub verification: VerificationReport,
}

impl ArchiveReport {
    /// Returns the report of a cluster that has, or once had, an archive.
    #[must_use]
    pub fn of(diagnostics: &Diagnostics) -> Option<Self> {
        rpc::decode(diagnostics.archive.as_ref()?).ok()
    }

    /// Returns the newest moment to which all shards can be restored.
    #[must_use]
    pub fn restorable_until(&self) -> Option<Time> {
        if self.verification.is_broken {
            return self.verification.sound_until;
        }
        self.uploaded_until()
    }

    /// Returns the moment up to which all shards have uploaded their commits.
    #[must_use]
    pub fn uploaded_until(&self) -> Option<Time> {
        let slowest = self.shards.iter().map(|shard| shard.archive.restorable_until).min()?;
        slowest.min(self.layout_until)
    }

    /// Returns whether the archive knows that all shards are in use and no rows move, and has the
    /// log up to that moment, so that further uploads alone decide how far it can be restored.
    #[must_use]
    pub fn is_layout_settled(&self) -> bool {
        self.layout_until == Some(OPEN_ENDED) && self.layout_shards.len() == self.shards.len()
    }

    /// Returns the moment up to which a second site has all commits of its source.
    #[must_use]
    pub fn followed_until(&self) -> Option<Time> {
        self.shards.iter().map(|shard| shard.follow.complete_until).min()?
    }

    /// Returns the age of a moment, or for how long there has been none.
    #[must_use]
    pub fn age(&self, moment: Option<Time>) -> Duration {
        self.now.since(moment.unwrap_or(self.since))
    }

    /// Returns the error of archiving that matters most.
    #[must_use]
    pub fn archive_failure(&self) -> Option<&Failure> {
        Failure::most_relevant(
            self.shards.iter().flat_map(|shard| &shard.archive.failure).chain(&self.failure),
        )
    }

    /// Returns the error of following that matters most.
    #[must_use]
    pub fn follow_failure(&self) -> Option<&Failure> {
        Failure::most_relevant(
            self.shards.iter().flat_map(|shard| &shard.follow.failure).chain(&self.source_failure),
        )
    }
}
