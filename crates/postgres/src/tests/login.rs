//! Tests of the client's login messages.

use std::time::Duration;

use tokio::io::{AsyncReadExt, AsyncWriteExt, duplex};

use crate::protocol::{Client, Endpoint, Purpose, Wire};

/// The messages `AuthenticationOk` and `ReadyForQuery`.
const WELCOME: &[u8] = b"R\0\0\0\x08\0\0\0\0Z\0\0\0\x05I";

#[tokio::test]
async fn every_connection_resolves_names_in_the_system_catalog_only() {
    let endpoints = Endpoint::parse_in("options='-c search_path=public'", [].into()).unwrap();
    let standby = Purpose::Standby { name: "outrigger", timeout: Duration::from_secs(1) };

    for purpose in [Purpose::Sql, Purpose::Inspection, standby] {
        let (client, mut server) = duplex(4096);
        server.write_all(WELCOME).await.unwrap();
        Client::log_in(Wire::new(client), &endpoints[0], purpose).await.unwrap();

        let mut startup = Vec::new();
        server.read_to_end(&mut startup).await.unwrap();
        let startup = String::from_utf8_lossy(&startup);
        assert!(startup.contains("\0search_path\0pg_catalog\0"), "{startup:?}");
    }
}

#[tokio::test]
async fn a_clear_password_goes_only_to_a_verified_server() {
    for (conninfo, is_sent) in [
        ("host=a", false),
        ("host=a sslmode=verify-ca", false),
        ("host=/tmp sslmode=verify-full", false),
        ("host=a sslmode=verify-full", true),
        ("host=a sslmode=verify-full require_auth=none,password", true),
        ("host=a sslmode=verify-full require_auth=!none", true),
        ("host=a sslmode=verify-full require_auth=!none,!password", false),
        ("host=a sslmode=verify-full require_auth=scram-sha-256", false),
    ] {
        let conninfo = format!("{conninfo} password=secret");
        let endpoints = Endpoint::parse_in(&conninfo, [].into()).unwrap();
        let (client, mut server) = duplex(4096);
        server.write_all(&[b"R\0\0\0\x08\0\0\0\x03", WELCOME].concat()).await.unwrap();
        let is_in = Client::log_in(Wire::new(client), &endpoints[0], Purpose::Sql).await.is_ok();

        let mut sent = Vec::new();
        server.read_to_end(&mut sent).await.unwrap();
        assert_eq!(String::from_utf8_lossy(&sent).contains("secret"), is_sent, "{conninfo}");
        assert_eq!(is_in, is_sent, "{conninfo}");
    }
}

#[test]
fn a_key_of_libpq_is_ignored_only_if_that_weakens_no_check() {
    let harmless = "gssencmode=disable sslsni=1 keepalives_count=3 target_session_attrs=primary";
    assert!(Endpoint::parse_in(harmless, [].into()).is_ok());

    for conninfo in
        ["sslcrl=missing.pem", "sslcrldir=/etc/ssl", "gssencmode=require", "require_auth=!pasword"]
    {
        assert!(Endpoint::parse_in(conninfo, [].into()).is_err(), "{conninfo}");
    }
}

#[tokio::test]
async fn a_login_that_cannot_be_performed_is_named() {
    let message = |kind: u32, body: &[u8]| {
        let length = 8 + u32::try_from(body.len()).unwrap();
        [b"R", &length.to_be_bytes()[..], &kind.to_be_bytes(), body].concat()
    };
    let scram = [message(10, b"SCRAM-SHA-256\0\0"), message(11, b"r=x,s=eA==,i=600000")].concat();

    for (request, cause) in [
        (message(5, b"salt"), "MD5"),
        (message(7, b""), "GSSAPI"),
        (message(10, b"OAUTHBEARER\0\0"), "OAuth"),
        (scram, "600000 SCRAM iterations"),
    ] {
        let endpoints = Endpoint::parse_in("password=secret", [].into()).unwrap();
        let (client, mut server) = duplex(4096);
        server.write_all(&request).await.unwrap();

        let login = Client::log_in(Wire::new(client), &endpoints[0], Purpose::Sql).await;
        let error = login.map(drop).unwrap_err().to_string();
        assert!(error.contains(cause), "{error}");
    }
}
