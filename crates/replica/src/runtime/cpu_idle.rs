//! Monitors whether a CPU of this machine is idle, from Linux's `/proc/stat`. If that cannot be
//! read, a CPU counts as idle.

/// CPU times since the start of the machine, in ticks.
const STAT: &str = "/proc/stat";

/// Compares the CPU times between two calls.
#[derive(Debug, Default)]
pub(super) struct CpuMonitor {
    last: Option<CpuTimes>,
    is_busy: bool,
}

/// CPU times in ticks, summed over all CPUs.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
struct CpuTimes {
    idle: u64,
    total: u64,
    cpus: u64,
}

impl CpuMonitor {
    /// Returns whether a CPU was idle since the last call.
    pub(super) fn is_idle(&mut self) -> bool {
        let now = std::fs::read_to_string(STAT).ok().and_then(|text| parse_cpu_times(&text));
        if let (Some(last), Some(now)) = (self.last, now) {
            self.is_busy = is_busy(last, now, self.is_busy);
        }
        self.last = now.or(self.last);
        !self.is_busy
    }
}

/// Returns whether all CPUs are busy.
///
/// They are busy below a quarter of one idle CPU, and stay so until three quarters of one are idle.
/// Without this gap, the work that a CPU gets because it is idle would make it look busy.
fn is_busy(last: CpuTimes, now: CpuTimes, was_busy: bool) -> bool {
    let all = now.total.saturating_sub(last.total);
    let idle = now.idle.saturating_sub(last.idle).saturating_mul(now.cpus);
    if all == 0 {
        return was_busy;
    }
    if was_busy { idle < all / 4 * 3 } else { idle < all / 4 }
}

fn parse_cpu_times(text: &str) -> Option<CpuTimes> {
    let (first, others) = text.split_once('\n')?;
    let times = first.strip_prefix("cpu ")?.split_whitespace().map(|time| time.parse::<u64>().ok());

    // Guest time is after the eighth column. It is already part of the user time.
    let times = times.take(8).collect::<Option<Vec<_>>>()?;
    let processors = others.lines().take_while(|line| line.starts_with("cpu")).count() as u64;

    // Time spent waiting for a disk counts as idle.
    Some(CpuTimes {
        idle: times.get(3)?.saturating_add(*times.get(4)?),
        total: times.iter().sum(),
        cpus: processors,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    const TEXT: &str = "cpu  10 20 30 400 50 6 7 8 90 100\ncpu0 1 2 3 4 5 6 7 8 9 10\ncpu1 9 18 27 36 45 0 0 0 1 0\nintr 1 2\n";

    #[test]
    fn proc_stat_is_parsed() {
        assert_eq!(parse_cpu_times(TEXT), Some(CpuTimes { idle: 450, total: 531, cpus: 2 }));
        for text in ["", "cpu", "cpu \n", "cpu  1 2 3\n", "cpu  1 x 3 4 5 6 7 8\n"] {
            assert_eq!(parse_cpu_times(text), None, "{text:?}");
        }
    }

    #[test]
    fn idleness_has_hysteresis() {
        let at = |idle, all| CpuTimes { idle, total: all, cpus: 4 };
        // 400 ticks on four CPUs are 100 ticks of each one.
        assert!(!is_busy(at(0, 0), at(25, 400), false));
        assert!(is_busy(at(0, 0), at(24, 400), false));
        assert!(is_busy(at(0, 0), at(74, 400), true));
        assert!(!is_busy(at(0, 0), at(75, 400), true));
        assert!(is_busy(at(7, 7), at(7, 7), true), "no time has passed");
    }
}
