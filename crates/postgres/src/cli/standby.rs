//! The SQL queries and commands that `take-over` runs on a standby.

use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use postgres_protocol::escape::escape_literal;
use tokio::time::sleep;

use crate::log::{CommitGuarantee, Digest, Log, Refusal, Server, parse_position};
use crate::protocol::{
    Client, Endpoint, Inspection, LogStream, Obstacle, Purpose, Replay, SqlError, identify, within,
};
use crate::service::STARTED_AT;

/// The settings with which a standby holds back its replay.
const DELAYS: [&str; 3] =
    ["recovery_min_apply_delay", "max_standby_streaming_delay", "max_standby_archive_delay"];
/// Marks the standby's connection to the group, to distinguish it from its previous connection.
const MARK: &str = "application_name=outrigger_take_over";
const RELOAD_POLL_INTERVAL: Duration = Duration::from_millis(2);

/// Ends the sessions that the replay waits for: those that hold the lock which it wants, or for
/// another conflict, those with a snapshot.
const END_CONFLICTING_SESSIONS: &str = "
    select pg_terminate_backend(session.pid)
    from pg_stat_activity replay, pg_stat_activity session
    where replay.backend_type = 'startup' and session.backend_type = 'client backend'
      and case when replay.wait_event_type = 'Lock'
               then session.pid in (select held.pid
                                    from pg_locks wanted join pg_locks held using (database, relation)
                                    where wanted.pid = replay.pid and not wanted.granted
                                      and held.granted)
               else replay.wait_event ~ '^(RecoveryConflict|BufferPin|BufferCleanup)'
                    and session.backend_xmin is not null end";

/// A superuser's connection to the standby that takes over.
pub(super) struct Standby {
    client: Client,
}

/// How far a standby has come. A change of either position shows that it is not stuck.
#[derive(PartialEq, Eq)]
pub(super) struct Progress {
    pub(super) replayed: u64,
    /// Never before `replayed`, even if the standby has not streamed.
    pub(super) received: u64,
}

/// The clauses of `ALTER SYSTEM` that bring back a standby's earlier settings.
pub(super) struct SavedSettings {
    replay: Vec<String>,
    logging: String,
    has_password: bool,
}

impl Standby {
    pub(super) async fn connect(endpoint: &Endpoint) -> Result<Self> {
        let client = Client::connect(endpoint, Purpose::Inspection).await?;
        Ok(Self { client })
    }

    /// Checks that this login may reconfigure and promote the server.
    pub(super) async fn check_superuser(&mut self) -> Result<()> {
        let is_superuser = self.client.value("SHOW is_superuser").await? == "on";
        ensure!(is_superuser, "take-over has to log in as a superuser");
        Ok(())
    }

    pub(super) async fn check_in_recovery(&mut self) -> Result<()> {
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
        let replayed = parse_position(&replayed)?;
        Ok(Progress { replayed, received: parse_position(&received).unwrap_or(0).max(replayed) })
    }

    pub(super) async fn started_at(&mut self) -> Result<String> {
        self.client.value(STARTED_AT).await
    }

    /// Checks that the standby's own settings name the group.
    pub(super) async fn check_names(&mut self, group: &str) -> Result<()> {
        let names = self.client.value("SHOW synchronous_standby_names").await?;
        ensure!(!CommitGuarantee::is_denied_by(&names, group), Refusal::NotNamedOnStandby);
        Ok(())
    }

    /// Checks that the settings which would be saved are the standby's own.
    pub(super) async fn check_not_redirected(&mut self) -> Result<()> {
        ensure!(
            !self.client.value("SHOW primary_conninfo").await?.contains(MARK),
            "another take-over has pointed the standby at the group; if that one was killed, set \
             primary_conninfo back"
        );
        Ok(())
    }

    pub(super) async fn check_obstacles(&mut self, slot: &str) -> Result<()> {
        match Inspection::of(&mut self.client, slot).await?.obstacle(None) {
            // `take-over` resumes the replay, and a standby that receives all log from its own
            // source does not need `ALTER SYSTEM`.
            None | Some(Obstacle::Paused | Obstacle::Refused(Refusal::AlterSystemOff)) => Ok(()),
            Some(obstacle) => bail!(obstacle),
        }
    }

    /// Checks that PostgreSQL has not paused the replay for lack of a limit.
    pub(super) async fn check_limits(&mut self) -> Result<()> {
        ensure!(Replay::of(&mut self.client).await? != Replay::AtLimit, Obstacle::AtLimit);
        Ok(())
    }

    /// Returns whether the standby has replayed all log that it can get for now.
    pub(super) async fn waits_for_log(&mut self) -> Result<bool> {
        let query = "select pid from pg_stat_activity
                     where backend_type = 'startup'
                       and wait_event in ('RecoveryWalStream', 'RecoveryRetrieveRetryInterval')";
        Ok(!self.client.query(query).await?.is_empty())
    }

    /// Does what a delay of 0 would. A replay that waits already does not read that setting again.
    pub(super) async fn end_conflicting_sessions(&mut self) -> Result<()> {
        self.client.query(END_CONFLICTING_SESSIONS).await?;
        Ok(())
    }

    /// Returns whether somebody has paused or delayed the replay.
    pub(super) async fn is_held_back(&mut self) -> Result<bool> {
        let query = "select pg_is_wal_replay_paused()
                            or current_setting('recovery_min_apply_delay') <> '0'";
        Ok(self.client.value(query).await? == "t")
    }

