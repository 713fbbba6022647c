//! What is left of a write that has failed, given that each content commits by itself.

use std::collections::BTreeMap;
use std::fmt;

use outrigger_cluster::ShardId;

use crate::Error;

/// The answer of a content that has certainly not committed a request.
#[derive(Debug)]
pub(crate) enum Refusal {
    Sql(String),
    IdInUse,
}

impl fmt::Display for Refusal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Sql(reason) => reason,
            Self::IdInUse => "this id has committed another statement, or other rows",
        })
    }
}

impl std::error::Error for Refusal {}

/// A statement, or a chunk of a load, has failed on at least one content.
#[derive(Debug)]
pub struct WriteError {
    /// The contents on which it has committed.
    pub committed: Vec<ShardId>,
    pub(crate) what: String,
    pub(crate) failures: Vec<(ShardId, Error)>,
}

impl WriteError {
    /// Returns whether a content has not answered, and so may have committed too.
    #[must_use]
    pub fn is_in_doubt(&self) -> bool {
        self.failures.iter().any(|(_, cause)| !cause.is::<Refusal>())
    }

    /// Returns whether the id belongs to another write, so that no repetition can succeed.
    #[must_use]
    pub fn is_id_in_use(&self) -> bool {
        self.failures
            .iter()
            .any(|(_, cause)| matches!(cause.downcast_ref(), Some(Refusal::IdInUse)))
    }
}

impl fmt::Display for WriteError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut by_cause = BTreeMap::<_, Vec<_>>::new();
        for (content, cause) in &self.failures {
            let outcome = if cause.is::<Refusal>() { "failed" } else { "in doubt" };
            by_cause.entry((outcome, cause.to_string())).or_default().push(*content);
        }

        write!(f, "{}: committed on {}", self.what, name_contents(&self.committed))?;
        for ((outcome, cause), contents) in by_cause {
            write!(f, "; {outcome} on {}: {cause}", name_contents(&contents))?;
        }
        Ok(())
    }
}

impl std::error::Error for WriteError {}

fn name_contents(contents: &[ShardId]) -> String {
    let ids: Vec<_> = contents.iter().map(ShardId::to_string).collect();
    match ids.as_slice() {
        [] => "no content".to_owned(),
        [id] => format!("content {id}"),
        _ => format!("contents {}", ids.join(", ")),
    }
}
