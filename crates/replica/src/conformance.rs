//! Conformance suite for state stores, for authors of a store of their own.
//!
//! A [`StoreFactory`] creates stores, and reopens them after a clean close or a crash. [`run`] puts
//! them through all [`checks`], and reports which ones failed and why. Except for the interleaving
//! of readers, the suite is deterministic. Each check uses new stores.
//!
//! For a store on disk, [`StoreFactory::crash`] should lose what was not synced. At the least it
//! must drop the store without closing it.

mod durability;
mod state;
mod test_log;

use std::fmt;
use std::sync::Arc;

use bytes::Bytes;

use crate::store::files::StoreFiles;
use crate::store::{StateStore, StoreError};

/// A store under test.
#[derive(Clone)]
pub struct TestStore {
    /// The factory's own number for the store.
    pub id: u64,
    /// The store.
    pub state: Arc<dyn StateStore>,
}

/// Creates and reopens stores. Several of them may be in use at the same time.
pub trait StoreFactory {
    /// Creates an empty store.
    ///
    /// # Errors
    /// Fails if the store cannot be created.
    fn create(&mut self) -> Result<TestStore, StoreError>;

    /// Closes the store and opens it again. The suite has no other reference to it.
    fn reopen(&mut self, subject: TestStore) -> Result<TestStore, StoreError>;

    /// Simulates a crash of the store, and opens it again. The suite has no other reference to it.
    fn crash(&mut self, subject: TestStore) -> Result<TestStore, StoreError>;

    /// Puts the files of a store ([`StateStore::files`]) into an empty directory, and opens a store
    /// there. Needed only for stores that offer files.
    ///
    /// # Errors
    /// Fails if the store cannot be opened. The default always fails.
    fn open_files(&mut self, _files: StoreFiles) -> Result<TestStore, StoreError> {
        Err(StoreError::Other { cause: "the factory does not implement `open_files`".to_owned() })
    }

    /// Returns the body of a record that sets the key with number `key` to `value`.
    fn body(&self, key: u64, value: u64) -> Bytes;
}

/// Description of a failed check.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Failure(String);

impl fmt::Display for Failure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

impl From<StoreError> for Failure {
    fn from(error: StoreError) -> Self {
        Self(format!("unexpected error: {error}"))
    }
}

/// Fails the check with this message unless the condition holds.
macro_rules! ensure {
    ($condition:expr, $($words:tt)+) => {
        if !$condition {
            return Err($crate::conformance::Failure(format!($($words)+)));
        }
    };
}
use ensure;

/// Fails the check unless both values are equal.
macro_rules! ensure_eq {
    ($left:expr, $right:expr, $($words:tt)+) => {
        match (&$left, &$right) {
            (left, right) => if left != right {
                let words = format!($($words)+);
                return Err($crate::conformance::Failure(
                    format!("{words}: {left:?}, expected {right:?}")
                ));
            }
        }
    };
}
use ensure_eq;

type Run = fn(&mut dyn StoreFactory) -> Result<(), Failure>;

/// A rule of the contract, and the check for it.
#[derive(Clone, Copy)]
pub struct Check {
    name: &'static str,
    run: Run,
}

impl Check {
    /// Returns the rule, as a name in plain words.
    #[must_use]
    pub const fn name(&self) -> &'static str {
        self.name
    }

    /// Runs the check on stores of this factory.
    ///
    /// # Errors
    /// Returns how the store breaks the rule.
    pub fn run(&self, factory: &mut dyn StoreFactory) -> Result<(), Failure> {
        (self.run)(factory)
    }
}

/// Returns all checks, in the order in which they run.
#[must_use]
pub fn checks() -> Vec<Check> {
    state::CHECKS.iter().chain(durability::CHECKS).map(|&(name, run)| Check { name, run }).collect()
}

/// The result of the suite.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Report {
    /// Names of the passed checks.
    pub passed: Vec<&'static str>,
    /// The checks that failed, and why.
    pub failed: Vec<(&'static str, Failure)>,
}

impl Report {
    /// Returns whether no check failed.
    #[must_use]
    pub const fn is_conformant(&self) -> bool {
        self.failed.is_empty()
    }
}

impl fmt::Display for Report {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} checks passed, {} failed", self.passed.len(), self.failed.len())?;
        for (name, failure) in &self.failed {
            write!(f, "\n{name}: {failure}")?;
        }
        Ok(())
    }
}

/// Runs all checks on stores of this factory.
pub fn run(factory: &mut dyn StoreFactory) -> Report {
    let mut report = Report::default();
    for check in checks() {
        match check.run(factory) {
            Ok(()) => report.passed.push(check.name),
            Err(failure) => report.failed.push((check.name, failure)),
        }
    }
    report
}
