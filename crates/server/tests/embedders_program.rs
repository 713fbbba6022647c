//! Real processes: an embedder's program serves the contents of a cluster. It fails over, and is
//! recovered and rebuilt, as the key-value server is.

use std::io::{BufRead, BufReader, Write};
use std::net::{SocketAddr, TcpStream};
use std::path::Path;
use std::time::Duration;

use outrigger_testkit::eventually;
use serde_json::Value;

use crate::support::BINARY;
use crate::support::hosts::Hosts;

/// Adds to the counter at a replica, and returns the total; `None` if this is not the primary.
fn add(replica: &Value, number: u64) -> Option<u64> {
    let mut address: SocketAddr = replica["addresses"][0].as_str()?.parse().ok()?;
    address.set_port(address.port() + 10_000);
    let mut client = TcpStream::connect(address).ok()?;
    client.set_read_timeout(Some(Duration::from_secs(5))).ok()?;
    writeln!(client, "{number}").ok()?;

    let mut reply = String::new();
    BufReader::new(client).read_line(&mut reply).ok()?;
    reply.trim().strip_prefix("Ok(")?.strip_suffix(')')?.parse().ok()
}

fn total(cluster: &Hosts) -> u64 {
    eventually("a primary answers", || {
        cluster.replicas(0).iter().find_map(|replica| add(replica, 0))
    })
}

#[test]
#[ignore = "slow"]
fn an_embedders_program_fails_over_and_is_rebuilt() {
    let program = Path::new(BINARY).with_file_name("examples").join("shard");
    assert!(program.exists(), "{} is missing: cargo build --examples", program.display());

    // After a failover that a busy machine has caused, the cluster would not get in sync by itself.
    let keys = format!("program = [{program:?}]\nfts_probe_timeout = '10s'");
    let cluster = Hosts::empty_cluster(3, 3, &keys);
    let primary = cluster.replicas(0).into_iter().find(|replica| add(replica, 5) == Some(5));
    let dbid = primary.expect("a primary")["dbid"].as_u64().expect("a number");
    cluster.kill(u16::try_from(dbid).expect("a small number"));
    assert_eq!(total(&cluster), 5, "the mirror has taken over");

    cluster.ask("recover -a").ok();
    cluster.ask("recover -r -a").ok();
    cluster.wait_in_sync();
    cluster.ask("compare --content 0").ok();

    // A full rebuild runs the program, too.
    let mirror = cluster.replicas(0).into_iter().find(|replica| replica["role"] == "mirror");
    let dbid = mirror.expect("a mirror")["dbid"].as_u64().expect("a number");
    cluster.kill(u16::try_from(dbid).expect("a small number"));
    assert_eq!(total(&cluster), 5);

    cluster.ask("recover -a -F").ok();
    cluster.wait_in_sync();
    assert_eq!(total(&cluster), 5);

    // So does a restore.
    let url = format!("file://{}", cluster.path("archive").display());
    cluster.ask(&format!("backup configure --archive {url}")).ok();
    assert_eq!(cluster.replicas(0).iter().find_map(|replica| add(replica, 2)), Some(7));

    cluster.ask("stop -a").ok();
    let mut new = Hosts::new(3, 3, &keys);
    for host in 1..=3 {
        new.start_agent(host);
    }

    new.ask(&format!("restore --from {url} --to latest cluster.toml -a")).ok();
    assert_eq!(total(&new), 7);
}
