//! A node whose process changes its working directory, which needs a process of its own.

use std::{env, fs};

use outrigger_node::{Node, NodeConfig, StateMachine};
use outrigger_testkit::LoopbackNetwork;
use serde::{Deserialize, Serialize};

#[derive(Clone, Default, Serialize, Deserialize)]
struct Counter(u64);

impl StateMachine for Counter {
    type Command = ();
    type Reply = u64;

    fn apply(&mut self, (): ()) -> u64 {
        self.0 += 1;
        self.0
    }
}

#[test]
fn an_open_node_does_not_depend_on_the_working_directory() {
    let home = tempfile::tempdir().unwrap();
    let elsewhere = tempfile::tempdir().unwrap();
    let network = LoopbackNetwork::reserve(1, &[7400]).unwrap();
    let address = format!("{}:7400", network.address(1));
    let config = NodeConfig::new("data", &address, [&address]).with_import("state.cbor");

    // CBOR encodes a small number as itself.
    fs::write(home.path().join("state.cbor"), [7]).unwrap();

    for count in [8, 9] {
        env::set_current_dir(home.path()).unwrap();
        let node = Node::<Counter>::open_blocking(config.clone()).unwrap();
        env::set_current_dir(elsewhere.path()).unwrap();

        if count == 8 {
            node.blocking().init().unwrap();
        }
        assert_eq!(node.blocking().write(()).unwrap(), count);
        node.blocking().take_snapshot().unwrap();
        node.blocking().shutdown().unwrap();
    }

    assert_eq!(fs::read_dir(elsewhere.path()).unwrap().count(), 0);
}
