//! Runs a fuzz target on stable Rust: with its corpus, and with new inputs derived from it and a
//! seed.
//!
//! The same number of inputs always gives the same inputs. An input that panics or hangs is written
//! to `fuzz/artifacts/`, as the fuzzer does, and named. Unlike the fuzzer, this does not use
//! coverage.

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::{Path, PathBuf};
use std::sync::mpsc::{self, RecvTimeoutError};
use std::sync::{Arc, Mutex};
use std::time::Duration;
use std::{fs, thread};

/// The environment variable with the number of generated inputs.
const INPUTS_VARIABLE: &str = "OUTRIGGER_FUZZ_INPUTS";
/// An input that takes longer counts as a hang.
const HANG_TIMEOUT: Duration = Duration::from_secs(60);

/// Runs a target on its corpus, and then on `default_count` new inputs or as many as
/// `OUTRIGGER_FUZZ_INPUTS` states. New inputs have at most `max_bytes` bytes. Returns the number of
/// inputs.
pub(crate) fn run_inputs(
    target: &str,
    default_count: u64,
    max_bytes: usize,
    run: fn(&[u8]),
) -> u64 {
    let fuzz = Path::new(env!("CARGO_MANIFEST_DIR"))
        .ancestors()
        .map(|directory| directory.join("fuzz"))
        .find(|directory| directory.join("corpus").is_dir())
        .expect("the repository has a directory of corpora");
    let mut files: Vec<PathBuf> = fs::read_dir(fuzz.join("corpus").join(target))
        .expect("the target has a corpus")
        .map(|entry| entry.expect("the corpus can be listed").path())
        .collect();
    files.sort();
    assert!(!files.is_empty(), "the corpus of {target} is empty");
    let corpus: Vec<Vec<u8>> =
        files.iter().map(|file| fs::read(file).expect("the corpus can be read")).collect();

    let generated = std::env::var(INPUTS_VARIABLE)
        .map_or(default_count, |count| count.parse().expect("OUTRIGGER_FUZZ_INPUTS is a number"));
    let known = corpus.len() as u64;
    let tried = Arc::new(Mutex::new((0, Vec::new())));
    let trying = Arc::clone(&tried);
    let (sender, outcomes) = mpsc::channel();
    thread::spawn(move || {
        let mut generator = Generator(fastrand::Rng::with_seed(generated));
        for number in 0..known + generated {
            let input = match usize::try_from(number).ok().and_then(|number| corpus.get(number)) {
                Some(known) => known.clone(),
                None => generator.input(&corpus, max_bytes),
            };
            *trying.lock().expect("no thread panics while it holds the lock") =
                (number, input.clone());

            let outcome = catch_unwind(AssertUnwindSafe(|| run(&input))).map_err(|panic| {
                let message = panic.downcast_ref::<String>().cloned();
                message
                    .or_else(|| panic.downcast_ref::<&str>().map(|message| (*message).to_owned()))
            });

            let has_failed = outcome.is_err();
            sender.send(outcome).expect("the receiver waits for the last input");
            if has_failed {
                return;
            }
        }
    });
    let outcome = loop {
        match outcomes.recv_timeout(HANG_TIMEOUT) {
            Ok(Ok(())) => {}
            Err(RecvTimeoutError::Disconnected) => return known + generated,
            Ok(Err(message)) => break message.unwrap_or_default(),
            Err(RecvTimeoutError::Timeout) => break "the input hangs".to_owned(),
        }
    };
    let (number, input) = tried.lock().expect("no thread panics while it holds the lock").clone();
    let directory = fuzz.join("artifacts").join(target);
    let path = directory.join(format!("stable-{number}"));
    let saved = fs::create_dir_all(&directory).and_then(|()| fs::write(&path, &input));
    panic!("input {number} of {target} ({}, {saved:?}): {outcome}", path.display());
}

/// Derives new inputs from a corpus.
struct Generator(fastrand::Rng);

impl Generator {
    fn below(&mut self, limit: usize) -> usize {
        self.0.usize(..limit)
    }

    fn byte(&mut self) -> u8 {
        self.0.u8(..)
    }

    /// Returns random bytes, or a modified input of the corpus.
    fn input(&mut self, corpus: &[Vec<u8>], max_bytes: usize) -> Vec<u8> {
        if self.below(4) == 0 {
            let len = self.below(max_bytes + 1);
            return (0..len).map(|_| self.byte()).collect();
        }

        let mut input = corpus[self.below(corpus.len())].clone();
        for _ in 0..=self.below(6) {
            self.change(&mut input, corpus);
        }

        input.truncate(max_bytes);
        input
    }

    fn change(&mut self, input: &mut Vec<u8>, corpus: &[Vec<u8>]) {
        let at = self.below(input.len() + 1);
        let to = self.below(input.len() + 1);
        let from = at.min(to);
        let after = at.max(to);

        match self.below(8) {
            // Extreme values.
            0 => {
                let edge = [0, 1, 0x7F, 0x80, 0xFF][self.below(5)];
                let after = after.min(from + 8);
                input[from..after].fill(edge);
            }
            1 => drop(input.drain(from..after.min(from + 64))),
            2 => {
                let part = input[from..after.min(from + 64)].to_vec();
                input.splice(to..to, part);
            }
            3 => {
                let other = &corpus[self.below(corpus.len())];
                let from = self.below(other.len() + 1);
                input.splice(at.., other[from..].iter().copied());
            }
            4 => input.insert(at, self.byte()),
            5 | 6 if at < input.len() => input[at] ^= 1 << self.below(8),
            _ if at < input.len() => input[at] = self.byte(),
            _ => {}
        }
    }
}
