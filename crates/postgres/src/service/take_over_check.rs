//! Records the outcome of `take-over --check`, which tests what the nodes cannot: whether the
//! command reaches the standby, whether that can write its settings, and whether it reaches the
//! group.

use anyhow::{Context, Result, ensure};
use futures_util::FutureExt;
use futures_util::future::select_ok;

use super::Service;
use crate::log::{Command, TakeOverCheck};
use crate::protocol::{Client, Endpoint, Purpose};

/// Identifies a server by its start time, because the command and the nodes may reach it at
/// different addresses.
pub(crate) const STARTED_AT: &str = "select extract(epoch from pg_postmaster_start_time())";

pub(super) async fn record(
    service: &Service,
    started_at: &str,
    outcome: TakeOverCheck,
) -> Result<()> {
    let searches = service.servers.iter().map(|server| recognize(server, started_at).boxed());
    let (server, _) = select_ok(searches).await.ok().context(
        "the group cannot log in to this standby; if it is in `postgresql`, `state` says why",
    )?;

    service.node.write(Command::TakeOverChecked { server, outcome }).await??;
    Ok(())
}

async fn recognize(server: &Endpoint, started_at: &str) -> Result<String> {
    let mut client = Client::connect(server, Purpose::Sql).await?;
    ensure!(client.value(STARTED_AT).await? == started_at, "{server} is another server");
    Ok(server.to_string())
}
