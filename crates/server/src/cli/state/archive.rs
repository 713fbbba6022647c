//! The archive in `outrigger state`: its lag, restorable moments, verification and last error.

use std::time::Duration;

use humantime::format_duration;
use outrigger_archive::{Failure, Time};
use outrigger_cluster::archive::ArchiveReport;

use crate::cli::page::{Cell, Fact, Page};

/// An archive is late if it is this much older than three of its intervals.
const GRACE: Duration = Duration::from_secs(60);

/// A problem of the archive, or of a second site.
pub(in crate::cli) struct Problem {
    pub(super) what: &'static str,
    pub(super) url: String,
    pub(super) since: Time,
    pub(super) reason: String,
    pub(super) next: &'static str,
}

fn time(moment: Option<Time>) -> Cell {
    moment.map_or(Cell::Missing("not known yet"), |it| it.to_string().into())
}

/// Adds the facts of the archives that the cluster writes and follows.
pub(in crate::cli) fn add(page: &mut Page, report: &ArchiveReport) {
    let facts = |url: &str,
                 label,
                 moment: Option<Time>,
                 lag: u64,
                 failure: Option<&Failure>|
     -> Vec<Fact> {
        let describe = |it: &Failure| {
            let began = if it.is_over { "over; it began at" } else { "since" };
            format!("{began} {}: {}", it.since, it.cause)
        };
        vec![
            (("URL", "url"), url.into()),
            (label, time(moment)),
            (
                ("Age of that moment", "age_seconds"),
                moment.map_or(Cell::Missing("-"), |_| Cell::Seconds(report.age(moment).as_secs())),
            ),
            (("Lag in bytes", "lag_bytes"), lag.into()),
            (
                ("Last error", "last_error"),
                failure.map_or(Cell::Missing("none"), |it| describe(it).into()),
            ),
        ]
    };

    if let Some(location) = &report.settings.location {
        let mut facts = facts(
            &location.url,
            ("Newest restorable moment", "restorable_until"),
            report.restorable_until(),
            report.shards.iter().map(|it| it.archive.lag_bytes).sum(),
            report.archive_failure(),
        );

        let options = &report.settings.options;
        let verified = &report.verification;
        facts.extend([
            (("Oldest restorable moment", "restorable_from"), time(verified.restorable_from)),
            (("Last verified", "verified_at"), time(verified.verified_at)),
            (("Last read in full", "read_at"), time(verified.read_at)),
            (("Encrypted", "encrypted"), location.key_file.is_some().into()),
            (("Interval", "interval"), format_duration(options.interval).to_string().into()),
            (("Keeps", "keep_seconds"), Cell::Seconds(options.keep.as_secs())),
        ]);
        page.rule().facts("archive", "Archive", facts);
    }

    if let Some(follow) = &report.settings.follow {
        let label = ("Has every commit before", "complete_until");
        let lag = report.shards.iter().map(|it| it.follow.lag_bytes).sum();
        page.rule().facts(
            "follow",
            "Second site (read-only)",
            facts(
                &follow.location.url,
                label,
                report.followed_until(),
                lag,
                report.follow_failure(),
            ),
        );
    }
}

