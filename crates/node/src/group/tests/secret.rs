//! Tests of a group that has a shared secret.

use std::fs::{Permissions, set_permissions};
use std::os::unix::fs::PermissionsExt;
use std::time::Duration;

use outrigger_net::internals::rpc::RpcConnection;
use outrigger_replica::ReadLevel;
use outrigger_wal::internals::disk::write_private;

use super::state::{config, open_all};
use super::{Counters, Group, add, wait_for_ready, wait_for_role, wait_for_status};
use crate::group::admin::group_state::GroupState;
use crate::group::rpc::protocol::NodeRequest;
use crate::group::{Node, NodeConfig, NodeRole};
use crate::identity::{Certificates, ProcessKind, Secret, TlsConfig};
use crate::node_core::anybody_at;
use crate::{Error, ErrorKind};

pub(super) async fn read_as_operator(
    group: &Group,
    tls: impl Into<TlsConfig>,
) -> Result<GroupState, Error> {
    let certificates = Certificates::from_config(Some(&tls.into()), ProcessKind::Command)?;
    GroupState::read(&group.peers, certificates.tls()).await
}

/// Waits until the node's status gives `cause` as the reason why it cannot work with `peer`.
pub(super) async fn wait_for_refusal(node: &Node<Counters>, peer: &str, cause: &str) {
    wait_for_status(node, |status| {
        let error = status.handshake_errors.get(peer);
        error.is_some_and(|error| error.to_string().contains(cause))
            && status.waiting.as_ref().is_some_and(|waiting| waiting.reason.contains(cause))
    })
    .await;
}

fn both(used: &Secret, accepted: &Secret) -> Secret {
    format!("{} {}", used.expose(), accepted.expose()).parse().unwrap()
}

fn parse_config(group: &Group, settings: &str) -> NodeConfig {
    let dir = group.dir.path().join("0");
    let address = &group.peers[0];
    let text =
        format!("data_dir = {dir:?}\naddress = '{address}'\npeers = ['{address}']\n{settings}");
    toml::from_str(&text).unwrap()
}

#[tokio::test]
async fn a_secret_secures_a_group_and_its_administration_but_not_the_embedders_clients() {
    let group = Group::new(3);
    let secret = Secret::generate().unwrap();
    let nodes = open_all::<Counters>(|at| (config(&group, at).with_tls(secret.clone()), ())).await;
    assert_eq!(nodes[2].write(add("a")).await, Ok(1));

    let state = read_as_operator(&group, secret.clone()).await.unwrap();
    state.switch_over(&group.peers[1], Duration::from_secs(60)).await.unwrap();
    wait_for_role(&nodes[1], NodeRole::Primary).await;

    let wrong = read_as_operator(&group, Secret::generate().unwrap()).await.unwrap_err();
    assert!(wrong.to_string().contains("does not use a secret that this side accepts"), "{wrong}");
    assert!(GroupState::read(&group.peers, None).await.is_err());

    let accepted = nodes[0].accept_tls(tokio::io::empty(), "own").await;
    assert_eq!(accepted.err().unwrap().kind(), ErrorKind::Config);

    let shown = format!("{:?} {nodes:?} {state:?}", nodes[0].shared.local.config);
    assert!(!shown.contains(secret.expose()));
}

#[tokio::test]
async fn a_node_with_a_wrong_secret_or_none_is_refused_and_says_why() {
    let group = Group::new(2);
    let secret = Secret::generate().unwrap();
    let wrong = Secret::generate().unwrap();
    let _first = Node::<Counters>::open(config(&group, 0).with_tls(secret.clone())).await.unwrap();

    let cases = [
        (Some(wrong.clone()), "it does not use a secret that this side accepts"),
        // This node accepts its peer, so only the peer's alert can tell it what is wrong.
        (Some(both(&wrong, &secret)), "it does not accept the secret that this side uses"),
        (None, "the peer accepts no connection without a certificate"),
    ];
    for (secret, cause) in cases {
        let mut config = config(&group, 1).with_write_timeout(Duration::from_millis(50));
        config.tls = secret.map(TlsConfig::from);
        let node = Node::<Counters>::open(config).await.unwrap();
        wait_for_refusal(&node, &group.peers[0], cause).await;

        let init = node.init().await.unwrap_err().to_string();
        assert!(init.contains(cause), "{init}");
        let write = node.write(add("a")).await.unwrap_err().to_string();
        assert!(write.contains(cause), "{write}");
        node.shutdown().await.unwrap();
    }
}

#[tokio::test]
async fn a_node_with_a_secret_reports_a_peer_that_was_started_without_one() {
    let group = Group::new(2);
    let _plaintext = group.open(0).await;

    let config = config(&group, 1).with_tls(Secret::generate().unwrap());
    let node = Node::<Counters>::open(config).await.unwrap();
    wait_for_refusal(&node, &group.peers[0], "it does not use TLS").await;
}

#[tokio::test]
async fn no_connection_with_the_old_secret_outlives_the_last_restart_of_a_rotation() {
    let group = Group::new(1);
    let old = Secret::generate().unwrap();
    let new = Secret::generate().unwrap();
    let open = async |secret: Secret| {
        let node = Node::<Counters>::open(config(&group, 0).with_tls(secret)).await.unwrap();
        wait_for_ready(&node).await;
        node
    };

    let node = open(both(&new, &old)).await;
    let leaked = both(&old, &new).into();
    let thief = Certificates::from_config(Some(&leaked), ProcessKind::Command).unwrap();
    let target = anybody_at(&group.peers[0]);
    let connection = RpcConnection::connect(&target, thief.tls()).await.unwrap();
    connection.call(&NodeRequest::Report).await.unwrap();

    // The embedder's process goes on, and keeps a handle of the node.
    let _handle = node.clone();
    node.shutdown().await.unwrap();
    let _node = open(new).await;

    assert!(connection.call(&NodeRequest::Report).await.is_err());
    let refusal = read_as_operator(&group, leaked).await.unwrap_err().to_string();
    assert!(refusal.contains("does not accept the secret that this side uses"), "{refusal}");
}

