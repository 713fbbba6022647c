//! The archive in `outrigger state`: its lag, restorable moments, verification and last error.
//!
//! A cluster may write one archive and, as a second site, follow another. An upload that hangs
//! reports no error, so an archive also has a problem if it merely stands still for too long.

use std::time::{Duration, SystemTime};

use humantime::format_duration;
use outrigger_archive::{Failure, Location, Time};
use outrigger_cluster::internals::ArchiveReport;

use super::findings::Finding;
use super::findings::wording::unix_moment;
use crate::cli::page::{Cell, Fact, Page};

/// An archive is late if it is this much older than three of its intervals.
const GRACE: Duration = Duration::from_secs(60);

/// A problem of the archive, or of a second site.
pub(in crate::cli) struct Problem {
    what: &'static str,
    url: String,
    since: Time,
    reason: String,
    next: &'static str,
}

impl Problem {
    pub(super) fn into_finding(self, now: SystemTime) -> Finding {
        let since = Some(unix_moment(Duration::from_micros(self.since.0), now));
        Finding { since, ..Finding::new(self.what, self.url, self.reason, self.next) }
    }
}

/// Adds the facts of the archives that the cluster writes and follows.
pub(in crate::cli) fn add(page: &mut Page, report: &ArchiveReport) {
    if let Some(location) = &report.settings.location {
        page.rule().facts("archive", "Archive", written_facts(report, location));
    }
    if let Some(follow) = &report.settings.follow {
        let facts = followed_facts(report, &follow.location);
        page.rule().facts("follow", "Second site (read-only)", facts);
    }
}

fn written_facts(report: &ArchiveReport, location: &Location) -> Vec<Fact> {
    // A content that is down reports nothing, but the verification has read its manifest.
    let until = report.restorable_until().or(report.verification.sound_until);
    let lag_bytes: u64 = report.shards.iter().map(|shard| shard.archive.lag_bytes).sum();
    let options = &report.settings.options;
    let verified = &report.verification;

    vec![
        Fact::new("URL", "url", &location.url),
        Fact::new("Newest restorable moment", "restorable_until", time(until)),
        Fact::new("Age of that moment", "age_seconds", age(report, until)),
        Fact::new("Lag in bytes", "lag_bytes", lag_bytes),
        Fact::new("Last error", "last_error", last_error(report.archive_failure())),
        Fact::new("Oldest restorable moment", "restorable_from", time(verified.restorable_from)),
        Fact::new("Last verified", "verified_at", time(verified.verified_at)),
        Fact::new("Last read in full", "read_at", time(verified.read_at)),
        Fact::new("Encrypted", "encrypted", location.key_file.is_some()),
        Fact::new("Interval", "interval", format_duration(options.interval).to_string()),
        Fact::new("Keeps", "keep_seconds", Cell::Seconds(options.keep.as_secs())),
    ]
}

fn followed_facts(report: &ArchiveReport, location: &Location) -> Vec<Fact> {
    let until = report.followed_until();
    let lag_bytes: u64 = report.shards.iter().map(|shard| shard.follow.lag_bytes).sum();

    vec![
        Fact::new("URL", "url", &location.url),
        Fact::new("Has every commit before", "complete_until", time(until)),
        Fact::new("Age of that moment", "age_seconds", age(report, until)),
        Fact::new("Lag in bytes", "lag_bytes", lag_bytes),
        Fact::new("Last error", "last_error", last_error(report.follow_failure())),
    ]
}

fn time(moment: Option<Time>) -> Cell {
    Cell::or_missing(moment.map(|time| time.to_string()), "not known yet")
}

fn age(report: &ArchiveReport, moment: Option<Time>) -> Cell {
    match moment {
        Some(_) => Cell::Seconds(report.age(moment).as_secs()),
        None => Cell::DASH,
    }
}

fn last_error(failure: Option<&Failure>) -> Cell {
    let Some(failure) = failure else { return Cell::Missing("none") };
    let began = if failure.is_over { "resolved; it began at" } else { "since" };
    format!("{began} {}: {}", failure.since, failure.cause).into()
}

/// Returns the problems of the archives that the cluster writes and follows.
pub(in crate::cli) fn problems(report: &ArchiveReport) -> Vec<Problem> {
    // A store that fails stops the uploads too, and those report it sooner than the verification.
    let of_store = upload_problem(report).or_else(|| verification_problem(report));
    [missing_problem(report), loss_problem(report), of_store, follow_problem(report)]
        .into_iter()
        .flatten()
        .collect()
}

