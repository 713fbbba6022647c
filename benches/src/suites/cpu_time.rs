//! CPU time of processes, and the clock rate that converts it to cycles.

use std::time::Duration;

use rustix::time::{ClockId, clock_gettime};

/// Note of a case that reports cycles, if the system names no clock rate.
pub(super) const NO_CLOCK_RATE: &str =
    "/proc/cpuinfo names no clock rate (\"cpu MHz\") on this machine, so cycles are unknown";

/// Returns the time that this process has used on all CPUs, including the kernel's work for it.
pub(super) fn cpu_time() -> Duration {
    let time = clock_gettime(ClockId::ProcessCPUTime);
    Duration::try_from(time).unwrap_or_default()
}

/// Returns the time that the running threads of another process have used.
#[cfg(feature = "cluster")]
pub(super) fn cpu_time_of(pid: rustix::process::Pid) -> std::io::Result<Duration> {
    let mut nanos = 0;
    for thread in std::fs::read_dir(format!("/proc/{}/task", pid.as_raw_nonzero()))? {
        // A thread may exit while the directory is read.
        let Ok(stat) = std::fs::read_to_string(thread?.path().join("schedstat")) else { continue };
        nanos += stat.split(' ').next().and_then(|time| time.parse::<u64>().ok()).unwrap_or(0);
    }
    Ok(Duration::from_nanos(nanos))
}

/// Returns the clock rate that the system names. ARM systems name none.
pub(super) fn clock_hertz() -> Option<f64> {
    parse_hertz(&std::fs::read_to_string("/proc/cpuinfo").unwrap_or_default())
}

fn parse_hertz(processors: &str) -> Option<f64> {
    let mut lines = processors.lines();
    let megahertz = lines.find_map(|line| line.strip_prefix("cpu MHz")?.split(':').nth(1))?;
    megahertz.trim().parse().ok().map(|megahertz: f64| megahertz * 1e6)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_clock_rate_is_reported_only_if_the_system_names_one() {
        let named = parse_hertz("processor\t: 0\ncpu MHz\t\t: 2600.000\ncache size\t: 1 KB\n");
        assert!(named.is_some_and(|hertz| (hertz - 2.6e9).abs() < 1.0));
        assert!(parse_hertz("processor\t: 0\nBogoMIPS\t: 243.75\nCPU part\t: 0xd0c\n").is_none());
    }
}
