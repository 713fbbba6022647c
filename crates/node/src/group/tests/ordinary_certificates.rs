//! Tests of a group whose certificates come from the embedder's own authority.

use std::fs::{self, Permissions};
use std::os::unix::fs::{PermissionsExt, symlink};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use outrigger_net::internals::PeerIdentity;
use outrigger_testkit::{TIMEOUT, eventually_async};
use outrigger_wal::InstanceId;
use rcgen::ExtendedKeyUsagePurpose::{ClientAuth, ServerAuth};
use rcgen::{
    BasicConstraints, CertificateParams, CertifiedIssuer, DnType, GeneralSubtree, IsCa, KeyPair,
    NameConstraints, SanType,
};
use rustls::pki_types::PrivateKeyDer;
use rustls::{ClientConfig, RootCertStore};
use tempfile::TempDir;
use tokio_rustls::TlsConnector;

use super::join::wait_until_it_waits_for;
use super::secret::{read_as_operator, wait_for_refusal};
use super::state::{config, open_all};
use super::{Counters, Group, add, wait_for_ready, wait_for_role};
use crate::group::{MemberKind, Node, NodeRole};
use crate::identity::dev_ca::Subject;
use crate::identity::{CertificateFiles, Certificates, ProcessKind};
use crate::{Error, ErrorKind, Names, WaitingFor};

const NODE: ProcessKind = ProcessKind::Instance(InstanceId(7));

/// A certificate with its key.
type Issued = CertifiedIssuer<'static, KeyPair>;

/// A root with an intermediate that signs the leaves.
struct Authority {
    dir: TempDir,
    root: Issued,
    intermediate: Issued,
}

impl Authority {
    fn new() -> Self {
        let root = Issued::self_signed(issuer("root"), KeyPair::generate().unwrap()).unwrap();
        let intermediate = sign(issuer("issuing"), &root);
        Self { dir: tempfile::tempdir().unwrap(), root, intermediate }
    }

    /// Connects to `server`, whose name is `db0`, as a program that does not check its own `chain`.
    /// Returns whom the server takes it for.
    async fn present(
        &self,
        chain: &[&Issued],
        protocols: &[&str],
        server: &Certificates,
    ) -> Result<PeerIdentity, outrigger_net::Error> {
        let mut roots = RootCertStore::empty();
        roots.add(self.root.der().clone()).unwrap();
        let key = PrivateKeyDer::Pkcs8(chain[0].key().serialize_der().into());
        let chain = chain.iter().map(|issued| issued.der().clone()).collect();

        #[expect(deprecated, reason = "the tests use the same provider as the code")]
        let provider = rustls::crypto::ring::default_provider();
        let mut client = ClientConfig::builder_with_provider(provider.into())
            .with_safe_default_protocol_versions()
            .unwrap()
            .with_root_certificates(roots)
            .with_client_auth_cert(chain, key)
            .unwrap();
        client.alpn_protocols = protocols.iter().map(|name| name.as_bytes().to_vec()).collect();

        let (dialled, accepted) = tokio::io::duplex(1 << 16);
        let connector = TlsConnector::from(Arc::new(client));
        let connecting = connector.connect("db0".try_into().unwrap(), dialled);
        let outcome = tokio::join!(connecting, server.tls().unwrap().accept(accepted)).1;
        outcome.map(|(_, identity)| identity)
    }

    /// Writes a new directory with the files of cert-manager's volume, which a group may read.
    fn issue(&self, params: &CertificateParams) -> PathBuf {
        let key = KeyPair::generate().unwrap();
        let leaf = params.signed_by(&key, &self.intermediate).unwrap();
        let dir = tempfile::tempdir_in(self.dir.path()).unwrap().keep();

        let chain = leaf.pem() + &self.intermediate.pem();
        for (name, text) in
            [("ca.crt", self.root.pem()), ("tls.crt", chain), ("tls.key", key.serialize_pem())]
        {
            fs::write(dir.join(name), text).unwrap();
            fs::set_permissions(dir.join(name), Permissions::from_mode(0o640)).unwrap();
        }
        dir
    }

