//! The users example as real processes, which its own `group` subcommands administer.

use std::process::Command;

use outrigger_testkit::eventually;

use crate::accounts::ask_until_answered;
use crate::support::{Group, example_path};

#[test]
fn a_server_on_sqlite_survives_a_kill_and_administers_its_own_group() {
    let mut group = Group::start(|group, index| {
        let mut command = group.example("users", index);
        command.arg("--archive").arg(format!("file://{}/archive", group.dir.path().display()));
        command
    });
    let primary = group.settled_primary();
    let mirror = (primary + 1) % group.peers.len();

    let ask = |group: &Group, request| ask_until_answered(&group.clients[mirror], request);
    ask(&group, "add ann");
    assert_eq!(ask(&group, "add ann"), "refused: UNIQUE constraint failed: users.name");
    assert_eq!(ask(&group, "remove bob"), "refused: Query returned no rows");

    // Returns the exit code, and all that the command has printed.
    let peer = group.peers[mirror].clone();
    let administer = |arguments: &[&str]| {
        let mut command = Command::new(example_path("users"));
        let output = command.args(["group", "--peers", &peer]).args(arguments).output().unwrap();
        (output.status.code(), String::from_utf8([output.stdout, output.stderr].concat()).unwrap())
    };
    let expect = |arguments: &[&str], code, text: &str| {
        eventually(text, || {
            let (found, output) = administer(arguments);
            if found == Some(code) && output.contains(text) { Ok(()) } else { Err(output) }
        });
    };

    expect(&["state", "--json"], 0, r#""schema_version":2"#);
    expect(&["compare"], 0, "all replicas have the same state at LSN");
    expect(&["mark", "monday"], 0, "the restore point monday can be restored");
    expect(&["skip-command"], 2, "no node that answers is at a command that has failed");

    group.kill(primary);
    assert_eq!(ask(&group, "list"), r#"["ann"]"#);
    expect(&["state"], 1, "remove it with `users group remove-node");
}
