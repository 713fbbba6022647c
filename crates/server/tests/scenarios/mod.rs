//! What a cluster does whatever runs in it, with real processes.
//!
//! A scenario is a function of a [`Workload`](crate::support::hosts::Workload), and `scenarios!`
//! makes two tests of it: one of the key-value store, and one of an embedder's engine. The scenarios
//! without `#[ignore]` cover each behaviour of WarehousePG's high availability. Their key-value half
//! is what `cargo test` runs, and everything else belongs to the slow tests.

/// Defines the tests `NAME::key_value` and `NAME::engine` for each function.
macro_rules! scenarios {
    ($($(#[ignore = $reason:literal])? $name:ident,)*) => {$(
        mod $name {
            use crate::support::hosts::Workload;

            #[test]
            $(#[ignore = $reason])?
            fn key_value() {
                super::$name(Workload::KeyValue);
            }

            scenarios!(@engine $name $($reason)?);
        }
    )*};
    (@engine $name:ident) => {
        scenarios!(@engine $name "slow");
    };
    (@engine $name:ident $reason:literal) => {
        #[test]
        #[ignore = $reason]
        fn engine() {
            super::$name(Workload::Engine);
        }
    };
}

// Tests start in the order of their names, and the longest scenario should start first.
mod dual_networks;
mod expansion;
mod failover;
mod recovery;
mod restart;

use crate::support::hosts::{Hosts, TOLERANT, Workload};

/// Starts a cluster with rows, in which a busy machine causes no failover.
fn start_cluster(workload: Workload, hosts: u8, keys: &str) -> Hosts {
    let mut cluster = Hosts::running(workload, hosts, hosts, &format!("{TOLERANT}\n{keys}"));
    cluster.write(200);
    cluster
}
