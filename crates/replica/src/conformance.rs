//! Conformance suite for implementations of `StateStore`.
//!
//! Implement [`Harness`] to define how your store is opened and how a crash is simulated. [`run`]
//! then performs all [`checks`], each on fresh stores, and reports which ones failed and why. The
//! suite is deterministic apart from thread scheduling.
//!
//! ```
//! use std::path::Path;
//!
//! use outrigger_replica::conformance::{self, Harness};
//! use outrigger_replica::{PairStore, StoreError};
//!
//! struct Pairs;
//!
//! impl Harness for Pairs {
//!     type Store = PairStore;
//!
//!     fn open(&self, dir: &Path) -> Result<PairStore, StoreError> {
//!         PairStore::open(dir)
//!     }
//!
//!     fn crash(&self, store: PairStore, dir: &Path) -> Result<PairStore, StoreError> {
//!         // This store writes nothing when it is dropped.
//!         self.reopen(store, dir)
//!     }
//!
//!     fn record(&self, key: u64, value: u64) -> bytes::Bytes {
//!         PairStore::record(key.to_be_bytes(), value.to_be_bytes())
//!     }
//! }
//!
//! let scratch = tempfile::tempdir()?;
//! let report = conformance::run(&Pairs, scratch.path());
//! assert!(report.is_conformant(), "{report}");
//! # Ok::<(), std::io::Error>(())
//! ```

mod durability;
mod lab;
mod snapshots;
mod state;
mod test_log;

use std::fmt;
use std::path::Path;

use bytes::Bytes;

use self::lab::Lab;
use crate::store::{StateStore, StoreError};

/// What the suite needs to know about a kind of store. Several stores are open at the same time.
pub trait Harness: Sync {
    /// The store under test.
    type Store: StateStore;

    /// Opens the store in a directory that is empty, that a store has used before, or that holds
    /// the files of a snapshot.
    ///
    /// # Errors
    /// Fails if the store cannot be opened.
    fn open(&self, dir: &Path) -> Result<Self::Store, StoreError>;

    /// Simulates a crash of the store in `dir`, and opens it again. Ideally that loses whatever was
    /// not synced. At the least it must undo what the store writes when it is dropped, for example
    /// by reading its files before and writing them back afterwards.
    ///
    /// # Errors
    /// Fails if the store cannot be opened.
    fn crash(&self, store: Self::Store, dir: &Path) -> Result<Self::Store, StoreError>;

    /// Returns the body of a record that sets the item with number `key`, such as a row or a page,
    /// to `value`, whatever it was before. Keys are below 10.
    fn record(&self, key: u64, value: u64) -> Bytes;

    /// Returns whether checkpoints and snapshots may have parts of records after their LSN. The
    /// suite then replays those records before it looks at the state. The default is `false`.
    fn is_fuzzy(&self) -> bool {
        false
    }

    /// Closes the store in `dir`, and opens it again. The default closes it by dropping it.
    ///
    /// # Errors
    /// Fails if the store cannot be opened.
    fn reopen(&self, store: Self::Store, dir: &Path) -> Result<Self::Store, StoreError> {
        drop(store);
        self.open(dir)
    }

    /// Returns a hash of all items, as one reader of the store sees them. This is also called while
    /// another thread applies records.
    ///
    /// The default is the store's [fingerprint](StateStore::fingerprint). Implement this for a
    /// store that has none, or that cannot capture one while records are applied.
    ///
    /// # Errors
    /// Fails if the state cannot be read.
    fn observe(&self, store: &Self::Store) -> Result<u64, StoreError> {
        match store.fingerprint()? {
            Some(job) => job.run(),
            None => Err(StoreError::other(
                "the store has given no fingerprint, so its harness must implement `observe`",
            )),
        }
    }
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

type Run<H> = fn(&Lab<'_, H>) -> Result<(), Failure>;

/// A rule of the contract, and the check for it.
pub struct Check<H> {
    name: &'static str,
    run: Run<H>,
}

impl<H: Harness> Check<H> {
    const fn new(name: &'static str, run: Run<H>) -> Self {
        Self { name, run }
    }

    /// Returns the rule, as a name in plain words.
    #[must_use]
    pub const fn name(&self) -> &'static str {
        self.name
    }

    /// Runs the check, with its stores in a new directory of its name below `scratch`.
    ///
    /// # Errors
    /// Returns how the store breaks the rule.
    pub fn run(&self, harness: &H, scratch: &Path) -> Result<(), Failure> {
        (self.run)(&Lab::new(harness, scratch.join(self.name))?)
    }
}

/// Returns all checks, in the order in which they run.
#[must_use]
pub fn checks<H: Harness>() -> Vec<Check<H>> {
    [state::checks(), durability::checks(), snapshots::checks()].into_iter().flatten().collect()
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

/// Runs all checks. Their stores are left below the empty directory `scratch`, for the caller to
/// inspect or remove.
pub fn run<H: Harness>(harness: &H, scratch: &Path) -> Report {
    let mut report = Report::default();
    for check in checks() {
        match check.run(harness, scratch) {
            Ok(()) => report.passed.push(check.name),
            Err(failure) => report.failed.push((check.name, failure)),
        }
    }
    report
}
