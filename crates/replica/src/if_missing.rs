//! The choice between creating a file or directory and requiring that it exists.

/// What opening a file or directory does if it does not exist.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum IfMissing {
    Create,
    Fail,
}
