//! Makes each suggested command name the cluster that it is meant for.

use outrigger_input::complete_commands;
use parking_lot::Mutex;
use serde_json::Value;

const PROGRAM: &str = "outrigger";
/// The commands that take no cluster, or have its file as their argument.
const WITHOUT_CLUSTER: &[&str] =
    &["agent", "backup restore", "cert", "context", "group", "init", "restore", "store", "wal"];

/// The commands that can open an archive by its URL.
const WITH_ARCHIVE: &[&str] = &[
    "backup delete",
    "backup export",
    "backup get",
    "backup list",
    "backup snapshot",
    "backup verify",
];

/// The options that lead to what this command is about. Each is empty if none are needed.
struct Target {
    cluster: String,
    archive: String,
}

static TARGET: Mutex<Target> =
    Mutex::new(Target { cluster: String::new(), archive: String::new() });

/// Sets the options that suggested commands get from now on.
pub(crate) fn name_cluster(options: String) {
    TARGET.lock().cluster = options;
}

/// As [`name_cluster`], for an archive that was given by its URL, and may be that of any cluster.
pub(crate) fn name_archive(options: String) {
    *TARGET.lock() = Target { cluster: "--cluster NAME".to_owned(), archive: options };
}

/// Completes each command that a text has in backticks.
pub(crate) fn complete(text: &str) -> String {
    complete_with(text, &TARGET.lock())
}

/// Completes a command that is printed by itself, to be pasted into a shell.
pub(crate) fn command(line: &str) -> String {
    command_with(line, &TARGET.lock())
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

fn complete_with(text: &str, target: &Target) -> String {
    complete_commands(text, PROGRAM, |line| command_with(line, target))
}

fn command_with(line: &str, Target { cluster, archive }: &Target) -> String {
    let is_one_of = |verbs: &[&str]| {
        verbs.iter().any(|verb| format!("{line} ").starts_with(&format!("{PROGRAM} {verb} ")))
    };
    let options = if is_one_of(WITH_ARCHIVE) && !archive.is_empty() { archive } else { cluster };
    let names_one =
        line.split(' ').any(|word| matches!(word, "--cluster" | "--coordinator" | "--from"));

    if options.is_empty() || is_one_of(WITHOUT_CLUSTER) || names_one {
        return line.to_owned();
    }
    format!("{line} {options}")
}

#[cfg(test)]
mod tests {
    use super::*;

    fn complete_with(text: &str, cluster: &str) -> String {
        super::complete_with(text, &Target { cluster: cluster.to_owned(), archive: String::new() })
    }

    #[test]
    fn a_command_about_an_archive_that_was_given_by_its_url_names_that() {
        let target =
            Target { cluster: "--cluster NAME".into(), archive: "--from file:///a".into() };
        assert_eq!(
            super::complete_with("`outrigger backup delete x`, then `outrigger state`", &target),
            "`outrigger backup delete x --from file:///a`, then `outrigger state --cluster NAME`"
        );
    }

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
