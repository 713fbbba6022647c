//! Conformance tests, which an embedder runs on its own state.
//!
//! [`engine`] tests the store of an engine, [`external`] a state machine that the application owns,
//! and [`on_disk`] one in a database. All end with [`failovers`], which takes three nodes through a failover, a restart and a
//! rebuild.

mod engine;
mod external;
mod failovers;
mod on_disk;

use std::error::Error;
use std::fmt::Debug;
use std::thread::{self, ScopedJoinHandle};
use std::time::{Duration, Instant};

pub use self::engine::check_engine;
pub use self::external::check_external;
pub use self::on_disk::check_on_disk;

type Verdict<T = ()> = Result<T, Box<dyn Error + Send + Sync>>;

/// How long a step may take on a busy machine.
const PATIENCE: Duration = Duration::from_secs(120);

fn expect_equal<T: PartialEq + Debug>(what: &str, found: &T, committed: &T) -> Verdict {
    if found == committed {
        return Ok(());
    }
    Err(format!("{what} has {found:?}, but the committed state has {committed:?}").into())
}

fn join<T>(thread: ScopedJoinHandle<'_, T>) -> T {
    thread.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic))
}

/// Repeats `attempt` until it returns a value or an error.
fn wait_for<T>(what: &str, mut attempt: impl FnMut() -> Verdict<Option<T>>) -> Verdict<T> {
    let began = Instant::now();
    while began.elapsed() < PATIENCE {
        if let Some(found) = attempt()? {
            return Ok(found);
        }
        thread::sleep(Duration::from_millis(10));
    }
    Err(format!("timed out waiting for {what}").into())
}
