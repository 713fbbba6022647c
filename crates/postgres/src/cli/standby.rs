//! What `take-over` asks of a standby, and does to it, in SQL.

use std::time::Duration;

use anyhow::{Result, ensure};
use postgres_protocol::escape::escape_literal;

use crate::log::{Digest, Log, Server, parse_position};
use crate::protocol::{Client, Endpoint, LogStream, Purpose, identify};

/// The settings with which a standby holds back its replay.
const DELAYS: [&str; 2] = ["recovery_min_apply_delay", "max_standby_streaming_delay"];

/// A superuser's connection to the standby that takes over.
pub(super) struct Standby {
    client: Client,
}

/// How far a standby has come. A change of either position shows that it is not stuck.
#[derive(PartialEq, Eq)]
pub(super) struct Progress {
    pub(super) replayed: u64,
    /// `None` until the standby has streamed for the first time.
    received: Option<u64>,
}

/// The clauses of `ALTER SYSTEM` that bring back a standby's earlier settings.
pub(super) struct SavedSettings(Vec<String>);

impl Standby {
    pub(super) async fn connect(endpoint: &Endpoint) -> Result<Self> {
        let client = Client::connect(endpoint, Purpose::Inspection).await?;
        Ok(Self { client })
    }

    /// Checks that the server is a standby, and that this login may reconfigure and promote it.
    pub(super) async fn check_roles(&mut self) -> Result<()> {
        let is_superuser = self.client.value("SHOW is_superuser").await? == "on";
        ensure!(is_superuser, "take-over has to log in as a superuser");

        let is_standby = self.client.value("SHOW in_hot_standby").await? == "on";
        ensure!(is_standby, "the server is a primary already");
        Ok(())
    }

    pub(super) async fn identify(&mut self) -> Result<Server> {
        identify(&mut self.client).await
    }

    pub(super) async fn progress(&mut self) -> Result<Progress> {
        let query = "select pg_last_wal_replay_lsn(), pg_last_wal_receive_lsn()";
        let [replayed, received] = self.client.row(query).await?;
        Ok(Progress {
            replayed: parse_position(&replayed)?,
            received: parse_position(&received).ok(),
        })
    }

    /// Reads the settings that [`Self::remove_delays`] and [`Self::follow`] change.
    pub(super) async fn save_settings(&mut self) -> Result<SavedSettings> {
        // `ALTER SYSTEM` writes only postgresql.auto.conf. A value from anywhere else comes back by
        // itself once ours is reset.
        let query = format!(
            "select case when sourcefile like '%/postgresql.auto.conf'
                         then format('set %s = %L', name, setting)
                         else 'reset ' || name end
             from pg_settings
             where name ~ 'primary_conninfo|{}'",
            DELAYS.join("|")
        );
        let rows = self.client.query(&query).await?;
        Ok(SavedSettings(rows.concat()))
    }

    pub(super) async fn restore_settings(&mut self, saved: SavedSettings) -> Result<()> {
        self.client.configure(&saved.0).await
    }

    pub(super) async fn remove_delays(&mut self) -> Result<()> {
        let changes = DELAYS.map(|delay| format!("set {delay} = 0"));
        self.client.configure(&changes).await
    }

    /// Makes the standby stream from `conninfo` and replay, even if somebody has paused it.
    ///
    /// Repeating this is useful, because the reload also cuts short the standby's pause between two
    /// attempts to stream.
    pub(super) async fn follow(&mut self, conninfo: &str) -> Result<()> {
        let change = format!("set primary_conninfo = {}", escape_literal(conninfo));
        self.client.configure(&[change]).await?;
        self.client.query("select pg_wal_replay_resume()").await?;
        Ok(())
    }

    /// Creates a slot that retains log from now on, unless one of this name exists.
    pub(super) async fn create_slot(&mut self, name: &str) -> Result<()> {
        let name = escape_literal(name);
        let query = format!(
            "select pg_create_physical_replication_slot({name}, true)
             where {name} not in (select slot_name from pg_replication_slots)"
        );
        self.client.query(&query).await?;
        Ok(())
    }

    /// Returns the digest of the standby's own bytes in the tail of `log`, or `None` if it has
    /// removed them. They arrive as a stream, after which the connection takes no more queries.
    pub(super) async fn read_tail(self, server: Server, log: &Log) -> Result<Option<Digest>> {
        let (_stream, tail) = LogStream::open(self.client, server.into(), log, None).await?;
        Ok(tail)
    }

    pub(super) async fn promote(mut self) -> Result<()> {
        // The standby first replays all that it has received, so only its own limit applies.
        self.client.timeout = Duration::MAX;
        let is_promoted = self.client.value("select pg_promote(true, 3600)").await? == "t";
        ensure!(is_promoted, "the server is still a standby after pg_promote()");
        Ok(())
    }
}
