//! PostgreSQL's wire protocol, version 3.0, as the chapter "Frontend/Backend Protocol" of its
//! manual describes it.

mod client;
mod conninfo;
mod obstacle;
mod stream;
mod tls;
mod wire;

pub(crate) use client::{Client, Purpose, SSL_REQUEST, within};
pub(crate) use conninfo::{Endpoint, Environment};
pub(crate) use obstacle::{Inspection, Obstacle, Replay};
pub(crate) use stream::{LogStream, REPORT_INTERVAL, identify};
pub(crate) use wire::{Socket, SqlError, Wire, code, tag};
