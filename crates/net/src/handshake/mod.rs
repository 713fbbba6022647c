//! Handshake of a connection: checks of both greetings, and the divergence point of two logs.
//!
//! All functions are pure. A wrong identity is refused with a reason that both sides can log. A
//! refusal because of versions or sizes means that the two sides have nothing in common. No verdict
//! asks a replica to truncate below its commit LSN. `docs/design/replication.md` has the decision
//! tables, and each row has a test.
//!
//! The replica core checks epochs and membership (S0, S2). `Start` carries the running hash at the
//! divergence point, and the replica compares it.

mod compare;
mod hello;

pub use compare::{Divergence, RebuildReason, Verdict, compare_histories, find_divergence};
pub use hello::{LocalIdentity, Negotiated, check_hello, check_welcome, naming};
