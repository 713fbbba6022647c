//! Finds the [`Shortage`] behind an error of any lower layer.

use std::error::Error;
use std::io;

use outrigger_replica::internals::generation::{AdmissionError, LogFilesError};
use outrigger_replica::internals::{ConfigError, RebuildError};
use outrigger_replica::{ControlError, ReplicaError, StoreError, VolumeError};
use outrigger_wal::internals::disk::LockError;
use outrigger_wal::{DiskError, Error as LogError, Shortage};

/// Returns what the operating system lacked, if that caused the error. Our errors state their
/// causes in their messages and have no `source`, so this follows their variants instead.
pub(crate) fn shortage_of(error: &(dyn Error + 'static)) -> Option<Shortage> {
    if let Some(error) = error.downcast_ref::<io::Error>() {
        return Shortage::of(error);
    }
    if let Some(error) = error.downcast_ref::<DiskError>() {
        return error.shortage();
    }
    if let Some(error) = error.downcast_ref::<StoreError>() {
        return error.shortage();
    }
    if let Some(ReplicaError::System { shortage, .. }) = error.downcast_ref() {
        return *shortage;
    }
    shortage_of(cause_of(error)?)
}

fn cause_of<'a>(error: &'a (dyn Error + 'static)) -> Option<&'a (dyn Error + 'static)> {
    if let Some(error) = error.downcast_ref::<ReplicaError>() {
        return match error {
            ReplicaError::Control { cause, .. } => Some(cause),
            ReplicaError::Volume(cause) => Some(cause),
            ReplicaError::Log(cause) => Some(cause),
            ReplicaError::Store(cause) => Some(cause),
            ReplicaError::Disk(cause) => Some(cause),
            _ => None,
        };
    }
    if let Some(error) = error.downcast_ref::<RebuildError>() {
        return match error {
            RebuildError::Io(cause) => Some(cause),
            RebuildError::Store(cause) => Some(cause),
            RebuildError::Log(cause) => Some(cause),
            RebuildError::Control(cause) => Some(cause),
            _ => None,
        };
    }
    if let Some(error) = error.downcast_ref::<LogFilesError>() {
        return match error {
            LogFilesError::Control(cause) => Some(cause),
            LogFilesError::Log(cause) => Some(cause),
            _ => None,
        };
    }

    #[cfg(feature = "archive")]
    if let Some(error) = error.downcast_ref::<outrigger_archive::ArchiveError>() {
        return match error {
            outrigger_archive::ArchiveError::Refused(cause) => Some(cause),
            outrigger_archive::ArchiveError::Store(cause) => Some(cause),
            _ => None,
        };
    }

    if let Some(AdmissionError::Files(cause)) = error.downcast_ref() {
        Some(cause)
    } else if let Some(LockError::Failed { cause, .. }) = error.downcast_ref() {
        Some(cause)
    } else if let Some(LogError::Io(cause)) = error.downcast_ref() {
        Some(cause)
    } else if let Some(ControlError::Io(cause)) = error.downcast_ref() {
        Some(cause)
    } else if let Some(VolumeError::Disk(cause)) = error.downcast_ref() {
        Some(cause)
    } else if let Some(ConfigError::Refused(cause)) = error.downcast_ref() {
        Some(cause)
    } else {
        None
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::error::{Error, ErrorKind};

    #[test]
    fn a_refusal_is_never_taken_for_unusable_files() {
        let shortage = Shortage::Descriptors;
        let fault = DiskError::Refused { file: "file".to_owned(), operation: "open", shortage };
        let control = ControlError::Io(fault.clone());
        let cause = io::Error::from(fault.clone());

        let errors: [Error; 7] = [
            ReplicaError::Log(fault.clone().into()).into(),
            ReplicaError::Control { directory: String::new(), cause: control.clone() }.into(),
            StoreError::from(fault.clone()).into(),
            ConfigError::Refused(fault.clone()).into(),
            LockError::Failed { dir: String::new(), cause }.into(),
            Error::path("dir", "", "").with_inner(RebuildError::Io(fault)),
            Error::path("dir", "", "").with_inner(AdmissionError::Files(control.into())),
        ];
        for error in errors {
            let error = Error::at("dir", error);
            assert_eq!((error.kind(), error.shortage()), (ErrorKind::System, Some(shortage)));
        }
    }
}
