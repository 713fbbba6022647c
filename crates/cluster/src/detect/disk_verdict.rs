//! The coordinator's notice to a primary that the disk of its mirror has failed.
//!
//! It is the body of a request that gets no response.

use outrigger_net::derive_encoding;
use outrigger_wal::InstanceId;
use serde::{Deserialize, Serialize};

/// The mirror whose disk fails or hangs.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct DiskVerdict(pub InstanceId);

derive_encoding!(DiskVerdict);
