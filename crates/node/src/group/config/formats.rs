//! How a file and a command line write the choices of a node's configuration.

use outrigger_input::Format;
use outrigger_replica::SyncLevel;
use outrigger_replica::internals::voters::MemberKind;
use serde::{Deserialize, Deserializer, de};

pub(super) const MEMBER_KINDS: [&str; 3] = ["replica", "read-replica", "witness"];

pub(super) fn member_kind(name: &str) -> Option<MemberKind> {
    let kinds = [MemberKind::Replica, MemberKind::ReadReplica, MemberKind::Witness];
    MEMBER_KINDS.into_iter().zip(kinds).find(|(known, _)| *known == name).map(|(_, kind)| kind)
}

/// The kind of member as which a node joins.
pub(super) struct Join;

impl Format for Join {
    type Value = MemberKind;

    fn unit() -> String {
        "one of `replica` `read-replica` `witness`".to_owned()
    }

    fn read<'de, D: Deserializer<'de>>(input: D) -> Result<MemberKind, D::Error> {
        let name = String::deserialize(input)?;
        member_kind(&name).ok_or_else(|| de::Error::unknown_variant(&name, &MEMBER_KINDS))
    }

    fn show(kind: &MemberKind) -> String {
        let name = MEMBER_KINDS.into_iter().find(|name| member_kind(name) == Some(*kind));
        format!("{:?}", name.unwrap_or_default())
    }
}

/// What a write waits for.
pub(super) struct Level;

impl Format for Level {
    type Value = SyncLevel;

    fn unit() -> String {
        "one of `durable` `applied`".to_owned()
    }

    fn read<'de, D: Deserializer<'de>>(input: D) -> Result<SyncLevel, D::Error> {
        match String::deserialize(input)?.as_str() {
            "durable" => Ok(SyncLevel::Durable),
            "applied" => Ok(SyncLevel::Applied),
            other => Err(de::Error::unknown_variant(other, &["durable", "applied"])),
        }
    }

    fn show(level: &SyncLevel) -> String {
        format!("\"{level:?}\"").to_lowercase()
    }
}
