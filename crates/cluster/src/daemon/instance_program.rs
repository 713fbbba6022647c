//! The check of a program that a cluster names for its instances.
//!
//! The name arrives over the network. So an agent starts only an executable that was built to be an
//! instance, and never a shell or another tool of its host. It passes no arguments from the
//! network either, because they could make such a program do anything else that it is able to.

use std::io::{self, Read};
use std::path::Path;

use outrigger_node::Error;

/// Bytes in every executable that calls `ClusterInstance::run_if_started_by_agent`.
pub(crate) const MARK: &[u8] = b"\0outrigger instance program, contract 1\0";

/// Accepts the absolute path of a file that contains [`MARK`], without arguments.
pub(crate) fn check(program: &Path, arguments: &[String]) -> Result<(), Error> {
    if !arguments.is_empty() {
        return Err(Error::path(
            program,
            "was named with arguments, which a cluster cannot choose",
            "give them in `program` of the agent's own file",
        ));
    }

    let unreadable = |cause| Error::file("cannot be started", program, cause);
    if program.is_absolute() && has_mark(program).map_err(unreadable)? {
        return Ok(());
    }

    Err(Error::path(
        program,
        "is not a program that was built with `ClusterInstance`",
        "install that program there; name a script as `program` in the agent's own file",
    ))
}

fn has_mark(program: &Path) -> io::Result<bool> {
    if !std::fs::metadata(program)?.is_file() {
        return Ok(false);
    }

    let file = std::fs::File::open(program)?;
    let mut window = Vec::new();
    while (&file).take(1 << 20).read_to_end(&mut window)? > 0 {
        if memchr::memmem::find(&window, MARK).is_some() {
            return Ok(true);
        }
        window.drain(..window.len().saturating_sub(MARK.len()));
    }
    Ok(false)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_cluster_cannot_name_a_shell_as_its_program() {
        for refused in ["/bin/sh", "sh", "/dev/zero", "/missing"] {
            assert!(check(Path::new(refused), &[]).is_err(), "{refused}");
        }
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(&file, [&vec![1; (1 << 20) - 5], MARK].concat()).unwrap();
        check(file.path(), &[]).unwrap();
    }

    #[test]
    fn a_cluster_cannot_choose_the_arguments_of_its_program() {
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(&file, MARK).unwrap();
        assert!(check(file.path(), &["cert".to_owned()]).is_err());
    }
}
