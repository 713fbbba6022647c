//! What the state of a cluster does not tell: since when something is wrong, and why.

use std::collections::BTreeMap;

use bytes::Bytes;
use outrigger_wal::ShardId;
use serde::{Deserialize, Serialize};

use crate::agent::certificate::CertificateReport;
use crate::catalog::tables::Dbid;

/// The causes and beginnings of the problems in a cluster's state.
#[derive(Clone, PartialEq, Eq, Default, Debug, Serialize, Deserialize)]
pub struct Diagnostics {
    /// Everything that is not as it should be.
    pub incidents: BTreeMap<Subject, Incident>,
    /// The certificates of the hosts, by the host's name.
    pub certificates: BTreeMap<String, CertificateReport>,
    /// The status of the archive, in the encoding of the processes; `None` if there is none.
    pub archive: Option<Bytes>,
}

/// What an incident is about.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
#[non_exhaustive]
pub enum Subject {
    /// The cluster does not run.
    Cluster,
    /// The agent of this host is not connected.
    Host(String),
    /// The agent of this host is a voter, but does not vote.
    Vote(String),
    /// The instance does not answer, or is not in sync.
    Instance(Dbid),
    /// The instance answers at some of its addresses only.
    Network(Dbid),
    /// The shard has a double fault, or its primary is being changed.
    Shard(ShardId),
    /// The shard's primary is not the preferred one.
    Roles(ShardId),
    /// The coordinator's own disk accepts no writes.
    CoordinatorDisk,
}

/// The beginning and the cause of a problem.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Incident {
    /// When the coordinator first saw it, in seconds UTC.
    #[serde(deserialize_with = "crate::agent::certificate::utc_seconds")]
    pub since_seconds: u64,
    /// Whether it may be older, because the coordinator found it when it started.
    pub is_inherited: bool,
    /// The cause; `None` if it is unknown.
    pub cause: Option<String>,
}

impl Diagnostics {
    /// Returns the incident about a subject.
    #[must_use]
    pub fn incident(&self, subject: &Subject) -> Option<&Incident> {
        self.incidents.get(subject)
    }
}
