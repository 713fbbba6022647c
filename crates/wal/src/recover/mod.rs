//! Recovery: finds the valid end of a log after a shutdown or crash, and makes the log up to there
//! durable.
//!
//! Guarantees (`docs/design/recovery.md` has the table of all cases):
//! - Bytes that were acknowledged as durable are never truncated. If they are corrupt, recovery
//!   returns [`Error::Corrupt`] and changes nothing.
//! - All other bytes that do not belong to the chain of blocks are removed, so that they never
//!   reappear. [`SavedRange`] says where a copy of them is.
//! - The accepted log is durable when [`recover`] returns, whatever the page cache showed.
//! - A repeated recovery reaches the same end, even if it was interrupted at any step.
//!
//! Corrupt segments are repaired elsewhere, from another replica.

mod apply_plan;
mod chain;
mod corruption_policy;
mod directory;
mod durability;
mod plan;
mod read;
mod reverify;
mod successor_mark;
mod tail;
mod verdict;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;

use crate::continuity::LogIdentity;
use crate::disk::{BlockingDisk, Dir, Disk, DiskExt, DiskOp, FileId};
use crate::error::Error;
use crate::format::EpochEntry;
use crate::index::BlockIndex;
use crate::lsn::{InstanceId, LogId, Lsn, RunningHash, ShardId};

pub(crate) use chain::{Chain, ChainBreak, Step, read_block};
pub use corruption_policy::CorruptionPolicy;
pub(crate) use directory::{CleanMarkState, LogDirectory};
use durability::DurabilityBounds;
pub(crate) use durability::cap_at_next_epoch;
pub use durability::{DurabilityEvidence, DurableMark};
pub(crate) use read::{LogBytes, is_zero};
use reverify::reverify;
pub(crate) use successor_mark::SuccessorMark;
pub(crate) use tail::{TailScan, Watermarks, WatermarksByEpoch, record_watermarks, scan_tail};
use verdict::{ChainScan, Verdict};

/// Information about the log that the caller has, usually from its control file.
#[derive(Clone, Default, Debug)]
#[non_exhaustive]
pub struct RecoverOptions {
    /// Expected log.
    pub log: Option<LogId>,
    /// Expected shard.
    pub shard: Option<ShardId>,
    /// Expected segment size, in bytes. Together with the ids of log and shard, it allows the
    /// recovery of a log that holds no block yet.
    pub segment_bytes: Option<u64>,
    /// Instance that recovers the log.
    pub instance: InstanceId,
    /// Whether only `instance` may have written the log. Another writer's durable LSNs would not
    /// count, so its durable records would look like a torn tail.
    ///
    /// The log must have run with [`LogOptions::standalone`](crate::LogOptions::standalone). A
    /// segment that is missing or too short before another one is then corruption, and so is the
    /// loss of the last segments.
    pub is_standalone: bool,
    /// Evidence of what was durable.
    pub evidence: DurabilityEvidence,
    /// Position at which to truncate the log, also to finish an interrupted truncation. If it is
    /// after the end of the log, nothing is left to do.
    pub truncate_at: Option<Lsn>,
    /// Expected running hash at the truncation point, if known. With another hash, nothing is
    /// truncated.
    pub truncate_hash: Option<RunningHash>,
    /// What the log that is truncated has known while it ran. With it, the segments before the
    /// truncation point are not read again.
    pub known: Option<KnownLog>,
    /// Lowest LSN that any replica or the store of this one still needs.
    ///
    /// If whole segments are missing below it, the segments before that gap are leftovers of
    /// recycling: the directory lost a removal. They are deleted. A segment that is missing at or
    /// after this LSN is corruption.
    pub retain_from: Lsn,
    /// If the log was closed cleanly, the segments before the one that holds this LSN need not be
    /// read. Corruption in them is then left to the scrub, as if the log had kept running.
    pub read_from: Lsn,
    /// Receives the LSN up to which the log was read. It only increases.
    pub progress: Option<Arc<AtomicU64>>,
    /// Treatment of corrupt blocks. It can differ only in a test-only build.
    pub corruption_policy: CorruptionPolicy,
}

impl RecoverOptions {
    crate::setters! {
        with_log(log: Option<LogId>);
        with_shard(shard: Option<ShardId>);
        with_segment_bytes(segment_bytes: Option<u64>);
        with_instance(instance: InstanceId);
        with_standalone(is_standalone: bool);
        with_evidence(evidence: DurabilityEvidence);
        with_truncate_at(truncate_at: Option<Lsn>);
        with_truncate_hash(truncate_hash: Option<RunningHash>);
        with_known(known: Option<KnownLog>);
        with_retain_from(retain_from: Lsn);
        with_read_from(read_from: Lsn);
        with_progress(progress: Option<Arc<AtomicU64>>);
        with_corruption_policy(corruption_policy: CorruptionPolicy);
    }
}

