//! Why the group refuses a server or a command, in words for its administrator.

use outrigger::wal::Lsn;
use serde::{Deserialize, Serialize};

use super::guarantee::CommitGuarantee;

const WAY_OUT: &str = "The group still has them: run `outrigger-pg take-over` on another standby \
    or on a restored base backup, or give them up with `outrigger-pg reset --accept-data-loss`";

#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error, Serialize, Deserialize)]
pub(crate) enum Refusal {
    #[error("the server is a standby")]
    InRecovery,

    #[error(
        "the server is another database, with system id {theirs} instead of {ours}. Check its \
         address; after pg_upgrade or initdb, run `outrigger-pg reset --accept-data-loss`"
    )]
    OtherSystem { ours: u64, theirs: u64 },

    #[error(
        "the server was promoted without all acknowledged commits: its timeline {timeline} leaves \
         the group's log at {}, which goes on to {}. {WAY_OUT}", Lsn(*at), Lsn(*end)
    )]
    PromotedEarly { timeline: u32, at: u64, end: u64 },

    #[error(
        "the server is on timeline {theirs} instead of {ours}; make it a standby with pg_rewind"
    )]
    OldTimeline { ours: u32, theirs: u32 },

    #[error(
        "the server lacks acknowledged commits, as after a restore to an earlier state: its log \
         ends at {}, and the group's at {}. {WAY_OUT}", Lsn(*at), Lsn(*end)
    )]
    Behind { at: u64, end: u64 },

    #[error(
        "the server lacks acknowledged commits: its log before {} differs from the group's, as \
         after a restore to an earlier state or a second promotion. {WAY_OUT}", Lsn(*end)
    )]
    OtherTail { end: u64 },

    #[error(
        "the server has removed its log at {}, so the group cannot continue there. Copy the \
         missing segments back into its pg_wal, or run `outrigger-pg reset --accept-data-loss` and \
         take a new base backup", Lsn(*end)
    )]
    LogRemoved { end: u64 },

    #[error("the server is fenced; promote the standby that has taken over, or run `unfence`")]
    Fenced,

    #[error("synchronous_standby_names has *, so the group could displace a standby; name it")]
    Wildcard,

    #[error("the {part} is wrong in the log before {}; check it with pg_waldump", Lsn(*at))]
    BadBytes { part: String, at: u64 },

    #[error(
        "the group receives no more log, because log that its archive or a standby lacks fills its \
         {} MiB (`max_log_bytes`)", budget >> 20
    )]
    OverBudget { budget: u64 },

    #[error("the group has no log yet; `outrigger-pg state` says why")]
    NoLog,

    #[error("the group may lack acknowledged commits, because it only observes")]
    OnlyObserving,

    #[error("the group may lack acknowledged commits, because on the primary {0}")]
    NoGuarantee(CommitGuarantee),

    #[error(
        "the group may lack acknowledged commits, because every node that answers was restarted or \
         locked out since it saw the primary. Let a node see it, or use --accept-data-loss, which \
         loses nothing if the primary has waited for the group all along"
    )]
    Unwatched,

    #[error(
        "the group may lack acknowledged commits, because it has lost its majority and has not \
         caught up with PostgreSQL since; until then, take-over needs --accept-data-loss"
    )]
    NewGeneration,

    #[error(
        "the group may have forgotten a failover when it lost its majority, so it accepts no \
         server until all of them answer and only one is a primary. Otherwise make sure that only \
         the true primary runs, and run `outrigger-pg unfence`"
    )]
    PrimaryUnknown,

    #[error(
        "the server may lack commits that the group has forgotten when it lost its majority. Bring \
         back the previous primary, or give those commits up with `outrigger-pg unfence`"
    )]
    MayLackForgotten,

    #[error(
        "the group may lack acknowledged commits: the standby's synchronous_standby_names does not \
         wait for it, so the primary's may have been changed too. If you know that it was not, \
         name the group on the standby; otherwise see --accept-data-loss"
    )]
    NotNamedOnStandby,

    #[error(
        "the group may lack acknowledged commits: the primary is known to wait for it only from {} \
         on, and the log ends at {}; see --accept-data-loss", Lsn(*from), Lsn(*end)
    )]
    GuaranteedLater { from: u64, end: u64 },

    #[error("the standby has a recovery target, at which its replay would stop; remove that")]
    RecoveryTarget,

    #[error("the standby has no free slot for the group; drop one, or raise max_replication_slots")]
    NoFreeSlot,

    #[error("allow_alter_system is off, so take-over cannot point the standby at the group")]
    AlterSystemOff,

    #[error("ALTER SYSTEM fails, so take-over cannot point the standby at the group: {0}")]
    AlterSystemFails(String),

    #[error(
        "the standby does not connect to the group. Its own log says why: it may be unable to read \
         the certificate (identity.pem must be its own, with mode 600), or to reach the nodes"
    )]
    NotConnecting,

    #[error(
        "the standby's replay is paused or delayed, so it would not connect to the group; resume \
         it, and set recovery_min_apply_delay to 0, for as long as the check takes"
    )]
    HeldBack,

    #[error("some commits may be only on the synchronous standby; see --synchronous-standby")]
    NeedsStandby,

    #[error(
        "the standby's replay stays at {}, and has to reach {}. Its own log says why: it may need \
         older segments from the archive, or be unable to read the certificate",
        Lsn(*at), Lsn(*end)
    )]
    Stuck { at: u64, end: u64 },

    #[error("PostgreSQL waits for the group; remove it from synchronous_standby_names first")]
    StillNamed,

    #[error("the state of the group has changed meanwhile")]
    Stale,
}
