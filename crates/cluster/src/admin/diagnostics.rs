//! What the state of a cluster does not tell: since when something is wrong, and why.

use bytes::Bytes;
use outrigger_net::codec::{CodecError, FieldReader, FieldWriter};
use outrigger_wal::ShardId;

use super::{MAX_TEXT_BYTES, TEXT, put_text};
use crate::agent::certificate::{CertificateEnd, take_seconds};
use crate::catalog::rows;
use crate::catalog::tables::{Dbid, MAX_HOSTS};

const ENTRIES: &str = "the number of entries";
const MAX_INCIDENTS: usize = u16::MAX as usize;
/// The sizes of the smallest incident and certificate.
const INCIDENT_BYTES: usize = 12;
const CERTIFICATE_BYTES: usize = 12;

/// The background of a cluster's state.
#[derive(Clone, PartialEq, Eq, Default, Debug)]
pub struct Diagnostics {
    /// Everything that is not as it should be.
    pub incidents: Vec<(Subject, Incident)>,
    /// The certificates of the hosts, by the host's name.
    pub certificates: Vec<(String, CertificateEnd)>,
    /// Whether rows move to new shards, or will once these are in sync.
    pub is_expanding: bool,
    /// The status of the archive, in the encoding of the processes; empty if there is none.
    pub archive: Bytes,
}

/// What an incident is about.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug)]
#[non_exhaustive]
pub enum Subject {
    /// The cluster does not run.
    Cluster,
    /// The agent of this host is not connected.
    Host(String),
    /// The agent of this host has a vote, and does not give it.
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
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Incident {
    /// When the coordinator first saw it, in seconds UTC.
    pub since_seconds: u64,
    /// Whether it may be older, because the coordinator found it when it started.
    pub is_inherited: bool,
    /// The cause, for people; empty if it is unknown.
    pub cause: String,
}

impl Diagnostics {
    /// Returns the incident about a subject.
    #[must_use]
    pub fn incident(&self, subject: &Subject) -> Option<&Incident> {
        self.incidents.iter().find(|(about, _)| about == subject).map(|(_, incident)| incident)
    }

    pub(super) fn put(&self, put: &mut FieldWriter) {
        put.list(ENTRIES, MAX_INCIDENTS, &self.incidents, |put, (subject, incident)| {
            subject.put(put);
            put.u64(incident.since_seconds);
            put.flag(incident.is_inherited);
            put_text(put, &incident.cause);
        });
        put.list(ENTRIES, MAX_HOSTS, &self.certificates, |put, (host, end)| {
            put_text(put, host);
            end.put(put);
        });
        put.flag(self.is_expanding);
        rows::put_archive(put, &self.archive);
    }

    pub(super) fn take(take: &mut FieldReader<'_>) -> Result<Self, CodecError> {
        let incidents = take.list(ENTRIES, MAX_INCIDENTS, INCIDENT_BYTES, |take| {
            let subject = Subject::take(take)?;
            let (since_seconds, is_inherited) = (take_seconds(take)?, take.flag()?);
            let cause = take.text(TEXT, MAX_TEXT_BYTES)?;
            Ok((subject, Incident { since_seconds, is_inherited, cause }))
        })?;
        let certificates = take.list(ENTRIES, MAX_HOSTS, CERTIFICATE_BYTES, |take| {
            Ok((take.text(TEXT, MAX_TEXT_BYTES)?, CertificateEnd::take(take)?))
        })?;
        Ok(Self {
            incidents,
            certificates,
            is_expanding: take.flag()?,
            archive: rows::take_archive(take)?,
        })
    }
}

impl Subject {
    fn put(&self, put: &mut FieldWriter) {
        put.u8(match self {
            Self::Cluster => 1,
            Self::Host(_) => 2,
            Self::Instance(_) => 3,
            Self::Network(_) => 4,
            Self::Shard(_) => 5,
            Self::Roles(_) => 6,
            Self::Vote(_) => 7,
            Self::CoordinatorDisk => 8,
        });
        match self {
            Self::Cluster | Self::CoordinatorDisk => {}
            Self::Host(name) | Self::Vote(name) => put_text(put, name),
            Self::Instance(dbid) | Self::Network(dbid) => put.u16(dbid.0),
            Self::Shard(shard) | Self::Roles(shard) => put.i32(shard.0),
        }
    }

    fn take(take: &mut FieldReader<'_>) -> Result<Self, CodecError> {
        Ok(match take.u8()? {
            1 => Self::Cluster,
            2 => Self::Host(take.text(TEXT, MAX_TEXT_BYTES)?),
            3 => Self::Instance(Dbid(take.u16()?)),
            4 => Self::Network(Dbid(take.u16()?)),
            5 => Self::Shard(take.shard()?),
            6 => Self::Roles(take.shard()?),
            7 => Self::Vote(take.text(TEXT, MAX_TEXT_BYTES)?),
            8 => Self::CoordinatorDisk,
            found => return Err(CodecError::UnknownKind { found }),
        })
    }
}
