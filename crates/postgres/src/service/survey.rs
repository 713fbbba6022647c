//! Asks a server whether it waits for the group, and keeps the source's answer in the replicated
//! state, because `take-over` can no longer ask it.

use std::time::Duration;

use anyhow::{Result, ensure};
use tokio::time::sleep;

use super::{Primary, Service};
use crate::log::{Command, Promise, Refusal, Server, parse_position};
use crate::protocol::{Client, Endpoint, Purpose, identify};

const WATCH_INTERVAL: Duration = Duration::from_secs(1);
const STANDBYS: &str = "select lower(application_name), usename = user from pg_stat_replication";
const SETTINGS: &str = "select current_setting('synchronous_standby_names'), case \
    when source ~ 'user|database|client' then 'set for the login of the group; reset that' \
    else setting end, pg_last_wal_replay_lsn(), (select pid from pg_stat_wal_receiver) \
    from pg_settings where name = 'synchronous_commit'";
const OVERRIDES: &str = "select concat_ws(' in ', 'role ' || nullif(setrole, 0)::regrole, \
    'database ' || datname) from pg_db_role_setting left join pg_database d on d.oid = setdatabase, \
    unnest(setconfig) s where s ~* '^synchronous_commit=(?!(on|true|yes|1)$)'";
const IDLE_SLOT: &str = "select min(restart_lsn), bool_or(wal_status = 'lost') \
    from pg_replication_slots where not active and slot_name =";

pub(super) struct Survey {
    pub(super) server: Server,
    pub(super) is_following: bool,
    pub(super) listed: String,
    pub(super) standbys: Vec<String>,
    /// Where the group's slot retains log from, if it is not in use.
    pub(super) idle_slot: Option<u64>,
    pub(super) is_slot_lost: bool,
    /// The roles and databases with another `synchronous_commit`.
    pub(super) overrides: String,
}

impl Service {
    pub(super) async fn visit(&self, server: &Endpoint) -> Result<Survey> {
        self.survey(&mut Client::connect(server, Purpose::Inspection).await?).await
    }

    async fn survey(&self, client: &mut Client) -> Result<Survey> {
        let (name, rows) = (&self.config.name, client.query(STANDBYS).await?);
        let standbys = rows.iter().filter_map(|row| row.first().cloned()).collect();
        let others = rows.iter().filter(|row| **row != [name, "t"]).filter_map(|row| row.first());
        let others = Vec::from_iter(others.cloned());
        let [listed, level, replayed, receiver] = client.row(SETTINGS).await?;
        // ORDER: the position is read later, so that it covers all commits under earlier settings.
        let mut server = identify(client).await?;
        server.promise = match Promise::of(&listed, name, &others, self.servers.len()) {
            promise if promise.is_given() && level != "on" => Promise::CommitLevel(level),
            promise => promise,
        };
        // What a standby has only received may end inside a record that was given up.
        server.flushed =
            if server.is_standby { parse_position(&replayed)? } else { server.flushed };
        let [retained, is_lost] = client.row(&format!("{IDLE_SLOT} '{name}'")).await?;
        let (idle_slot, is_slot_lost) = (parse_position(&retained).ok(), is_lost == "t");
        let overrides = client.query(OVERRIDES).await?.concat().join(", ");
        let is_following = !receiver.is_empty();
        Ok(Survey { server, is_following, listed, standbys, idle_slot, is_slot_lost, overrides })
    }
}

pub(super) async fn watch(service: &Service, primary: &Primary) -> Result<()> {
    sleep(WATCH_INTERVAL).await;
    let address = service.state().await?.log()?.source.address.clone();
    let source = service.servers.iter().find(|it| it.to_string() == address);
    let mut client = Client::connect(source.ok_or(Refusal::Stale)?, Purpose::Inspection).await?;
    loop {
        let (state, server) = (service.state().await?, service.survey(&mut client).await?.server);
        let (session, log) = (state.session, state.log()?);
        // Another server may have taken the source's address.
        log.compare_history(&server, log.end())?;
        let Server { promise, flushed, is_standby, .. } = server;
        ensure!(log.source.address == address && !is_standby, Refusal::Stale);
        if log.promise != promise {
            let message = format!("{address}: {promise}");
            primary.write(Command::Promise { session, promise, flushed }).await??;
            tracing::info!("{message}");
        }
        sleep(WATCH_INTERVAL).await;
    }
}