    fn files(&self, name: &str, members: &[&str]) -> CertificateFiles {
        files(&self.issue(&leaf(name)), Names::listed(members.iter().copied()))
    }

    /// Returns an identity that accepts every other of this authority.
    fn trusting(&self, params: &CertificateParams, kind: ProcessKind) -> Certificates {
        load(files(&self.issue(params), Names::AnyLeaf), kind).unwrap()
    }
}

fn sign(params: CertificateParams, issuer: &Issued) -> Issued {
    Issued::signed_by(params, KeyPair::generate().unwrap(), issuer).unwrap()
}

fn issuer(name: &str) -> CertificateParams {
    let mut params = CertificateParams::default();
    params.distinguished_name.push(DnType::CommonName, name);
    params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    params
}

/// Returns a leaf for a DNS name, an IP address or a URI.
fn leaf(name: &str) -> CertificateParams {
    let mut params = CertificateParams::new([name.to_owned()]).unwrap();
    if name.contains("://") {
        params.subject_alt_names = vec![SanType::URI(name.try_into().unwrap())];
    }
    params.extended_key_usages = vec![ServerAuth, ClientAuth];
    params
}

fn changed(name: &str, change: impl FnOnce(&mut CertificateParams)) -> CertificateParams {
    let mut params = leaf(name);
    change(&mut params);
    params
}

fn named(name: SanType) -> CertificateParams {
    changed("web", |leaf| leaf.subject_alt_names = vec![name])
}

fn files(dir: &Path, members: Names) -> CertificateFiles {
    CertificateFiles::new(dir.join("ca.crt"), dir.join("tls.crt"), dir.join("tls.key"), members)
}

fn load(files: CertificateFiles, kind: ProcessKind) -> Result<Certificates, Error> {
    Certificates::from_config(Some(&files.into()), kind)
}

/// Returns the name by which `server` accepts `client` as a member.
async fn member_name(client: &Certificates, server: &Certificates) -> Option<String> {
    let (dialled, accepted) = tokio::io::duplex(1 << 16);
    let connecting = client.tls().unwrap().connect(dialled);
    match tokio::join!(connecting, server.tls().unwrap().accept(accepted)).1 {
        Ok((_, PeerIdentity::Member { name, .. })) => Some(name),
        _ => None,
    }
}

#[tokio::test]
async fn listed_names_decide_who_is_a_member_an_operator_or_a_client() {
    let group = Group::new(3);
    let authority = Authority::new();
    let members = ["db0", "db1", "db2"];
    let nodes = open_all::<Counters>(|at| {
        let files = authority
            .files(members[at], &members)
            .with_operators(Names::listed(["spiffe://example.com/ann@ops", "db2"]))
            .with_clients(Names::listed(["app"]));
        (config(&group, at).with_tls(files), ())
    })
    .await;
    assert_eq!(nodes[2].write(add("a")).await, Ok(1));

    let switch_over = async |caller: &str, to: usize| {
        let state = read_as_operator(&group, authority.files(caller, &members)).await?;
        state.switch_over(&group.peers[to], Duration::from_secs(60)).await
    };
    for (caller, cause) in
        [("db0", "not permitted"), ("app", "lists no name"), ("web", "lists no name")]
    {
        let error = switch_over(caller, 1).await.unwrap_err();
        assert!(error.to_string().contains(cause), "{caller}: {error}");
    }
    switch_over("spiffe://example.com/ann@ops", 1).await.unwrap();
    wait_for_role(&nodes[1], NodeRole::Primary).await;

    let subjects = [
        ("app", Some(Subject::Client("app".to_owned()))),
        ("db1", Some(Subject::Host("db1".to_owned()))),
        ("db2", Some(Subject::Operator("db2".to_owned()))),
        ("web", None),
    ];
    for (name, subject) in subjects {
        let client = authority.trusting(&leaf(name), ProcessKind::Command);
        let (dialled, accepted) = tokio::io::duplex(1 << 16);
        let connecting = client.tls().unwrap().connect(dialled);
        let accepted = tokio::join!(connecting, nodes[0].accept_tls(accepted, "outrigger")).1;
        assert_eq!(accepted.ok().map(|(_, subject)| subject), subject);
    }
}

