//! A writer that syncs one page again and again, without Outrigger.
//!
//! A failover needs several syncs, so it waits whenever the disk or the whole machine stalls. This
//! writer then pauses too, which tells such a stall from a slow failover.

use std::fs::File;
use std::io;
use std::ops::Range;
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use outrigger_testkit::{Error, longest_pause};
use parking_lot::Mutex;

/// The sleep between two writes, which keeps the load on the disk negligible.
const INTERVAL: Duration = Duration::from_millis(10);

type SyncTimes = Mutex<io::Result<Vec<Duration>>>;

/// It writes until it is dropped.
pub(super) struct BareWriter(Arc<SyncTimes>);

impl BareWriter {
    /// Starts to write on the disk of `dir`. Its times count from `began`.
    pub(super) fn start(dir: &Path, began: Instant) -> io::Result<Self> {
        let file = tempfile::tempfile_in(dir)?;
        let times = Arc::new(Mutex::new(Ok(Vec::new())));
        let weak = Arc::downgrade(&times);
        std::thread::Builder::new().spawn(move || keep_writing(&file, began, &weak))?;
        Ok(Self(times))
    }

    /// Returns the longest time between two syncs that overlaps `span`, or `None` if no sync has
    /// completed since the span began.
    pub(super) fn longest_pause(&self, span: Range<Duration>) -> Result<Option<Duration>, Error> {
        match &*self.0.lock() {
            Ok(times) => Ok(longest_pause(times.iter().copied(), span)),
            Err(error) => Err(format!("the bare writer has failed: {error}").into()),
        }
    }
}

fn keep_writing(file: &File, began: Instant, times: &Weak<SyncTimes>) {
    loop {
        let synced = file.write_all_at(&[1; 4096], 0).and_then(|()| file.sync_data());
        let Some(times) = times.upgrade() else { return };
        match (&mut *times.lock(), synced) {
            (Ok(times), Ok(())) => times.push(began.elapsed()),
            (times, Err(error)) => *times = Err(error),
            (Err(_), Ok(())) => return,
        }
        std::thread::sleep(INTERVAL);
    }
}
