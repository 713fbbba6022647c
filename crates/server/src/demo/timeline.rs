//! A small bar chart of commits per second around the moment when the demo kills a process.

use std::time::Duration;

/// The shortest time that a bar covers. After a long pause, a bar covers a multiple of it.
const STEP: Duration = Duration::from_millis(100);
const BARS: u32 = 8;
const BARS_BEFORE_KILL: u32 = 2;
/// The most bars that the pause may take, so that its end is always shown.
const BARS_OF_PAUSE: u32 = 4;
/// The length of the longest bar, in characters.
const WIDTH: usize = 40;
const BLOCK: &str = "\u{2587}";

/// Returns the chart, with one line for each bar. `commits` and `killed_at` are measured from the
/// same start, and `pause` is how long the commits stopped after the kill.
pub(super) fn render(commits: &[Duration], killed_at: Duration, pause: Duration) -> String {
    let steps_per_bar = pause.as_millis().div_ceil((STEP * BARS_OF_PAUSE).as_millis());
    let step = STEP * u32::try_from(steps_per_bar).unwrap_or(1).max(1);

    let counts: Vec<_> =
        (0..BARS).map(|bar| count_commits(commits, killed_at, step, bar)).collect();
    let most = counts.iter().copied().max().unwrap_or(0).max(1);

    let mut lines = Vec::new();
    for (bar, count) in (0..BARS).zip(counts) {
        let seconds = step.as_secs_f64() * (f64::from(bar) - f64::from(BARS_BEFORE_KILL));
        let label =
            if bar == BARS_BEFORE_KILL { "kill".to_owned() } else { format!("{seconds:+.1} s") };
        let rate = count as f64 / step.as_secs_f64();
        let blocks = BLOCK.repeat((count * WIDTH).div_ceil(most));
        lines.push(format!("  {label:>7} {rate:5.0}  {blocks}").trim_end().to_owned());
    }
    lines.join("\n")
}

/// Counts the commits that fall into a bar, which is `step` long.
fn count_commits(commits: &[Duration], killed_at: Duration, step: Duration, bar: u32) -> usize {
    // The first bar may begin before time zero, and a `Duration` cannot be negative. So the shift
    // is added to each commit's time, instead of being subtracted from the start of the bar.
    let shift = step * BARS_BEFORE_KILL;
    let start = killed_at + step * bar;
    let span = start..start + step;
    commits.iter().filter(|time| span.contains(&(**time + shift))).count()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_timeline_shows_the_end_of_a_pause_of_any_length() {
        for pause in [200, 3_000] {
            let times =
                (0..10_000).step_by(10).filter(|millis| !(2_000..2_000 + pause).contains(millis));
            let commits: Vec<_> = times.map(Duration::from_millis).collect();
            let text = render(&commits, Duration::from_secs(2), Duration::from_millis(pause));
            let lines: Vec<_> = text.lines().collect();
            assert_eq!((lines.len(), lines[2].trim()), (8, "kill     0"), "{text}");
            assert!(lines[1].contains(" 100 ") && lines[7].contains(" 100 "), "{text}");
        }
    }
}