fn missing_problem(report: &ArchiveReport) -> Option<Problem> {
    let location = report.settings.location.as_ref()?;
    let missing = report.verification.missing_shard.as_ref()?;
    Some(Problem {
        what: "the archive lacks a content",
        url: location.url.clone(),
        since: missing.since,
        reason: missing.cause.clone(),
        next: "restore the objects that it has lost, or start another archive with \
               `outrigger backup configure --archive NEW_URL`",
    })
}

fn loss_problem(report: &ArchiveReport) -> Option<Problem> {
    let location = report.settings.location.as_ref()?;
    let loss = report.verification.loss.as_ref()?;
    Some(Problem {
        what: "the archive has lost objects, so some moments cannot be restored",
        url: location.url.clone(),
        since: loss.since,
        reason: loss.cause.clone(),
        next: "restore the objects that `outrigger backup verify` names, or accept their loss \
               with `outrigger backup snapshot --accept-losses`",
    })
}

fn upload_problem(report: &ArchiveReport) -> Option<Problem> {
    let location = report.settings.location.as_ref()?;
    let (since, reason) = match report.archive_failure() {
        Some(failure) if !failure.is_over => (failure.since, failure.cause.as_str()),
        _ => (
            late_since(report, report.uploaded_until(), report.settings.options.interval)?,
            "an upload is slow or hangs, a first snapshot is not complete, or a content is down",
        ),
    };

    Some(Problem {
        what: "archiving fails or lags",
        url: location.url.clone(),
        since,
        reason: reason.to_owned(),
        next: "remove the cause, and the archive catches up; or start another one with `outrigger \
               backup configure --archive NEW_URL`",
    })
}

fn verification_problem(report: &ArchiveReport) -> Option<Problem> {
    let location = report.settings.location.as_ref()?;
    let failure = unverified(report)?;
    Some(Problem {
        what: "the archive cannot be verified",
        url: location.url.clone(),
        since: failure.since,
        reason: failure.cause.clone(),
        next: "let the coordinator list and read every object, with every key that was used",
    })
}

fn follow_problem(report: &ArchiveReport) -> Option<Problem> {
    let follow = report.settings.follow.as_ref()?;
    let source_intervals = report.shards.iter().map(|shard| shard.follow.source_interval);
    let interval = source_intervals.fold(report.settings.options.interval, Duration::max);

    let (since, reason) = match report.follow_failure() {
        Some(failure) if !failure.is_over => (failure.since, failure.cause.as_str()),
        _ => (
            late_since(report, report.followed_until(), interval)?,
            "the source is down or does not archive, or this site is too slow",
        ),
    };

    Some(Problem {
        what: "this site falls behind its source",
        url: follow.location.url.clone(),
        since,
        reason: reason.to_owned(),
        next: "check the source. If it is lost: `outrigger backup promote`; or `outrigger \
               restore`, if the archive has later commits that this site cannot follow",
    })
}

/// Returns since when an archive has stood still at `moment`, if that is too long ago.
fn late_since(report: &ArchiveReport, moment: Option<Time>, interval: Duration) -> Option<Time> {
    let limit = GRACE.saturating_add(interval.saturating_mul(3));
    if report.age(moment) <= limit {
        return None;
    }
    Some(moment.unwrap_or(report.since))
}

/// Returns a failure of the verification that has lasted too long to be a passing one.
fn unverified(report: &ArchiveReport) -> Option<&Failure> {
    let failure = report.verification.failure.as_ref();
    failure.filter(|failure| !failure.is_over && report.now.since(failure.since) > GRACE)
}

/// Returns why the archive cannot be read back, in which case complete uploads prove nothing.
pub(in crate::cli) fn verification_warning(report: &ArchiveReport) -> Option<String> {
    unverified(report)
        .map(|failure| format!("the archive may not be restorable: {}", failure.cause))
}

#[cfg(test)]
mod tests {
    use outrigger_archive::internals::{FollowMode, FollowSource};
    use outrigger_cluster::internals::{FollowSettings, ShardReport};

    use super::*;

    #[test]
    fn an_archive_that_stops_without_an_error_is_a_problem() {
        let mut report = ArchiveReport {
            shards: vec![ShardReport::default(); 2],
            layout_until: Some(Time::MAX),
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
        let found = |report: &ArchiveReport| {
            Vec::from_iter(problems(report).iter().map(|problem| problem.what))
        };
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
