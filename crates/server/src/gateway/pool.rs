//! The clients of the gateway, each of which has one request at a time.
//!
//! A shared client would stop after [`outrigger_kv::MAX_OPEN_WRITES`] further writes, whenever a
//! single write waits for a shard that is down.

use std::time::Duration;

use outrigger_kv::{Client, ClientError};
use tokio::sync::{Mutex, MutexGuard, Semaphore, SemaphorePermit};
use tokio::time::timeout;

use crate::Error;

/// They share one connection, on which the router lets twice as many requests wait.
const CLIENTS: usize = 128;

pub(super) struct Pool {
    clients: Vec<Mutex<Client>>,
    free: Semaphore,
    max_wait: Duration,
}

pub(super) struct Lease<'a> {
    /// Dropped before the permit, so that the next holder of a permit finds a client.
    pub(super) client: MutexGuard<'a, Client>,
    _permit: SemaphorePermit<'a>,
}

impl Pool {
    pub(super) fn new(client: &Client, max_wait: Duration) -> Result<Self, Error> {
        let mut clients = Vec::new();
        for _ in 0..CLIENTS {
            clients.push(Mutex::new(client.new_session()?));
        }
        Ok(Self { clients, free: Semaphore::new(CLIENTS), max_wait })
    }

    /// Takes the first free client, so that a light load needs few client sessions.
    pub(super) async fn lease(&self) -> Result<Lease<'_>, ClientError> {
        if let Ok(Ok(permit)) = timeout(self.max_wait, self.free.acquire()).await
            && let Some(client) = self.clients.iter().find_map(|client| client.try_lock().ok())
        {
            return Ok(Lease { client, _permit: permit });
        }
        Err(ClientError::Unavailable(format!(
            "{CLIENTS} earlier requests still wait for the cluster"
        )))
    }
}
