//! Makes each suggested command name the cluster that it is meant for.
//!
//! A message suggests a command in backticks, and knows nothing of how its reader names clusters.
//! Many are worded by the coordinator. Typed as it stands, such a command would go to the current
//! context, which may be production. So the options that lead to this cluster are added where
//! text is printed.

use parking_lot::Mutex;
use serde_json::Value;

const PROGRAM: &str = "outrigger ";
/// The commands that take no cluster, or have its file as their argument.
const WITHOUT_CLUSTER: &[&str] =
    &["agent", "backup restore", "cert", "context", "group", "init", "restore", "store", "wal"];

/// The options that lead to the cluster of this command; empty if none are needed.
static OPTIONS: Mutex<String> = Mutex::new(String::new());

/// Sets the options that suggested commands get from now on.
pub(crate) fn name_cluster(options: String) {
    *OPTIONS.lock() = options;
}

/// Completes each command that a text has in backticks.
pub(crate) fn complete(text: &str) -> String {
    complete_with(text, &OPTIONS.lock())
}

/// Completes a command that is printed by itself, to be pasted into a shell.
pub(crate) fn command(line: &str) -> String {
    command_with(line, &OPTIONS.lock())
}

/// Completes the commands in all strings of a value.
pub(crate) fn complete_json(value: &mut Value) {
    match value {
        Value::String(text) => *text = complete(text),
        Value::Array(items) => items.iter_mut().for_each(complete_json),
        Value::Object(fields) => fields.values_mut().for_each(complete_json),
        Value::Null | Value::Bool(_) | Value::Number(_) => {}
    }
}

fn complete_with(text: &str, options: &str) -> String {
    let mut completed = String::new();
    let mut rest = text;
    while let Some(start) = rest.find(&format!("`{PROGRAM}"))
        && let (before, quoted) = rest.split_at(start + 1)
        && let Some((line, after)) = quoted.split_once('`')
    {
        completed.push_str(&format!("{before}{}`", command_with(line, options)));
        rest = after;
    }
    completed + rest
}

fn command_with(line: &str, options: &str) -> String {
    let arguments = line.strip_prefix(PROGRAM).unwrap_or_default();
    let takes_none =
        WITHOUT_CLUSTER.iter().any(|verb| format!("{arguments} ").starts_with(&format!("{verb} ")));
    let names_one = arguments.split(' ').any(|word| matches!(word, "--cluster" | "--coordinator"));

    if options.is_empty() || takes_none || names_one {
        return line.to_owned();
    }
    format!("{line} {options}")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_command_about_a_cluster_names_it_once() {
        let text = "set `min_in_sync`, see `outrigger state -e`, then `outrigger recover`";
        let completed = complete_with(text, "--cluster drill");
        assert_eq!(
            completed,
            "set `min_in_sync`, see `outrigger state -e --cluster drill`, then `outrigger recover \
             --cluster drill`"
        );
        assert_eq!(complete_with(&completed, "--cluster drill"), completed);
        assert_eq!(complete_with(text, ""), text);
    }

    #[test]
    fn other_commands_and_other_text_stay_as_they_are() {
        for text in [
            "run `outrigger init` again",
            "`outrigger wal salvage DATADIR`",
            "`outrigger recover -p NEWHOST --cluster FILE.toml`",
            "`systemctl start outrigger-agent`, or `outrigger-pg state`",
            "a line that was cut: `outrigger state",
        ] {
            assert_eq!(complete_with(text, "--cluster drill"), text);
        }
    }
}