/// What a running log knows of its blocks, and recovery would learn only by reading all of them.
#[derive(Clone, Debug)]
pub struct KnownLog {
    pub(crate) index: BlockIndex,
    pub(crate) epochs: Vec<EpochEntry>,
}

/// A range that was removed from the log, and the file in which its bytes were saved.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct SavedRange {
    /// Start of the range in the log.
    pub from: Lsn,
    /// End of the range: after its last byte that is not zero.
    pub to: Lsn,
    /// Length, in bytes.
    pub bytes: u64,
    /// File that holds the bytes now. A replica always has one. A standalone log has none after a
    /// truncation that its owner asked for, or if its disk had no room for the file.
    pub file: Option<FileId>,
}

/// A recovered log. All of it is durable.
#[derive(Clone, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub struct RecoveredLog {
    /// Id of the log.
    pub log: LogId,
    /// Shard that the log belongs to.
    pub shard: ShardId,
    /// Segment size, in bytes.
    pub segment_bytes: u64,
    /// Start of the first segment. Everything before it was recycled. A missing first file looks
    /// the same, so the caller must compare this with what it still needs.
    pub start: Lsn,
    /// End of the log.
    pub end: Lsn,
    /// Running hash at the end.
    pub hash: RunningHash,
    /// Epochs in the log, oldest first.
    pub epochs: Vec<EpochEntry>,
    /// Known commit LSN. It may be after `end` if this replica was not in sync.
    pub commit: Lsn,
    /// Highest LSN up to which the log is known to have been durable; never after `end`.
    pub durable_floor: Lsn,
    /// Numbers of the segment files, without a gap. Those after `end` are prepared for later
    /// blocks.
    pub segments: Vec<u64>,
    /// Complete files that can become segments, by the number in their `Prepared` name. Only a
    /// cleanly closed log has them.
    #[doc(hidden)]
    pub spares: Vec<u32>,
    /// Segments that cannot be overwritten in place, as after `cp -a` on XFS, each with the length
    /// of the affected part at its start, in bytes. The log gets its own space for them before it
    /// writes there.
    #[doc(hidden)]
    pub shared: BTreeMap<u64, u64>,
    /// Index of block starts.
    #[doc(hidden)]
    pub index: BlockIndex,
    /// Torn tail that was removed: an incomplete write at the end of the log.
    pub torn_tail: Option<SavedRange>,
    /// Range that the requested truncation removed; `None` also if nothing was left to remove.
    pub truncated: Option<SavedRange>,
    /// Whether the log was closed cleanly and nothing had to be done.
    pub was_clean: bool,
}

/// Recovers a log. Returns `None` if the directory holds none.
///
/// A log without a clean-close mark is read completely. Everything after its durable floor is
/// compared with what the device has. If that differs or cannot be determined, the segments are
/// rewritten; allow for the time to copy them and for the space of one segment.
///
/// # Durability
/// When this returns, the reported log is durable, and removed bytes are gone durably.
///
/// # Errors
/// Only after a disk error may something have changed.
/// - [`Error::Corrupt`]: bytes that were durable are corrupt.
/// - [`Error::WrongLog`], [`Error::WrongShard`], [`Error::ReplicaLog`], [`Error::Foreign`],
///   [`Error::NewerFormat`], [`Error::UnknownFeature`]: this program must not read what is there.
/// - [`Error::BelowCommit`], [`Error::NotABoundary`], [`Error::DivergedHistory`],
///   [`Error::Recycled`]: the log cannot be truncated there.
/// - [`Error::Config`]: an option is missing or does not fit the log.
/// - Disk errors: run recovery again.
pub fn recover(
    disk: &mut dyn Disk,
    options: &RecoverOptions,
) -> Result<Option<RecoveredLog>, Error> {
    let disk = &mut disk.blocking();
    let mut directory = LogDirectory::scan(disk)?;
    if !directory.foreign.is_empty() {
        tracing::warn!(
            names = ?directory.foreign,
            "ignoring unknown files in the log directory; move them elsewhere"
        );
    }
    if let CleanMarkState::Unreadable(cause) = &directory.clean_mark {
        tracing::warn!(
            %cause,
            "the clean-close mark is corrupt; recovering the log as after a crash"
        );
    }
    let Some(identity) = identify(&directory, options)? else {
        return Ok(None);
    };
    if directory.clean_mark.valid().is_none() {
        // ORDER: before the log is checked, and before anything is written after its end. A late
        // write of a killed process would overwrite that.
        for number in directory.segments.keys() {
            disk.wait_for_orphaned_writes(FileId::Segment(*number))?;
        }
    }
    let recycled = directory.split_off_recycled(options.retain_from.0 / identity.segment_bytes);
    let mut bytes = LogBytes::new(identity.segment_bytes, directory.segments.clone());
    let scan = ChainScan::read(disk, &mut bytes, identity, directory.clean_mark.valid(), options)?;
    let verdict = scan.decide(disk, &mut bytes, &directory, options)?;

    // Everything above only reads. From here on, the directory is changed.
    remove_obsolete_files(disk, &mut directory, &recycled, options)?;
    let mut plan = plan::plan(&verdict, &directory, &bytes, options);
    let saved = plan.apply(disk, &mut bytes)?;
    if !plan.is_empty() {
        let durable_up_to = verdict.durable_floor.min(verdict.end);
        let from = scan.index.at_or_before(durable_up_to).unwrap_or(scan.start);
        let mut files = directory.segments.clone();
        files.retain(|number, _| !plan.remove.contains(number));
        reverify(disk, identity.segment_bytes, files, from, &verdict, identity.log)?;
    }
    let was_clean = directory.clean_mark.valid().is_some() && plan.is_empty();
    let spares = remove_leftovers(disk, &directory, was_clean, identity.segment_bytes)?;
    let segments: Vec<u64> =
        bytes.numbers().filter(|number| !plan.remove.contains(number)).collect();
    let shared = find_shared(disk, &segments)?;
    log_saved_range(&saved, &verdict);
    let Verdict { end, hash, .. } = verdict;
    let mut index = scan.index;
    index.truncate(end);
    Ok(Some(RecoveredLog {
        log: identity.log,
        shard: identity.shard,
        segment_bytes: identity.segment_bytes,
        start: scan.start,
        end,
        hash,
        epochs: durability::epochs_below(&scan.chain.epochs, end),
        commit: verdict.commit,
        durable_floor: verdict.durable_floor,
        segments,
        spares,
        shared,
        index,
        torn_tail: if verdict.is_truncation { None } else { saved },
        truncated: if verdict.is_truncation { saved } else { None },
        was_clean,
    }))
}