#[tokio::test]
async fn a_member_that_is_no_operator_is_refused_every_administrative_request_at_once() {
    let group = Group::new(1);
    let authority = Authority::new();
    let files = authority.files("db0", &["db0"]);
    let node = Node::<Counters>::open(config(&group, 0).with_tls(files.clone())).await.unwrap();
    wait_for_ready(&node).await;

    let state = read_as_operator(&group, files).await.unwrap();
    let other = "127.0.0.1:1".to_owned();
    let requests = async {
        [
            state.init(TIMEOUT).await,
            state.add_node(other.clone(), MemberKind::Replica, TIMEOUT).await,
            state.remove_node(other.clone(), TIMEOUT).await,
            state.switch_over(&group.peers[0], TIMEOUT).await,
            state.force_primary(std::slice::from_ref(&other), TIMEOUT).await.map(drop),
        ]
    };

    for outcome in tokio::time::timeout(TIMEOUT, requests).await.unwrap() {
        let error = outcome.unwrap_err();
        assert_eq!(error.kind(), ErrorKind::Refused, "{error}");
        assert!(error.to_string().contains("member db0 is not permitted"), "{error}");
    }
}

#[tokio::test]
async fn only_a_leaf_that_the_group_lists_as_a_member_can_join() {
    let group = Group::new(4);
    let authority = Authority::new();
    let open = async |at: usize, files: CertificateFiles| {
        let config = group.joining(at, &[0]).with_tls(files);
        Node::<Counters>::open(config).await.unwrap()
    };

    let files = authority
        .files("db", &["db"])
        .with_operators(Names::listed(["ann"]))
        .with_clients(Names::listed(["app"]));
    let seed = open(0, files).await;
    seed.init().await.unwrap();
    wait_for_ready(&seed).await;

    let client = open(1, authority.files("app", &["db", "app"])).await;
    wait_for_refusal(&client, &group.peers[0], "lists no name of this side's certificate").await;

    // An operator can ask, but the group accepts no answer from its address.
    let operator = open(2, authority.files("ann", &["db", "ann"])).await;
    wait_until_it_waits_for(&operator, WaitingFor::Peers).await;
    super::wait_for_status(&operator, |status| {
        status.waiting.as_ref().is_some_and(|waiting| waiting.reason.contains("certificate"))
    })
    .await;

    let member = open(3, authority.files("db", &["db"])).await;
    wait_for_ready(&member).await;
    assert_eq!(seed.members().await.len(), 2);
}

