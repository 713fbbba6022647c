//! Findings about certificates: those that expire soon, and files that have not taken effect on
//! every host, so that a revoked certificate may still be accepted.
//!
//! For the files, only connected hosts count, because the last report of any other host may be
//! outdated.

use std::collections::BTreeMap;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use outrigger_cluster::internals::admin::{CertificateReport, ClusterState, Diagnostics};
use outrigger_node::internals::{EXPIRY_WARNING, Expiry, Revocations};

use super::findings::Finding;
use super::findings::wording::{list, moment, unix_moment};

/// Returns a finding for each host whose certificate expires soon.
pub(super) fn expiring_on_hosts(diagnostics: &Diagnostics, now: SystemTime) -> Vec<Finding> {
    let mut findings = Vec::new();
    for (host, report) in &diagnostics.certificates {
        if let Some(end) = report.end.clone() {
            findings.extend(expiring(&format!("host {host}"), &end.into(), now));
        }
    }
    findings
}

/// Returns a finding if the certificate at `place` expires soon, or has expired.
pub(super) fn expiring(place: &str, expiry: &Expiry, now: SystemTime) -> Option<Finding> {
    if !expiry.is_near(now) {
        return None;
    }

    let renewal = match expiry.party() {
        Some((kind, name)) => format!(
            "run `outrigger cert DIR --{kind} {name}`, and copy DIR/{kind}-{name} over the \
             old files"
        ),
        None => "create a new certificate authority with `outrigger cert NEWDIR`, and switch to it"
            .into(),
    };
    let next = format!("{renewal}; nothing needs a restart");

    let since = Some(moment((expiry.at - EXPIRY_WARNING).max(UNIX_EPOCH), now));
    let why = "from that date on, new connections are refused";
    Some(Finding { since, ..Finding::new(expiry.to_string(), place, why, next) })
}

/// Returns the hosts that cannot reload their files, and revocation lists that differ.
pub(in crate::cli) fn findings(
    state: &ClusterState,
    diagnostics: &Diagnostics,
    now: SystemTime,
) -> Vec<Finding> {
    let failures =
        reports(state, diagnostics).filter_map(|(host, report)| failed_reload(host, report, now));
    failures.chain(different_lists(&revocation_lists(state, diagnostics))).collect()
}

/// Returns the revocation lists that are in use, the shortest first, each with its hosts.
pub(in crate::cli) fn revocation_lists<'a>(
    state: &'a ClusterState,
    diagnostics: &'a Diagnostics,
) -> BTreeMap<Revocations, Vec<&'a str>> {
    let mut lists = BTreeMap::<_, Vec<_>>::new();
    for (host, report) in reports(state, diagnostics) {
        lists.entry(report.revocations).or_default().push(host.as_str());
    }
    lists
}

fn reports<'a>(
    state: &'a ClusterState,
    diagnostics: &'a Diagnostics,
) -> impl Iterator<Item = (&'a String, &'a CertificateReport)> {
    diagnostics.certificates.iter().filter(|(name, _)| {
        state.hosts.iter().any(|member| member.host.name == **name && member.agent_connected)
    })
}

fn failed_reload(host: &str, report: &CertificateReport, now: SystemTime) -> Option<Finding> {
    let failure = report.failed_reload.as_ref()?;
    let what = format!("host {host} cannot reload its certificate files");
    let next = "correct that file, which the agent's user must be able to read; nothing needs a \
                restart";

    Some(Finding {
        since: Some(unix_moment(Duration::from_secs(failure.since_seconds), now)),
        effects: vec![
            "a renewal or a revocation has no effect on this host".to_owned(),
            "its agent and its instances cannot start again".to_owned(),
        ],
        ..Finding::new(what, format!("host {host}"), &failure.reason, next)
    })
}

fn different_lists(lists: &BTreeMap<Revocations, Vec<&str>>) -> Option<Finding> {
    let (longest, _) = lists.last_key_value().filter(|_| lists.len() > 1)?;

    // Of two lists with the same length, each lacks something.
    let is_tied = lists.keys().filter(|other| other.count == longest.count).count() > 1;
    let lacking = lists.iter().filter(|(other, _)| is_tied || *other != longest);
    let place = list(lacking.flat_map(|(_, hosts)| hosts).map(|host| format!("host {host}")));

    let counts: Vec<_> = lists
        .iter()
        .map(|(revocations, hosts)| format!("{} on {}", revocations.count, list(hosts.iter())))
        .collect();
    let why =
        format!("the lists have these numbers of revoked certificates: {}", counts.join("; "));

    let next = "copy the authority's newest revoked.pem into the certificate directory of every \
                host; nothing needs a restart";
    Some(Finding {
        effects: vec!["a revoked certificate is still accepted there".to_owned()],
        ..Finding::new("the revocation lists of the hosts differ", place, why, next)
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cli::state::tests::sample_clusters::healthy;

    #[test]
    fn connected_hosts_that_lack_a_revocation_are_named() {
        let places = |state: &ClusterState, lists: [(u64, u64); 2]| {
            let mut diagnostics = Diagnostics::default();
            for (member, (count, digest)) in state.hosts.iter().zip(lists) {
                let revocations = Revocations { count, digest };
                let report = CertificateReport { end: None, revocations, failed_reload: None };
                diagnostics.certificates.insert(member.host.name.clone(), report);
            }
            let found = findings(state, &diagnostics, UNIX_EPOCH);
            found.into_iter().map(|finding| finding.place).collect::<Vec<_>>()
        };

        let mut state = healthy();
        let first = format!("host {}", state.hosts[0].host.name);
        let second = format!("host {}", state.hosts[1].host.name);
        assert!(places(&state, [(1, 7), (1, 7)]).is_empty());
        assert_eq!(places(&state, [(1, 7), (1, 8)]), [format!("{first}, {second}")]);
        assert_eq!(places(&state, [(2, 7), (1, 8)]), [second]);

        state.hosts[1].agent_connected = false;
        assert!(places(&state, [(2, 7), (1, 8)]).is_empty());
    }
}