/// Returns the identity of the log, or `None` if there is no log.
fn identify(
    directory: &LogDirectory,
    options: &RecoverOptions,
) -> Result<Option<LogIdentity>, Error> {
    if directory.segments.is_empty() {
        check_nothing_was_durable(directory, options)?;
        return Ok(None);
    }

    let known = directory.identity();
    let given = match (options.log, options.shard, options.segment_bytes) {
        (Some(log), Some(shard), Some(segment_bytes)) => {
            Some(LogIdentity { log, shard, segment_bytes })
        }
        _ => None,
    };

    let Some(identity) = known.or(given) else {
        if options.is_standalone
            && let Some(lost) = directory.find_lost_first_segment()
        {
            return Err(lost.into());
        }
        return Err(Error::Config {
            setting: "log",
            cause: "no segment names its log, so log, shard and segment size must be given (the \
                    control file has them)"
                .to_owned(),
        });
    };

    let log = options.log.unwrap_or(identity.log);
    if let Some((file, found)) = directory.find_other_log(log) {
        return Err(Error::WrongLog { file, expected: log, found });
    }
    if let Some(mark) = directory.clean_mark.valid()
        && mark.log != log
    {
        return Err(Error::WrongLog { file: FileId::CleanMark, expected: log, found: mark.log });
    }
    if let Some(expected) = options.shard
        && expected != identity.shard
    {
        return Err(Error::WrongShard { expected, found: identity.shard });
    }

    let size = identity.segment_bytes;
    if let Some(expected) = options.segment_bytes
        && expected != size
    {
        return Err(Error::Config {
            setting: "segment_bytes",
            cause: format!("the log has segments of {size} bytes, not of {expected}"),
        });
    }

    if options.is_standalone
        && let Some(file) = directory.find_other_writer(options.instance)
    {
        return Err(Error::ReplicaLog { file });
    }
    if let Some((file, cause)) = directory.find_invalid_segment(size) {
        return Err(Error::Foreign { name: file.name(), cause });
    }
    Ok(Some(identity))
}

/// Returns an error if the directory has no segment although the log was durable up to some LSN.
fn check_nothing_was_durable(
    directory: &LogDirectory,
    options: &RecoverOptions,
) -> Result<(), Error> {
    let bounds = DurabilityBounds {
        instance: options.instance,
        evidence: &options.evidence,
        chain_epochs: &[],
        chain_watermarks: &WatermarksByEpoch::new(),
        tail: &TailScan::default(),
        clean_end: directory.clean_mark.valid().map(|mark| mark.end),
        truncate_at: None,
    };

    let floor = bounds.durable_floor();
    let evidence = match directory.successor_mark {
        _ if floor.lsn > Lsn::ZERO => floor.source,
        SuccessorMark::Valid => SuccessorMark::EVIDENCE,
        _ => return Ok(()),
    };

    Err(Error::Corrupt {
        file: FileId::Segment(0),
        lsn: Lsn::ZERO,
        cause: "every segment is missing".to_owned(),
        durable: floor.lsn,
        evidence,
    })
}

