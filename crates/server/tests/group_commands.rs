//! `outrigger group` bootstraps a group, shows it, switches it over, and replaces one of its nodes.

use outrigger_node::{Node, NodeConfig, StateMachine};
use outrigger_testkit::eventually;
use serde::{Deserialize, Serialize};
use serde_json::Value;

use crate::support::run;

#[derive(Clone, Default, Serialize, Deserialize)]
struct Counter(u64);

impl StateMachine for Counter {
    type Command = u64;
    type Reply = u64;

    fn apply(&mut self, add: u64) -> u64 {
        self.0 += add;
        self.0
    }
}

#[test]
#[ignore = "slow"]
fn an_administrator_replaces_the_primary_of_a_group() {
    let dir = tempfile::tempdir().unwrap();
    let [_, _, high, low] = std::process::id().to_be_bytes();
    let peers = [1, 2, 3, 4].map(|node| format!("127.79.{high}.{low}:741{node}"));
    let open = |index: usize, known: &[String]| {
        let config = NodeConfig::new(dir.path().join(index.to_string()), &peers[index], known);
        let config = config.with_replicas(2).with_min_in_sync(1);
        Node::<Counter>::open_blocking(config.with_takeover(std::time::Duration::from_secs(60)))
            .unwrap()
    };

    // The witness names the other nodes.
    let group = |verb: &[&str]| run(&[&["group", "--peers", &peers[2]], verb].concat());
    let wait_for_roles = |roles: [&str; 3]| {
        eventually(&format!("the roles are {roles:?}"), || {
            let state = group(&["state", "--json"]);
            let json: Value = serde_json::from_str(&state.out).unwrap_or_default();
            state.code == Some(0)
                && (0..3).all(|index| json["nodes"][index]["role"] == roles[index])
        });
    };
    assert!(group(&["state"]).error(2).contains("no node answers"));
    let [first, second, third] = [0, 1, 2].map(|index| open(index, &peers[..3]));
    let empty = group(&["state"]);
    assert_eq!(empty.code, Some(1));
    assert!(empty.out.contains("outrigger group init --peers "), "{}", empty.out);
    group(&["init"]).ok();
    wait_for_roles(["primary", "mirror", "witness"]);
    let again = group(&["init"]);
    assert!(again.out.contains("was already bootstrapped"), "{}", again.out);
    assert_eq!(third.blocking().write(5), Ok(5));

    assert!(group(&["switchover", "--to", &peers[2]]).error(2).contains("no mirror"));
    group(&["switchover"]).ok();
    wait_for_roles(["mirror", "primary", "witness"]);

    let force = group(&["force-primary", "--lost", &peers[1], "--accept-data-loss"]);
    assert!(force.error(2).contains("is named as lost, but it answers"));
    first.blocking().shutdown().unwrap();
    let state = group(&["state"]);
    assert_eq!(state.code, Some(1));
    assert!(state.out.contains(&format!("group remove-node {}", peers[0])), "{}", state.out);

    // A node of another group takes its address.
    let config = NodeConfig::new(dir.path().join("other"), &peers[0], &peers[..1]);
    let stranger = Node::<Counter>::open_blocking(config).unwrap();
    stranger.blocking().init().unwrap();
    let state = group(&["state"]);
    let other = stranger.status().borrow().group.unwrap();
    let finding = format!("{} belongs to another group, {other}", peers[0]);
    assert!(state.code == Some(1) && state.out.contains(&finding), "{}", state.out);
    assert!(group(&["switchover", "--to", &peers[0]]).error(2).contains("no node of this group"));
    assert!(group(&["add-node", &peers[0]]).error(2).contains("another group"));
    group(&["remove-node", &peers[0]]).ok();

    let fourth = open(3, &peers[2..]);
    group(&["add-node", &peers[3]]).ok();
    wait_for_roles(["primary", "witness", "mirror"]);
    group(&["remove-node", &peers[1]]).ok();
    eventually("the removed node is shown as no member", || {
        let state = run(&["group", "--peers", &peers[1..].join(","), "state", "--json"]);
        let json: Value = serde_json::from_str(&state.out).unwrap_or_default();
        json["nodes"][0]["role"] == "no member"
    });
    second.blocking().shutdown().unwrap();
    assert_eq!(fourth.blocking().write(1), Ok(6));

    // The last replica cannot start an epoch without its witness.
    third.blocking().shutdown().unwrap();
    fourth.blocking().shutdown().unwrap();
    let fourth = open(3, &peers[2..]);
    let force =
        ["group", "--peers", &peers[3], "force-primary", "--lost", &peers[2], "--accept-data-loss"];
    let unconfirmed = run(&force[..6]);
    assert!(unconfirmed.code == Some(2));
    assert!(unconfirmed.out.contains("1 of 2 nodes answer"));
    let state = run(&["group", "--peers", &peers[3], "state", "--json"]);
    let json: Value = serde_json::from_str(&state.out).unwrap();
    assert_eq!(json["nodes"][0]["ready"], Value::Null, "a node that is down is unknown");
    assert_eq!(json["nodes"][1]["ready"], false);
    assert_eq!(json["nodes"][1]["in_sync"], Value::Null, "only a primary knows");
    let forced = run(&force);
    assert!(forced.out.contains("no write is lost"), "{}", forced.out);
    assert_eq!(fourth.blocking().write(1), Ok(7));
}
