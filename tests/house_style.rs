//! The house style of CONTRIBUTING.md, as far as a machine can check it.
//!
//! Clippy and rustfmt check the rest; their settings are in the root directory.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::{fs, io};

/// No file is longer.
const MAX_LINES: usize = 800;

/// Which of our crates each may build on: the arrows of ARCHITECTURE.md.
const ARROWS: [(&str, &[&str]); 13] = [
    ("crates/wal", &[]),
    ("crates/net", &["wal"]),
    ("crates/replica", &["net", "wal"]),
    ("crates/archive", &["replica", "wal"]),
    ("crates/node", &["archive", "replica", "net", "wal"]),
    (".", &["node", "archive", "replica", "net", "wal"]),
    ("crates/postgres", &["outrigger"]),
    ("crates/cluster", &["node", "archive", "replica", "net", "wal"]),
    ("crates/kv", &["cluster", "node", "archive", "replica", "net", "wal"]),
    ("crates/testkit", &["kv", "node", "cluster", "archive", "replica", "net", "wal"]),
    ("crates/server", &["testkit", "kv", "node", "cluster", "archive", "replica", "net", "wal"]),
    ("crates/sim", &["kv", "node", "cluster", "archive", "replica", "net", "wal"]),
    (
        "benches",
        &["server", "testkit", "kv", "node", "cluster", "archive", "replica", "net", "wal"],
    ),
];

/// Test files that may sleep, and why.
const SLEEPS: [(&str, &str); 4] = [
    ("crates/net/tests/transport.rs", "its clock stands still: the runtime moves it on at once"),
    ("crates/server/tests/hostile_clients.rs", "a sampler's pace: nothing waits for it"),
    ("crates/server/tests/support/mod.rs", "waits for real processes, between two looks"),
    ("tests/support/mod.rs", "the same"),
];

/// Where files may get names, because nothing else syncs the directory after that, and why.
const RENAMES: [(&str, &str); 5] = [
    ("crates/wal/src/disk/", "the helper, and the disks below it"),
    (
        "crates/wal/src/log/segments/",
        "steps that cannot wait: the next one is the directory's sync",
    ),
    ("crates/replica/src/config/dual_slot_file.rs", "files that lie in no instance's directories"),
    ("crates/postgres/src/store.rs", "the storage of an embedder, which has only the facade"),
    ("crates/sim/", "a disk, and its tests"),
];

#[derive(Clone)]
struct Source {
    /// From the root of the tree, with slashes.
    name: String,
    text: String,
}

impl Source {
    fn lines(&self) -> usize {
        self.text.lines().count()
    }

    /// Whether it holds tests alone.
    fn is_test(&self) -> bool {
        let name = &self.name;
        name.starts_with("tests/") || name.contains("/tests/") || name.ends_with("tests.rs")
    }

    /// The crate's directory, if this is what the crate is made of, not its tests.
    fn shipped_in(&self) -> Option<&str> {
        if self.name.starts_with("src/") {
            return Some(".");
        }
        let (directory, rest) =
            self.name.match_indices('/').nth(1).map(|(at, _)| self.name.split_at(at))?;
        (directory.starts_with("crates/") && rest.starts_with("/src/")).then_some(directory)
    }
}

fn root() -> &'static Path {
    Path::new(env!("CARGO_MANIFEST_DIR"))
}

/// Every file with this ending that belongs to the tree.
fn files(ending: &str) -> io::Result<Vec<Source>> {
    let mut found = Vec::new();
    let mut directories: Vec<PathBuf> = vec![root().to_owned()];
    while let Some(directory) = directories.pop() {
        for entry in fs::read_dir(directory)? {
            let entry = entry?;
            let name = entry.file_name().to_string_lossy().into_owned();
            if entry.file_type()?.is_dir() {
                if name != "target"
                    && name != "artifacts"
                    && (!name.starts_with('.') || name == ".ci")
                {
                    directories.push(entry.path());
                }
            } else if name.ends_with(ending) {
                let path = entry.path();
                let name =
                    path.strip_prefix(root()).unwrap_or(&path).to_string_lossy().replace('\\', "/");
                found.push(Source { name, text: fs::read_to_string(&path)? });
            }
        }
    }
    found.sort_by(|a, b| a.name.cmp(&b.name));
    assert!(!found.is_empty(), "no {ending} in {}", root().display());
    Ok(found)
}

