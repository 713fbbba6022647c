//! How a command reaches the nodes, of which any minority may be down or silent.

use std::fs::File;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, ensure};
use futures_util::FutureExt;
use futures_util::future::select_ok;
use serde::de::DeserializeOwned;
use tokio::time::{Duration, Instant, sleep};

use crate::config::{Config, client_address};
use crate::log::{Order, Receipt, Refusal, State};
use crate::protocol::{Client, Endpoint, Purpose, SqlError, code};
use crate::service::{RETRY_PAUSE, Request};

/// How long a command waits for the group's own failover.
const PATIENCE: Duration = Duration::from_secs(15);

type Verdict<T> = Result<T, Refusal>;

pub(super) struct Group {
    pub(super) peers: Vec<String>,
    tls: Option<PathBuf>,
}

/// The latest state, from the node that has answered first.
pub(super) struct View {
    pub(super) node: String,
    pub(super) name: String,
    pub(super) state: State,
}

impl Group {
    pub(super) fn new(file: &Path, peers: Vec<String>, tls: Option<PathBuf>) -> Result<Self> {
        let [] = *peers else { return Ok(Self { peers, tls }) };
        let config = Config::read(file).context("name the group with --config or --peers")?;
        ensure!(!config.node.peers.is_empty(), "`peers` is empty");
        Ok(Self { peers: config.node.peers, tls: tls.or(config.admin_tls) })
    }

    pub(super) fn conninfo(&self, nodes: &[String]) -> Result<String> {
        let addresses = nodes.iter().map(|node| client_address(node));
        let (hosts, ports): (Vec<_>, Vec<_>) = addresses.collect::<Result<_>>()?;
        let ports = Vec::from_iter(ports.iter().map(u16::to_string)).join(",");
        let start = format!("host={} port={ports} sslmode", hosts.join(","));
        let Some(dir) = &self.tls else { return Ok(format!("{start}=disable")) };
        let advice = format!("run this as the owner of the certificate in {dir:?}, or use --tls");
        let dir = File::open(dir.join("identity.pem")).and(dir.canonicalize()).context(advice)?;
        let dir = dir.to_string_lossy().replace('\\', "\\\\").replace(' ', "\\ ");
        let own = format!("{dir}/identity.pem");
        Ok(format!("{start}=verify-ca sslrootcert={dir}/authority.pem sslcert={own} sslkey={own}"))
    }

    pub(super) async fn ask<T: DeserializeOwned>(&self, node: &str, what: &Request) -> Result<T> {
        let endpoints = Endpoint::parse_in(&self.conninfo(&[node.to_owned()])?, [].into())?;
        let client = Client::connect(&endpoints[0], Purpose::Sql).await;
        let mut client = client.with_context(|| format!("cannot connect to {}", endpoints[0]))?;
        client.timeout = PATIENCE;
        Ok(serde_json::from_str(&client.value(&serde_json::to_string(what)?).await?)?)
    }

    pub(super) async fn view(&self) -> Result<View> {
        let view = async |node: &String| {
            let (state, name) = patiently(async || self.ask(node, &Request::State).await).await?;
            anyhow::Ok(View { node: node.clone(), name, state })
        };
        let views = self.peers.iter().map(|node| view(node).boxed_local());
        Ok(select_ok(views).await.context("the group does not answer")?.0)
    }

    /// An order names the state that it is meant for, so it is safe to repeat after any failure.
    pub(super) async fn order(&self, make: impl Fn(&State) -> Verdict<Order>) -> Result<Receipt> {
        let order = Request::Order(make(&self.view().await?.state)?);
        let attempt = async || self.ask::<Verdict<_>>(&self.view().await?.node, &order).await;
        Ok(patiently(attempt).await??)
    }
}

pub(super) async fn patiently<T>(attempt: impl AsyncFn() -> Result<T>) -> Result<T> {
    let deadline = Instant::now() + PATIENCE;
    let may_pass = |error: &_| SqlError::code_of(error) != Some(code::NOT_AUTHORIZED);
    loop {
        match attempt().await {
            Err(error) if Instant::now() < deadline && may_pass(&error) => sleep(RETRY_PAUSE).await,
            outcome => return outcome,
        }
    }
}
