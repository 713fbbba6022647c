//! Commands of root on the data of a service that runs as another user.
//!
//! What root writes there, the service could not read. So the command goes on as the owner of the
//! data.

use std::os::unix::fs::MetadataExt;
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::Command;

use outrigger_cluster::is_child_of_agent;

use crate::Error;

/// Runs this command again as the owner of a data directory, if root has started it.
///
/// # Errors
/// The owner cannot run this program.
pub(super) fn become_owner(dir: &Path) -> Result<(), Error> {
    let Ok(owner) = std::fs::metadata(dir) else { return Ok(()) };
    if !rustix::process::geteuid().is_root() || owner.uid() == 0 || is_child_of_agent() {
        return Ok(());
    }

    // The owner may have no access to the directory of the program.
    let cause = Command::new("/proc/self/exe")
        .arg0(std::env::args_os().next().unwrap_or_default())
        .args(std::env::args_os().skip(1))
        .gid(owner.gid())
        .uid(owner.uid())
        .exec();

    Err(Error::path(
        dir,
        format!("belongs to user {}, who cannot run this program: {cause}", owner.uid()),
        "run the command as that user, or put the program where that user can read it",
    ))
}
