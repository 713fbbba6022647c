//! The clock with which a primary stamps commands.

use std::fmt;
use std::sync::Arc;
use std::time::SystemTime;

use super::NodeConfig;

/// The system's clock, or one of the embedder.
#[derive(Clone, Default)]
pub(crate) struct Clock(Option<Arc<dyn Fn() -> SystemTime + Send + Sync>>);

impl Clock {
    pub(crate) fn now(&self) -> SystemTime {
        self.0.as_ref().map_or_else(SystemTime::now, |now| now())
    }
}

impl fmt::Debug for Clock {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(if self.0.is_some() { "Supplied" } else { "System" })
    }
}

impl NodeConfig {
    /// Sets the clock with which this node stamps commands while it is the primary, so that a test
    /// can choose [`ApplyContext::time`](crate::ApplyContext::time). Default: [`SystemTime::now`].
    ///
    /// Your own code can read it with [`Node::now`](crate::Node::now). Time limits and failure
    /// detection run in real time. The time of the commands never goes back, even if this clock
    /// does. Give every node the same clock.
    /// [`NodeStatus::time_ahead`](crate::NodeStatus::time_ahead) still compares with the system's.
    ///
    /// `now` is called for each write, on any thread, and must not block. It may run within the
    /// node's Tokio runtime, so it has to enter another runtime to read that runtime's paused clock.
    #[must_use]
    pub fn with_clock(self, now: impl Fn() -> SystemTime + Send + Sync + 'static) -> Self {
        Self { clock: Clock(Some(Arc::new(now))), ..self }
    }
}
