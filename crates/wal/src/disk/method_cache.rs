//! Cache of the selected write method, in the log's directory, so that a restart needs no
//! benchmark.
//!
//! The cache affects speed only. It is ignored if it cannot be read, was written on another device,
//! or names a method that the constraints exclude. Then [`super::choose_method()`] runs the
//! benchmark again.

use std::fs::OpenOptions;
use std::io::{self, Write};
use std::os::unix::fs::{MetadataExt, OpenOptionsExt};
use std::path::Path;

use super::method::WriteMethod;
use super::method_benchmark::{CANDIDATES, MethodConstraints, choose_method};
use super::plain::no_follow;

/// Name of the cache file. [`super::DiskOp::List`] does not report it as a foreign file.
pub const METHOD_FILE_NAME: &str = "method";

/// Like [`choose_method()`], but reads the result from the directory's cache if there is one.
#[must_use]
pub fn select_method_cached(dir: &Path, constraints: MethodConstraints) -> WriteMethod {
    if let Some(method) = constraints.exact_method() {
        return method;
    }

    let in_flight = |method: WriteMethod| WriteMethod {
        in_flight: constraints.in_flight.unwrap_or(method.in_flight).clamp(1, 16),
        ..method
    };
    if let Some(method) = read(dir).filter(|method| constraints.allows(method)) {
        return in_flight(method);
    }

    let method = choose_method(dir, MethodConstraints { in_flight: None, ..constraints });
    if let Err(error) = store(dir, method) {
        tracing::debug!(
            dir = %dir.display(), %error,
            "cannot store the write method; the next start measures it again"
        );
    }
    in_flight(method)
}

fn read(dir: &Path) -> Option<WriteMethod> {
    let text = std::fs::read_to_string(dir.join(METHOD_FILE_NAME)).ok()?;
    CANDIDATES.into_iter().find(|method| file_text(dir, *method).is_ok_and(|own| own == text))
}

/// Not synced: at worst, the benchmark runs again after a crash.
fn store(dir: &Path, method: WriteMethod) -> io::Result<()> {
    let mut file = OpenOptions::new()
        .write(true)
        .create(true)
        .truncate(true)
        .mode(0o600)
        .custom_flags(no_follow())
        .open(dir.join(METHOD_FILE_NAME))?;
    file.write_all(file_text(dir, method)?.as_bytes())
}

/// Includes the device, because a directory can be moved to another one.
fn file_text(dir: &Path, method: WriteMethod) -> io::Result<String> {
    Ok(format!("{method}; device {}\n", dir.metadata()?.dev()))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::disk::method::Backend;

    #[test]
    fn a_cached_method_is_used_unless_it_is_invalid() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join(METHOD_FILE_NAME);
        let chosen = select_method_cached(dir.path(), MethodConstraints::default());
        assert!(std::fs::read_to_string(&path).unwrap().starts_with(&chosen.to_string()));

        // A valid cache is used without a benchmark.
        for method in CANDIDATES {
            store(dir.path(), method).unwrap();
            assert_eq!(select_method_cached(dir.path(), MethodConstraints::default()), method);
        }

        // A cache is ignored if the constraints exclude its method, if it is from another device,
        // or if it is garbage.
        store(dir.path(), WriteMethod::RING).unwrap();
        let plain =
            MethodConstraints { backend: Some(Backend::Plain), ..MethodConstraints::default() };
        assert_eq!(select_method_cached(dir.path(), plain).backend, Backend::Plain);
        for text in ["", "io_uring, O_DIRECT, RWF_DSYNC, 2 in flight; device x\n", "\u{0}"] {
            std::fs::write(&path, text).unwrap();
            assert_eq!(
                select_method_cached(dir.path(), MethodConstraints::default()),
                chosen,
                "{text:?}"
            );
        }
        let eight = MethodConstraints { in_flight: Some(8), ..MethodConstraints::default() };
        assert_eq!(select_method_cached(dir.path(), eight).in_flight, 8);
        assert_eq!(
            select_method_cached(dir.path(), MethodConstraints::default()),
            chosen,
            "a constraint applies to one \
            call only"
        );
    }
}
