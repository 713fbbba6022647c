//! `outrigger-pg take-over`: makes a standby safe to promote.
//!
//! The standby gets the group's tail by streaming, never as a file. It may be ahead of the group,
//! and a shorter file would replace its own.

use anyhow::{Context, Result, bail, ensure};
use outrigger::wal::Lsn;
use postgres_protocol::escape::escape_literal;
use tokio::time::{Duration, Instant, sleep};

use super::group::{Group, View};
use super::{say, unless_interrupted};
use crate::log::{Fence, Refusal, State, parse_position};
use crate::protocol::{Client, Endpoint, LogStream, Purpose, identify};

const POLL_INTERVAL: Duration = Duration::from_millis(25);
const DELAYS: [&str; 2] = ["recovery_min_apply_delay", "max_standby_streaming_delay"];
const UNDO: &str = "select case when sourcefile like '%/postgresql.auto.conf' then \
    format('set %s = %L', name, setting) else 'reset ' || name end from pg_settings where name ~";
const POSITIONS: &str = "select pg_last_wal_replay_lsn(), pg_last_wal_receive_lsn()";

#[derive(clap::Args)]
pub(super) struct TakeOver {
    /// How to reach the standby as a superuser [default: the local socket]
    #[arg(long, value_name = "CONNINFO")]
    standby: Option<String>,
    /// Promote the standby if that is safe
    #[arg(long)]
    promote: bool,
    /// Confirm that it is the standby in synchronous_standby_names, and no copy of that
    #[arg(long)]
    synchronous_standby: bool,
    /// Give up when the standby makes no progress for this long
    #[arg(long, value_name = "SECONDS", default_value_t = 30)]
    timeout: u16,
    /// Go on although PostgreSQL may have acknowledged commits without the group
    #[arg(long)]
    accept_data_loss: bool,
}

impl TakeOver {
    pub(super) async fn run(self, group: &Group) -> Result<String> {
        let endpoints = Endpoint::parse(self.standby.as_deref().unwrap_or_default())?;
        let Ok([mut standby]) = <[_; 1]>::try_from(endpoints) else { bail!("name one standby") };
        standby.timeout = Duration::from_secs(self.timeout.into());
        let unchanged = format!("nothing was changed, and {standby} cannot take over");
        let (mut client, state) = self.prepare(group, &standby).await.context(unchanged)?;
        let fenced = async {
            let end = Lsn(group.order(|_| state.fence()).await?.end);
            say(format!("fenced {} at {end}", state.log()?.source.address));
            self.catch_up(group, &standby, &mut client).await
        };
        fenced.await.context("do not promote it (`outrigger-pg unfence` gives up the failover)")?;
        if !self.promote {
            return Ok(format!("{standby} has all of the group's log, and can be promoted"));
        }
        client.timeout = Duration::MAX;
        ensure!(client.value("select pg_promote(true, 3600)").await? == "t", "it stays a standby");
        Ok(format!("{standby} has all of the group's log, and is the primary"))
    }

    /// Checks all that can be checked without stopping the primary's commits.
    async fn prepare(&self, group: &Group, standby: &Endpoint) -> Result<(Client, State)> {
        let client = Client::connect(standby, Purpose::Inspection).await;
        let mut client = client.context("run this as postgres on its host, or use --standby")?;
        ensure!(client.value("SHOW is_superuser").await? == "on", "that needs a superuser");
        ensure!(client.value("SHOW in_hot_standby").await? == "on", "it is a primary already");
        let state = group.view().await?.state;
        let (log, position) = (state.log()?, parse_position(&client.value(POSITIONS).await?)?);
        log.compare_history(&identify(&mut client).await?, position.min(log.end()))?;
        Ok(self.target(&state).map(|_| (client, state))?)
    }

    fn target(&self, state: &State) -> Result<u64, Refusal> {
        let safe = state.promotion_target(self.synchronous_standby);
        if self.accept_data_loss { Ok(state.log()?.end()) } else { safe }
    }

    async fn catch_up(&self, group: &Group, standby: &Endpoint, client: &mut Client) -> Result<()> {
        let View { node, name, state } = group.view().await?;
        let (log, target, slot) = (state.log()?, self.target(&state)?, escape_literal(&name));
        let mut second = Client::connect(standby, Purpose::Inspection).await?;
        if parse_position(&client.value(POSITIONS).await?)? < target {
            // A standby waits for a silent host, so the node that has just answered comes first.
            let mut nodes = group.peers.clone();
            nodes.sort_by_key(|it| *it != node);
            let undo = format!("{UNDO} 'primary_conninfo|{}'", DELAYS.join("|"));
            let undo = client.query(&undo).await?.concat();
            let outcome = unless_interrupted(replay(&mut second, group, &mut nodes, target)).await;
            outcome.and(client.configure(&undo).await)?;
        }
        // The standby may be ahead, and must keep that log for the group through its promotion.
        let is_new = format!("{slot} not in (select slot_name from pg_replication_slots)");
        let create = format!("select pg_create_physical_replication_slot({slot}, true)");
        client.query(&format!("{create} where {is_new}")).await?;
        // A position alone proves nothing, because the standby may have followed another primary.
        let server = identify(&mut second).await?;
        log.compare_history(&server, log.end())?;
        match LogStream::open(second, server.into(), log, String::new()).await?.1 {
            None => ensure!(self.accept_data_loss, Refusal::LogRemoved { end: log.end() }),
            tail => log.compare_tail(tail)?,
        }
        let latest = group.view().await?.state;
        let is_same = latest.fence() == state.fence() && self.target(&latest)? == target;
        ensure!(is_same && latest.log()?.fence == Fence::SourceToo, Refusal::Stale);
        Ok(())
    }
}

async fn replay(client: &mut Client, group: &Group, nodes: &mut [String], end: u64) -> Result<()> {
    client.configure(&DELAYS.map(|delay| format!("set {delay} = 0"))).await?;
    let (mut seen, mut moved_at) = (client.row::<2>(POSITIONS).await?, Instant::now());
    while let Some(at) = Some(parse_position(&seen[0])?).filter(|at| *at < end) {
        ensure!(moved_at.elapsed() < client.timeout, Refusal::Stuck { at, end });
        sleep(POLL_INTERVAL.max(moved_at.elapsed() / 4)).await;
        if std::mem::replace(&mut seen, client.row(POSITIONS).await?) != seen {
            moved_at = Instant::now();
        } else {
            // A node may be unable to read its files, so after a while each comes first in turn.
            nodes.rotate_left(usize::from(moved_at.elapsed() > client.timeout / 10));
            let source = escape_literal(&group.conninfo(nodes)?);
            // The reload also ends the standby's pause between two attempts to stream.
            client.configure(&[format!("set primary_conninfo = {source}")]).await?;
            client.query("select pg_wal_replay_resume()").await?;
        }
    }
    Ok(())
}
