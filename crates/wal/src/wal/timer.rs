//! Timer thread that drives the log when a deadline passes.
//!
//! The thread sleeps until the earliest requested deadline, and does not poll. The deadlines come
//! from [`crate::log::Log::deadline`].

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use parking_lot::{Condvar, Mutex};

use crate::disk::DiskError;
use crate::lsn::Micros;

const NEVER: u64 = u64::MAX;

#[derive(Debug, Default)]
struct Alarm {
    at: Option<Micros>,
    stopped: bool,
}

/// A clock that starts at zero, with an alarm.
#[derive(Debug)]
pub(super) struct Timer {
    began: Instant,
    alarm: Mutex<Alarm>,
    changed: Condvar,
    /// Value of `alarm.at`, which can be compared without the lock.
    alarm_at: AtomicU64,
    thread: Mutex<Option<JoinHandle<()>>>,
}

impl Timer {
    pub(super) fn new() -> Arc<Self> {
        Arc::new(Self {
            began: Instant::now(),
            alarm: Mutex::default(),
            changed: Condvar::new(),
            alarm_at: AtomicU64::new(NEVER),
            thread: Mutex::default(),
        })
    }

    /// Calls `due` on a separate thread at the requested moments, until it returns `false`.
    pub(super) fn start(
        self: &Arc<Self>,
        due: impl Fn() -> bool + Send + 'static,
    ) -> Result<(), DiskError> {
        let timer = Arc::clone(self);
        let started = thread::Builder::new().name("outrigger-timer".to_owned()).spawn(move || {
            while timer.sleep() {
                if !due() {
                    break;
                }
            }
        });

        match started {
            Ok(thread) => {
                *self.thread.lock() = Some(thread);
                Ok(())
            }
            Err(_) => Err(DiskError::no_thread("timer")),
        }
    }

    /// Returns the time since the timer was created.
    pub(super) fn now(&self) -> Micros {
        Micros::from_elapsed(self.began.elapsed())
    }

    /// Requests a wake-up at `deadline`, unless an earlier one was requested. A caller that is
    /// woken too early requests another one.
    pub(super) fn wake_at(&self, deadline: Micros) {
        if self.alarm_at.load(Ordering::Relaxed) <= deadline.0 {
            return;
        }

        let mut alarm = self.alarm.lock();
        if alarm.at.is_none_or(|at| deadline < at) {
            alarm.at = Some(deadline);
            self.alarm_at.store(deadline.0, Ordering::Relaxed);
            drop(alarm);
            self.changed.notify_one();
        }
    }

    /// Stops the thread and waits until it exits, except when called on that thread.
    pub(super) fn stop(&self) {
        self.alarm.lock().stopped = true;
        self.changed.notify_one();
        let thread = self.thread.lock().take();
        if let Some(thread) = thread
            && thread.thread().id() != thread::current().id()
        {
            // The panic was already reported.
            drop(thread.join());
        }
    }

    /// Sleeps until the requested moment. Returns `false` if the timer was stopped.
    fn sleep(&self) -> bool {
        let mut alarm = self.alarm.lock();
        loop {
            if alarm.stopped {
                return false;
            }

            match alarm.at {
                Some(at) if self.now() >= at => break,
                Some(at) => match self.began.checked_add(Duration::from_micros(at.0)) {
                    Some(until) => {
                        self.changed.wait_until(&mut alarm, until);
                    }
                    None => self.changed.wait(&mut alarm),
                },
                None => self.changed.wait(&mut alarm),
            }
        }

        alarm.at = None;
        self.alarm_at.store(NEVER, Ordering::Relaxed);
        true
    }
}
