//! The progress of a command that waits for the cluster. It is shown only on a terminal.

use std::time::Duration;

use indicatif::{ProgressBar, ProgressFinish, ProgressStyle};

/// One line on standard error, which is removed when this is dropped.
pub(crate) struct WaitProgress(ProgressBar);

impl WaitProgress {
    /// Shows what the command waits for, unless it is to be quiet.
    pub(crate) fn new(what: &'static str, is_shown: bool) -> Self {
        let bar = if is_shown { ProgressBar::no_length() } else { ProgressBar::hidden() };
        let progress = Self(bar.with_message(what).with_finish(ProgressFinish::AndClear));
        progress.set_template("{spinner} {msg} ({elapsed})");
        if !progress.0.is_hidden() {
            progress.0.enable_steady_tick(Duration::from_millis(100));
        }
        progress
    }

    /// Shows how many of these things are done.
    pub(crate) fn set(&self, done: usize, total: usize, things: &'static str) {
        self.0.set_length(total as u64);
        self.0.set_position(done as u64);
        self.0.set_message(things);
        self.set_template("{bar:20} {pos} of {len} {msg} ({elapsed})");
    }

    /// Shows how far a step is, and what it does.
    pub(crate) fn set_percent(&self, percent: u64, step: String) {
        self.0.set_length(100);
        self.0.set_position(percent);
        self.0.set_message(step);
        self.set_template("{bar:20} {pos:>3}% ({elapsed}) step {wide_msg}");
    }

    fn set_template(&self, template: &str) {
        if let Ok(style) = ProgressStyle::with_template(template) {
            self.0.set_style(style);
        }
    }
}