/// Fails with all that was found, not with the first.
fn none(found: &[String]) {
    assert!(found.is_empty(), "{} found:\n{}", found.len(), found.join("\n"));
}

/// The lines of code, numbered from 1: comments aside.
fn code(source: &Source) -> impl Iterator<Item = (usize, &str)> {
    let numbered = source.text.lines().enumerate().map(|(at, line)| (at + 1, line.trim_start()));
    numbered.filter(|(_, line)| !line.starts_with("//"))
}

/// Where any of these words stands, in any line or in code alone.
fn places<'a>(
    source: &'a Source,
    lines: impl Iterator<Item = (usize, &'a str)>,
    words: &[&str],
) -> Vec<String> {
    lines
        .filter(|(_, line)| words.iter().any(|word| line.contains(word)))
        .map(|(at, line)| format!("{}:{at}: {}", source.name, line.trim()))
        .collect()
}

/// The names under `[dependencies]` and what is for one target alone; those for tests aside.
fn dependencies(directory: &str) -> io::Result<BTreeSet<String>> {
    let manifest = fs::read_to_string(root().join(directory).join("Cargo.toml"))?;
    let mut names = BTreeSet::new();
    let mut listing = false;
    for line in manifest.lines().map(str::trim) {
        if let Some(section) = line.strip_prefix('[').and_then(|rest| rest.strip_suffix(']')) {
            let ours = !section.starts_with("workspace") && !section.contains("dev-dependencies");
            listing = ours && section.ends_with("dependencies");
            if let Some((_, name)) = section.split_once("dependencies.").filter(|_| ours) {
                names.insert(name.to_owned());
            }
        } else if listing && !line.starts_with('#') {
            let name = line.split(['.', '=', ' ']).next().unwrap_or_default();
            if !name.is_empty() {
                names.insert(name.to_owned());
            }
        }
    }
    Ok(names)
}

#[test]
fn every_file_says_first_what_it_is() -> io::Result<()> {
    let silent = files(".rs")?.into_iter().filter(|file| !file.text.starts_with("//! "));
    none(&silent.map(|file| file.name).collect::<Vec<_>>());
    Ok(())
}

#[test]
fn no_file_is_too_long_to_be_read() -> io::Result<()> {
    let long = files(".rs")?.into_iter().filter(|file| file.lines() > MAX_LINES);
    none(&long.map(|file| format!("{}: {} lines", file.name, file.lines())).collect::<Vec<_>>());
    Ok(())
}

#[test]
fn sources_are_ascii() -> io::Result<()> {
    let mut found = Vec::new();
    for file in files(".rs")? {
        let other = file.text.lines().enumerate().filter(|(_, line)| !line.is_ascii());
        found.extend(other.map(|(at, line)| format!("{}:{}: {line}", file.name, at + 1)));
    }
    none(&found);
    Ok(())
}

#[test]
fn nothing_is_left_for_later() -> io::Result<()> {
    // In pieces, or this file would find itself.
    let words = [
        concat!("todo", "!("),
        concat!("unimplemented", "!("),
        concat!("TO", "DO"),
        concat!("FIX", "ME"),
        concat!("XX", "X:"),
    ];
    let mut found = Vec::new();
    for file in files(".rs")? {
        let all = file.text.lines().enumerate().map(|(at, line)| (at + 1, line));
        found.extend(places(&file, all, &words));
    }
    none(&found);
    Ok(())
}

#[test]
fn lints_are_expected_with_a_reason_not_allowed() -> io::Result<()> {
    let mut found = Vec::new();
    for file in files(".rs")?.iter().filter(|file| file.shipped_in().is_some()) {
        found.extend(places(file, code(file), &[concat!("[", "allow(")]));
    }
    none(&found);
    Ok(())
}

#[test]
fn libraries_do_not_print() -> io::Result<()> {
    let macros = [concat!("print", "!("), concat!("println", "!("), concat!("dbg", "!(")];
    let mut found = Vec::new();
    for file in files(".rs")? {
        let library = file.shipped_in().is_some_and(|f| f != "crates/server" && f != "crates/sim");
        if library {
            found.extend(places(&file, code(&file), &macros));
        }
    }
    none(&found);
    Ok(())
}