    /// Returns whether the standby has logged in to a node after [`Self::follow`].
    pub(super) async fn follows_group(&mut self) -> Result<bool> {
        let query = format!(
            "select pid from pg_stat_wal_receiver
             where conninfo ~ '{MARK}' and status <> 'connecting'"
        );
        Ok(!self.client.query(&query).await?.is_empty())
    }

    /// Reads the settings that [`Self::remove_delays`] and [`Self::follow`] change. The inner error
    /// says that they cannot be changed.
    pub(super) async fn save_settings(&mut self) -> Result<Result<SavedSettings, Refusal>> {
        let mut replay = vec![self.restoring_clause("primary_conninfo").await?];
        for delay in DELAYS {
            replay.push(self.restoring_clause(delay).await?);
        }
        let logging = self.restoring_clause("log_min_messages").await?;
        let conninfo = self.client.value("SHOW primary_conninfo").await?;
        let has_password = conninfo.contains("password") || conninfo.contains('@');

        // This changes no value, but rewrites the file.
        match self.client.query(&format!("alter system {logging}")).await {
            Ok(_) => Ok(Ok(SavedSettings { replay, logging, has_password })),
            Err(error) => Ok(Err(Refusal::AlterSystemFails(error.downcast::<SqlError>()?.message))),
        }
    }

    async fn restoring_clause(&mut self, setting: &str) -> Result<String> {
        // `ALTER SYSTEM` writes only postgresql.auto.conf. A value from anywhere else comes back by
        // itself once ours is reset.
        let query = format!(
            "select case when sourcefile like '%/postgresql.auto.conf'
                         then format('set %s = %L', name, setting)
                         else 'reset ' || name end
             from pg_settings
             where name = '{setting}'"
        );
        self.client.value(&query).await
    }

    pub(super) async fn restore_settings(&mut self, saved: &SavedSettings) -> Result<()> {
        if !saved.has_password {
            return self.configure(&saved.replay).await;
        }

        // The server logs each value that a reload changes, and may log our statements. Both have
        // the level LOG, which only `fatal` and `panic` leave out.
        self.client.query("set log_min_messages = fatal").await?;
        self.configure(&["set log_min_messages = fatal".to_owned()]).await?;
        let restored = self.configure(&saved.replay).await;
        self.configure(std::slice::from_ref(&saved.logging)).await?;
        restored
    }

    /// Changes settings, and waits until the server has read them, so that no two reloads merge.
    async fn configure(&mut self, changes: &[String]) -> Result<()> {
        let query = "select pg_conf_load_time()";
        let loaded_at = self.client.value(query).await?;
        self.client.configure(changes).await?;

        within(self.client.timeout, async {
            while self.client.value(query).await? == loaded_at {
                sleep(RELOAD_POLL_INTERVAL).await;
            }
            Ok(())
        })
        .await
    }

    /// Ends a pause that an administrator has asked for. Ending PostgreSQL's own would stop the
    /// server.
    pub(super) async fn resume_replay(&mut self) -> Result<()> {
        within(self.client.timeout, async {
            loop {
                self.end_conflicting_sessions().await?;
                match Replay::of(&mut self.client).await? {
                    Replay::Running => return Ok(()),
                    Replay::AtLimit => bail!(Obstacle::AtLimit),
                    // Until the replay stands still, it may yet reach a record that raises a limit.
                    Replay::Pausing => sleep(RELOAD_POLL_INTERVAL).await,
                    Replay::Paused => {
                        return self.client.query("select pg_wal_replay_resume()").await.map(drop);
                    }
                }
            }
        })
        .await
    }

    pub(super) async fn remove_delays(&mut self) -> Result<()> {
        let changes = DELAYS.map(|delay| format!("set {delay} = 0"));
        self.configure(&changes).await
    }

    /// Makes the standby stream from `conninfo`.
    ///
    /// Repeating this is useful, because the reload also cuts short the standby's pause between two
    /// attempts to stream.
    pub(super) async fn follow(&mut self, conninfo: &str) -> Result<()> {
        let conninfo = escape_literal(&format!("{conninfo} {MARK}"));
        self.configure(&[format!("set primary_conninfo = {conninfo}")]).await
    }

    /// Creates a slot that retains log from now on. Returns `false` if one of this name exists.
    pub(super) async fn create_slot(&mut self, name: &str) -> Result<bool> {
        let name = escape_literal(name);
        let query = format!(
            "select pg_create_physical_replication_slot({name}, true)
             where {name} not in (select slot_name from pg_replication_slots)"
        );
        Ok(!self.client.query(&query).await?.is_empty())
    }

    /// Shows that [`Self::create_slot`] would work. The slot has another name, so that a failover
    /// never relies on it, and is temporary, so that it cannot be left behind.
    pub(super) async fn try_slot(&mut self, name: &str) -> Result<()> {
        let query = format!(
            "select pg_drop_replication_slot(
                 (pg_create_physical_replication_slot('outrigger_pg_check', true, true)).slot_name)
             where {} not in (select slot_name from pg_replication_slots)",
            escape_literal(name)
        );
        self.client.query(&query).await.context("the standby cannot create a slot")?;
        Ok(())
    }

    pub(super) async fn drop_slot(&mut self, name: &str) -> Result<()> {
        let query = format!("select pg_drop_replication_slot({})", escape_literal(name));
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
