//! A cluster under TLS, and clients that may do nothing or only some things.
//!
//! Coordinator, primary and mirror are on two hosts with certificates of one authority. The primary
//! is suspended, and the mirror takes over. `demo_command.rs` runs a cluster with agents and
//! automatic failover under TLS.

use std::path::Path;

use crate::support::{CommandResult, Process, config, run, wait_until};

/// A client of the cluster.
struct Asker<'a> {
    home: &'a Path,
    coordinator: &'a str,
}

impl Asker<'_> {
    /// Runs a command with the certificate in this folder, or without TLS.
    fn ask(&self, folder: Option<&str>, arguments: &str) -> CommandResult {
        let tls = folder.map(|folder| self.home.join(folder).display().to_string());
        let mut all: Vec<&str> = arguments.split(' ').collect();
        all.extend(["--coordinator", self.coordinator]);
        if let Some(tls) = &tls {
            all.extend(["--tls", tls]);
        }
        run(&all)
    }
}

fn certify(home: &Path, arguments: &str) {
    let dir = home.display().to_string();
    let mut all = vec!["cert", &dir];
    all.extend(arguments.split(' '));
    run(&all).ok();
}

#[test]
fn certificates_limit_access_across_a_failover_and_a_revocation() {
    let home = tempfile::tempdir().unwrap();
    let tls = home.path().join("tls");
    certify(&tls, "--host h1 --host h2 --operator ann --client app");
    let stranger = home.path().join("stranger");
    certify(&stranger, "--operator ann");
    std::fs::rename(stranger.join("operator-ann"), tls.join("stranger")).unwrap();

    let of = |host: &str| format!("tls = {:?}\n", tls.join(host).display().to_string());
    let coordinator =
        Process::start("coordinator", &config(home.path(), "c", &of("host-h1")), true);
    let more = format!("coordinator = \"{}\"\nsegment_bytes = 1048576\n", coordinator.address);
    let start = |name: &str, host: &str| {
        let keys = format!("{more}{}", of(host));
        Process::start("instance", &config(home.path(), name, &keys), true)
    };
    let primary = start("one", "host-h1");
    let _mirror = start("two", "host-h2");
    let asker = Asker { home: &tls, coordinator: &coordinator.address };
    let (ann, app) = (Some("operator-ann"), Some("client-app"));
    wait_until(|| {
        let state = asker.ask(ann, "state --json").json();
        state[0]["contents"][0]["copies"].as_array().is_some_and(|replicas| replicas.len() == 2)
    });
    asker.ask(ann, "recover --timeout 60").ok();

    // A client may read and write rows, but not administer the cluster.
    asker.ask(app, "kv put a 1").ok();
    assert_eq!(asker.ask(app, "kv get a").ok(), "1\n");
    let refused = asker.ask(app, "config --set fts_probe_timeout=900ms").error(2);
    assert!(refused.contains("client app is not permitted to do this"), "{refused}");
    asker.ask(ann, "config --set fts_probe_timeout=900ms").ok();

    // A client without a certificate, or with one of another authority, may do nothing.
    let refused = asker.ask(None, "state").error(2);
    assert!(refused.contains("without a certificate"), "{refused}");
    let refused = asker.ask(Some("stranger"), "state").error(2);
    assert!(refused.contains("of another authority"), "{refused}");
    // A host's certificate is not an administrator's.
    asker.ask(Some("host-h1"), "state").error(2);

    // The primary's port and connections stay open. Without agents an administrator promotes the
    // mirror once the primary is silent.
    primary.freeze();
    assert_eq!(asker.ask(app, "promote --content 0 -a").code, Some(2));
    wait_until(|| asker.ask(ann, "promote --content 0 -a --timeout 2").code == Some(0));
    wait_until(|| asker.ask(app, "kv put b 2 --timeout 2").code == Some(0));
    assert_eq!(asker.ask(app, "kv get a").ok(), "1\n");

    // Revoked while everything runs, and admitted again with a new certificate.
    certify(&tls, "--revoke client-app");
    wait_until(|| asker.ask(app, "kv get a --timeout 1").code != Some(0));
    asker.ask(ann, "state").ok();
    certify(&tls, "--client app");
    assert_eq!(asker.ask(app, "kv get b").ok(), "2\n");
}

#[test]
fn a_public_port_in_plaintext_needs_the_plaintext_key() {
    let home = tempfile::tempdir().unwrap();
    let file = |name: &str, more: &str| {
        let path = home.path().join(format!("{name}.toml"));
        let dir = home.path().join(name);
        let text = format!("data_dir = {dir:?}\nlisten = \"0.0.0.0:0\"\n{more}");
        std::fs::write(&path, text).unwrap();
        path.display().to_string()
    };
    let instance = "coordinator = \"127.0.0.1:1\"\n";
    for (verb, more) in [("agent", ""), ("coordinator", ""), ("instance", instance)] {
        let error = run(&[verb, "--config", &file(verb, more)]).error(2);
        assert!(error.contains("outrigger cert DIR --host NAME"), "{verb}: {error}");
    }
    let said = file("said", "plaintext = true\n");
    let coordinator = Process::start("coordinator", Path::new(&said), true);
    assert!(coordinator.address.starts_with("0.0.0.0:"));
    let log = home.path().join("said.log");
    wait_until(|| std::fs::read_to_string(&log).unwrap().contains("PLAINTEXT"));
}
