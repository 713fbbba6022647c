//! Test support: addresses that no other test uses.

use std::fmt::Display;
use std::sync::atomic::{AtomicU8, Ordering};

/// Returns this port on a loopback address that only the calling thread uses. So no other test can
/// take the port of a replica while that is closed.
pub(crate) fn own_address(port: impl Display) -> String {
    static NEXT_HOST: AtomicU8 = AtomicU8::new(1);
    thread_local! {
        static HOST: u8 = NEXT_HOST.fetch_add(1, Ordering::Relaxed);
    }
    HOST.with(|host| format!("127.0.114.{host}:{port}"))
}