/// The words of a name: of `SlotHelper` and of `slot_helper`, `slot` and `helper`.
fn parts(name: &str) -> Vec<String> {
    let mut parts = vec![String::new()];
    let mut before = '_';
    for letter in name.chars() {
        let is_next = letter.is_uppercase() && !before.is_uppercase();
        if letter == '_' || (is_next && before != '_') {
            parts.push(String::new());
        }
        if let Some(part) = parts.last_mut().filter(|_| letter != '_') {
            part.extend(letter.to_lowercase());
        }
        before = letter;
    }
    parts
}

/// The names that a line of code gives, of functions, types and modules, each with what it is.
fn named(line: &str) -> Vec<(&'static str, &str)> {
    let kinds = ["fn", "struct", "enum", "trait", "type", "mod"];
    let words: Vec<_> = line.split(' ').collect();
    let pairs = words.windows(2).filter_map(|pair| match pair {
        [kind, name] => kinds.iter().find(|known| *known == kind).map(|kind| (*kind, *name)),
        _ => None,
    });
    let ends = |c: char| !c.is_alphanumeric() && c != '_';
    pairs.map(|(kind, name)| (kind, name.split(ends).next().unwrap_or_default())).collect()
}

#[test]
fn names_say_what_a_thing_is_or_does() -> io::Result<()> {
    // What could stand for anything: no name of a type or a module.
    let empty = ["manager", "helper", "helpers", "util", "utils", "misc"];
    let mut found = Vec::new();
    for file in files(".rs")? {
        for (at, line) in code(&file) {
            for (kind, name) in named(line) {
                let parts = parts(name);
                // The comparisons implement the traits of other engines.
                let is_bad = if kind == "fn" {
                    name.starts_with("get_") && !file.name.contains("benches/compare/")
                } else {
                    parts.iter().any(|part| empty.contains(&part.as_str()))
                };
                if is_bad {
                    found.push(format!("{}:{at}: {kind} {name}", file.name));
                }
            }
        }
    }
    none(&found);
    Ok(())
}

#[test]
fn tests_do_not_sleep() -> io::Result<()> {
    let words = [concat!("sleep", "("), concat!("sleep", "_until("), concat!("park", "_timeout(")];
    let mut found = Vec::new();
    for file in files(".rs")? {
        let may = SLEEPS.iter().any(|(name, _)| *name == file.name);
        if !file.is_test() || may {
            continue;
        }
        // A word that merely ends so is another one.
        let whole = |line: &str, word: &str| {
            line.match_indices(word)
                .any(|(at, _)| !line[..at].ends_with(|c: char| c.is_alphanumeric() || c == '_'))
        };
        for (at, line) in code(&file) {
            if words.iter().any(|word| whole(line, word)) {
                found.push(format!("{}:{at}: {}", file.name, line.trim()));
            }
        }
    }
    none(&found);
    Ok(())
}

#[test]
fn files_get_their_names_through_one_helper() -> io::Result<()> {
    let words =
        [concat!("Io::", "Rename("), concat!("fs::", "rename("), concat!("fs::", "hard_link(")];
    let mut found = Vec::new();
    for file in files(".rs")?.iter().filter(|file| !file.is_test()) {
        let may = RENAMES.iter().any(|(name, _)| file.name.starts_with(name));
        if !may {
            found.extend(places(file, code(file), &words));
        }
    }
    none(&found);
    Ok(())
}

/// The umask of an embedder is unknown, so these functions would leave files open to other users.
#[test]
fn libraries_create_files_only_for_their_owner() -> io::Result<()> {
    let words = ["File::create", "fs::write(", "fs::create_dir", "File::options().create("];
    let mut found = Vec::new();
    for file in files(".rs")?.iter().filter(|file| !file.is_test()) {
        if file
            .shipped_in()
            .is_some_and(|it| !["crates/server", "crates/sim", "crates/testkit"].contains(&it))
        {
            let tests = code(file).find(|(_, line)| *line == "mod tests {").map(|(at, _)| at);
            let shipped = code(file).filter(|(at, _)| tests.is_none_or(|tests| *at < tests));
            let others = shipped.filter(|(_, line)| !line.contains("VoterFile::create"));
            found.extend(places(file, others, &words));
        }
    }
    none(&found);
    Ok(())
}