#[tokio::test]
async fn a_peer_that_does_not_check_its_own_chain_gets_no_rights_by_it() {
    let authority = Authority::new();
    let issuing = &authority.intermediate;
    let files = authority.files("db0", &["db0", "db1"]).with_clients(Names::listed(["app"]));
    let server = load(files, NODE).unwrap();

    let member = sign(leaf("db1"), issuing);
    let accepted = authority.present(&[&member, issuing], &["outrigger"], &server).await;
    assert!(matches!(accepted, Ok(PeerIdentity::Member { .. })), "{accepted:?}");

    // This is a connection that the member has opened for another protocol.
    let diverted = authority.present(&[&member, issuing], &[], &server).await.unwrap_err();
    assert!(diverted.to_string().contains("another protocol"), "{diverted}");

    let mut confined = issuer("web team");
    confined.name_constraints = Some(NameConstraints {
        permitted_subtrees: vec![GeneralSubtree::DnsName("web".to_owned())],
        excluded_subtrees: Vec::new(),
    });
    let confined = sign(confined, &authority.root);
    let web = sign(leaf("web"), issuing);
    let past = rcgen::date_time_ymd(2020, 1, 1);
    let mut lapsed = issuer("lapsed");
    lapsed.not_after = past;
    let lapsed = sign(lapsed, &authority.root);
    let as_authority = IsCa::Ca(BasicConstraints::Unconstrained);
    let as_operator = SanType::URI("outrigger:operator:eve".try_into().unwrap());

    let cases = [
        (changed("db1", |leaf| leaf.not_after = past), issuing, "has expired"),
        (leaf("db1"), &lapsed, "has expired"),
        (changed("db1", |leaf| leaf.is_ca = as_authority), issuing, "must be a leaf"),
        (changed("db1", |leaf| leaf.extended_key_usages = vec![ServerAuth]), issuing, "clientAuth"),
        (leaf("db1"), &web, "EndEntityUsedAsCa"),
        (leaf("db1"), &confined, "NameConstraintViolation"),
        (named(as_operator), issuing, "is listed"),
        (leaf("app"), issuing, "is listed"),
    ];
    for (params, signer, cause) in cases {
        let chain = [&sign(params, signer), signer, issuing];
        let error = authority.present(&chain, &["outrigger"], &server).await.unwrap_err();
        assert!(error.to_string().contains(cause), "{cause}: {error}");
    }
}

#[tokio::test]
async fn a_leaf_of_the_same_authority_with_another_name_is_refused_and_says_why() {
    let group = Group::new(2);
    let authority = Authority::new();
    let open = async |at: usize, files: CertificateFiles| {
        Node::<Counters>::open(config(&group, at).with_tls(files)).await.unwrap()
    };

    let member = open(0, authority.files("db0", &["db0", "db1"])).await;
    let stranger = open(1, authority.files("web", &["db0", "web"])).await;
    wait_for_refusal(&stranger, &group.peers[0], "lists no name of this side's certificate").await;
    wait_for_refusal(&member, &group.peers[1], "[\"web\"] is listed among the members").await;

    // Once the peer is repaired, the group forms and the error is gone.
    stranger.shutdown().await.unwrap();
    let repaired = open(1, authority.files("db1", &["db0", "db1"])).await;
    assert_eq!(repaired.write(add("a")).await, Ok(1));
    super::wait_for_status(&member, |status| status.handshake_errors.is_empty()).await;
}

#[tokio::test]
#[ignore = "slow"]
async fn a_leaf_that_expires_while_its_node_runs_is_refused_and_says_why() {
    let group = Group::new(2);
    let authority = Authority::new();
    let open = async |at: usize, params: CertificateParams| {
        let files = files(&authority.issue(&params), Names::AnyLeaf);
        Node::<Counters>::open(config(&group, at).with_tls(files)).await
    };

    // On a busy machine, the leaf may expire before its node has opened.
    let (expiring, end) = eventually_async("the node opens", async || {
        let end = SystemTime::now() + Duration::from_secs(2);
        let opened = open(1, changed("db1", |leaf| leaf.not_after = end.into())).await;
        opened.map(|node| (node, end))
    })
    .await;
    let refused_from = end + Duration::from_secs(1);
    eventually_async("the leaf has expired", async || SystemTime::now() > refused_from).await;

    let member = open(0, leaf("db0")).await.unwrap();
    wait_for_refusal(&expiring, &group.peers[0], "this side's certificate has expired").await;
    wait_for_refusal(&member, &group.peers[1], "its certificate has expired").await;
}

