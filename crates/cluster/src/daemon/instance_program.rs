//! The check of a program that a cluster names for its instances.
//!
//! The name arrives over the network. So an agent starts only an executable that was built to be an
//! instance, and never a shell or another tool of its host. It passes no arguments from the
//! network either, because they could make such a program do anything else that it is able to.
//!
//! Anybody can put the mark of such a program into a file. So the file must also be one that only
//! root or the agent's user can have written, or have put in its place.

use std::fs;
use std::io::{self, Read};
use std::os::unix::fs::MetadataExt;
use std::path::{Component, Path, PathBuf};

use outrigger_net::internals::is_ambiguous_user;
use outrigger_node::Error;
use rustix::fs::{FileType, Mode, lgetxattr};
use rustix::io::Errno;
use rustix::process::{getegid, geteuid};

/// As many symbolic links as Linux follows in one path.
const MAX_LINKS: u32 = 40;

/// Bytes in every executable that calls `ClusterInstance::run_if_started_by_agent`.
pub(crate) const MARK: &[u8] = b"\0outrigger instance program, contract 1\0";

/// Accepts the absolute path of a file that contains [`MARK`] and that no other user controls.
/// Returns the path to execute, which has no symbolic links.
pub(crate) fn check(program: &Path) -> Result<PathBuf, Error> {
    if !program.is_absolute() {
        return Err(not_an_instance(program));
    }

    let resolved = match resolve(program).map_err(|cause| unreadable(program, cause))? {
        Resolution::Protected(resolved) => resolved,
        Resolution::Exposed(exposure) => {
            return Err(Error::path(
                program,
                format!("could be replaced by another user: {exposure}"),
                "install it where only root or the agent's user can write, or name it as \
                 `program` in the agent's own file",
            ));
        }
    };

    if !has_mark(&resolved).map_err(|cause| unreadable(program, cause))? {
        return Err(not_an_instance(program));
    }
    Ok(resolved)
}

fn unreadable(program: &Path, cause: io::Error) -> Error {
    Error::file("cannot be started", program, cause)
}

fn not_an_instance(program: &Path) -> Error {
    Error::path(
        program,
        "is not a program that was built with `ClusterInstance`",
        "install that program there; name a script as `program` in the agent's own file",
    )
}

/// Whether users other than root and the agent's can change what a path leads to.
pub(crate) enum Resolution {
    /// They cannot. This is the path without symbolic links.
    Protected(PathBuf),
    /// They can, in this way.
    Exposed(String),
}

/// Follows an absolute path as the kernel does, and checks every directory, link and file on the
/// way. Checking only the result would let the owner of a link choose among the host's programs.
pub(crate) fn resolve(path: &Path) -> io::Result<Resolution> {
    let agent = Owner::of_process();
    let mut resolved = PathBuf::new();
    let mut remaining = path.to_owned();
    let mut links = 0;

    loop {
        let mut components = remaining.components();
        let Some(component) = components.next() else { return Ok(Resolution::Protected(resolved)) };
        let mut rest = components.as_path().to_owned();
        match component {
            Component::CurDir => {}
            Component::ParentDir => drop(resolved.pop()),
            _ => resolved.push(component),
        }

        let entry = Entry::read(&resolved)?;
        if let Some(exposure) = entry.exposure(agent) {
            return Ok(Resolution::Exposed(format!("{} {exposure}", resolved.display())));
        }
        if is_ambiguous_user(entry.owner.user)? {
            return Ok(Resolution::Exposed(format!(
                "{} belongs to user {}, which stands for every unmapped user in this user namespace",
                resolved.display(),
                entry.owner.user
            )));
        }

        if entry.file_type == FileType::Symlink {
            links += 1;
            if links > MAX_LINKS {
                return Err(Errno::LOOP.into());
            }
            rest = fs::read_link(&resolved)?.join(rest);
            resolved.pop();
        }
        remaining = rest;
    }
}

/// As [`resolve`], for a directory to which others must not add entries either.
pub(crate) fn resolve_directory(path: &Path) -> io::Result<Resolution> {
    let resolution = resolve(path)?;
    let Resolution::Protected(dir) = &resolution else { return Ok(resolution) };

    let mut entry = Entry::read(dir)?;
    entry.mode.remove(Mode::SVTX);
    Ok(match entry.exposure(Owner::of_process()) {
        Some(exposure) => Resolution::Exposed(format!("{} {exposure}", dir.display())),
        None => resolution,
    })
}

#[derive(Clone, Copy)]
struct Owner {
    user: u32,
    group: u32,
}

impl Owner {
    fn of_process() -> Self {
        Self { user: geteuid().as_raw(), group: getegid().as_raw() }
    }
}

/// What decides who can change a file, a directory or a link.
struct Entry {
    owner: Owner,
    file_type: FileType,
    mode: Mode,
    /// With an access control list, the group's bits also stand for the users in that list.
    has_acl: bool,
}

impl Entry {
    fn read(path: &Path) -> io::Result<Self> {
        let metadata = path.symlink_metadata()?;
        Ok(Self {
            owner: Owner { user: metadata.uid(), group: metadata.gid() },
            file_type: FileType::from_raw_mode(metadata.mode()),
            mode: Mode::from_raw_mode(metadata.mode()),
            has_acl: lgetxattr(path, "system.posix_acl_access", &mut [0_u8; 0]).is_ok(),
        })
    }

