//! Promises that hold for all commands, and the reference that is generated from their definition.

use clap::{Arg, Command};

use super::*;

/// Commands that change nothing. Every other one needs `--dry-run`.
const READING: &str = "state,top,catalog,version,compare,backup list,backup verify,backup get,\
                       backup export,wal dump,wal verify,wal salvage,store dump,demo,operations,\
                       operations list,operations follow";
/// Processes, and commands that write a file of a fixed format.
const WITHOUT_ANSWER: &str = "agent,coordinator,instance,completions,man-pages";

/// Returns the visible commands below `parent` with their full names, each before its own verbs.
fn tree(parent: &Command, prefix: &str) -> Vec<(String, Command)> {
    let verbs =
        parent.get_subcommands().filter(|verb| !verb.is_hide_set() && verb.get_name() != "help");
    let branches = verbs.flat_map(|verb| {
        let name = format!("{prefix}{}", verb.get_name());
        let below = tree(verb, &format!("{name} "));
        [(name, verb.clone())].into_iter().chain(below)
    });
    branches.collect()
}

fn built() -> Command {
    let mut root = command();
    root.build();
    root
}

fn has_option(command: &Command, long: &str) -> bool {
    command.get_arguments().any(|option| option.get_long() == Some(long))
}

#[test]
fn every_change_has_a_dry_run_and_every_answer_has_json() {
    let mut missing = Vec::new();
    for (name, verb) in tree(&built(), "") {
        let is_in = |list: &str| list.split(',').any(|listed| listed == name);
        if verb.is_subcommand_required_set() || is_in(WITHOUT_ANSWER) {
            continue;
        }

        if !has_option(&verb, "dry-run") && !is_in(READING) {
            missing.push(format!("{name} --dry-run"));
        }

        // `rebuild` reports only its progress, with `--progress json`.
        if !has_option(&verb, "json") && name != "rebuild" {
            missing.push(format!("{name} --json"));
        }
    }

    assert!(missing.is_empty(), "{missing:?}");
}

#[test]
fn the_help_has_daily_verbs_first_and_daemons_last() {
    let help = command().render_help().to_string();
    let groups: Vec<_> =
        help.split("\n\n").skip(2).take_while(|section| !section.starts_with("Options")).collect();
    assert_eq!(groups.len(), 7, "{help}");

    let has = |group: &str, verbs: &str| {
        verbs.split(' ').all(|verb| group.contains(&format!("\n  {verb} ")))
    };
    assert!(has(groups[0], "state top recover switchover backup kv"), "{help}");
    assert!(has(groups[6], "agent coordinator instance"), "{help}");
}

#[test]
fn a_read_is_linearizable_unless_asked_otherwise() {
    use outrigger_kv::ReadConsistency;
    let matches = command().get_matches_from(["outrigger", "kv", "get", "a"]);
    let get = matches.subcommand_matches("kv").unwrap().subcommand_matches("get").unwrap();
    assert_eq!(get.get_one("read"), Some(&ReadConsistency::Linearizable));
}

fn option_row(option: &Arg) -> String {
    let short = option.get_short().filter(|_| option.get_long().is_some());
    let short = short.map(|letter| format!("-{letter}, ")).unwrap_or_default();
    let mut help = option.get_help().unwrap_or_default().to_string();
    if option.get_action().takes_values() {
        let values = option.get_possible_values();
        let values: Vec<_> = values.iter().map(|value| value.get_name()).collect();
        if !values.is_empty() {
            help += &format!(" [one of: {}]", values.join(", "));
        }

        for value in option.get_default_values().iter().filter(|value| !value.is_empty()) {
            help += &format!(" [default: {}]", value.display());
        }
    }

    let cells = [format!("`{short}{option}`"), help].map(|cell| cell.replace('|', "\\|"));
    format!("| {} |\n", cells.join(" | "))
}

/// With `UPDATE_DOCS=1`, the page is written instead of compared.
#[test]
fn the_reference_has_every_command_and_option() {
    const HEAD: &str = "| command or option | meaning |\n|---|---|\n";
    const COMMON: [&str; 4] = ["yes", "dry-run", "json", "timeout"];

    let path = concat!(env!("CARGO_MANIFEST_DIR"), "/../../docs/operating/commands.md");
    let page = std::fs::read_to_string(path).unwrap();
    let root = built();
    let is_common = |option: &Arg| {
        option.get_long().is_some_and(|long| COMMON.contains(&long))
            || root.get_arguments().any(|global| global.to_string() == option.to_string())
    };
    let (prose, _) = page.split_once("## Common options\n").unwrap();
    let mut derived = format!("{prose}## Common options\n\n{HEAD}");

    let options = root.find_subcommand("stop").unwrap().get_arguments();
    derived.extend(options.filter(|option| is_common(option)).map(option_row));
    for (name, verb) in tree(&root, "") {
        if !name.contains(' ') {
            derived += &format!("\n## {name}\n\n{HEAD}");
        }

        let common = COMMON.iter().filter(|long| has_option(&verb, long));
        let common: String = common.map(|long| format!(" `--{long}`")).collect();
        let about = verb.get_about().unwrap_or_default();
        derived += &format!("| **`outrigger {name}`**{common} | {about} |\n");

        let is_inherited = |option: &Arg| option.is_global_set() && name.contains(' ');
        let own = verb.get_arguments().filter(|option| !option.is_hide_set() && !is_common(option));
        derived.extend(own.filter(|option| !is_inherited(option)).map(option_row));
    }

    if std::env::var_os("UPDATE_DOCS").is_some() {
        return std::fs::write(path, derived).unwrap();
    }
    assert!(
        page == derived,
        "docs/operating/commands.md is outdated; run this test with UPDATE_DOCS=1"
    );
}

#[test]
fn the_command_line_definition_is_consistent() {
    command().debug_assert();
}

#[test]
fn conflicting_options_are_refused() {
    let parse = |line: &str| command().try_get_matches_from(line.split(' ')).map(|_| ());
    for line in [
        "outrigger state -e -m",
        "outrigger recover -r -F",
        "outrigger recover -p sdw3 -i file",
        "outrigger recover -p sdw3 -F",
        "outrigger recover -s --no-progress",
        "outrigger recover --max-rate 1k",
        "outrigger promote --content 0 --old-primary-is-fenced",
        "outrigger promote --accept-data-loss -a",
        "outrigger backup configure --keep 1m -a",
        "outrigger catalog pg_class",
        "outrigger config --set fts_probe_interval",
    ] {
        assert!(parse(line).is_err(), "{line}");
    }

    for line in [
        "outrigger state -e --json",
        "outrigger --cluster prod standby activate --dry-run",
        "outrigger mirrors add --spread",
        "outrigger recover -a -p sdw3,sdw4 --cluster c.toml --max-rate 64k -s",
        "outrigger recover -o file --content 3",
        "outrigger stop --host sdw2 -a --coordinator a:1,b:1",
        "outrigger promote --content 1 --accept-data-loss --old-primary-is-fenced -a",
        "outrigger activate-standby --lost a,c -a",
    ] {
        assert_eq!(parse(line).map_err(|error| error.to_string()), Ok(()), "{line}");
    }
}
