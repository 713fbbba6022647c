//! Runs the user's `archive_command` for one file, and says why it fails or hangs.

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::process::Stdio;
use std::time::Duration;

use anyhow::{Context, Error, Result, anyhow};
use rustix::process::{Pid, Signal, kill_process_group};
use tokio::process::{Child, Command};
use tokio::time::timeout;

/// A command that runs for this long is reported, and so is a segment that waits for this long.
pub(super) const OVERDUE: Duration = Duration::from_secs(30);
const TIME_LIMIT: Duration = Duration::from_secs(600);

/// How much of the end of a command's output is searched for the cause.
const SEARCHED_BYTES: u64 = 64 << 10;
const REPORTED_LINES: usize = 3;
const REPORTED_LINE_CHARS: usize = 300;
/// How the usual backup tools mark the lines that name a cause.
const MARKERS: [&str; 4] = ["ERROR", "FATAL", "ASSERT", "HINT"];

/// A shell that is killed with its children when it is dropped before it has exited. Otherwise
/// each attempt that hangs would leave its processes behind.
struct Shell(Child);

impl Drop for Shell {
    fn drop(&mut self) {
        if let Some(leader) = self.0.id().and_then(|id| Pid::from_raw(id.try_into().ok()?)) {
            kill_process_group(leader, Signal::KILL).ok();
        }
    }
}

/// Archives the file `name` in `dir`, which is below `data_dir`.
/// Calls `on_overdue` if the command is still running after
/// [`OVERDUE`].
pub(super) async fn run(
    command: &str,
    data_dir: &Path,
    dir: &Path,
    name: &str,
    on_overdue: impl Fn(&Error),
) -> Result<()> {
    // Use a file, because a pipe would stay open for as long as any daemon that the command has
    // started.
    let output = tempfile::tempfile_in(data_dir).with_context(|| {
        format!("cannot create a file for the command's output in {data_dir:?}")
    })?;
    let failure = |what: String| {
        let printed = read_end(&output).unwrap_or_else(|error| error.to_string());
        anyhow!("archive_command {what}: {}", cause(&printed))
    };

    // pgBackRest takes a relative path only from inside PostgreSQL's own directory. But the shell
    // would split or run a part of some absolute ones, and quotes would clash with those of the
    // command. The names below `data_dir` are ours, and need none.
    let mut shell = Command::new("/bin/sh");
    let mut path = dir.join(name);
    if !is_one_word(&path) {
        path = path.strip_prefix(data_dir)?.to_owned();
        shell.current_dir(data_dir);
    }

    let child = shell
        .args(["-c", &expand(command, &path, name)])
        // Only the node reports to systemd.
        .env_remove("NOTIFY_SOCKET")
        .stdin(Stdio::null())
        .stdout(output.try_clone()?)
        .stderr(output.try_clone()?)
        .process_group(0)
        .spawn()
        .context("cannot start archive_command")?;
    let mut shell = Shell(child);

    if timeout(OVERDUE, shell.0.wait()).await.is_err() {
        on_overdue(&failure(format!("hangs at {name} (for over {OVERDUE:?})")));
    }
    let Ok(status) = timeout(TIME_LIMIT.saturating_sub(OVERDUE), shell.0.wait()).await else {
        return Err(failure(format!("hangs at {name} (killed after {TIME_LIMIT:?})")));
    };

    let status = status?;
    if status.success() { Ok(()) } else { Err(failure(format!("fails for {name} ({status})"))) }
}

/// Returns whether a shell leaves a path as it is, with or without quotes around it.
fn is_one_word(path: &Path) -> bool {
    let is_plain = |letter: char| letter.is_alphanumeric() || "/._-+,:@=".contains(letter);
    path.to_str().is_some_and(|text| text.chars().all(is_plain))
}

/// Replaces `%f`, `%p` and `%%` as PostgreSQL does.
fn expand(command: &str, path: &Path, name: &str) -> String {
    let path = path.display().to_string();
    let parts: Vec<String> =
        command.split("%%").map(|part| part.replace("%f", name).replace("%p", &path)).collect();
    parts.join("%")
}

fn read_end(file: &File) -> io::Result<String> {
    let length = file.metadata()?.len();
    let offset = length.saturating_sub(SEARCHED_BYTES);

    let mut bytes = vec![0; usize::try_from(length - offset).map_err(io::Error::other)?];
    file.read_exact_at(&mut bytes, offset)?;
    Ok(String::from_utf8_lossy(&bytes).into_owned())
}

/// Picks the first lines that are marked as errors, because a stack trace may follow them. Without
/// any, it picks the last ones.
fn cause(printed: &str) -> String {
    let is_marked = |line: &&str| MARKERS.iter().any(|marker| line.contains(marker));
    let mut lines: Vec<&str> =
        printed.lines().map(str::trim).filter(|line| !line.is_empty()).collect();
    if lines.is_empty() {
        return "it has printed nothing".to_owned();
    }

    if lines.iter().any(is_marked) {
        lines.retain(is_marked);
        lines.truncate(REPORTED_LINES);
    } else {
        lines.drain(..lines.len().saturating_sub(REPORTED_LINES));
    }

    let shortened: Vec<String> =
        lines.iter().map(|line| line.chars().take(REPORTED_LINE_CHARS).collect()).collect();
    shortened.join(" | ")
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::{cause, run};

    #[tokio::test]
    async fn the_path_of_a_file_stays_one_word_with_and_without_quotes() {
        let root = tempfile::tempdir().unwrap();
        for name in ["plain", "fast disk", "it's", "$(exit)", "a\"b", "100%f", "*"] {
            let data_dir = root.path().join(name);
            let dir = data_dir.join("store");
            fs::create_dir_all(&dir).unwrap();
            fs::write(dir.join("01"), "wal").unwrap();

            let command = r#"test "$(cat %p '%p' "%p")" = walwalwal"#;
            run(command, &data_dir, &dir, "01", |_| {}).await.expect(name);
        }
    }

    #[test]
    fn the_cause_is_reported_instead_of_the_stack_trace_after_it() {
        let trace = "  main.c:main\n".repeat(100);
        let printed =
            format!("INFO: begin\nERROR: [103]: no repository\n  HINT: create it\n{trace}");
        assert_eq!(cause(&printed), "ERROR: [103]: no repository | HINT: create it");
        assert_eq!(cause("1\n2\n3\n\ncp: no space\n"), "2 | 3 | cp: no space");
    }
}
