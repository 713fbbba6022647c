//! A small SQL warehouse: an unmodified SQLite in each content of a cluster. It has no planner and
//! no transactions across contents. README.md starts it.

#[path = "../../sqlite/database.rs"]
mod database;
#[path = "../../sqlite/frames.rs"]
mod frames;
#[path = "../../sqlite/server.rs"]
mod server;
#[path = "../../sqlite/session.rs"]
mod session;

mod client;
mod column;
mod connection;
mod demo;
mod distribution;
mod error;
mod key_hash;
mod load;
mod migration;
mod rows;
mod schema;
mod table;
mod tls_port;

use std::io;
use std::net::TcpListener;
use std::process::ExitCode;

use outrigger::Engine;
use outrigger_cluster::{ClientAccess, ClusterInstance};

pub use self::client::Warehouse;
pub use self::connection::Connection;
use self::database::Database;
pub use self::demo::{Demo, local_cluster};
pub use self::error::WriteError;
pub use self::load::Loaded;
pub use self::table::Table;

/// Why a call has failed. An [`io::Error`] from a [`Connection`] means that another attempt may work.
pub type Error = database::Error;

/// An instance serves its clients at its own port plus this number.
const CLIENT_PORT_OFFSET: u16 = 10_000;

/// Serves a content, if an agent has started this process for that.
pub fn serve_content() -> Option<ExitCode> {
    ClusterInstance::<Engine<Database>>::run_if_started_by_agent(Engine::new(Database::open), serve)
}

fn serve(instance: ClusterInstance<Engine<Database>>) -> io::Result<()> {
    tracing_subscriber::fmt()
        .with_writer(io::stderr)
        .with_ansi(false)
        .log_internal_errors(false)
        .init();

    let mut address = instance.address();
    let port = address.port().checked_add(CLIENT_PORT_OFFSET);
    address.set_port(port.ok_or_else(|| io::Error::other("the instance's port is too high"))?);

    let listener = TcpListener::bind(address)?;
    instance.announce(address)?;

    let state = instance.handle();
    match instance.client_access() {
        ClientAccess::Tls => {
            server::serve(tls_port::clients(listener, instance.clone())?, state, || None)
        }
        ClientAccess::SameUser => server::serve(server::clients(&listener, false), state, || None),
        ClientAccess::Everybody => server::serve(server::clients(&listener, true), state, || None),
    }
    Ok(())
}
