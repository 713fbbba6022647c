//! Asks a server whether it waits for the group, and what else the report needs to know.

use anyhow::Result;

use super::Service;
use crate::log::{CommitGuarantee, Log, Receiver, Server, parse_position};
use crate::protocol::{Client, Endpoint, Inspection, Purpose, identify};

/// The name of each connected standby, and whether it has logged in with the group's role.
const STANDBYS: &str = "select lower(application_name), usename = user from pg_stat_replication";

/// The name under which a node tries its login as a standby.
pub(super) const TRIAL_NAME: &str = "outrigger-pg";

/// As `STANDBYS`, and whether each replays the log, which is NULL without the privilege to see that.
/// Logical replication is connected to a database, and is left out.
const RECEIVERS: &str = "
    select lower(r.application_name), r.usename = user,
           case when r.state is not null then r.replay_lsn is not null end
    from pg_stat_replication r join pg_stat_activity a using (pid)
    where a.datid is null";

/// A `synchronous_commit` that is set for our own login hides the one that other clients get, so it
/// is replaced by a message.
const SETTINGS: &str = "
    select current_setting('synchronous_standby_names'),
           case when source ~ 'user|database|client'
                then 'set for the login of the group; reset that'
                else setting end
    from pg_settings
    where name = 'synchronous_commit'";

/// From PostgreSQL 19 on, a receiver has a row while it connects. Only a member of
/// `pg_read_all_stats` sees its status.
const REPLAY: &str = "
    select pg_last_wal_replay_lsn(),
           (select pid from pg_stat_wal_receiver where status is distinct from 'connecting'),
           current_setting('primary_slot_name')";

/// The settings with which a server invalidates a slot, if they are switched on.
const SLOT_LIMITS: &str = "
    select name || ' is ' || current_setting(name)
    from pg_settings
    where name in ('max_slot_wal_keep_size', 'idle_replication_slot_timeout')
      and setting <> boot_val";

/// The value of `wal_keep_size`, and whether Patroni is connected.
const MANAGEMENT: &str = "
    select current_setting('wal_keep_size'),
           exists (select from pg_stat_activity where application_name like 'Patroni%')";

const OVERRIDES: &str = "
    select concat_ws(' in ', 'role ' || nullif(setrole, 0)::regrole, 'database ' || datname)
    from pg_db_role_setting left join pg_database d on d.oid = setdatabase, unnest(setconfig) s
    where s ~* '^synchronous_commit=(?!(on|true|yes|1)$)'";

/// The name of the slot is appended. The aggregates yield a row even if there is no such slot.
const IDLE_SLOT: &str = "
    select min(restart_lsn), bool_or(wal_status = 'lost')
    from pg_replication_slots
    where not active and slot_name =";

/// The settings that decide which standbys a server waits for. The private fields are as in
/// [`Survey`].
pub(super) struct Settings {
    pub(super) guarantee: CommitGuarantee,
    listed: String,
    standbys: Vec<String>,
}

pub(super) struct Survey {
    pub(super) server: Server,
    /// Whether the server is a standby that streams.
    pub(super) is_following: bool,
    /// The value of `primary_slot_name`.
    pub(super) primary_slot: String,
    /// Whether `wal_keep_size` is set.
    pub(super) keeps_log: bool,
    /// The value of `synchronous_standby_names`.
    pub(super) listed: String,
    /// The names of the connected standbys, including the group.
    pub(super) standbys: Vec<String>,
    /// Who streams the physical log, apart from the group.
    pub(super) receivers: Vec<Receiver>,
    /// Where the group's slot retains log from, if it is not in use.
    pub(super) idle_slot: Option<u64>,
    pub(super) is_slot_lost: bool,
    /// The settings that could invalidate the group's slot, each with its value.
    pub(super) slot_limits: Vec<String>,
    pub(super) has_patroni: bool,
    pub(super) inspection: Inspection,
    /// The roles and databases with another `synchronous_commit`.
    pub(super) overrides: String,
}

impl Service {
    pub(super) async fn visit(&self, server: &Endpoint) -> Result<Survey> {
        let mut client = Client::connect(server, Purpose::Inspection).await?;
        self.survey(&mut client).await
    }

    /// Remembers a survey that began after `log` was read. Returns whether it is of the source.
    pub(super) fn record_observation(&self, survey: &Survey, log: &Log) -> bool {
        self.observations.lock().record_server(&survey.server, survey.idle_slot.is_some(), log)
    }

    pub(super) async fn read_settings(&self, client: &mut Client) -> Result<Settings> {
        let name = &self.config.name;

        let mut standbys = Vec::new();
        let mut others = Vec::new();
        for row in client.query(STANDBYS).await? {
            let [standby, has_our_role] = &row[..] else { continue };
            let is_group = standby == name && has_our_role == "t";
            if !is_group {
                others.push(standby.clone());
            }
            standbys.push(standby.clone());
        }

        let [listed, level] = client.row(SETTINGS).await?;
        let guarantee =
            CommitGuarantee::of(&listed, name, &others, self.servers.len()).at_level(level);
        Ok(Settings { guarantee, listed, standbys })
    }

    async fn read_receivers(&self, client: &mut Client) -> Result<Vec<Receiver>> {
        let mut receivers = Vec::new();
        for row in client.query(RECEIVERS).await? {
            let [name, has_our_role, replays] = &row[..] else { continue };
            let is_node = has_our_role == "t" && (*name == self.config.name || name == TRIAL_NAME);
            if !is_node {
                let replays = (!replays.is_empty()).then(|| replays == "t");
                receivers.push(Receiver { name: name.clone(), replays });
            }
        }
        Ok(receivers)
    }

    async fn survey(&self, client: &mut Client) -> Result<Survey> {
        let name = &self.config.name;

        // ORDER: the position is read after the settings, so that it covers all commits that were
        // made under earlier ones.
        let Settings { guarantee, listed, standbys } = self.read_settings(client).await?;
        let [replayed, receiver_pid, primary_slot] = client.row(REPLAY).await?;
        let mut server = identify(client).await?;
        server.guarantee = guarantee;

        // Log that a standby has received but not replayed may end inside an abandoned record.
        if server.is_standby {
            server.flushed = parse_position(&replayed)?;
        }

        let [retained_from, is_lost] = client.row(&format!("{IDLE_SLOT} '{name}'")).await?;
        let [keep_size, has_patroni] = client.row(MANAGEMENT).await?;
        let overrides = client.query(OVERRIDES).await?.concat().join(", ");

        Ok(Survey {
            server,
            is_following: !receiver_pid.is_empty(),
            primary_slot,
            keeps_log: keep_size != "0",
            listed,
            standbys,
            receivers: self.read_receivers(client).await?,
            idle_slot: parse_position(&retained_from).ok(),
            is_slot_lost: is_lost == "t",
            slot_limits: client.query(SLOT_LIMITS).await?.concat(),
            has_patroni: has_patroni == "t",
            inspection: Inspection::of(client, name).await?,
            overrides,
        })
    }
}
