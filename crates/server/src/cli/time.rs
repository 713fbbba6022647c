//! Timestamps for messages and for file names, in UTC.

use std::time::Duration;

/// Formats microseconds since 1970 as `2026-11-23 18:08:02.123456+00`.
pub(super) fn utc(micros: u64) -> String {
    outrigger_archive::Time(micros).to_string().replace('T', " ").replace('Z', "+00")
}

/// Formats microseconds since 1970 as `20261123180802`, for file names.
pub(super) fn stamp(micros: u64) -> String {
    utc(micros).chars().take_while(|letter| *letter != '.').filter(char::is_ascii_digit).collect()
}

/// Formats a duration in one unit, rounded down: `90 s`, `5 min`, `3 days`.
pub(super) fn rough_duration(duration: Duration) -> String {
    let seconds = duration.as_secs();
    let units = [(365 * 86_400, "years"), (86_400, "days"), (3600, "hours"), (60, "min")];
    let (size, unit) = units.into_iter().find(|(size, _)| seconds >= 2 * size).unwrap_or((1, "s"));
    format!("{} {unit}", seconds / size)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn leap_days_are_converted_correctly() {
        let at = |seconds: u64| utc(seconds * 1_000_000);
        assert_eq!(at(0), "1970-01-01 00:00:00.000000+00");
        assert_eq!(at(951_782_400), "2000-02-29 00:00:00.000000+00");
        assert_eq!(at(1_709_251_199), "2024-02-29 23:59:59.000000+00");
        assert_eq!(at(4_107_542_400), "2100-03-01 00:00:00.000000+00");
        assert_eq!(stamp(1_709_251_199_000_000), "20240229235959");
    }

    #[test]
    fn durations_have_a_unit_that_people_can_read() {
        let shown = [61, 247_345, 17_179_867_136].map(Duration::from_secs).map(rough_duration);
        assert_eq!(shown, ["61 s", "2 days", "544 years"]);
    }

    #[test]
    fn any_timestamp_can_be_formatted() {
        assert!(!utc(u64::MAX).is_empty());
    }
}
