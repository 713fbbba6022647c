//! Rules for the whole tree that neither clippy nor rustfmt can check: the layers, the creation of
//! files, the tests of the safety rules, and the links and claims of the documentation.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::Path;
use std::process::Command;

use outrigger_replica::internals::RuleCheck;

/// Which of our crates each one may depend on: the arrows of ARCHITECTURE.md.
const LAYERS: &[(&str, &[&str])] = &[
    ("input", &[]),
    ("wal", &[]),
    ("net", &["wal"]),
    ("replica", &["net", "wal"]),
    ("archive", &["replica", "wal"]),
    ("node", &["archive", "replica", "net", "wal"]),
    ("sqlite", &["node", "replica", "wal"]),
    ("outrigger", &["sqlite", "node", "archive", "replica", "net", "wal"]),
    ("postgres", &["outrigger"]),
    ("cluster", &["node", "archive", "replica", "net", "wal"]),
    ("kv", &["cluster", "node", "archive", "replica", "net", "wal"]),
    ("testkit", &["kv", "node", "cluster", "archive", "replica", "net", "wal"]),
    ("server", &["testkit", "kv", "node", "cluster", "archive", "replica", "net", "wal"]),
    ("warehouse", &["outrigger", "server", "testkit", "cluster"]),
    ("fuzz", &["sim", "postgres", "kv", "node", "cluster", "archive", "replica", "net", "wal"]),
    ("sim", &["kv", "node", "cluster", "archive", "replica", "net", "wal"]),
    (
        "bench",
        &[
            "outrigger",
            "server",
            "testkit",
            "kv",
            "node",
            "cluster",
            "archive",
            "replica",
            "net",
            "wal",
        ],
    ),
];

/// The code that may rename or link files itself. A new name is durable only once its directory is
/// synced, so all other code uses the helpers of the log's `disk` module.
const MAY_RENAME: [&str; 6] = [
    "crates/wal/src/disk/",
    // This renames only what is to be deleted, and has to work without a free descriptor.
    "/state_machine/file_snapshot.rs",
    // These steps cannot block. The step after each of them syncs the directory.
    "crates/wal/src/log/segments/",
    // These files lie outside the directories of an instance.
    "/dual_slot_file.rs",
    // This is the store of an embedder, which has only the facade.
    "crates/postgres/src/store",
    // The simulated disk carries renames out.
    "crates/sim/",
];

/// The only page that names tests.
const EVIDENCE_PATH: &str = "docs/design/evidence.md";
const EVIDENCE: &str = include_str!("../docs/design/evidence.md");

struct File {
    /// Relative to the root of the tree.
    path: String,
    text: String,
}

impl File {
    /// Returns the lines with their numbers, without comments and unit tests.
    fn code(&self) -> impl Iterator<Item = (usize, &str)> {
        (1..)
            .zip(self.text.lines())
            .take_while(|(_, line)| *line != "mod tests {")
            .filter(|(_, line)| !line.trim_start().starts_with("//"))
    }

    /// Lists the lines of code with this call, unless it is only the end of a longer name.
    fn calls(&self, call: &str) -> Vec<String> {
        let has_call = |line: &str| {
            line.match_indices(call).any(|(start, _)| !line[..start].ends_with(is_name_char))
        };
        self.code()
            .filter(|(_, line)| has_call(line))
            .map(|(number, line)| format!("{}:{number}: {}", self.path, line.trim()))
            .collect()
    }
}

fn root() -> &'static Path {
    Path::new(env!("CARGO_MANIFEST_DIR"))
}

