//! Commands and an S3 server that has a private authority, changes its keys, or is silent.

use std::io::{BufRead, BufReader, Write};
use std::net::TcpListener;
use std::sync::Arc;

use outrigger_wal::internals::disk::write_private;
use rustls::pki_types::PrivateKeyDer;
use rustls::{ServerConfig, ServerConnection, StreamOwned};

use crate::support::hosts::Hosts;

const LIST: &str = "outrigger backup list --from s3://bucket/prod";

#[test]
#[cfg(not(feature = "cloud"))]
#[ignore = "slow"]
fn a_program_without_cloud_clients_says_how_to_get_them() {
    let assert_advises = |hosts: &Hosts, command: &str| {
        let error = hosts.ask(command).error(2);
        assert!(
            error.contains("cargo build --release -p outrigger-server -F cloud"),
            "{command}: {error}"
        );
    };

    for key in ["archive", "follow"] {
        let hosts = Hosts::new(2, 2, &format!("{key} = 's3://bucket/prod'"));
        assert_advises(&hosts, "init cluster.toml --dry-run");
    }

    let desk = Hosts::new(2, 2, "");
    for url in ["s3://bucket/prod", "gs://bucket/prod", "az://container/prod"] {
        assert_advises(&desk, &format!("backup list --from {url}"));
        assert_advises(&desk, &format!("restore --from {url} --to latest cluster.toml -a"));
    }

    let cluster = Hosts::cluster(2, 2, "");
    assert_advises(&cluster, "backup configure --archive s3://bucket/prod -a");
}

#[test]
#[cfg_attr(not(feature = "cloud"), ignore = "soak: needs the feature `cloud`")]
fn a_private_authority_is_trusted_if_named_and_rotated_keys_are_read_again() {
    let desk = Hosts::new(1, 1, "");
    let own = rcgen::generate_simple_self_signed(["127.0.0.1".to_owned()]).unwrap();
    std::fs::write(desk.path("ca.pem"), own.cert.pem()).unwrap();

    let key = PrivateKeyDer::Pkcs8(own.signing_key.serialize_der().into());
    #[expect(deprecated, reason = "the provider that the cluster's connections use")]
    let config =
        ServerConfig::builder_with_provider(rustls::crypto::ring::default_provider().into());
    let config = config.with_safe_default_protocol_versions().unwrap().with_no_client_auth();
    let config = Arc::new(config.with_single_cert(vec![own.cert.der().clone()], key).unwrap());
    let file = desk.path("keys");
    let set_key = move |id| {
        let text = format!("[default]\naws_access_key_id={id}\naws_secret_access_key=s");
        write_private(&file, text).unwrap();
    };
    set_key("old");

    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = listener.local_addr().unwrap();
    std::thread::spawn(move || {
        for socket in listener.incoming().flatten() {
            let mut tls =
                StreamOwned::new(ServerConnection::new(Arc::clone(&config)).unwrap(), socket);
            let lines = BufReader::new(&mut tls).lines().map_while(Result::ok);
            let head: String = lines.take_while(|line| !line.is_empty()).collect();
            let status = if head.contains("Credential=old/") {
                set_key("new");
                "400 Expired"
            } else {
                "404 Not Found"
            };

            drop(write!(
                tls,
                "HTTP/1.1 {status}\r\nConnection: close\r\nContent-Length: 0\r\n\r\n"
            ));
        }
    });

    let list = |more| {
        let store = format!("AWS_ENDPOINT_URL=https://{address} AWS_SHARED_CREDENTIALS_FILE=keys");
        desk.shell(&format!("env -i PATH=\"$PATH\" {store} {more} {LIST} --timeout 300")).error(2)
    };
    for (variable, says) in [("", "certificate"), ("AWS_CA_BUNDLE=ca.pem", "there is no archive")] {
        let error = list(variable);
        assert!(error.contains(says), "{error}");
    }
}

#[test]
#[cfg_attr(not(feature = "cloud"), ignore = "soak: needs the feature `cloud`")]
fn a_command_gives_a_silent_store_up_after_its_timeout() {
    let silent = TcpListener::bind("127.0.0.1:0").unwrap();
    let store = format!("AWS_ENDPOINT_URL_S3=http://{}", silent.local_addr().unwrap());
    let keys = "AWS_ACCESS_KEY_ID=a AWS_SECRET_ACCESS_KEY=b";
    let line = format!("env -i PATH=\"$PATH\" {store} {keys} {LIST} --timeout 0.5");
    let error = Hosts::new(1, 1, "").shell(&line).error(2);
    assert!(error.contains("no answer within 500ms"), "{error}");
}