#[test]
fn arrows_between_crates_run_one_way() -> io::Result<()> {
    let mut found = Vec::new();
    for (directory, may) in ARROWS {
        for name in dependencies(directory)? {
            let ours =
                name.strip_prefix("outrigger-").or_else(|| (name == "outrigger").then_some(&*name));
            if ours.is_some_and(|short| !may.contains(&short)) {
                found.push(format!("{directory} depends on {name}"));
            }
        }
    }
    none(&found);
    Ok(())
}

#[test]
fn every_crate_has_its_place_among_the_arrows() -> io::Result<()> {
    let known: BTreeSet<_> = ARROWS.iter().map(|(directory, _)| *directory).collect();
    let mut found = Vec::new();
    for entry in fs::read_dir(root().join("crates"))? {
        let directory = format!("crates/{}", entry?.file_name().to_string_lossy());
        if !known.contains(directory.as_str()) {
            found.push(directory);
        }
    }
    none(&found);
    Ok(())
}

#[test]
fn everything_is_in_the_lints_of_the_workspace() -> io::Result<()> {
    let manifests = files("Cargo.toml")?.into_iter().filter(|file| !file.name.starts_with("fuzz/"));
    let lax = manifests.filter(|file| !file.text.contains("[lints]\nworkspace = true"));
    none(&lax.map(|file| file.name).collect::<Vec<_>>());
    Ok(())
}

/// Paths in backquotes and targets of links, of one page: where they should be in the tree.
fn named_paths(page: &Source) -> Vec<String> {
    let directory = Path::new(&page.name).parent().unwrap_or(Path::new(""));
    let mut paths = Vec::new();
    for quoted in page.text.split('`').skip(1).step_by(2) {
        let top = ["crates/", "docs/", "tests/", "fuzz/", "benches/", "examples/", ".ci/", "src/"];
        let plain = !quoted.contains(|c: char| c.is_whitespace() || "*{}<>,:".contains(c));
        if plain && top.iter().any(|top| quoted.starts_with(top)) {
            paths.push(quoted.to_owned());
        }
    }
    for link in page.text.split("](").skip(1).filter_map(|rest| rest.split(')').next()) {
        let file = link.split('#').next().unwrap_or_default();
        if !file.is_empty() && !file.contains("://") && !file.contains(char::is_whitespace) {
            paths.push(directory.join(file).to_string_lossy().into_owned());
        }
    }
    paths
}

#[test]
fn pages_name_only_what_is_there() -> io::Result<()> {
    let mut found = BTreeSet::new();
    for page in files(".md")? {
        for path in named_paths(&page) {
            if !root().join(&path).exists() {
                found.insert(format!("{}: {path}", page.name));
            }
        }
    }
    none(&found.into_iter().collect::<Vec<_>>());
    Ok(())
}

/// The pages in which every claim names its tests.
const CLAIMS: [&str; 2] = ["SECURITY.md", "docs/guarantees.md"];

/// The names of all tests that run by default, and of the parts of CI.
fn tests_and_parts() -> io::Result<BTreeSet<String>> {
    let mut names = BTreeSet::new();
    for file in files(".rs")? {
        let mut is_test = false;
        for (_, line) in code(&file) {
            is_test |= line == "#[test]" || line.starts_with("#[tokio::test");
            is_test &= !line.starts_with("#[ignore");
            if let Some((_, name)) = named(line).first().filter(|_| is_test) {
                names.insert((*name).to_owned());
                is_test = false;
            }
        }
    }
    let script = fs::read_to_string(root().join(".ci/run"))?;
    let parts = script.lines().filter_map(|line| {
        line.strip_prefix("part ").or_else(|| line.strip_prefix("beside "))?.split(' ').next()
    });
    names.extend(parts.map(str::to_owned));
    let script = fs::read_to_string(root().join(".ci/soak"))?;
    names.extend(script.lines().filter_map(|line| line.strip_suffix("() {")).map(str::to_owned));
    Ok(names)
}

