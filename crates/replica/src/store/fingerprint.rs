//! Fingerprints: hashes of the logical content of a state, by which replicas are compared.

use std::fmt;

use xxhash_rust::xxh3::Xxh3;

use super::StoreError;

type Work = dyn FnOnce(&mut Fingerprinter<'_>) -> Result<(), StoreError> + Send;

/// The slow part of a fingerprint, which [`StateStore::fingerprint`](super::StateStore::fingerprint)
/// returns. It owns a view of the state that later records do not change, such as a read
/// transaction or a clone.
///
/// ```
/// use std::collections::BTreeMap;
///
/// # use outrigger_replica::FingerprintJob;
///
/// fn job(rows: BTreeMap<&'static str, &'static str>) -> FingerprintJob {
///     FingerprintJob::new(move |fingerprint| {
///         for (key, value) in rows {
///             fingerprint.add(key)?;
///             fingerprint.add(value)?;
///         }
///         Ok(())
///     })
/// }
///
/// assert_ne!(job([("a", "bc")].into()).run()?, job([("ab", "c")].into()).run()?);
/// # Ok::<(), outrigger_replica::StoreError>(())
/// ```
pub struct FingerprintJob(Box<Work>);

impl FingerprintJob {
    /// Creates a job that passes the content of the state to a [`Fingerprinter`], in an order that
    /// is the same on all replicas.
    pub fn new(
        work: impl FnOnce(&mut Fingerprinter<'_>) -> Result<(), StoreError> + Send + 'static,
    ) -> Self {
        Self(Box::new(work))
    }

    /// Creates a job over keys and their values, which come in the same order on all replicas.
    pub fn of_entries<K: AsRef<[u8]>, V: AsRef<[u8]>>(
        entries: impl Iterator<Item = Result<(K, V), StoreError>> + Send + 'static,
    ) -> Self {
        Self::new(move |fingerprint| {
            for entry in entries {
                let (key, value) = entry?;
                fingerprint.add(key)?;
                fingerprint.add(value)?;
            }
            Ok(())
        })
    }

    /// Computes the fingerprint on the calling thread.
    ///
    /// # Errors
    /// Fails if the state cannot be read.
    pub fn run(self) -> Result<u64, StoreError> {
        self.run_until(&|| false)
    }

    /// Computes the fingerprint, unless `is_cancelled` begins to return `true`.
    ///
    /// # Errors
    /// Fails if the state cannot be read, or with [`StoreError::Cancelled`].
    pub fn run_until(self, is_cancelled: &dyn Fn() -> bool) -> Result<u64, StoreError> {
        let mut fingerprint = Fingerprinter { hasher: Xxh3::new(), is_cancelled };
        self.0(&mut fingerprint)?;

        // A job that has swallowed its cancellation has hashed only a part of the state.
        fingerprint.check_cancelled()?;
        Ok(fingerprint.hasher.digest())
    }
}

impl fmt::Debug for FingerprintJob {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("FingerprintJob").finish_non_exhaustive()
    }
}

/// The hash to which a [`FingerprintJob`] adds the content of a state.
pub struct Fingerprinter<'a> {
    hasher: Xxh3,
    is_cancelled: &'a dyn Fn() -> bool,
}

impl Fingerprinter<'_> {
    /// Adds one item, such as a key or a value. Its length counts, so items need no separator.
    ///
    /// # Errors
    /// [`StoreError::Cancelled`] if nobody needs the result any more. The job should return that
    /// error, because a replica that closes waits for it.
    pub fn add(&mut self, item: impl AsRef<[u8]>) -> Result<(), StoreError> {
        self.check_cancelled()?;
        let item = item.as_ref();
        self.hasher.update(&(item.len() as u64).to_le_bytes());
        self.hasher.update(item);
        Ok(())
    }

    /// Lets a job stop early that works for long between two items.
    ///
    /// # Errors
    /// [`StoreError::Cancelled`] if nobody needs the result any more.
    pub fn check_cancelled(&self) -> Result<(), StoreError> {
        if (self.is_cancelled)() { Err(StoreError::Cancelled) } else { Ok(()) }
    }
}

impl fmt::Debug for Fingerprinter<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Fingerprinter").finish_non_exhaustive()
    }
}
