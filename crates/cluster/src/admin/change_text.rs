//! What a request changes, in the words of the history and of a dry run.

use outrigger_node::internals::settings::Setting;

use super::{LossPolicy, Request};

impl Request {
    /// Returns what the request changes, in words that follow "asked to". A request that only
    /// reads has none.
    #[must_use]
    pub fn change(&self) -> Option<String> {
        Some(match self {
            Self::Diagnostics
            | Self::State
            | Self::LookUp { .. }
            | Self::Check(_)
            | Self::Announce { .. }
            | Self::CheckVotes
            | Self::CompareStates { .. }
            | Self::ReadSource(_)
            | Self::Operations
            | Self::History { .. }
            | Self::HeartbeatKey { .. }
            | Self::Introduce { .. } => return None,
            Self::Promote { shard, loss: LossPolicy::None } => {
                format!("promote the mirror of content {shard}")
            }
            Self::Promote { shard, .. } => {
                format!("promote the mirror of content {shard}, even if commits are lost")
            }
            Self::CreateCluster(_) => "create the cluster".to_owned(),
            Self::Submit(_) => "begin an operation".to_owned(),
            Self::Cancel(id) => format!("cancel operation {id}"),
            Self::Readdress { .. } => "change the addresses of the hosts".to_owned(),
            Self::RemoveHost { host } => format!("remove host {host}"),
            Self::SetVote { host, votes: true } => format!("give host {host} a vote"),
            Self::SetVote { host, votes: false } => format!("take the vote away from host {host}"),
            Self::Set { key, value } => {
                match Setting::find(crate::config::settings::settings_table(), key) {
                    Ok(setting) => format!("set {key} to {}", setting.text(*value)),
                    Err(_) => format!("set {key} to {value}"),
                }
            }
            Self::Activate { .. } => "activate the standby".to_owned(),
            Self::Restore { .. } => "rebuild the catalog".to_owned(),
            Self::SetArchiveSettings { value, .. } => super::archive::describe_settings(value),
            Self::Archive(request) => return request.change(),
            Self::CreateRestorePoint(name) => format!("create the restore point {name}"),
            Self::RestorePartitionMap(_) => "assign the restored rows to contents".to_owned(),
        })
    }
}
