//! `outrigger kv serve`: rows over HTTP, for applications that cannot use the Rust client.
//!
//! The gateway is an ordinary client of the cluster, and runs beside the application. So it
//! outlives every host of the cluster, and can settle a write that a failover has interrupted. A
//! port on the coordinator's host could do neither.

mod connection;
mod contact;
mod listener;
mod operation;
mod pool;
mod query;
mod reply;

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use outrigger_cluster::internals::Signals;
use outrigger_kv::Client;
use tokio::time::sleep;

use self::connection::{Connection, Gateway};
use self::listener::Listener;
use self::pool::Pool;
use crate::host_names::HostNames;
use crate::output::announce;
use crate::{Error, Verdict};

/// Each connection holds at most one value or one page.
const MAX_CONNECTIONS: usize = 256;
/// A connection that has made no request for this long gives way to a new one, if all are taken.
const EVICTION_AGE: Duration = Duration::from_secs(5);
/// The pause before the connections are looked at again, or an `accept` is repeated.
const PAUSE: Duration = Duration::from_millis(20);

/// Serves until a signal comes. `time_limit` bounds the arrival of a request, and its wait for a
/// client of the pool.
pub(crate) async fn serve(
    address: &str,
    client: &Client,
    time_limit: Duration,
) -> Result<Verdict, Error> {
    let mut signals = Signals::new()?;
    let gateway = Arc::new(Gateway {
        names: HostNames::new(Vec::new()),
        pool: Pool::new(client, time_limit)?,
        time_limit,
        keeps_connections: AtomicBool::new(true),
    });

    let (listener, bound) = Listener::bind(address).await.map_err(|cause| Error::Option {
        option: "--listen",
        cause: format!("{address}: {cause}"),
    })?;
    announce(bound);

    let mut open = Vec::new();
    tokio::select! {
        () = accept(listener, &gateway, &mut open) => {}
        _ = signals.next() => {}
        refusal = contact::watch(client) => return Err(Error::refused(refusal)),
    }

    // Writes that are under way get their answers, because they would be in doubt otherwise.
    gateway.keeps_connections.store(false, Ordering::Relaxed);
    while open.iter().any(Connection::is_working) {
        sleep(PAUSE).await;
    }
    Ok(Verdict::Good)
}

async fn accept(listener: Listener, gateway: &Arc<Gateway>, open: &mut Vec<Connection>) {
    loop {
        let Ok(stream) = listener.accept().await else {
            sleep(PAUSE).await;
            continue;
        };

        while !make_room(open) {
            gateway.keeps_connections.store(false, Ordering::Relaxed);
            sleep(PAUSE).await;
        }
        gateway.keeps_connections.store(true, Ordering::Relaxed);
        open.push(Connection::start(stream, Arc::clone(gateway)));
    }
}

/// Returns whether another connection fits. Silent clients lock nobody out, but a request that
/// waits for a failover keeps its connection.
fn make_room(open: &mut Vec<Connection>) -> bool {
    open.retain(Connection::is_open);
    if open.len() < MAX_CONNECTIONS {
        return true;
    }

    match open.iter().map(Connection::unused_for).zip(0..).max() {
        Some((unused_for, index)) if unused_for >= EVICTION_AGE => {
            open.swap_remove(index).close();
            true
        }
        _ => false,
    }
}