#[test]
fn a_node_does_not_start_with_a_leaf_that_its_peers_would_refuse() {
    let authority = Authority::new();
    let issue = |change: fn(&mut CertificateParams)| authority.issue(&changed("db0", change));
    let with_file_of = |other: &Authority, name: &str| {
        let dir = issue(|_| ());
        fs::copy(other.issue(&leaf("db0")).join(name), dir.join(name)).unwrap();
        dir
    };

    let cases = [
        (issue(|leaf| leaf.not_after = rcgen::date_time_ymd(2020, 1, 1)), "has expired"),
        (issue(|leaf| leaf.extended_key_usages = vec![ServerAuth]), "lacks clientAuth"),
        (issue(|leaf| leaf.extended_key_usages = vec![ClientAuth]), "lacks serverAuth"),
        (issue(|leaf| leaf.is_ca = IsCa::Ca(BasicConstraints::Unconstrained)), "must be a leaf"),
        (authority.issue(&leaf("web")), "is listed among the members"),
        (with_file_of(&authority, "tls.key"), "key does not belong to the certificate"),
        (with_file_of(&Authority::new(), "ca.crt"), "of another authority"),
    ];
    for (dir, cause) in cases {
        let error = load(files(&dir, Names::listed(["db0"])), NODE).unwrap_err().to_string();
        assert!(error.contains(cause) && error.contains("tls.crt"), "{cause}: {error}");
    }
}

#[tokio::test]
async fn only_an_equal_alternative_name_of_the_same_type_makes_a_member() {
    let authority = Authority::new();
    let members =
        ["db0.example.com", "10.0.0.1", "fd00::1", "spiffe://example.com/db", "*.jobs.svc"];
    let server = load(authority.files(members[0], &members), NODE).unwrap();

    let as_uri = SanType::URI(members[0].try_into().unwrap());
    let as_common_name =
        changed("web", |leaf| leaf.distinguished_name.push(DnType::CommonName, members[0]));
    let cases = [
        (leaf("DB0.Example.com"), Some(members[0])),
        (leaf("10.0.0.1"), Some(members[1])),
        (leaf("fd00:0::1"), Some(members[2])),
        (leaf("spiffe://example.com/db"), Some(members[3])),
        (leaf("*.jobs.svc"), Some(members[4])),
        (leaf("*.example.com"), None),
        (leaf("web.jobs.svc"), None),
        (leaf("10.0.0.2"), None),
        (leaf("spiffe://example.com/db/other"), None),
        (leaf("db0.example.com.example.org"), None),
        (changed("web", |leaf| leaf.subject_alt_names.push(as_uri)), None),
        (as_common_name, None),
        (named(SanType::DnsName("db0.example.com\0.example.org".try_into().unwrap())), None),
        (named(SanType::DnsName("db0.example.com.".try_into().unwrap())), None),
        (named(SanType::DnsName(members[1].try_into().unwrap())), None),
        (leaf("::ffff:10.0.0.1"), None),
    ];
    for (params, name) in cases {
        let client = authority.trusting(&params, ProcessKind::Command);
        let found = member_name(&client, &server).await;
        assert_eq!(found.as_deref(), name, "{:?}", params.subject_alt_names);
    }

    // Trusting any leaf does not extend to those of other authorities.
    let other = Authority::new();
    let foreign = other.issue(&leaf(members[0]));
    let both = fs::read_to_string(foreign.join("ca.crt")).unwrap() + &authority.root.pem();
    fs::write(foreign.join("ca.crt"), both).unwrap();
    let client = load(files(&foreign, Names::AnyLeaf), ProcessKind::Command).unwrap();
    assert_eq!(member_name(&client, &authority.trusting(&leaf("db"), NODE)).await, None);
}

#[tokio::test]
async fn a_key_that_every_user_can_read_is_refused_at_the_start_and_at_a_reload() {
    // Every user can reach this directory, unlike some values of `TMPDIR`.
    let authority = Authority { dir: tempfile::tempdir_in("/tmp").unwrap(), ..Authority::new() };
    let volume = authority.issue(&leaf("db"));
    let chmod =
        |path: &Path, mode| fs::set_permissions(path, Permissions::from_mode(mode)).unwrap();
    chmod(authority.dir.path(), 0o755);
    chmod(&volume, 0o755);
    let node = load(files(&volume, Names::AnyLeaf), NODE).unwrap();

    chmod(&volume.join("tls.key"), 0o644);
    for kind in [NODE, ProcessKind::Command] {
        let error = load(files(&volume, Names::AnyLeaf), kind).unwrap_err();
        assert_eq!(error.kind(), ErrorKind::Config);
        assert!(error.to_string().contains("tls.key: holds a secret, but every user"), "{error}");
    }
    let is_reported = async || node.trouble().is_some_and(|it| it.contains("every user"));
    eventually_async("the exposed key is reported", is_reported).await;
}

