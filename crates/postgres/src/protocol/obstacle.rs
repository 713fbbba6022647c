//! The standby settings that would prevent `take-over`, as far as an unprivileged role can read
//! them. `state` and `take-over` share this check, so that they cannot disagree.

use anyhow::Result;
use postgres_protocol::escape::escape_literal;

use super::client::Client;
use crate::log::Refusal;

/// Returns the most serious obstacle, for a group whose slot has this name.
pub(crate) async fn find_obstacle(standby: &mut Client, slot: &str) -> Result<Option<Refusal>> {
    let query = format!(
        "select concat(current_setting('recovery_target'), current_setting('recovery_target_lsn'),
                       current_setting('recovery_target_name'),
                       current_setting('recovery_target_time'),
                       current_setting('recovery_target_xid')),
                count(*) < current_setting('max_replication_slots')::int,
                current_setting('allow_alter_system', true)
         from pg_replication_slots
         where slot_name <> {}",
        escape_literal(slot)
    );
    let [recovery_target, has_slot, alter_system] = standby.row(&query).await?;

    Ok(if !recovery_target.is_empty() {
        Some(Refusal::RecoveryTarget)
    } else if has_slot != "t" {
        Some(Refusal::NoFreeSlot)
    } else if alter_system == "off" {
        Some(Refusal::AlterSystemOff)
    } else {
        None
    })
}