#[test]
fn every_claim_names_a_test_that_exists() -> io::Result<()> {
    let quoted = |text: &str| Vec::from_iter(text.split('`').skip(1).step_by(2).map(str::to_owned));
    let (known, mut found) = (tests_and_parts()?, Vec::new());
    for page in CLAIMS {
        let mut needs_tests = false;
        for line in fs::read_to_string(root().join(page))?.lines() {
            // No setting and no function on these pages has a name of five words.
            let mut names = quoted(line);
            names.retain(|name| name.matches('_').count() >= 4);
            needs_tests &= line.starts_with('|');
            if needs_tests && !line.starts_with("|-") {
                let cell = quoted(line.rsplit('|').nth(1).unwrap_or_default());
                found.extend(cell.is_empty().then(|| format!("{page}: no test: {line}")));
                names.extend(cell);
            }
            needs_tests |= line.ends_with("| tests |");
            let missing = BTreeSet::from_iter(names).into_iter().filter(|it| !known.contains(it));
            found.extend(missing.map(|name| format!("{page}: there is no test {name}")));
        }
    }
    none(&found);
    Ok(())
}

/// Words of an earlier private dialect, in lower case. ARCHITECTURE.md has the words to use.
const RETIRED: &[&str] = &[
    "anew",
    "ballot",
    "beforehand",
    "council",
    "damage",
    "damaged",
    "fate",
    "folder",
    "folders",
    "for people",
    "handed over",
    "hands over",
    "himself",
    "his",
    "impostor",
    "keepsake",
    "last words",
    "lend",
    "lender",
    "lending",
    "lends",
    "lent",
    "made whole",
    "mend",
    "mended",
    "mending",
    "mends",
    "reign",
    "reigned",
    "reigning",
    "reigns",
    "resign",
    "resigned",
    "resigns",
    "seat",
    "seats",
    "standing",
    "unfounded",
    "whoever",
    "whomever",
    "whosoever",
];

/// Places where a retired word is data, and why.
const DATA: [(&str, &str, &str); 2] = [
    ("crates/node/src/store_check.rs", "damaged", "the name of a file"),
    ("docs/recovery.md", "damaged", "the same name"),
];

/// The words of a text in lower case: `step_down` and `StepDown` are two words each.
fn words(line: &str) -> String {
    let mut out = String::from(" ");
    let mut before = ' ';
    for letter in line.chars() {
        if letter.is_uppercase() && before.is_lowercase() {
            out.push(' ');
        }
        if letter.is_alphanumeric() {
            out.extend(letter.to_lowercase());
        } else if !out.ends_with(' ') {
            out.push(' ');
        }
        before = letter;
    }
    out.push(' ');
    out
}

#[test]
fn retired_words_stay_retired() -> io::Result<()> {
    let mut found = Vec::new();
    for file in [files(".rs")?, files(".md")?].concat() {
        if file.name == "tests/house_style.rs" {
            continue;
        }
        for (at, line) in file.text.lines().enumerate() {
            let words = words(line);
            let is_data =
                |word: &str| DATA.iter().any(|(name, of, _)| *name == file.name && *of == word);
            let retired = RETIRED.iter().filter(|word| words.contains(&format!(" {word} ")));
            found.extend(
                retired
                    .filter(|word| !is_data(word))
                    .map(|word| format!("{}:{}: {word}: {}", file.name, at + 1, line.trim())),
            );
        }
    }
    none(&found);
    Ok(())
}

#[test]
fn variables_are_nouns_of_the_glossary() -> io::Result<()> {
    let retired = ["fork", "said", "told", "who", "whom"];
    let mut found = Vec::new();
    for file in files(".rs")?.iter().filter(|file| file.shipped_in().is_some() && !file.is_test()) {
        for name in retired {
            let uses = [format!("let {name} "), format!("mut {name} "), format!("|{name}|")];
            found.extend(places(file, code(file), &uses.each_ref().map(String::as_str)));
        }
    }
    none(&found);
    Ok(())
}

#[test]
fn prose_is_at_most_100_columns_wide() -> io::Result<()> {
    let mut found = Vec::new();
    for file in files(".rs")? {
        let comments = file.text.lines().enumerate().filter(|(_, line)| {
            let line = line.trim_start();
            // A table or an address cannot be wrapped.
            line.starts_with("//")
                && !line.contains("://")
                && !line.contains("! |")
                && !line.starts_with("/// |")
        });
        let wide = comments.filter(|(_, line)| line.chars().count() > 100);
        found.extend(wide.map(|(at, line)| format!("{}:{}: {line}", file.name, at + 1)));
    }
    for page in files(".md")? {
        let mut is_code = false;
        for (at, line) in page.text.lines().enumerate() {
            if line.trim_start().starts_with("```") {
                is_code = !is_code;
            }
            let is_prose = !is_code && !line.trim_start().starts_with('|') && !line.contains("](");
            if is_prose && line.chars().count() > 100 {
                found.push(format!("{}:{}: {line}", page.name, at + 1));
            }
        }
    }
    none(&found);
    Ok(())
}

