//! Applies the engine's [`LogLimit`] to every line of this program, also to those that a fault
//! repeats and to those of other crates. Debugging output and the cluster's events are not limited.

use std::collections::HashMap;

use outrigger_net::internals::LogLimit;
use parking_lot::Mutex;
use tracing::callsite::Identifier;
use tracing::{Event, Level, Metadata};
use tracing_subscriber::layer::{Context, Filter};

/// Filter for the log's output.
#[derive(Default)]
pub(crate) struct RepeatLimit(Mutex<HashMap<Identifier, LogLimit>>);

impl<S> Filter<S> for RepeatLimit {
    fn enabled(&self, _: &Metadata<'_>, _: &Context<'_, S>) -> bool {
        true
    }

    fn event_enabled(&self, event: &Event<'_>, _: &Context<'_, S>) -> bool {
        let metadata = event.metadata();
        let module = metadata.target();
        let is_exempt =
            [outrigger_cluster::internals::EVENT_TARGET, module_path!()].contains(&module);
        if is_exempt || *metadata.level() > Level::INFO {
            return true;
        }

        let place = metadata.line();
        self.0.lock().entry(metadata.callsite()).or_default().admit(move |suppressed: u64| {
            tracing::warn!(
                suppressed,
                module,
                place,
                "suppressed repetitions of a line; see above"
            );
        })
    }
}
