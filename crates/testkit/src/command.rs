//! Commands that a test runs to their end, and assertions about what they have printed.

use std::process::{Command, Stdio};

use serde_json::Value;

use crate::Observation;

/// How a command has exited.
#[derive(Debug)]
pub struct CommandResult {
    /// The exit code, or `None` if a signal has killed the process.
    pub code: Option<i32>,
    /// Its standard output.
    pub out: String,
    /// Its standard error.
    pub err: String,
}

/// Runs a command without a terminal, and waits until it exits.
///
/// # Panics
/// If the program cannot be started.
#[track_caller]
pub fn run(command: &mut Command) -> CommandResult {
    match command.stdin(Stdio::null()).output() {
        Ok(output) => CommandResult {
            code: output.status.code(),
            out: String::from_utf8_lossy(&output.stdout).into_owned(),
            err: String::from_utf8_lossy(&output.stderr).into_owned(),
        },
        Err(error) => panic!("cannot start {}: {error}", command.get_program().display()),
    }
}

impl CommandResult {
    /// Asserts that the command has succeeded, and returns its output.
    #[track_caller]
    pub fn ok(self) -> String {
        assert_eq!(self.code, Some(0), "{}{}", self.out, self.err);
        self.out
    }

    /// Asserts that the command has succeeded, and parses each line of its output as JSON.
    #[track_caller]
    pub fn json(self) -> Vec<Value> {
        let parse = |line| match serde_json::from_str(line) {
            Ok(value) => value,
            Err(error) => panic!("{line:?} is not JSON: {error}"),
        };
        self.ok().lines().map(parse).collect()
    }

    /// Asserts that the command has failed with this code and a message of one line, and returns
    /// that line.
    #[track_caller]
    pub fn error(self, code: i32) -> String {
        assert_eq!(self.code, Some(code), "{}{}", self.out, self.err);

        // Log lines go to standard error too, and begin with the time.
        let is_log_line = |line: &str| line.starts_with(|first: char| first.is_ascii_digit());
        let messages: Vec<_> = self.err.lines().filter(|line| !is_log_line(line)).collect();
        assert!(messages.len() == 1 && messages[0].starts_with("error: "), "{}", self.err);
        messages[0].to_owned()
    }
}

/// A wait for a command ends when the command succeeds, and returns its output.
impl Observation for CommandResult {
    type Value = String;

    fn into_result(self) -> Result<String, String> {
        match self.code {
            Some(0) => Ok(self.out),
            code => Err(format!("exit code {code:?}: {}{}", self.out, self.err)),
        }
    }
}
