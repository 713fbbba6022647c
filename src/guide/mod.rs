// The pages of `docs/embedding/`, as modules that exist only for rustdoc.
//
// Each page ends with link definitions that work in the repository. Markdown uses the first
// definition of a label, so `links.txt` comes before each page and supplies rustdoc's targets.
// `tests/rendered_docs.py` checks the result.
#![doc = include_str!("links.txt")]
#![doc = include_str!("../../docs/embedding/guide.md")]

#[doc = include_str!("links.txt")]
#[doc = include_str!("../../docs/embedding/production.md")]
pub mod production {}

#[doc = include_str!("links.txt")]
#[doc = include_str!("../../docs/embedding/sqlite.md")]
pub mod sqlite {}

#[doc = include_str!("links.txt")]
#[doc = include_str!("../../docs/embedding/serving.md")]
pub mod serving {}

#[doc = include_str!("links.txt")]
#[doc = include_str!("../../docs/embedding/state.md")]
pub mod state {}

#[doc = include_str!("links.txt")]
#[doc = include_str!("../../docs/embedding/upgrades.md")]
pub mod upgrades {}

#[doc = include_str!("links.txt")]
#[doc = include_str!("../../docs/embedding/groups.md")]
pub mod groups {}

#[doc = include_str!("links.txt")]
#[doc = include_str!("../../docs/embedding/tls.md")]
pub mod tls {}

#[doc = include_str!("links.txt")]
#[doc = include_str!("../../docs/embedding/failures.md")]
pub mod failures {}

#[doc = include_str!("links.txt")]
#[doc = include_str!("../../docs/embedding/reference.md")]
pub mod reference {}

#[doc = include_str!("links.txt")]
#[doc = include_str!("../../docs/embedding/engine.md")]
pub mod engine {}

#[doc = include_str!("links.txt")]
#[doc = include_str!("../../docs/embedding/cluster.md")]
pub mod cluster {}

#[doc = include_str!("links.txt")]
#[doc = include_str!("../../docs/embedding/logs.md")]
pub mod logs {}