/// Deletes the files that must be gone before a segment is rewritten.
fn remove_obsolete_files(
    disk: &mut BlockingDisk<'_>,
    directory: &mut LogDirectory,
    recycled: &[u64],
    options: &RecoverOptions,
) -> Result<(), Error> {
    // Spare files cannot be trusted after a crash, and the later steps may need their space. A
    // standalone log keeps one in reserve for that.
    let has_crashed = directory.clean_mark.valid().is_none();
    if has_crashed {
        let is_spare = |number: &mut u32| FileId::Prepared(*number) != FileId::UNSYNCED_NAMES;
        for number in directory.prepared.extract_if(.., is_spare) {
            disk.run(DiskOp::Remove(FileId::Prepared(number)))?;
        }
    }

    // ORDER: interrupted rewrites are deleted before new ones are created. After a power cut, both
    // names may lead to one file, and emptying the rewrite would empty the segment too.
    let (&last, &last_bytes) = directory.segments.last_key_value().unwrap_or((&0, &0));
    for number in &directory.partial_rewrites {
        // A standalone log loses its segments one at a time, each durably, so only the one after
        // the last is in doubt. Creating a later name would make a gap. An empty last segment is
        // left from repeating its own removal, which began after that of its successor.
        let is_in_doubt = match number.saturating_sub(last) {
            0 => false,
            1 if last_bytes > 0 => true,
            _ => !options.is_standalone,
        };
        if is_in_doubt {
            disk.repeat_removal(*number)?;
        }
        disk.run(DiskOp::Remove(FileId::RewrittenSegment(*number)))?;
    }

    for number in recycled {
        disk.remove(FileId::Segment(*number))?;
    }

    // ORDER: a killed process may have removed the last segment without a sync. That removal is
    // durable before the new last segment loses its name, or a power cut could leave a gap.
    if has_crashed && options.is_standalone {
        disk.run(DiskOp::SyncDir(Dir::Log))?;
    }

    Ok(())
}

/// Deletes prepared files and returns those that stay: the complete files of a cleanly closed log,
/// if their space is their own. In other logs, their bytes, lengths and names may exist only in the
/// page cache.
fn remove_leftovers(
    disk: &mut BlockingDisk<'_>,
    directory: &LogDirectory,
    was_clean: bool,
    segment_bytes: u64,
) -> Result<Vec<u32>, Error> {
    let mut spares = Vec::new();
    for number in &directory.prepared {
        let file = FileId::Prepared(*number);
        if file == FileId::UNSYNCED_NAMES {
            continue;
        }

        let is_complete =
            was_clean && file != FileId::REPAIRED_SEGMENT && disk.len(file)? == Some(segment_bytes);
        if is_complete && disk.shared_bytes(file)? == 0 {
            spares.push(*number);
        } else {
            disk.run(DiskOp::Remove(file))?;
        }
    }

    if !was_clean {
        // Names, too, may exist only in the page cache.
        disk.run(DiskOp::SyncDir(Dir::Log))?;
    }

    if !was_clean || directory.has_unsynced_names() {
        // ORDER: after the names are durable. If this marker reappears, a segment is merely
        // rewritten without need.
        disk.run(DiskOp::Remove(FileId::UNSYNCED_NAMES))?;
    }
    Ok(spares)
}

fn find_shared(disk: &mut BlockingDisk<'_>, segments: &[u64]) -> Result<BTreeMap<u64, u64>, Error> {
    let mut shared = BTreeMap::new();
    for &number in segments {
        let bytes = disk.shared_bytes(FileId::Segment(number))?;
        if bytes > 0 {
            shared.insert(number, bytes);
        }
    }
    Ok(shared)
}

fn log_saved_range(saved: &Option<SavedRange>, verdict: &Verdict) {
    let Some(SavedRange { from, to, file, .. }) = saved else {
        return;
    };

    match (verdict.is_truncation, file) {
        (true, Some(file)) => {
            tracing::info!(%from, %to, %file, "truncated the log; the removed bytes were saved");
        }
        (true, None) => tracing::info!(%from, %to, "truncated the log"),
        (false, Some(file)) => tracing::warn!(
            %from, %to, %file,
            "truncated an incomplete write at the end of the log; its bytes were saved"
        ),
        (false, None) => tracing::warn!(
            %from, %to,
            "truncated an incomplete write at the end of the log; the disk has no room to save \
             its bytes"
        ),
    }
}
