//! An error and its causes in one line.

/// Joins the messages of an error and its sources. An error of the library is the last one, because
/// its message includes its causes.
pub(crate) fn with_causes(error: &anyhow::Error) -> String {
    let mut messages = Vec::new();
    for cause in error.chain() {
        messages.push(cause.to_string());
        if cause.is::<outrigger::Error>() {
            break;
        }
    }
    messages.join(": ")
}
