//! Calls into the embedder: its configuration store and its event listeners.
//!
//! Callbacks run one at a time, in the order of the core's actions, and with none of the replica's
//! locks held. A callback may therefore query the replica or add listeners. Any callbacks that it
//! triggers run after it has returned. A panic aborts only the callback in which it occurs.

use std::collections::VecDeque;
use std::sync::Arc;

use parking_lot::Mutex;

use super::config_store::ConfigStore;
use crate::core::{Action, Event};
use crate::panic;

type Listener = Box<dyn Fn(&Event) -> bool + Send>;

/// Pending calls, the configuration store, and the listeners.
pub(super) struct Callbacks {
    config_store: Arc<dyn ConfigStore>,
    /// `None` once the replica is closed: a listener may hold the replica itself.
    listeners: Mutex<Option<Vec<Listener>>>,
    pending: Mutex<Pending>,
}

#[derive(Default)]
struct Pending {
    actions: VecDeque<Action>,
    /// Whether a thread is in a call. It makes the calls that are added meanwhile, too.
    is_calling: bool,
}

/// The right to make the next call.
struct CallPermit<'a>(&'a Mutex<Pending>);

impl Drop for CallPermit<'_> {
    fn drop(&mut self) {
        self.0.lock().is_calling = false;
    }
}

impl Callbacks {
    pub(super) fn new(config_store: Arc<dyn ConfigStore>) -> Self {
        Self { config_store, listeners: Mutex::new(Some(Vec::new())), pending: Mutex::default() }
    }

    pub(super) fn listen(&self, listener: Listener) {
        if let Some(listeners) = &mut *self.listeners.lock() {
            listeners.push(listener);
        }
    }

    /// Releases all listeners.
    pub(super) fn close(&self) {
        let listeners = self.listeners.lock().take();
        drop(listeners);
    }

    /// Adds a call for [`Callbacks::run`].
    pub(super) fn add(&self, action: Action) {
        self.pending.lock().actions.push_back(action);
    }

    /// Makes all pending calls, unless a thread is already doing that.
    pub(super) fn run(&self) {
        while let Some((permit, action)) = self.next() {
            if let Err(text) = panic::catch_panic(|| self.call(action)) {
                tracing::error!(%text, "the configuration store panicked, so its request is lost \
                                        and commits may wait; correct the program");
            }
            drop(permit);
        }
    }

    fn next(&self) -> Option<(CallPermit<'_>, Action)> {
        let mut pending = self.pending.lock();
        if pending.is_calling {
            return None;
        }
        let action = pending.actions.pop_front()?;
        pending.is_calling = true;
        Some((CallPermit(&self.pending), action))
    }

    fn call(&self, action: Action) {
        let store = &self.config_store;
        match action {
            Action::Event(event) => self.notify(&event),
            Action::ReadConfig => store.read(),
            Action::SwapConfig { expected, new } => store.compare_and_swap(expected, new),
            Action::Report {
                epoch,
                log_epoch,
                durable,
                commit,
                applied,
                truncated_at,
                coordinator_epoch,
            } => {
                store.report_coordinator_epoch(coordinator_epoch);
                store.report(super::LogReport {
                    epoch,
                    log_epoch,
                    durable,
                    commit,
                    applied,
                    truncated_at,
                });
            }
            Action::SteppedDown { epoch, at } => store.report_step_down(epoch, at),
            Action::SwitchoverFailed { to, reason } => store.report_switchover_failed(to, &reason),
            other => {
                tracing::error!(
                    action = ?other,
                    "this action is not a call into the embedder; it is dropped, report this defect"
                )
            }
        }
    }

    fn notify(&self, event: &Event) {
        // The list is not locked during the calls, because a listener may add another one.
        let listeners = self.listeners.lock().as_mut().map(std::mem::take);
        let Some(mut listeners) = listeners else { return };

        listeners.retain(|listener| {
            panic::catch_panic(|| listener(event)).unwrap_or_else(|text| {
                tracing::error!(%text, "a listener panicked and gets no more events; correct it");
                false
            })
        });

        if let Some(added) = &mut *self.listeners.lock() {
            listeners.append(added);
            std::mem::swap(&mut listeners, added);
        }
    }
}
