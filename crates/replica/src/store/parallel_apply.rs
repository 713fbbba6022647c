//! Parallel application of a run of records.
//!
//! - One thread applies all records of a partition, in LSN order.
//! - A barrier is applied after everything before it, and before everything after it.
//! - All threads have exited when the run ends, and the run returns the first error.

use std::thread::{Builder, ScopedJoinHandle};

use outrigger_wal::Lsn;
use outrigger_wal::format::Record;

use super::{Partition, StateStore, StoreError, run};

/// Smallest number of records that is worth another thread. Starting a thread takes as long as
/// applying some dozens.
pub const MIN_PARALLEL_RECORDS: usize = 512;

/// Applies a run in parallel, by the partitions that the store names.
pub fn apply<S: StateStore + ?Sized>(
    store: &S,
    records: &[Record],
    workers: usize,
) -> Result<(), StoreError> {
    // A store that names keys but has no `apply_subset` fails here, with an empty subset.
    if workers <= 1 || records.len() < MIN_PARALLEL_RECORDS || store.apply_subset(&[]).is_err() {
        return store.apply(records);
    }
    let new: usize = run::batches(records, store.applied())?.map(<[Record]>::len).sum();
    let records = records.get(records.len().saturating_sub(new)..).unwrap_or_default();
    let mut keys = vec![0; records.len()];
    // All records before `done` are applied. From `keyed` on, each record has had a key.
    let (mut done, mut keyed, mut at) = (0, 0, 0);
    for batch in run::batches(records, Lsn::ZERO)? {
        let next = at + batch.len();
        let partition = match batch {
            [record] => store.partition(record),
            _ => Partition::Barrier,
        };
        match (partition, keys.get_mut(at)) {
            (Partition::Key(key), Some(place)) => *place = key,
            _ => {
                if at - keyed >= MIN_PARALLEL_RECORDS {
                    apply_sequentially(store, records.get(done..keyed))?;
                    apply_subsets(store, records.get(keyed..at), keys.get(keyed..at), workers)?;
                    done = at;
                }
                keyed = next;
            }
        }
        at = next;
    }
    if at - keyed < MIN_PARALLEL_RECORDS {
        keyed = at;
    }
    apply_sequentially(store, records.get(done..keyed))?;
    apply_subsets(store, records.get(keyed..), keys.get(keyed..), workers)
}

fn apply_sequentially<S: StateStore + ?Sized>(
    store: &S,
    records: Option<&[Record]>,
) -> Result<(), StoreError> {
    records.filter(|records| !records.is_empty()).map_or(Ok(()), |records| store.apply(records))
}

fn apply_subsets<S: StateStore + ?Sized>(
    store: &S,
    records: Option<&[Record]>,
    keys: Option<&[u64]>,
    workers: usize,
) -> Result<(), StoreError> {
    let Some((records, keys)) = records.zip(keys) else { return Ok(()) };
    let Some(last) = records.last() else { return Ok(()) };
    let mut parts: Vec<Vec<&Record>> = vec![Vec::new(); workers];
    for (record, key) in records.iter().zip(keys) {
        if let Some(part) = parts.get_mut(worker_of(*key, workers)) {
            part.push(record);
        }
    }
    run_parallel(&parts, |part| store.apply_subset(part))?;
    // ORDER: all subsets are applied before readers see any of them.
    store.advance(last.end);
    Ok(())
}

fn worker_of(key: u64, workers: usize) -> usize {
    usize::try_from(key % workers.max(1) as u64).unwrap_or(0)
}

/// Processes all parts concurrently. The calling thread takes the first one.
pub fn run_parallel<T: Sync, P: AsRef<[T]> + Sync, E: Send>(
    parts: &[P],
    work: impl Fn(&[T]) -> Result<(), E> + Sync,
) -> Result<(), E> {
    let Some((first, others)) = parts.split_first() else { return Ok(()) };
    std::thread::scope(|scope| {
        let work = &work;
        let others: Vec<_> = others
            .iter()
            .map(AsRef::as_ref)
            .filter(|part| !part.is_empty())
            .map(|part| {
                let helper = Builder::new().name("apply-part".to_owned());
                (part, helper.spawn_scoped(scope, move || work(part)))
            })
            .collect();
        let mut result = work(first.as_ref());
        for (part, helper) in others {
            let helped = match helper.map(ScopedJoinHandle::join) {
                Ok(Ok(helped)) => helped,
                Ok(Err(panic)) => std::panic::resume_unwind(panic),
                // The system cannot start another thread, so this thread does the work.
                Err(_) => work(part),
            };
            result = result.and(helped);
        }
        result
    })
}