    /// Returns how somebody other than root and the agent can change this entry, if anybody can.
    fn exposure(&self, agent: Owner) -> Option<String> {
        let Owner { user, group } = self.owner;
        if user != 0 && user != agent.user {
            return Some(format!("belongs to user {user}"));
        }

        // The mode of a link means nothing. In a sticky directory, others can add entries but
        // replace none, and the owner of the next entry is checked in its turn.
        let is_sticky = self.file_type == FileType::Directory && self.mode.contains(Mode::SVTX);
        if self.file_type == FileType::Symlink || is_sticky {
            return None;
        }

        let is_group_writable = self.mode.contains(Mode::WGRP);
        if self.mode.contains(Mode::WOTH) {
            Some("is writable by everybody".to_owned())
        } else if is_group_writable && group != agent.group {
            Some(format!("is writable by group {group}"))
        } else if is_group_writable && self.has_acl {
            Some("is writable through its access control list".to_owned())
        } else {
            None
        }
    }
}

/// Searches a file for [`MARK`], one mebibyte at a time.
fn has_mark(program: &Path) -> io::Result<bool> {
    if !fs::metadata(program)?.is_file() {
        return Ok(false);
    }

    let file = fs::File::open(program)?;
    let mut window = Vec::new();
    while (&file).take(1 << 20).read_to_end(&mut window)? > 0 {
        if memchr::memmem::find(&window, MARK).is_some() {
            return Ok(true);
        }

        // The mark may begin at the end of this chunk.
        window.drain(..window.len().saturating_sub(MARK.len()));
    }
    Ok(false)
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::{PermissionsExt, symlink};

    use super::*;

    #[test]
    fn a_cluster_cannot_name_a_shell_as_its_program() {
        for refused in ["/bin/sh", "sh", "/dev/zero", "/missing"] {
            assert!(check(Path::new(refused)).is_err(), "{refused}");
        }
        let file = tempfile::NamedTempFile::new().unwrap();
        fs::write(&file, [&vec![1; (1 << 20) - 5], MARK].concat()).unwrap();
        check(file.path()).unwrap();
    }

    #[test]
    fn a_cluster_cannot_choose_the_arguments_of_its_program() {
        let file = tempfile::NamedTempFile::new().unwrap();
        fs::write(&file, MARK).unwrap();
        let with_argument = format!("{} cert", file.path().display());
        assert!(check(Path::new(&with_argument)).is_err());
    }

    #[test]
    fn only_root_the_agents_user_and_its_group_may_write() {
        use FileType::{Directory, RegularFile, Symlink};

        let agent = Owner { user: 7, group: 70 };
        for (file_type, user, group, mode, has_acl, is_accepted) in [
            (RegularFile, 0, 0, 0o755, false, true),
            (RegularFile, 7, 70, 0o775, false, true),
            (RegularFile, 7, 70, 0o755, true, true),
            (RegularFile, 7, 70, 0o775, true, false),
            (RegularFile, 7, 80, 0o775, false, false),
            (RegularFile, 8, 70, 0o555, false, false),
            (RegularFile, 0, 0, 0o1777, false, false),
            (Directory, 0, 0, 0o1777, false, true),
            (Directory, 8, 0, 0o1777, false, false),
            (Directory, 0, 0, 0o757, false, false),
            (Symlink, 7, 80, 0o777, false, true),
            (Symlink, 8, 70, 0o777, false, false),
        ] {
            let owner = Owner { user, group };
            let entry = Entry { owner, file_type, mode: Mode::from_raw_mode(mode), has_acl };
            let case = format!("{file_type:?} {user}:{group} {mode:o} {has_acl}");
            assert_eq!(entry.exposure(agent).is_none(), is_accepted, "{case}");
        }
    }

    #[test]
    fn links_hide_no_directory_that_others_can_write() {
        let dir = tempfile::tempdir().unwrap();
        let path = |name: &str| dir.path().canonicalize().unwrap().join(name);
        let set_mode = |name, mode| {
            fs::set_permissions(path(name), fs::Permissions::from_mode(mode)).unwrap();
        };
        fs::create_dir_all(path("shared/inner")).unwrap();
        for name in ["program", "shared/inner/program"] {
            fs::write(path(name), MARK).unwrap();
        }
        symlink("shared/inner", path("into")).unwrap();
        symlink("../program", path("shared/out")).unwrap();
        symlink(path("shared/out"), path("through")).unwrap();
        symlink("loop", path("loop")).unwrap();
        assert!(check(&path("loop")).is_err());

        for (name, target) in [
            ("shared/inner/program", "shared/inner/program"),
            ("into/program", "shared/inner/program"),
            ("into/../../program", "program"),
            ("shared/out", "program"),
            ("through", "program"),
        ] {
            set_mode("shared", 0o777);
            let error = check(&path(name)).unwrap_err().to_string();
            assert!(error.contains("shared is writable by everybody"), "{error}");

            set_mode("shared", 0o1777);
            assert_eq!(check(&path(name)).unwrap(), path(target));
        }
    }
}
