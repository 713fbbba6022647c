//! Whether the group keeps the log for every server that a failover could promote.
//!
//! The group trims whatever no listed server lacks. Without an archive, a server that is not listed
//! therefore cannot catch up after an absence, and its promotion loses acknowledged commits.

use super::retention::Policy;

/// The names under which PostgreSQL's own tools stream the log, unless they are given another.
const TOOLS: [&str; 2] = ["pg_basebackup", "pg_receivewal"];

/// A client that streams the physical log from a server, and is not one of the group's nodes.
pub(crate) struct Receiver {
    /// Its `application_name`, in lower case.
    pub(crate) name: String,
    /// Whether it reports that it replays the log. PostgreSQL shows that only to a member of
    /// `pg_read_all_stats`.
    pub(crate) replays: Option<bool>,
}

impl Receiver {
    fn may_be_standby(&self) -> bool {
        self.replays.unwrap_or_else(|| !TOOLS.contains(&self.name.as_str()))
    }
}

/// A server for which the group keeps no log.
#[derive(PartialEq, Eq, Debug, thiserror::Error)]
pub(crate) enum Uncovered {
    #[error(
        "no standby is listed and the group has no archive, so it discards log that a failover \
         would need; add a standby to `postgresql` on all nodes, or set `archive_command`"
    )]
    NoStandby,
    #[error(
        "more standbys stream ({}) than the {listed} that `postgresql` lists, and the group keeps \
         log only for those; add the others on all nodes, or set `archive_command`. If one is a \
         backup tool, grant pg_read_all_stats to the group's role, so that the nodes can tell",
        streaming.join(", ")
    )]
    UnlistedStandby { streaming: Vec<String>, listed: usize },
}

impl Uncovered {
    /// `receivers` are those of all listed servers, because a standby can have standbys too.
    ///
    /// They are counted and not identified: names need not be unique, and PostgreSQL shows the
    /// group neither a receiver's address nor the port on which it serves.
    pub(crate) fn find<'a>(
        policy: &Policy,
        receivers: impl IntoIterator<Item = &'a Receiver>,
    ) -> Option<Self> {
        if policy.has_archive {
            return None;
        }

        // One of the listed servers is the primary.
        let listed = policy.servers.len().saturating_sub(1);
        if listed == 0 {
            return Some(Self::NoStandby);
        }

        let standbys = receivers.into_iter().filter(|receiver| receiver.may_be_standby());
        let mut streaming: Vec<_> = standbys.map(|standby| format!("{:?}", standby.name)).collect();
        streaming.sort_unstable();
        (streaming.len() > listed).then_some(Self::UnlistedStandby { streaming, listed })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn find(servers: &[&str], receivers: &[(&str, Option<bool>)]) -> Option<Uncovered> {
        let receivers: Vec<_> = receivers
            .iter()
            .map(|&(name, replays)| Receiver { name: name.to_owned(), replays })
            .collect();
        let servers = servers.iter().map(ToString::to_string).collect();
        let policy = Policy { max_log_bytes: 0, has_archive: false, servers };

        let with_archive = Policy { has_archive: true, ..policy.clone() };
        assert_eq!(Uncovered::find(&with_archive, &receivers), None);
        Uncovered::find(&policy, &receivers)
    }

    /// A standby that is not listed cannot be seen while it is down, which is when it loses log.
    #[test]
    fn a_primary_that_is_listed_alone_is_not_covered_whoever_streams() {
        assert_eq!(find(&["a"], &[]), Some(Uncovered::NoStandby));
        assert_eq!(find(&["a"], &[("b", None)]), Some(Uncovered::NoStandby));
    }

    #[test]
    fn a_standby_beyond_the_listed_ones_is_found_even_under_the_same_name() {
        let standby = ("walreceiver", None);
        assert_eq!(find(&["a", "b"], &[]), None);
        assert_eq!(find(&["a", "b"], &[standby]), None);

        let streaming = vec!["\"walreceiver\"".to_owned(); 2];
        let unlisted = Uncovered::UnlistedStandby { streaming, listed: 1 };
        assert_eq!(find(&["a", "b"], &[standby, standby]), Some(unlisted));
    }

    #[test]
    fn a_receiver_counts_as_a_standby_unless_it_is_known_not_to_replay() {
        for (receiver, is_standby) in [
            (("pg_basebackup", None), false),
            (("pg_receivewal", None), false),
            (("barman_receive_wal", None), true),
            (("barman_receive_wal", Some(false)), false),
            (("pg_receivewal", Some(true)), true),
        ] {
            let found = find(&["a", "b"], &[("b", None), receiver]);
            assert_eq!(found.is_some(), is_standby, "{receiver:?}");
        }
    }
}