/// Returns the errors that last, and else the moments that are too old.
pub(in crate::cli) fn problems(report: &ArchiveReport) -> Vec<Problem> {
    let own = report.settings.options.interval;
    let source = report.shards.iter().map(|it| it.follow.source_interval).fold(own, Duration::max);
    let cause = |failure: Option<&Failure>, moment, interval: Duration, silence: &str| {
        let is_late = report.age(moment) > GRACE.saturating_add(interval.saturating_mul(3));
        let lasting = failure.filter(|it| !it.is_over).map(|it| (it.since, it.cause.clone()));
        lasting.or_else(|| is_late.then(|| (moment.unwrap_or(report.since), silence.to_owned())))
    };

    let archive = report.settings.location.as_ref().and_then(|location| {
        let silence = "an upload is slow or hangs, a first snapshot is not complete, or a content is down";
        let (since, reason) =
            cause(report.archive_failure(), report.uploaded_until(), own, silence)?;
        let next = "remove the cause, and the archive catches up; or `outrigger backup configure --archive NEW_URL`";
        let url = location.url.clone();
        Some(Problem { what: "archiving fails or lags", url, since, reason, next })
    });

    let follow = report.settings.follow.as_ref().and_then(|follow| {
        let silence = "the source is down or does not archive, or this site is too slow";
        let (since, reason) =
            cause(report.follow_failure(), report.followed_until(), source, silence)?;
        let next = "check the source. If it is lost: `outrigger backup promote`; or `outrigger \
                    restore`, if the archive has later commits that this site cannot follow";
        Some(Problem {
            what: "this site falls behind its source",
            url: follow.location.url.clone(),
            since,
            reason,
            next,
        })
    });

    let verified = &report.verification;
    let url = report.settings.location.as_ref();
    let problem = |what, Failure { since, cause, .. }, next| {
        Some(Problem { what, url: url?.url.clone(), since, reason: cause, next })
    };
    let loss = verified.loss.clone().and_then(|loss| {
        let next = "restore the objects that `outrigger backup verify` names, or accept their \
                    loss with `outrigger backup snapshot --accept-losses`";
        problem("the archive has lost objects, and moments with them", loss, next)
    });

    // A store that fails stops the uploads too, and those report it sooner.
    let unverified = unverified(report).cloned();
    let next = "let the coordinator list and read every object, with every key that was used";
    let archive = archive.or_else(|| problem("the archive cannot be verified", unverified?, next));
    loss.into_iter().chain(archive).chain(follow).collect()
}

fn unverified(report: &ArchiveReport) -> Option<&Failure> {
    let failure = report.verification.failure.as_ref();
    failure.filter(|it| !it.is_over && report.now.since(it.since) > GRACE)
}

/// Returns why the archive cannot be read back, in which case complete uploads prove nothing.
pub(in crate::cli) fn verification_warning(report: &ArchiveReport) -> Option<String> {
    unverified(report).map(|it| format!("the archive may not be restorable: {}", it.cause))
}

#[cfg(test)]
mod tests {
    use outrigger_archive::{FollowMode, FollowSource, Location};
    use outrigger_cluster::archive::{FollowSettings, ShardReport};

    use super::*;

    #[test]
    fn an_archive_that_stops_without_an_error_is_a_problem() {
        let mut report = ArchiveReport {
            shards: vec![ShardReport::default(); 2],
            layout_until: Some(Time(u64::MAX)),
            ..ArchiveReport::default()
        };
        report.settings.location = Some(Location::new("file:///backups"));
        report.now = Time(1_000_000_000);
        report.shards[0].archive.restorable_until = Some(report.now);

        for (other, count) in
            [(Some(Time(990_000_000)), 0), (Some(Time(900_000_000)), 1), (None, 1)]
        {
            report.shards[1].archive.restorable_until = other;
            assert_eq!(problems(&report).len(), count, "{other:?}");
        }
    }

    #[test]
    fn a_second_site_is_late_only_by_the_interval_of_its_source() {
        let now = Time(1_000_000_000);
        let shards = vec![ShardReport::default()];
        let mut report = ArchiveReport { now, shards, ..ArchiveReport::default() };
        report.settings.follow = Some(FollowSettings {
            location: Location::new("file:///backups"),
            source: FollowSource::default(),
            mode: FollowMode::Follow,
        });
        report.shards[0].follow.complete_until = Some(Time(800_000_000));

        for (seconds, count) in [(5, 1), (300, 0)] {
            report.shards[0].follow.source_interval = Duration::from_secs(seconds);
            assert_eq!(problems(&report).len(), count, "{seconds}");
        }
    }

    #[test]
    fn a_verification_that_keeps_failing_is_a_problem_unless_uploads_fail_too() {
        let now = Time(1_000_000_000);
        let failure = |since| Some(Failure { cause: String::new(), since, is_over: false });
        let found = |it: &ArchiveReport| Vec::from_iter(problems(it).iter().map(|it| it.what));
        let mut report = ArchiveReport { now, since: now, ..ArchiveReport::default() };
        report.settings.location = Some(Location::new("file:///backups"));
        report.verification.failure = failure(now);
        assert!(found(&report).is_empty());
        assert!(verification_warning(&report).is_none());

        report.verification.failure = failure(Time(0));
        assert_eq!(found(&report), ["the archive cannot be verified"]);
        assert!(verification_warning(&report).is_some());

        report.failure = failure(now);
        assert_eq!(found(&report), ["archiving fails or lags"]);
    }
}
