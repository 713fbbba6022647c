//! The threads of archivers and followers, and the record of their last error.

use std::thread::JoinHandle;

use outrigger_wal::DiskError;
use serde::{Deserialize, Serialize};

use crate::error::{ArchiveError, Result};
use crate::target::Time;

/// The status of a thousand shards must fit into one message.
const MAX_CAUSE_CHARS: usize = 400;

/// The last error of a task that is repeated.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Failure {
    /// The latest cause.
    pub cause: String,
    /// When the current run of consecutive failures began.
    pub since: Time,
    /// Whether an attempt has succeeded since.
    pub is_over: bool,
}

#[doc(hidden)]
impl Failure {
    /// Records the result of an attempt, and logs the start and the end of a series of errors.
    pub fn record(last: &mut Option<Self>, task: &str, error: Option<&ArchiveError>) {
        let open = last.as_mut().filter(|last| !last.is_over);
        let cause = error.map(|error| error.to_string().chars().take(MAX_CAUSE_CHARS).collect());

        // The counter is registered without an error too, so that it is exported from zero.
        let errors = metrics::counter!("outrigger_archive_errors_total");
        if cause.is_some() {
            errors.increment(1);
        }
        match (open, cause) {
            (Some(open), Some(cause)) => open.cause = cause,
            (Some(open), None) => {
                tracing::info!("{task} works again");
                open.is_over = true;
            }
            (None, Some(cause)) => {
                tracing::warn!(
                    %cause,
                    "{task} has failed, and is tried again; check the archive's store if this \
                     goes on"
                );
                *last = Some(Self { cause, since: Time::now(), is_over: false });
            }
            (None, None) => {}
        }
    }

    /// Returns the failure to report: a persistent one, or else the latest.
    pub fn most_relevant<'a>(all: impl IntoIterator<Item = &'a Self>) -> Option<&'a Self> {
        all.into_iter().max_by_key(|failure| (!failure.is_over, failure.since))
    }
}

pub(crate) fn spawn(name: &str, work: impl FnOnce() + Send + 'static) -> Result<JoinHandle<()>> {
    std::thread::Builder::new()
        .name(name.to_owned())
        .spawn(work)
        .map_err(|_| ArchiveError::Refused(DiskError::no_thread(name)))
}

/// Waits for a future of a replica, which brings its own timers.
pub(crate) fn block_on<T>(future: impl Future<Output = T>) -> Result<T> {
    let runtime = tokio::runtime::Builder::new_current_thread().build();
    Ok(runtime.map_err(ArchiveError::local)?.block_on(future))
}
