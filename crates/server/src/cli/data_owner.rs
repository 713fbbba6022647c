//! Drops root's privileges before a command touches the data of a service that runs as another
//! user.
//!
//! The service could not read what root writes there, and its user could redirect root's writes
//! with a symbolic link. So the command executes itself again as that user.

use std::fs::Metadata;
use std::os::unix::fs::MetadataExt;
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::Command;

use outrigger_cluster::internals::{InstanceConfig, is_child_of_agent};

use crate::Error;

/// Reads the file of an instance, as the service's user if root has started this command.
///
/// The owner of the file comes before that of the data, because whoever can write the file chooses
/// the directory.
///
/// # Errors
/// The file is invalid, or that user cannot run this program.
pub(super) fn read_as_owner(file: &Path) -> Result<InstanceConfig, Error> {
    if let Ok(owner) = file.metadata() {
        run_again_as(&owner, file)?;
    }

    let config = InstanceConfig::read(file)?;
    become_owner(&config.data_dir)?;
    Ok(config)
}

/// Runs this command again as the owner of a data directory, if root has started it.
///
/// A directory that does not exist yet belongs to the owner of its nearest existing parent. One
/// that is reached through a user's symbolic link belongs to that user, wherever the link leads.
///
/// # Errors
/// The owner cannot run this program.
pub(super) fn become_owner(dir: &Path) -> Result<(), Error> {
    let Ok(dir) = std::path::absolute(dir) else { return Ok(()) };

    // With a trailing slash, the name of a link would stand for its target.
    let dir = dir.components().as_path();
    match outermost_user_link(dir).or_else(|| nearest_existing(dir)) {
        Some((owner, path)) => run_again_as(&owner, path),
        None => Ok(()),
    }
}

/// Returns the first symbolic link on the way to `dir` that does not belong to root.
fn outermost_user_link(dir: &Path) -> Option<(Metadata, &Path)> {
    dir.ancestors()
        .filter_map(|path| Some((path.symlink_metadata().ok()?, path)))
        .filter(|(entry, _)| entry.is_symlink() && entry.uid() != 0)
        .last()
}

fn nearest_existing(dir: &Path) -> Option<(Metadata, &Path)> {
    dir.ancestors().find_map(|path| Some((path.metadata().ok()?, path)))
}

/// Replaces this process with one of the owner's. So it returns only if that is unnecessary, or
/// has failed.
fn run_again_as(owner: &Metadata, path: &Path) -> Result<(), Error> {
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
        path,
        format!("belongs to user {}, who cannot run this program: {cause}", owner.uid()),
        "run the command as that user, or put the program where that user can read it",
    ))
}
