//! What a coordinator cannot prove about a replica, or has found to contradict its catalog.

use outrigger_net::codec::{CodecError, FieldReader, FieldWriter};

use super::{MAX_TEXT_BYTES, TEXT, put_text};
use crate::catalog::rows::INSTANCES;
use crate::catalog::tables::{Dbid, MAX_INSTANCES};

/// A sign that a disk went back in time, or a case in which that would not be noticed.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Caveat {
    /// What was found, for programs.
    pub kind: CaveatKind,
    /// The instance.
    pub dbid: Dbid,
    /// When it was found, in microseconds UTC.
    pub since_micros: u64,
    /// What was found, for people.
    pub text: String,
}

/// The subject of a [`Caveat`].
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum CaveatKind {
    /// Its shard began an epoch without it, and this coordinator has never heard it. Only the
    /// recorded durable floor vouches for the new primary (S6).
    NotCompared,
    /// Its log ends below its durable floor (S6).
    BelowFloor,
    /// It is in an epoch that has the number of the recorded one, and another nonce (S0).
    EpochConflict,
    /// It knows a coordinator or a configuration that this catalog lacks (S8).
    AheadOfCatalog,
    /// It has commits that its primary lacks. Only an administrator has it rebuilt.
    HasLostCommits,
}

pub(super) fn put_caveats(put: &mut FieldWriter, caveats: &[Caveat]) {
    put.list(INSTANCES, MAX_INSTANCES, caveats, |put, caveat| {
        put.u8(match caveat.kind {
            CaveatKind::NotCompared => 1,
            CaveatKind::BelowFloor => 2,
            CaveatKind::EpochConflict => 3,
            CaveatKind::AheadOfCatalog => 4,
            CaveatKind::HasLostCommits => 5,
        });
        put.u16(caveat.dbid.0);
        put.u64(caveat.since_micros);
        put_text(put, &caveat.text);
    });
}

pub(super) fn take_caveats(take: &mut FieldReader<'_>) -> Result<Vec<Caveat>, CodecError> {
    take.list(INSTANCES, MAX_INSTANCES, 13, |take| {
        Ok(Caveat {
            kind: match take.u8()? {
                1 => CaveatKind::NotCompared,
                2 => CaveatKind::BelowFloor,
                3 => CaveatKind::EpochConflict,
                4 => CaveatKind::AheadOfCatalog,
                5 => CaveatKind::HasLostCommits,
                _ => return Err(CodecError::Malformed { what: "an unknown caveat" }),
            },
            dbid: Dbid(take.u16()?),
            since_micros: take.u64()?,
            text: take.text(TEXT, MAX_TEXT_BYTES)?,
        })
    })
}
