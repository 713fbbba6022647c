//! Gives a second site's follower access to the follow marks in the LSM store.

use std::sync::Weak;

use outrigger_archive::internals::{FollowMark, MarkCodec, StoredMarks};
use outrigger_replica::StoreError;
use outrigger_wal::ClusterId;

use super::LsmStore;
use crate::store::{FOLLOW_MARKS, mark_client};

/// The marks of an instance. They do not keep its store open.
pub(crate) struct LsmMarks(pub(crate) Weak<LsmStore>);

impl StoredMarks for LsmMarks {
    fn codec(&self) -> MarkCodec {
        FOLLOW_MARKS
    }

    fn read(&self, mark: FollowMark, cluster: ClusterId) -> Result<u64, StoreError> {
        let store = self.0.upgrade().ok_or_else(|| StoreError::other("the store is closed"))?;
        Ok(store.mark(mark_client(mark, cluster)).unwrap_or(0))
    }
}
