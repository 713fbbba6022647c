//! Waiting for a condition that sends no notification.
//!
//! These functions sleep between two looks, because a test that spins takes a processor from
//! whatever it waits for.

use std::fmt::Display;
use std::time::{Duration, Instant};

use crate::Error;

/// How long a test waits for anything. The limit only turns a hang into a failure, so it is long
/// enough for an overloaded machine.
pub const TIMEOUT: Duration = Duration::from_secs(120);

/// The pause between two attempts of the demo and the benchmarks, which measure their waits.
pub(crate) const POLL_INTERVAL: Duration = Duration::from_millis(20);

const MIN_PAUSE: Duration = Duration::from_millis(1);
const MAX_PAUSE: Duration = Duration::from_millis(200);

/// The result of one look at a condition. `true`, `Some` and `Ok` end the wait.
pub trait Observation {
    /// What [`eventually`] returns.
    type Value;

    /// Returns the value if the condition holds, and otherwise what was seen instead.
    fn into_result(self) -> Result<Self::Value, String>;
}

impl Observation for bool {
    type Value = ();

    fn into_result(self) -> Result<(), String> {
        if self { Ok(()) } else { Err("false".to_owned()) }
    }
}

impl<T> Observation for Option<T> {
    type Value = T;

    fn into_result(self) -> Result<T, String> {
        self.ok_or_else(|| "None".to_owned())
    }
}

impl<T, E: Display> Observation for Result<T, E> {
    type Value = T;

    fn into_result(self) -> Result<T, String> {
        self.map_err(|error| error.to_string())
    }
}

/// Repeats `look` until the condition holds, and returns what it has found.
///
/// `condition` completes the sentence "timed out waiting until ...".
///
/// # Panics
/// If the condition does not hold within [`TIMEOUT`].
#[track_caller]
pub fn eventually<O: Observation>(condition: &str, mut look: impl FnMut() -> O) -> O::Value {
    let began = Instant::now();
    loop {
        match look().into_result() {
            Ok(value) => return value,
            Err(seen) => std::thread::sleep(next_pause(condition, &seen, began.elapsed())),
        }
    }
}

/// Like [`eventually`], but lets the other tasks of the runtime run meanwhile.
pub async fn eventually_async<O: Observation>(
    condition: &str,
    mut look: impl AsyncFnMut() -> O,
) -> O::Value {
    let began = Instant::now();
    loop {
        match look().await.into_result() {
            Ok(value) => return value,
            Err(seen) => tokio::time::sleep(next_pause(condition, &seen, began.elapsed())).await,
        }
    }
}

/// Pauses grow with the wait, so that short waits stay short, and long ones cost little even if
/// each look starts a process.
#[track_caller]
fn next_pause(condition: &str, seen: &str, waited: Duration) -> Duration {
    assert!(waited < TIMEOUT, "timed out waiting until {condition}; last seen: {seen}");
    (waited / 8).clamp(MIN_PAUSE, MAX_PAUSE)
}

/// Repeats an attempt until it succeeds, for programs, which must not panic. After `limit`, the
/// last error says what is missing.
pub async fn retry<T>(
    limit: Duration,
    mut attempt: impl AsyncFnMut() -> Result<T, Error>,
) -> Result<T, Error> {
    let began = Instant::now();
    loop {
        match attempt().await {
            Ok(value) => return Ok(value),
            Err(error) if began.elapsed() >= limit => {
                return Err(format!("after {} s: {error}", limit.as_secs()).into());
            }
            Err(_) => tokio::time::sleep(POLL_INTERVAL).await,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_wait_returns_the_first_value_that_is_found() {
        let mut looks = [None, None, Some(7), Some(8)].into_iter();
        assert_eq!(eventually("there is a number", || looks.next().unwrap()), 7);
    }

    #[test]
    #[should_panic(expected = "timed out waiting until the port is open; last seen: refused")]
    fn a_wait_that_times_out_names_its_condition() {
        next_pause("the port is open", "refused", TIMEOUT);
    }
}
