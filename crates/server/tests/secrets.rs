//! Real processes: rows, keys and passwords reach neither other users nor other web sites.

use std::io::{Read, Write};
use std::net::TcpStream;

use outrigger_testkit::eventually;

use crate::backup_book::{ARCHIVED, site};
use crate::support::hosts::Hosts;
use crate::support::open_to_others;

/// Starts the agent of `sdw1` with these keys in its file, and its pages.
fn start_with_pages(hosts: &mut Hosts, keys: &str) {
    let file = hosts.path("data/sdw1/etc/agent.toml");
    let text = std::fs::read_to_string(&file).unwrap();
    std::fs::write(file, format!("{text}metrics_port_offset = 10000\n{keys}")).unwrap();
    hosts.start_agent(1);
}

/// Returns the answer of `sdw1` at this port to a request with this `Host`; empty if there is none.
pub(crate) fn fetch(hosts: &Hosts, port: u16, path: &str, host: &str) -> String {
    let mut page = String::new();
    if let Ok(mut stream) = TcpStream::connect(hosts.localize(&format!("sdw1:{port}"))) {
        drop(stream.write_all(format!("GET {path} HTTP/1.1\r\nHost: {host}\r\n\r\n").as_bytes()));
        drop(stream.read_to_string(&mut page));
    }
    page
}

#[test]
#[ignore = "slow"]
fn only_the_owner_can_read_what_a_cluster_writes() {
    let shared = tempfile::tempdir().unwrap();
    let mut cluster = site(&shared, 2, 2, ARCHIVED);
    cluster.shell("mkdir -m 755 /backups/prod out").ok();
    cluster.ask("init cluster.toml -a").ok();
    cluster.write(20);
    cluster.ask("backup snapshot").ok();
    cluster.shell("umask 0; outrigger recover -o out/plan").ok();
    cluster.ask("stop -a").ok();

    let parts = ["agent", "primary", "mirror", "coordinator"];
    let parts = parts.map(|part| cluster.path(&format!("data/sdw1/{part}")));
    for dir in parts.into_iter().chain([shared.path().join("prod"), cluster.path("out")]) {
        assert!(dir.read_dir().unwrap().next().is_some(), "{dir:?} is empty");
        assert_eq!(open_to_others(&dir), "");
    }
}

fn assert_key_is_refused(hosts: &Hosts, line: &str) {
    let error = hosts.shell(line).error(2);
    assert!(error.contains("chmod 600"), "{line}: {error}");
}

#[test]
fn no_key_that_other_users_can_read_is_used() {
    let mut hosts = Hosts::new(1, 1, "");
    hosts.ask("cert tls --operator ann").ok();
    let files = "printf '%064d\\n' 7 > archive.key; \
                 cp tls/operator-ann/identity.pem pages.pem; \
                 chmod 604 archive.key pages.pem tls/*/identity.pem";
    hosts.shell(files).ok();

    for line in [
        "outrigger cert tls --client app",
        "outrigger state --tls tls/operator-ann",
        "outrigger backup list --from file:///data/archive --key-file archive.key",
    ] {
        assert_key_is_refused(&hosts, line);
    }

    let keys = format!("metrics_tls = {:?}", hosts.path("pages.pem"));
    start_with_pages(&mut hosts, &keys);
    eventually("the agent refuses the key", || {
        hosts.shell("cat data/sdw1/etc/agent.log").ok().contains("chmod 600")
    });
    assert!(TcpStream::connect(hosts.localize("sdw1:17070")).is_err());
}

#[test]
#[cfg_attr(not(feature = "cloud"), ignore = "soak: needs the feature `cloud`")]
fn no_cloud_credentials_that_other_users_can_read_are_used() {
    let hosts = Hosts::new(1, 1, "");
    let files = "echo {} > google.json; \
                 printf '[default]\\naws_access_key_id=a\\naws_secret_access_key=b\\n' > aws; \
                 chmod 604 google.json aws";
    hosts.shell(files).ok();

    for line in [
        "GOOGLE_APPLICATION_CREDENTIALS=google.json outrigger backup list --from gs://a/b",
        "env -u AWS_ACCESS_KEY_ID -u AWS_SECRET_ACCESS_KEY AWS_SHARED_CREDENTIALS_FILE=aws \
         AWS_ENDPOINT_URL=http://127.0.0.1:1 outrigger backup list --from s3://a/b",
    ] {
        assert_key_is_refused(&hosts, line);
    }
}

