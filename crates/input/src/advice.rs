//! The commands that a message suggests in backticks.
//!
//! Whoever words a message knows nothing of how its reader has named the cluster or the group. Typed
//! as it stands, a command would go to the default one, which may be production. So each program
//! completes the commands where it prints them.

/// Replaces each command of `program` in a text by what `complete` makes of it.
pub fn complete_commands(text: &str, program: &str, complete: impl Fn(&str) -> String) -> String {
    let opening = format!("`{program} ");
    let mut completed = String::new();
    let mut rest = text;
    while let Some(start) = rest.find(&opening)
        && let (before, quoted) = rest.split_at(start + 1)
        && let Some((line, after)) = quoted.split_once('`')
    {
        completed.push_str(&format!("{before}{}`", complete(line)));
        rest = after;
    }
    completed + rest
}
