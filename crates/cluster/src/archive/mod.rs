//! The archive of a cluster, its restore, and a second site.
//!
//! The catalog holds the settings. The coordinator passes them to every instance, and gets its
//! status in return, so they change without a restart. An instance keeps them in a file, and
//! keeps archiving while no coordinator runs. The file has a checksum, because one changed digit
//! could shorten the retention.

mod coordinator;
pub(crate) mod instance;
mod last_upload;
mod layout_recorder;
mod relay;
pub(crate) mod restore;
mod second_site;
mod settings;
mod survey;
mod verification;

pub(crate) use self::coordinator::ClusterArchive;
pub(crate) use self::instance::{InstanceArchive, Order};
pub use self::last_upload::unarchived;
pub use self::relay::Relay;
pub use self::settings::{ArchiveReport, ArchiveSettings, FollowSettings, ShardReport};
pub(crate) use self::survey::layout;