#[test]
#[cfg_attr(not(feature = "cloud"), ignore = "soak: needs the feature `cloud`")]
fn no_password_of_an_endpoint_is_printed_or_logged() {
    let hosts = Hosts::new(1, 1, "");
    let s3 = "AWS_ACCESS_KEY_ID=a AWS_SECRET_ACCESS_KEY=b";
    let azure = "AZURE_STORAGE_ACCOUNT_NAME=a AZURE_STORAGE_ACCOUNT_KEY=YQ== AZURE_ALLOW_HTTP=true";
    let list = "outrigger backup list --from";
    assert_fail_without_leaks(
        &hosts,
        &[
            format!("{s3} AWS_ENDPOINT_URL=http://user:HUSH@127.0.0.1:1 {list} s3://a/b"),
            format!("{s3} AWS_ENDPOINT_URL=http://user:a/HUSH@127.0.0.1:1 {list} s3://a/b"),
            format!("{s3} AWS_ENDPOINT_URL_S3=https://user:HUSH@127.0.0.1:1 {list} s3://a/b"),
            format!("{s3} AWS_ENDPOINT_URL=user:HUSH@localhost:1 {list} s3://a/b"),
            format!("{s3} AWS_PROXY_URL=http://user:HUSH@127.0.0.1:1 {list} s3://a/b"),
            format!("{azure} AZURE_STORAGE_ENDPOINT=http://user:HUSH@127.0.0.1:1 {list} az://a/b"),
        ],
    );
}

#[test]
fn no_password_in_a_url_is_printed_or_logged() {
    let hosts = Hosts::new(1, 1, "archive = 's3://id:HUSH@bucket/prefix'");
    let list = "outrigger backup list --from";
    assert_fail_without_leaks(
        &hosts,
        &[
            format!("{list} s3://id:a/HUSH@bucket/prefix"),
            format!("{list} 'az://container/prefix?sig=HUSH'"),
            format!("{list} 'https://user:a HUSH@example.com/bucket'"),
            "outrigger init cluster.toml --dry-run".to_owned(),
        ],
    );
}

/// Asserts that each command fails, and that none shows the password `HUSH`.
fn assert_fail_without_leaks(hosts: &Hosts, lines: &[String]) {
    let mut leaks = Vec::new();
    for line in lines {
        let result = hosts.shell(&format!("RUST_LOG=trace {line}"));
        if result.code != Some(2) || (result.out + &result.err).contains("HUSH") {
            leaks.push(format!("{line}: {:?} {}", result.code, result.err));
        }
    }

    assert!(leaks.is_empty(), "{leaks:#?}");
}

#[test]
#[ignore = "slow"]
fn a_url_with_a_password_never_enters_the_catalog() {
    let cluster = Hosts::cluster(2, 2, "");
    cluster.expect_refusal("backup configure --archive s3://id:HUSH@bucket/a", "environment");
    assert_eq!(cluster.shell("grep -rl HUSH data").out, "");
}

#[test]
#[ignore = "slow"]
fn pages_are_served_only_under_the_names_of_their_host() {
    let mut hosts = Hosts::new(2, 2, "");
    start_with_pages(&mut hosts, "metrics_hosts = ['status.example']");
    hosts.start_agent(2);
    hosts.ask("init cluster.toml -a").ok();
    hosts.ask("kv put HUSH HUSH").ok();

    let own = hosts.shell("uname -n").ok();
    // The agent, the coordinator and an instance.
    for port in [17070, 17000, 16000] {
        let status = |path, host: &str| {
            fetch(&hosts, port, path, host).split(' ').nth(1).unwrap_or_default().to_owned()
        };
        for host in [&hosts.localize("sdw1:1"), "localhost", own.trim(), "status.example:80"] {
            eventually("the metrics are served", || status("/metrics", host) == "200");
        }

        for path in ["/metrics", "/status.json", "/targets", "/"] {
            assert_eq!(status(path, "rebound.example"), "421", "{port} {path}");
            assert!(!fetch(&hosts, port, path, "localhost").contains("HUSH"));
        }

        eventually("the process is healthy", || {
            status("/health", "load-balancer.example") == "200"
        });
    }
}
