//! The connection handshake: validates `Hello` and `Welcome`, and finds where two logs diverge.
//!
//! All functions are pure. A peer with the wrong identity is refused with a reason that both sides
//! can log. Versions and block sizes are negotiated, and cause a refusal only if no value suits
//! both sides. A replica is never asked to truncate below its commit LSN.
//! `docs/design/replication.md` has the decision tables, and each row has a test.
//!
//! The remaining checks are in the replica core: epochs and membership (safety rules S0 and S2),
//! and the running hash at the divergence point.

mod compare;
mod hello;

pub use compare::{Divergence, RebuildReason, Verdict, compare_histories, find_divergence};
pub use hello::{LocalIdentity, Negotiated, check_hello, check_welcome, naming};