/// Reads all files of the tree whose names have this ending.
fn files(ending: &str) -> Vec<File> {
    let mut files = Vec::new();
    let mut directories = vec![root().to_owned()];

    while let Some(directory) = directories.pop() {
        for entry in fs::read_dir(directory).unwrap() {
            let entry = entry.unwrap();
            let name = entry.file_name().to_string_lossy().into_owned();
            if name.starts_with('.') || name == "target" || name == "artifacts" {
                continue;
            }

            if entry.file_type().unwrap().is_dir() {
                directories.push(entry.path());
            } else if name.ends_with(ending) {
                let path = entry.path().strip_prefix(root()).unwrap().display().to_string();
                files.push(File { path, text: fs::read_to_string(entry.path()).unwrap() });
            }
        }
    }

    assert!(!files.is_empty(), "there is no {ending} file in {}", root().display());
    files
}

/// Reads the source files of the crates, without those that hold only tests.
fn shipped_sources() -> Vec<File> {
    let mut sources = files(".rs");
    sources.retain(|File { path, .. }| {
        let is_test = path.contains("/tests/") || path.ends_with("tests.rs");
        path.starts_with("crates/") && path.contains("/src/") && !is_test
    });
    sources
}

fn is_name_char(character: char) -> bool {
    character.is_alphanumeric() || character == '_'
}

/// Returns the identifier with which a text begins.
fn leading_name(text: &str) -> &str {
    text.trim_start().split(|character| !is_name_char(character)).next().unwrap()
}

fn in_backquotes(text: &str) -> impl Iterator<Item = &str> {
    text.split('`').skip(1).step_by(2)
}

#[track_caller]
fn assert_none(violations: &[String]) {
    assert!(violations.is_empty(), "\n{}", violations.join("\n"));
}

/// Returns the name of a package as [`LAYERS`] has it.
fn short_name(package: &serde_json::Value) -> &str {
    package["name"].as_str().unwrap().trim_start_matches("outrigger-")
}

#[test]
fn arrows_between_crates_run_one_way() {
    let mut cargo = Command::new(env!("CARGO"));
    cargo.args(["metadata", "--no-deps", "--offline", "--format-version=1"]).current_dir(root());
    let metadata = outrigger_testkit::run(&mut cargo).json().remove(0);

    let mut violations = Vec::new();
    for package in metadata["packages"].as_array().unwrap() {
        // The packages below `tests/` are not shipped, and may depend on anything.
        if Path::new(package["manifest_path"].as_str().unwrap()).starts_with(root().join("tests")) {
            continue;
        }

        let name = short_name(package);
        let Some((_, allowed)) = LAYERS.iter().find(|(layer, _)| *layer == name) else {
            panic!("{name} has no place among the layers");
        };
        for dependency in package["dependencies"].as_array().unwrap() {
            let used = short_name(dependency);
            let is_ours = dependency["path"].is_string();
            // `input` depends on none of our crates, so an arrow from it can close no cycle.
            let is_allowed = used == "input" || allowed.contains(&used);
            if is_ours && dependency["kind"] != "dev" && !is_allowed {
                violations.push(format!("{name} depends on {used}"));
            }
        }
    }
    assert_none(&violations);
}

/// A second provider would make rustls panic in a program that relies on its default one.
#[test]
fn the_library_links_rustls_only_for_tls_and_cloud() {
    let links_rustls = |features: &str| {
        let mut cargo = Command::new(env!("CARGO"));
        cargo.args(["tree", "--offline", "--package=outrigger", "--edges=normal", "--prefix=none"]);
        cargo.args(["--features", features]).current_dir(root());
        outrigger_testkit::run(&mut cargo).ok().lines().any(|line| line.starts_with("rustls"))
    };

    assert!(!links_rustls("archive,clap,conformance"));
    assert!(links_rustls("tls"));
}

/// The examples of the facade can see the crates below it, because they are its dependencies.
#[test]
fn a_server_with_its_own_failover_needs_only_the_facade() {
    let mut example = files(".rs");
    example.retain(|file| file.path.starts_with("examples/mirror/"));
    assert!(!example.is_empty(), "the example has moved");

    let violations: Vec<_> = example.iter().flat_map(|file| file.calls("outrigger_")).collect();
    assert_none(&violations);
}