/// Texts that shipped code may search for, because they are not messages of ours.
const PARSED: [(&str, &str); 5] = [
    ("crates/node/src/identity/", "lines of the list of signed certificates, and names in them"),
    ("crates/cluster/src/settings.rs", "the value of a setting"),
    ("crates/replica/src/runtime/cpu_idle.rs", "/proc/stat"),
    ("crates/testkit/src/process.rs", "the line with a process's address"),
    ("benches/src/", "files of the kernel"),
];

#[test]
fn programs_do_not_decide_by_the_wording_of_messages() -> io::Result<()> {
    let searches = [
        concat!(".contains", "(\""),
        concat!(".starts_with", "(\""),
        concat!(".ends_with", "(\""),
        concat!(".strip_prefix", "(\""),
    ];
    let mut found = Vec::new();
    for file in files(".rs")? {
        let may = PARSED.iter().any(|(name, _)| file.name.starts_with(name));
        if file.is_test() || may || file.name.starts_with("fuzz/") {
            continue;
        }
        // Unit tests may look at texts.
        let shipped = file.text.split("#[cfg(test)]\nmod tests").next().unwrap_or_default();
        for (at, line) in shipped.lines().enumerate() {
            let literals = searches.iter().flat_map(|search| line.split(search).skip(1));
            let is_message = |literal: &str| {
                let text = literal.split('"').next().unwrap_or_default();
                text.trim().contains(' ') && text.chars().any(char::is_alphabetic)
            };
            if literals.into_iter().any(is_message) {
                found.push(format!("{}:{}: {}", file.name, at + 1, line.trim()));
            }
        }
    }
    none(&found);
    Ok(())
}

/// The top modules of a crate that each top module names, without doc links and tests.
fn module_uses(directory: &str) -> io::Result<BTreeMap<String, BTreeSet<String>>> {
    let start = format!("{directory}/src/");
    let mut uses: BTreeMap<String, BTreeSet<String>> = BTreeMap::new();
    for file in files(".rs")?.iter().filter(|file| file.name.starts_with(&start)) {
        if file.is_test() {
            continue;
        }
        let path = file.name.trim_start_matches(&start);
        let top = path.split('/').next().unwrap_or_default().trim_end_matches(".rs").to_owned();
        let shipped = file.text.split("#[cfg(test)]\nmod tests").next().unwrap_or_default();
        let code = shipped.lines().filter(|line| !line.trim_start().starts_with("//"));
        let code = code.collect::<Vec<_>>().join("\n");
        for rest in code.split("crate::").skip(1) {
            let named = match rest.strip_prefix('{') {
                Some(list) => list.split('}').next().unwrap_or_default(),
                None => rest.split(|c: char| !c.is_alphanumeric() && c != '_').next().unwrap_or(""),
            };
            let names = named.split(',').map(|name| name.split("::").next().unwrap_or_default());
            uses.entry(top.clone()).or_default().extend(names.map(|name| name.trim().to_owned()));
        }
    }
    let modules: BTreeSet<_> = uses.keys().cloned().collect();
    for (module, named) in &mut uses {
        named.retain(|name| name != module && modules.contains(name));
    }
    Ok(uses)
}

#[test]
fn modules_of_a_crate_depend_on_each_other_in_one_direction() -> io::Result<()> {
    let mut found = Vec::new();
    for (directory, _) in ARROWS.iter().filter(|(directory, _)| directory.starts_with("crates/")) {
        let mut uses = module_uses(directory)?;
        // Modules that need no other one are taken away, until nothing or a cycle is left.
        while let Some(leaf) =
            uses.iter().find(|(_, named)| named.is_empty()).map(|(module, _)| module.clone())
        {
            uses.remove(&leaf);
            for named in uses.values_mut() {
                named.remove(&leaf);
            }
        }
        if !uses.is_empty() {
            found.push(format!("{directory}: a cycle among {uses:?}"));
        }
    }
    none(&found);
    Ok(())
}
