//! The engine's options in the configuration file of a node. The engine's crates do not use serde.

use outrigger_net::transport::TcpOptions;
use outrigger_replica::runtime::{AtLimit, SlotBudget, SyncLevel};
use outrigger_wal::Compress;
use serde::de::Error;
use serde::{Deserialize, Deserializer};

use crate::config::{CompressKey, TcpConfig};

#[derive(Deserialize)]
#[serde(remote = "SlotBudget", default = "SlotBudget::default", deny_unknown_fields)]
pub(super) struct Slots {
    max_bytes: u64,
    max_age_millis: u64,
    min_free_bytes: u64,
    #[serde(with = "SlotAction")]
    at_limit: AtLimit,
}

#[derive(Deserialize)]
#[serde(remote = "AtLimit", rename_all = "snake_case")]
enum SlotAction {
    Drop,
    PauseWrites,
}

pub(super) fn sync_level<'de, D: Deserializer<'de>>(input: D) -> Result<SyncLevel, D::Error> {
    match String::deserialize(input)?.as_str() {
        "durable" => Ok(SyncLevel::Durable),
        "applied" => Ok(SyncLevel::Applied),
        other => Err(Error::unknown_variant(other, &["durable", "applied"])),
    }
}

pub(super) fn compress<'de, D: Deserializer<'de>>(input: D) -> Result<Compress, D::Error> {
    CompressKey::deserialize(input).map(Into::into)
}

pub(super) fn tcp<'de, D: Deserializer<'de>>(input: D) -> Result<TcpOptions, D::Error> {
    let tcp = TcpConfig::deserialize(input)?;
    tcp.check().map_err(|(_, cause)| Error::custom(format!("user_timeout_ms: {cause}")))?;
    Ok(tcp.into())
}
