//! What a client tells a server when it logs in.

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
