//! The commands that a group has skipped, which a restore must skip too.
//!
//! Such a command stays in the log, and may be archived long before anybody skips it. The list is
//! therefore a document of its own. It only grows, so the replicas can write it in any order.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};

use crate::archive::Archive;
use crate::document::{Checked, Flaw, Migrated};
use crate::error::Result;

const NAME: &str = "skipped";

/// For each command, the end of its record and the hash of its bytes.
#[derive(Clone, PartialEq, Eq, Default, Debug, Serialize, Deserialize)]
pub struct SkippedCommands(pub BTreeSet<(u64, u64)>);

impl Migrated for SkippedCommands {}

impl Checked for SkippedCommands {
    fn check(&self) -> std::result::Result<(), Flaw> {
        Ok(())
    }
}

impl Archive {
    /// Returns the commands that a restore has to skip.
    ///
    /// # Errors
    /// The archive cannot be read.
    pub fn skipped_commands(&self) -> Result<SkippedCommands> {
        Ok(self.read_manifest(NAME)?.unwrap_or_default())
    }

    pub(crate) fn add_skipped_commands(&self, commands: &SkippedCommands) -> Result<()> {
        self.update(NAME, |found: Option<SkippedCommands>| {
            Ok(SkippedCommands(&found.unwrap_or_default().0 | &commands.0))
        })?;
        Ok(())
    }
}
