//! What an embedder sees when a node cannot be opened.

use std::error::Error as _;
use std::net::TcpListener;
use std::path::Path;

use outrigger::{Error, Node, NodeConfig, StateMachine};

#[derive(Clone, Default, serde::Serialize, serde::Deserialize)]
struct Empty;

impl StateMachine for Empty {
    type Command = ();
    type Reply = ();

    fn apply(&mut self, (): ()) {}
}

fn open_on_a_used_port(dir: &Path) -> Error {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = listener.local_addr().unwrap().to_string();
    Node::<Empty>::open_blocking(NodeConfig::new(dir, &address, [&address])).unwrap_err()
}

#[test]
fn a_port_in_use_is_reported_once() {
    let dir = tempfile::tempdir().unwrap();
    let error = open_on_a_used_port(&dir.path().join("data"));

    let message = error.to_string();
    assert_eq!(message.matches("listening").count(), 1, "{message}");
    assert_eq!(message.matches("os error").count(), 1, "{message}");
    assert!(error.source().is_none());
}

#[test]
fn an_unusable_directory_is_reported_once() {
    let error = open_on_a_used_port(Path::new("/dev/null/data"));

    assert_eq!(error.to_string().matches("os error").count(), 1, "{error}");
    assert!(error.source().is_none());
}