#[tokio::test]
#[ignore = "slow"]
async fn a_secret_is_rotated_while_the_group_serves_and_the_old_one_is_then_refused() {
    let group = Group::new(3);
    let old = Secret::generate().unwrap();
    let new = Secret::generate().unwrap();
    let open = async |at: usize, secret: &Secret| {
        Node::<Counters>::open(config(&group, at).with_tls(secret.clone())).await.unwrap()
    };
    let mut nodes = open_all::<Counters>(|at| (config(&group, at).with_tls(old.clone()), ())).await;

    let mut total = 0;
    let mut write_through_each = async |nodes: &[Node<Counters>]| {
        for node in nodes {
            total += 1;
            assert_eq!(node.write_once(0, total, add("a")).await, Ok(total));
        }
    };

    for secret in [both(&old, &new), both(&new, &old), new.clone()] {
        for at in 0..3 {
            nodes.remove(at).shutdown().await.unwrap();
            write_through_each(&nodes).await;

            nodes.insert(at, open(at, &secret).await);
            for node in &nodes {
                wait_for_ready(node).await;
                assert!(node.status().borrow().handshake_errors.is_empty(), "{node:?}");
            }
            write_through_each(&nodes).await;
        }
    }

    assert_eq!(read_as_operator(&group, new.clone()).await.unwrap().reports().count(), 3);
    for stale in [old.clone(), both(&old, &new)] {
        let refusal = read_as_operator(&group, stale.clone()).await.unwrap_err();
        assert!(refusal.to_string().contains("secret that this side"), "{refusal}");

        nodes.pop().unwrap().shutdown().await.unwrap();
        nodes.push(open(2, &stale).await);
        wait_for_refusal(&nodes[2], &group.peers[0], "secret that this side").await;

        nodes.pop().unwrap().shutdown().await.unwrap();
        nodes.push(open(2, &new).await);
    }
    assert_eq!(nodes[2].read(ReadLevel::Linearizable, |state| state.0["a"]).await, Ok(total));
}

#[tokio::test]
async fn a_configuration_names_the_file_of_its_secret() {
    let group = Group::new(1);
    let secret = Secret::generate().unwrap();
    let path = group.dir.path().join("shared");
    write_private(&path, format!("{}\n", secret.expose())).unwrap();

    let config = parse_config(&group, &format!("tls = {{ secret_file = {path:?} }}"));
    let _node = Node::<Counters>::open(config).await.unwrap();
    read_as_operator(&group, secret).await.unwrap();
}

#[tokio::test]
async fn a_node_does_not_open_with_a_secret_that_every_user_can_read() {
    let group = Group::new(1);
    // Every user can reach this directory, unlike some values of `TMPDIR`.
    let file = tempfile::NamedTempFile::new_in("/tmp").unwrap();
    let path = file.path();
    write_private(path, Secret::generate().unwrap().expose()).unwrap();
    set_permissions(path, Permissions::from_mode(0o644)).unwrap();

    let config = parse_config(&group, &format!("tls = {{ secret_file = {path:?} }}"));
    let error = Node::<Counters>::open(config).await.map(drop).unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Config);
    assert!(error.to_string().contains("every user of this machine has access"), "{error}");
}

#[tokio::test]
async fn conflicting_or_incomplete_settings_are_refused_and_quote_no_secret() {
    let group = Group::new(1);
    let secret = Secret::generate().unwrap();
    let text = secret.expose();
    let files = "authority = 'a', certificate = 'c', key = 'k'";

    let cases = [
        (format!("tls = {{ secret = '{text}' }}"), "use `secret_file` or `secret_env`"),
        (format!("tls = {{ secrte = '{text}' }}"), "`secrte` is unknown"),
        (format!("tls = {{ secret_file = '{text}' }}"), "looks like a secret"),
        (format!("tls = {{ secret_env = '{text}' }}"), "is not set"),
        (format!("tls = '{text}'"), "looks like a secret"),
        ("tls = { secret_file = 's', secret_env = 'S' }".to_owned(), "several ways"),
        ("tls = { secret_file = 's', members = ['a'] }".to_owned(), "several ways"),
        ("tls = { secret_file = 's' }\nplaintext = true".to_owned(), "not both"),
        ("tls = {}".to_owned(), "it needs a secret, or"),
        (format!("tls = {{ {files} }}"), "which certificates are members"),
        (format!("tls = {{ {files}, members = [] }}"), "members is empty"),
        (format!("tls = {{ {files}, members = 'any-leaf', clients = ['a'] }}"), "every client"),
        (
            format!(
                "tls = {{ {files}, members = ['m'], operators = 'any-leaf', clients = ['a'] }}"
            ),
            "any leaf is an operator",
        ),
        (
            format!(
                "[tls]\nauthority = 'a'\ncertificate = 'c'\nmembers = ['m']\n\
                 key = '-----BEGIN PRIVATE KEY-----{text}'"
            ),
            "PEM text",
        ),
    ];
    for (settings, reason) in cases {
        let config = parse_config(&group, &settings);
        assert!(!format!("{config:?}").contains(text), "{config:?}");

        let error = Node::<Counters>::open(config).await.unwrap_err();
        assert_eq!(error.kind(), ErrorKind::Config, "{error}");
        assert!(error.to_string().contains(reason), "{settings}: {error}");
        assert!(!format!("{error:?}").contains(text), "{error}");
    }
}
