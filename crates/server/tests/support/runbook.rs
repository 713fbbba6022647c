//! The situations of daily work, of the runbook and of `docs/operating/backup.md`, as their tests
//! run them.
//!
//! A situation is a heading; a command is a line of a `sh` block
//! below it. `# exit N` after a command is the exit code that the page promises (default: 0). A
//! line `# on HOST` names the host on which the following commands are typed. A test fails if it
//! does not run every command of its situation.

use std::path::Path;

use outrigger_testkit::eventually;

use super::hosts::Hosts;

#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct Command {
    pub(crate) line: String,
    pub(crate) exit: i32,
    /// The number of the host on which it is typed.
    pub(crate) host: u8,
}

/// The commands of a situation, in order.
pub(crate) struct Situation {
    title: &'static str,
    commands: std::vec::IntoIter<Command>,
}

/// Returns the pages that have situations as one text.
pub(crate) fn page() -> String {
    let docs = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../docs/operating");
    let pages = ["daily-work.md", "runbook.md"]
        .map(|name| std::fs::read_to_string(docs.join(name)).expect("the page"));
    pages.concat()
}

/// Returns the text of the page about backups.
pub(crate) fn backup_page() -> String {
    std::fs::read_to_string(concat!(env!("CARGO_MANIFEST_DIR"), "/../../docs/operating/backup.md"))
        .expect("the page")
}

/// Returns the situations of the runbook with their commands. A section without any is left out.
pub(crate) fn situations(page: &str) -> Vec<(String, Vec<Command>)> {
    let (runbook, _) = page.split_once("\n## Reference\n").unwrap_or((page, ""));
    let parts = runbook.split("\n### ").skip(1).map(|part| {
        let (title, text) = part.split_once('\n').unwrap_or((part, ""));
        let blocks = text.split("```sh\n").skip(1).filter_map(|rest| rest.split("```").next());
        (title.to_owned(), commands(&blocks.collect::<Vec<_>>().concat()))
    });
    parts.filter(|(_, commands)| !commands.is_empty()).collect()
}

fn commands(text: &str) -> Vec<Command> {
    let mut host = 1;
    let mut found = Vec::new();
    for line in text.lines() {
        if let Some(on) = line.strip_prefix("# on sdw") {
            host = on.split_whitespace().next().and_then(|on| on.parse().ok()).expect("a host");
        } else if !line.trim().is_empty() && !line.starts_with('#') {
            let (line, comment) = line.split_once(" # ").unwrap_or((line, ""));
            let exit = comment.trim().strip_prefix("exit ").map(|exit| {
                let digits: String = exit.chars().take_while(char::is_ascii_digit).collect();
                digits.parse().expect("an exit code")
            });
            found.push(Command { line: line.trim().to_owned(), exit: exit.unwrap_or(0), host });
        }
    }

    found
}

/// Returns the situation with this heading.
pub(crate) fn situation(title: &'static str) -> Situation {
    let found = [page(), backup_page()]
        .iter()
        .flat_map(|page| situations(page))
        .find(|(heading, _)| heading == title);
    let (_, commands) = found.unwrap_or_else(|| panic!("the runbook has no {title:?}"));
    Situation { title, commands: commands.into_iter() }
}

impl Situation {
    /// Runs the next command, which must contain `expected` and end with the promised exit code.
    /// Returns its output.
    pub(crate) fn run(&mut self, cluster: &mut Hosts, expected: &str) -> String {
        let command = self.commands.next();
        let Command { line, exit, host } = command
            .unwrap_or_else(|| panic!("{}: no command is left for {expected:?}", self.title));
        assert!(line.contains(expected), "{}: {line:?} comes next, not {expected:?}", self.title);

        if line.starts_with("outrigger agent ") {
            cluster.start_agent(host);
            return String::new();
        }

        let mut result = cluster.shell(&line);
        // On a busy machine the verdict may be that a heartbeat or an upload is late.
        if line.starts_with("outrigger state") && (exit, result.code) == (0, Some(1)) {
            eventually("the state is healthy", || {
                result = cluster.shell(&line);
                result.code == Some(0)
            });
        }

        assert_eq!(result.code, Some(exit), "{}: {line}: {}{}", self.title, result.out, result.err);
        format!("{}{}", result.out, result.err)
    }
}

impl Drop for Situation {
    fn drop(&mut self) {
        let left: Vec<_> = self.commands.by_ref().map(|command| command.line).collect();
        assert!(left.is_empty() || std::thread::panicking(), "{}: not run: {left:?}", self.title);
    }
}