/// Users copy these, so they must show only what the changelog promises.
#[test]
fn examples_and_guides_use_no_internals() {
    let mut shown = files(".md");
    shown.extend(files(".rs").into_iter().filter(|file| file.path.contains("examples/")));

    let mut violations = Vec::new();
    for file in shown {
        for (number, line) in (1..).zip(file.text.lines()) {
            if line.contains("::internals") || line.contains("internals::") {
                violations.push(format!("{}:{number}: {}", file.path, line.trim()));
            }
        }
    }
    assert_none(&violations);
}

/// The simulators and models iterate over their rules, but a scripted test has to be written.
#[test]
fn each_safety_rule_that_relies_on_a_scripted_test_has_one() {
    let mut tests = files(".rs");
    tests.retain(|file| file.path.contains("tests"));

    let mut violations = Vec::new();
    for rule in RuleCheck::ScriptedTest.rules() {
        let calls = [
            format!("Rules::without(Rule::{rule:?})"),
            format!("assert_rule_matters(Rule::{rule:?},"),
        ];
        if tests.iter().all(|file| calls.iter().all(|call| file.calls(call).is_empty())) {
            violations.push(format!("no test disables {rule:?}"));
        }
    }
    assert_none(&violations);
}

/// Returns, for each top module of a crate, the other names that it takes from the crate's root.
fn module_uses(sources: &[File], crate_name: &str) -> BTreeMap<String, BTreeSet<String>> {
    let mut uses: BTreeMap<String, BTreeSet<String>> = BTreeMap::new();
    for file in sources {
        let Some(path) = file.path.strip_prefix(&format!("crates/{crate_name}/src/")) else {
            continue;
        };
        let module = leading_name(path);
        let code: String = file.code().map(|(_, line)| line).collect();

        for rest in code.split("crate::").skip(1) {
            let list = match rest.strip_prefix('{') {
                Some(list) => list.split('}').next().unwrap(),
                None => leading_name(rest),
            };
            let others = list.split(',').map(leading_name).filter(|name| *name != module);
            uses.entry(module.to_owned()).or_default().extend(others.map(str::to_owned));
        }
    }

    uses
}

#[test]
fn modules_of_a_crate_depend_on_each_other_in_one_direction() {
    let sources = shipped_sources();
    for (crate_name, _) in LAYERS {
        let mut uses = module_uses(&sources, crate_name);

        // Take away the modules that use none of the remaining ones. Only a cycle stops this.
        while !uses.is_empty() {
            let remaining: BTreeSet<_> = uses.keys().cloned().collect();
            uses.retain(|_, used| !used.is_disjoint(&remaining));
            assert!(uses.len() < remaining.len(), "{crate_name} has a cycle among {uses:?}");
        }
    }
}

#[test]
fn files_get_their_names_through_one_helper() {
    let (allowed, others): (Vec<_>, Vec<_>) = shipped_sources()
        .into_iter()
        .partition(|file| MAY_RENAME.iter().any(|part| file.path.contains(part)));

    for call in ["DiskOp::Rename(", "fs::rename(", "fs::hard_link("] {
        let is_in_use = allowed.iter().any(|file| !file.calls(call).is_empty());
        assert!(is_in_use, "no helper calls {call}), so this test looks for an outdated name");

        let violations: Vec<_> = others.iter().flat_map(|file| file.calls(call)).collect();
        assert_none(&violations);
    }
}

/// The umask of an embedder is unknown, so these functions would leave files open to other users.
#[test]
fn libraries_create_files_only_for_their_owner() {
    let programs = ["crates/server/", "crates/sim/", "crates/testkit/"];

    let mut violations = Vec::new();
    for file in shipped_sources() {
        if programs.iter().any(|program| file.path.starts_with(program)) {
            continue;
        }
        for call in ["File::create", "fs::write(", "fs::create_dir", "File::options().create("] {
            violations.extend(file.calls(call));
        }
    }
    assert_none(&violations);
}

