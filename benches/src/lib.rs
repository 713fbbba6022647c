//! Common functions of the benchmark programs.

use std::error::Error;

/// Sorts the values and returns the middle one, or NaN if there are none.
pub fn median(values: &mut [f64]) -> f64 {
    values.sort_unstable_by(f64::total_cmp);
    values.get(values.len() / 2).copied().unwrap_or(f64::NAN)
}

/// Returns the processor time of the calling thread, in seconds.
///
/// # Errors
/// If `/proc` does not provide it in the format of Linux.
pub fn thread_cpu_seconds() -> Result<f64, Box<dyn Error>> {
    let text = std::fs::read_to_string("/proc/thread-self/schedstat")?;
    let nanos: u64 = text.split_whitespace().next().unwrap_or_default().parse()?;
    Ok(nanos as f64 / 1e9)
}
