//! The metrics of this process: those that the libraries record, and its use of the machine.

use std::fs;
use std::sync::OnceLock;
use std::time::{Duration, UNIX_EPOCH};

use metrics::{describe_counter, describe_gauge, gauge};
use metrics_exporter_prometheus::{BuildError, PrometheusBuilder, PrometheusHandle};
use metrics_util::MetricKindMask;
use outrigger_cluster::process_health;
use rustix::process::{Resource, getrlimit};
use rustix::time::{ClockId, clock_gettime};

/// A gauge that is not set for this long disappears, as that of a mirror that was removed.
const IDLE_TIMEOUT: Duration = Duration::from_secs(5);

/// The name and the help text of each metric, one on a line.
const DESCRIPTIONS: &str = include_str!("metrics.txt");

pub(super) static START_TIME: OnceLock<Duration> = OnceLock::new();

/// Installs the recorder of this process.
pub(super) fn install() -> Result<PrometheusHandle, BuildError> {
    let builder = PrometheusBuilder::new().idle_timeout(MetricKindMask::GAUGE, Some(IDLE_TIMEOUT));
    let handle = builder.install_recorder()?;
    describe();
    START_TIME.get_or_init(|| UNIX_EPOCH.elapsed().unwrap_or_default());
    Ok(handle)
}

/// Gives the current recorder the help texts of all metrics.
pub(super) fn describe() {
    for (name, help) in DESCRIPTIONS.lines().filter_map(|line| line.split_once(' ')) {
        if name.ends_with("_total") {
            describe_counter!(name, help);
        } else {
            describe_gauge!(name, help);
        }
    }
}

/// Returns the metrics in the text format of Prometheus.
pub(super) fn render(recorder: &PrometheusHandle) -> String {
    gauge!("outrigger_build_info", "version" => env!("CARGO_PKG_VERSION")).set(1);
    gauge!("outrigger_healthy").set(u8::from(process_health().is_ok()));
    for (name, value) in [
        ("process_start_time_seconds", START_TIME.get().map(Duration::as_secs)),
        ("process_resident_memory_bytes", resident_bytes()),
        ("process_open_fds", fs::read_dir("/proc/self/fd").ok().map(|all| all.count() as u64)),
        ("process_max_fds", getrlimit(Resource::Nofile).current),
    ] {
        if let Some(value) = value {
            gauge!(name).set(value as f64);
        }
    }

    // The counters of the `metrics` facade have no fractions.
    let name = "process_cpu_seconds_total";
    let cpu = clock_gettime(ClockId::ProcessCPUTime);
    format!(
        "{}# HELP {name} processor time that the process has used\n# TYPE {name} counter\n\
         {name} {}.{:09}\n\n",
        recorder.render(),
        cpu.tv_sec,
        cpu.tv_nsec
    )
}

fn resident_bytes() -> Option<u64> {
    let status = fs::read_to_string("/proc/self/status").ok()?;
    let line = status.lines().find_map(|line| line.strip_prefix("VmRSS:"))?;
    line.split_whitespace().next()?.parse::<u64>().ok()?.checked_mul(1024)
}
