//! `outrigger kv serve`: rows over HTTP, for applications that cannot use the Rust client.
//!
//! The gateway is an ordinary client of the cluster, and runs beside the application. So it
//! outlives every host of the cluster, and can settle a write that a failover has interrupted. A
//! port on the coordinator's host could do neither.

mod connection;
mod contact;
mod listener;
mod lobby;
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
pub(crate) use self::listener::Users;
use self::lobby::Lobby;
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
    users: Users,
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
        () = accept(listener, users, &gateway, &mut open) => {}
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

async fn accept(
    listener: Listener,
    users: Users,
    gateway: &Arc<Gateway>,
    open: &mut Vec<Connection>,
) {
    let mut lobby = Lobby::new();
    let mut next = None;
    loop {
        if let Some(stream) = next.take_if(|_| make_room(open)) {
            open.push(Connection::start(stream, Arc::clone(gateway)));
        }
        gateway.keeps_connections.store(next.is_none(), Ordering::Relaxed);

        let has_room = lobby.has_room();
        tokio::select! {
            biased;
            stream = lobby.next(), if next.is_none() => next = Some(stream),
            accepted = listener.accept(users), if has_room => match accepted {
                Ok((stream, admission)) => lobby.add(stream, admission),
                Err(_) => sleep(PAUSE).await,
            },
            () = sleep(PAUSE), if next.is_some() || !has_room => {}
        }
    }
}

/// Returns whether another connection fits. Idle clients lock nobody out, but a request that waits
/// for a failover keeps its connection.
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
