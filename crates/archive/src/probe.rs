//! Tests the conditional writes of a store, before the first object of an archive is written there.
//!
//! Stores that call themselves compatible with S3 fail in both directions: some ignore a condition,
//! and some refuse one that holds.

use crate::archive::Archive;
use crate::error::{ArchiveError, Result};
use crate::objects::Condition;

const REPLACED: &[u8] = b"replaced";

impl Archive {
    /// Rejects a store whose conditional writes are wrong. The probe's names begin with `prefix`.
    pub(crate) fn check_conditions(&self, prefix: &str) -> Result<()> {
        // Some stores take only one write a second to a name, so each test has its own.
        let names = ["exists", "changed", "unchanged"].map(|test| format!("{prefix}-{test}"));
        let result = self.try_conditions(&names);

        // Only retention needs the right to delete.
        drop(self.objects.delete(names.to_vec()));
        result
    }

    fn try_conditions(&self, names: &[String; 3]) -> Result<()> {
        for name in names {
            self.objects.write(name, name.clone().into(), Condition::Always)?;
        }
        let [exists, changed, unchanged] = names;
        let (_, version) = self.objects.read(unchanged)?.unwrap_or_default();
        self.objects.pause_before_rewrite();

        let replace = |name, condition| self.objects.write(name, REPLACED.into(), condition);
        let has_version = Condition::Unchanged(version.clone());
        if replace(exists, Condition::Absent)? || replace(changed, has_version.clone())? {
            let cause = "the object store ignores If-None-Match or If-Match, so an old primary \
                         could corrupt the archive; upgrade it, or use another one";
            return Err(ArchiveError::Config(cause.to_owned()));
        }

        // A request that was repeated may have changed the version, so the refusal alone is no
        // proof.
        if !replace(unchanged, has_version)?
            && self.objects.read(unchanged)?.is_some_and(|(_, found)| found == version)
        {
            let cause = "the object store refuses a write with a correct If-Match, so no manifest \
                         could be replaced; upgrade it, or use another one";
            return Err(ArchiveError::Config(cause.to_owned()));
        }
        Ok(())
    }
}
