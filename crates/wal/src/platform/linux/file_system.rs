//! Properties of particular file systems that matter to a log: copy-on-write, shared extents, and
//! the fast commits of ext4.
#![expect(unsafe_code, reason = "two ioctls have no safe wrapper")]

use std::fs::File;

use rustix::fs::{FsWord, IFlags, fstat, fstatfs, ioctl_getflags, ioctl_setflags, major, minor};
use rustix::io::Errno;
use rustix::ioctl::{Opcode, Updater, ioctl, opcode};

const BTRFS_MAGIC: u32 = 0x9123_683E;
/// This is also the number of ext2 and ext3, whose code ext4 shares.
const EXT4_MAGIC: u32 = 0xEF53;
const OVERLAY_MAGIC: u32 = 0x794C_7630;
const XFS_MAGIC: u32 = 0x5846_5342;

/// `FS_IOC_FIEMAP`, whose number counts only the fixed part of the request.
const GET_EXTENTS: Opcode = opcode::read_write::<[u64; 4]>(b'f', 11);
const EXTENT_IS_SHARED: u32 = 0x2000;
const EXTENTS_PER_CALL: u32 = 64;

/// `EXT4_IOC_GET_TUNE_SB_PARAM`, which exists since Linux 6.18.
const GET_SUPERBLOCK: Opcode = opcode::read::<Superblock>(b'f', 45);
const FEATURE_FAST_COMMIT: u32 = 0x400;

pub(super) fn is_ext4_or_xfs(file: &File) -> bool {
    matches!(magic(file), Some(EXT4_MAGIC | XFS_MAGIC))
}

pub(super) fn disable_copy_on_write(file: &File) {
    // An overlay passes the flag on, and the file system below it refuses the flag unless it is
    // btrfs.
    let magic = magic(file);
    if magic != Some(BTRFS_MAGIC) && magic != Some(OVERLAY_MAGIC) {
        return;
    }

    // This also clears inherited flags about compression, beside which btrfs refuses this one.
    let disabled = ioctl_setflags(file, IFlags::NOCOW);
    if let Err(error) = disabled
        && magic == Some(BTRFS_MAGIC)
    {
        tracing::warn!(
            %error,
            "cannot turn off copy-on-write for a file of the log; a full disk will stop the log, \
             and a power cut can leave acknowledged records unreadable"
        );
    }
}

pub(super) fn shared_bytes(file: &File, len: u64) -> Result<u64, Errno> {
    if magic(file) == Some(BTRFS_MAGIC) && !ioctl_getflags(file)?.contains(IFlags::NOCOW) {
        return Ok(len);
    }

    let mut shared_to = 0;
    let mut at = 0;
    while at < len {
        let map = ExtentMap::read(file, at, len - at)?;
        let from = at;
        for extent in map.extents.iter().take(map.found as usize) {
            // A copy has holes where the original had space that was allocated but never written.
            if extent.offset > at {
                shared_to = extent.offset;
            }

            at = at.max(extent.offset.saturating_add(extent.len));
            if extent.flags & EXTENT_IS_SHARED != 0 {
                shared_to = at;
            }
        }

        let ends_with_hole = at == from;
        if ends_with_hole {
            return Ok(len);
        }
    }

    Ok(shared_to.min(len))
}

pub(super) fn has_fast_commit(file: &File) -> Option<bool> {
    if magic(file) != Some(EXT4_MAGIC) {
        return Some(false);
    }

    let mut superblock = Superblock { _before: [0; 8], compatible_features: 0, _after: [0; 41] };
    // SAFETY: the opcode contains the size of `Superblock`, which is all that the kernel writes, and
    // any bytes are valid for its fields.
    let read = unsafe { ioctl(file, Updater::<GET_SUPERBLOCK, _>::new(&mut superblock)) };
    match read {
        Ok(()) => Some(superblock.compatible_features & FEATURE_FAST_COMMIT != 0),
        Err(_) => Some(counts_fast_commits(&fast_commit_statistics(file)?)),
    }
}

/// Older kernels do not report the feature. But if it is on, they count the fsync of a changed file
/// either as a fast commit or as ineligible for one.
fn counts_fast_commits(statistics: &str) -> bool {
    let mut counts = statistics.lines().filter_map(|line| line.split_once(' '));
    counts.any(|(count, name)| matches!(name, "commits" | "ineligible") && count != "0")
}

fn fast_commit_statistics(file: &File) -> Option<String> {
    let device = fstat(file).ok()?.st_dev;
    let link = format!("/sys/dev/block/{}:{}", major(device), minor(device));
    let target = std::fs::read_link(link).ok()?;
    let name = target.file_name()?.to_str()?;
    std::fs::read_to_string(format!("/proc/fs/ext4/{name}/fc_info")).ok()
}

/// The width and the sign of this number differ between architectures, but it has only 32 bits.
fn magic(file: &File) -> Option<u32> {
    let magic: FsWord = fstatfs(file).ok()?.f_type;
    u32::try_from(i128::from(magic) & 0xFFFF_FFFF).ok()
}

/// The kernel's `struct fiemap`, with room for its extents.
#[repr(C)]
struct ExtentMap {
    offset: u64,
    len: u64,
    flags: u32,
    found: u32,
    capacity: u32,
    _reserved: u32,
    extents: [Extent; EXTENTS_PER_CALL as usize],
}

impl ExtentMap {
    /// Returns the first extents that overlap this range of the file.
    fn read(file: &File, offset: u64, len: u64) -> Result<Self, Errno> {
        let mut map = Self {
            offset,
            len,
            flags: 0,
            found: 0,
            capacity: EXTENTS_PER_CALL,
            _reserved: 0,
            extents: [Extent::default(); EXTENTS_PER_CALL as usize],
        };

        // SAFETY: the value has the layout that the opcode expects. The kernel writes at most
        // `capacity` extents after the fixed part, and any bytes are valid for their fields.
        unsafe { ioctl(file, Updater::<GET_EXTENTS, _>::new(&mut map)) }?;
        Ok(map)
    }
}

/// The kernel's `struct fiemap_extent`.
#[repr(C)]
#[derive(Clone, Copy, Default)]
struct Extent {
    offset: u64,
    _physical: u64,
    len: u64,
    _reserved: [u64; 2],
    flags: u32,
    _padding: [u32; 3],
}

/// The kernel's `struct ext4_tune_sb_params`.
#[repr(C)]
struct Superblock {
    _before: [u64; 8],
    compatible_features: u32,
    _after: [u32; 41],
}

const _: () = assert!(size_of::<Extent>() == 56 && size_of::<Superblock>() == 232);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn fast_commits_show_in_the_statistics_of_an_older_kernel() {
        let statistics = |commits: u32, ineligible: u32| {
            format!(
                "fc stats:\n{commits} commits\n{ineligible} ineligible\n0 numblks\n\
                 533us avg_commit_time\nIneligible reasons:\n"
            )
        };

        assert!(!counts_fast_commits(&statistics(0, 0)));
        assert!(counts_fast_commits(&statistics(10, 0)));
        assert!(counts_fast_commits(&statistics(0, 1)));
    }
}