#[tokio::test]
#[ignore = "slow"]
async fn ordinary_files_are_reloaded_after_a_swap_of_links_and_one_after_the_other() {
    let authority = Authority::new();
    let peer = authority.trusting(&leaf("peer"), NODE);

    // Kubernetes links each file through `..data`, and replaces that link.
    let volume = authority.dir.path();
    symlink(authority.issue(&leaf("first")), volume.join("..data")).unwrap();
    for name in ["ca.crt", "tls.crt", "tls.key"] {
        symlink(Path::new("..data").join(name), volume.join(name)).unwrap();
    }
    let node = load(files(volume, Names::AnyLeaf), NODE).unwrap();
    let shows = async |name: &str| member_name(&node, &peer).await.as_deref() == Some(name);
    assert!(shows("first").await);

    symlink(authority.issue(&leaf("second")), volume.join("..new")).unwrap();
    fs::rename(volume.join("..new"), volume.join("..data")).unwrap();
    eventually_async("the new link is followed", async || shows("second").await).await;

    let third = authority.issue(&leaf("third"));
    fs::copy(third.join("tls.crt"), volume.join("tls.crt")).unwrap();
    let is_reported = async || node.trouble().is_some_and(|it| it.contains("key does not belong"));
    eventually_async("the mismatch is reported", is_reported).await;
    assert!(shows("second").await);

    fs::copy(third.join("tls.key"), volume.join("tls.key")).unwrap();
    eventually_async("the failure has ended", async || node.trouble().is_none()).await;
    assert!(shows("third").await);

    fs::write(volume.join("ca.crt"), "").unwrap();
    let is_reported = async || node.trouble().is_some_and(|it| it.contains("no certificates"));
    eventually_async("the empty authority is reported", is_reported).await;
    assert!(shows("third").await);
}

#[tokio::test]
#[ignore = "needs openssl"]
async fn the_keys_and_certificates_of_openssl_work_in_every_encoding() {
    let dir = tempfile::tempdir().unwrap();
    let openssl = |line: &str| {
        let mut command = Command::new("openssl");
        outrigger_testkit::run(command.args(line.split(' ')).current_dir(dir.path())).ok();
    };
    openssl("req -x509 -newkey rsa:2048 -nodes -subj /CN=ca -keyout ca.key -out ca.crt");

    let keys = [
        ("genrsa -traditional -out tls.key 2048", "BEGIN RSA PRIVATE KEY"),
        ("genrsa -out tls.key 2048", "BEGIN PRIVATE KEY"),
        ("ecparam -genkey -name prime256v1 -out tls.key", "BEGIN EC PRIVATE KEY"),
        (
            "genpkey -algorithm EC -pkeyopt ec_paramgen_curve:P-384 -out tls.key",
            "BEGIN PRIVATE KEY",
        ),
        ("genpkey -algorithm ED25519 -out tls.key", "BEGIN PRIVATE KEY"),
    ];
    for (generate, header) in keys {
        openssl(generate);
        assert!(fs::read_to_string(dir.path().join("tls.key")).unwrap().contains(header));
        openssl(
            "req -x509 -key tls.key -subj /CN=db -CA ca.crt -CAkey ca.key -out tls.crt -addext \
             basicConstraints=CA:FALSE -addext subjectAltName=DNS:db",
        );

        let node = load(files(dir.path(), Names::listed(["db"])), NODE).unwrap();
        assert_eq!(member_name(&node, &node).await.as_deref(), Some("db"), "{generate}");
    }
}
