//! The tests that can share a process, so that one executable is built and linked once.
#![allow(clippy::unwrap_used, clippy::expect_used, reason = "a test fails by panicking")]

mod authority;
mod direct;
mod frame_corpus;
mod frames;
mod handshake;

mod histories;
mod hostile;
mod path_failover;
mod peers;
mod revocation;
mod samples;
mod tls;
mod transport;