/// Our errors have their cause in their message. If `source` returned it too, anyhow and similar
/// reporters would print it twice.
#[test]
fn no_error_repeats_its_cause_as_a_source() {
    let mut violations = Vec::new();
    for file in shipped_sources() {
        let mut is_in_error = false;
        let mut previous = "";

        for (number, line) in file.code() {
            is_in_error = line.contains("thiserror::Error") || (is_in_error && line != "}");

            // These are the three ways in which thiserror derives `source`.
            let derives_source = line.contains("#[source]")
                || (line.contains(" source: ") && !line.contains('"'))
                || (line.contains("#[from]") && previous != "#[error(transparent)]");
            if (is_in_error && derives_source) || line.contains("fn source(&self) -> Option<&(dyn")
            {
                violations.push(format!("{}:{number}: {}", file.path, line.trim()));
            }
            previous = line.trim();
        }
    }
    assert_none(&violations);
}

/// Without `#[non_exhaustive]`, a new option would break every struct expression of a user.
#[test]
fn public_options_can_gain_fields() {
    // The node's core is hidden from the documentation, and exported only for the simulator.
    let internal = ["crates/server/", "crates/testkit/", "crates/node/src/node_core/"];

    let mut violations = Vec::new();
    for file in shipped_sources() {
        if internal.iter().any(|prefix| file.path.starts_with(prefix)) {
            continue;
        }

        let lines: Vec<_> = file.code().collect();
        for pair in lines.windows(2) {
            let (number, line) = pair[1];
            let is_options = line.starts_with("pub struct") && line.ends_with("Options {");
            if is_options && pair[0].1 != "#[non_exhaustive]" {
                violations.push(format!("{}:{number}: {line}", file.path));
            }
        }
    }
    assert_none(&violations);
}

/// Returns the paths that a page has in backquotes or links, relative to the root of the tree.
fn named_paths(page: &File) -> Vec<String> {
    let tops = ["crates/", "docs/", "tests/", "fuzz/", "benches/", "examples/", ".ci/", "src/"];
    let mut paths = Vec::new();

    for quoted in in_backquotes(&page.text) {
        let is_pattern = quoted.contains([' ', '\n', '*', '{', '}', '<', '>', ',', ':']);
        if !is_pattern && tops.iter().any(|top| quoted.starts_with(top)) {
            paths.push(quoted.to_owned());
        }
    }

    for link in page.text.split("](").skip(1) {
        let target = link.split([')', '#']).next().unwrap();
        if !target.is_empty() && !target.contains("://") && !target.contains(char::is_whitespace) {
            paths.push(Path::new(&page.path).with_file_name(target).display().to_string());
        }
    }
    paths
}

#[test]
fn pages_name_only_what_is_there() {
    let mut violations = Vec::new();
    for page in files(".md") {
        for path in named_paths(&page) {
            if !root().join(&path).exists() {
                violations.push(format!("{}: there is no {path}", page.path));
            }
        }
    }
    assert_none(&violations);
}

/// Returns the names of the default and the slow tests, and of the parts of both CI scripts.
fn tests_and_parts() -> BTreeSet<String> {
    let mut names = BTreeSet::new();

    for file in files(".rs") {
        let mut is_test = false;
        for line in file.text.lines().map(str::trim_start) {
            if line == "#[test]" || line.starts_with("#[tokio::test") {
                is_test = true;
            } else if line.starts_with("#[ignore = \"soak") {
                is_test = false;
            } else if is_test && let Some((_, rest)) = line.split_once("fn ") {
                names.insert(leading_name(rest).to_owned());
                is_test = false;
            }
        }
    }

    for line in include_str!("../.ci/run").lines() {
        if let ["part" | "beside", name, ..] = line.split_whitespace().collect::<Vec<_>>()[..] {
            names.insert(name.to_owned());
        }
    }

    let soak = include_str!("../.ci/soak");
    names.extend(soak.lines().filter_map(|line| line.strip_suffix("() {")).map(str::to_owned));
    names
}

