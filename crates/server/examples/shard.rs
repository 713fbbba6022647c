//! A counter as a shard of a cluster. Agents start this program if `program` in their configuration
//! names it, and the commands of `outrigger` work for it.
//!
//! Clients send numbers as lines, at the port of the instance plus 10,000, and get the total.

use std::io::{BufRead, BufReader, Write};
use std::net::{TcpListener, TcpStream};
use std::process::ExitCode;

use outrigger_cluster::ClusterInstance;
use outrigger_node::StateMachine;
use serde::{Deserialize, Serialize};

#[derive(Clone, Default, Serialize, Deserialize)]
struct Counter(u64);

impl StateMachine for Counter {
    type Command = u64;
    type Reply = u64;

    fn apply(&mut self, add: u64) -> u64 {
        self.0 = self.0.saturating_add(add);
        self.0
    }
}

fn serve(instance: ClusterInstance<Counter>) -> std::io::Result<()> {
    let mut address = instance.address();
    address.set_port(address.port().wrapping_add(10_000));
    for client in TcpListener::bind(address)?.incoming().flatten() {
        let instance = instance.clone();
        std::thread::spawn(move || answer(&instance, &client));
    }
    Ok(())
}

fn answer(instance: &ClusterInstance<Counter>, mut client: &TcpStream) -> std::io::Result<()> {
    for line in BufReader::new(client).lines() {
        let number = line?.parse().unwrap_or_default();
        let Some(primary) = instance.handle().try_primary() else { break };
        let reply = primary.blocking().write(number);
        writeln!(client, "{reply:?}")?;
    }
    Ok(())
}

fn main() -> ExitCode {
    tracing_subscriber::fmt().with_writer(std::io::stderr).init();
    ClusterInstance::run_if_started_by_agent((), serve).unwrap_or(ExitCode::FAILURE)
}
