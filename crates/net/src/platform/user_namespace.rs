//! Tells whether a user id that Linux reports may stand for several users.
//!
//! Inside a user namespace, every user that the namespace does not map is reported with the same
//! overflow id. See `user_namespaces(7)`.

use std::fs::read_to_string;
use std::io::{self, ErrorKind};
use std::path::Path;

const DEFAULT_OVERFLOW_USER: u32 = 65534;

pub(super) fn is_ambiguous(user: u32) -> io::Result<bool> {
    if user != overflow_user()? {
        return Ok(false);
    }

    match read_to_string("/proc/self/uid_map") {
        Ok(map) => Ok(!maps_every_user(&map)),
        // A kernel without user namespaces lacks only this file.
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(!Path::new("/proc/self").exists()),
        Err(error) => Err(error),
    }
}

fn overflow_user() -> io::Result<u32> {
    match read_to_string("/proc/sys/kernel/overflowuid") {
        Ok(text) => text.trim().parse().map_err(io::Error::other),
        // Sandboxes hide `/proc/sys`, as systemd does with `ProcSubset=pid`.
        Err(error) if matches!(error.kind(), ErrorKind::NotFound | ErrorKind::PermissionDenied) => {
            Ok(DEFAULT_OVERFLOW_USER)
        }
        Err(error) => Err(error),
    }
}

/// Each line maps a range of ids, and ends with its length. Ranges never overlap, and the largest
/// id belongs to no user.
fn maps_every_user(map: &str) -> bool {
    let length = |line: &str| line.split_ascii_whitespace().nth(2)?.parse::<u64>().ok();
    map.lines().filter_map(length).sum::<u64>() == u64::from(u32::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_map_of_all_ids_leaves_no_user_to_the_overflow_id() {
        assert!(maps_every_user("         0          0 4294967295\n"));
        assert!(maps_every_user("0 1000 1\n1 0 1000\n1001 1001 4294966294\n"));

        assert!(!maps_every_user(""));
        assert!(!maps_every_user("     65534          0          1\n"));
        assert!(!maps_every_user("0 1000 1\n1 100000 65536\n"));
    }
}