#[test]
fn every_claim_names_a_test_that_exists() {
    let known = tests_and_parts();
    let mut violations = Vec::new();

    let mut is_in_table_of_claims = false;
    for line in EVIDENCE.lines() {
        // On this page, only tests have names of five words or more.
        let mut names: BTreeSet<_> =
            in_backquotes(line).filter(|name| name.matches('_').count() >= 4).collect();

        if line.ends_with("| tests |") {
            is_in_table_of_claims = true;
        } else if !line.starts_with('|') {
            is_in_table_of_claims = false;
        } else if is_in_table_of_claims && !line.starts_with("|-") {
            let last_cell = line.rsplit('|').nth(1).unwrap_or_default();
            if !last_cell.contains('`') {
                violations.push(format!("{EVIDENCE_PATH}: a claim names no test: {line}"));
            }
            names.extend(in_backquotes(last_cell));
        }

        for name in names {
            if !known.contains(name) {
                violations.push(format!("{EVIDENCE_PATH}: there is no test {name}"));
            }
        }
    }
    assert_none(&violations);
}

/// Names on other pages would distract their readers, and nothing would check that they exist.
#[test]
fn only_the_evidence_names_tests() {
    let example =
        ("CONTRIBUTING.md", "acknowledged_records_survive_a_power_cut_at_every_operation");

    // The parts of the CI scripts have shorter names, most of which are ordinary words.
    let mut tests = tests_and_parts();
    tests.retain(|name| name.matches('_').count() >= 2);

    let mut violations = Vec::new();
    for page in files(".md").iter().filter(|page| page.path != EVIDENCE_PATH) {
        for word in page.text.split(|character| !is_name_char(character)) {
            if tests.contains(word) && (page.path.as_str(), word) != example {
                violations.push(format!("{}: move {word} to {EVIDENCE_PATH}", page.path));
            }
        }
    }
    assert_none(&violations);
}

/// Returns a section of a page, with its subsections.
fn section<'a>(page: &'a str, heading: &str) -> &'a str {
    let (_, rest) = page.split_once(&format!("\n## {heading}\n")).unwrap();
    rest.split("\n## ").next().unwrap()
}

/// Returns the first column of each table whose first column has one of these headers.
fn first_columns<'a>(text: &'a str, headers: &[&str]) -> Vec<&'a str> {
    let mut column = Vec::new();
    for paragraph in text.split("\n\n") {
        let rows = paragraph.lines().filter_map(|line| line.strip_prefix("| "));
        let mut cells = rows.map(|row| row.split('|').next().unwrap().trim());
        if cells.next().is_some_and(|header| headers.contains(&header)) {
            column.extend(cells);
        }
    }
    column
}

#[test]
fn every_guarantee_has_a_row_of_evidence() {
    let promised: Vec<_> = section(include_str!("../docs/design/guarantees.md"), "Guarantees")
        .lines()
        .filter_map(|line| line.strip_prefix("- "))
        .map(|item| item.split("**").nth(1).expect("a guarantee starts with a bold title"))
        .collect();
    let tested = first_columns(section(EVIDENCE, "Guarantees"), &["guarantee"]);

    assert!(!promised.is_empty(), "the guarantees are no longer a list");
    assert_eq!(promised, tested);
}

#[test]
fn every_security_claim_has_a_row_of_evidence() {
    let headers = ["subject", "attack"];
    let claimed = first_columns(include_str!("../SECURITY.md"), &headers);
    let tested = first_columns(section(EVIDENCE, "Security"), &headers);

    assert!(!claimed.is_empty(), "the claims are no longer in tables");
    assert_eq!(claimed, tested);
}
