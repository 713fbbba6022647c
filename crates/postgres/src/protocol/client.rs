//! The client's end of a connection: login, and simple queries.

use std::time::Duration;

use anyhow::{Context, Result, anyhow, bail, ensure};
use bytes::Buf;
use futures_util::FutureExt;
use postgres_protocol::authentication::sasl::{self, ChannelBinding, ScramSha256};
use postgres_protocol::message::frontend;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpStream, UnixStream};

use super::conninfo::{Endpoint, SslMode};
use super::tls;
use super::wire::{Message, SqlError, Wire, code};

pub(crate) const SSL_REQUEST: u32 = 80_877_103;
/// A connection that was given up must not keep one of the server's few walsenders.
const SESSION_LIMITS: &str = "-c tcp_keepalives_idle=10 -c lock_timeout=5s";
/// Our queries run as a superuser or a replication role, so they must never resolve a name to a
/// function or operator that an ordinary role has created (CVE-2018-1058). As a parameter of the
/// startup message, this overrides `options` and the settings of the role and the database.
const SEARCH_PATH: &str = "pg_catalog";
const AUTHENTICATED: u32 = 0;
const CLEARTEXT: u32 = 3;
const SASL: u32 = 10;
const SASL_CONTINUE: u32 = 11;
const SASL_FINAL: u32 = 12;

#[derive(Clone, Copy)]
pub(crate) enum Purpose<'a> {
    Sql,
    /// SQL and the commands of a standby, under the lines of `pg_hba.conf` for the database.
    Inspection,
    /// The commands of a standby with this name, which the server drops after this much silence.
    Standby(&'a str, Duration),
}

pub(crate) struct Client {
    pub(super) wire: Wire,
    pub(crate) address: String,
    pub(crate) timeout: Duration,
}

impl Client {
    pub(crate) async fn connect(to: &Endpoint, purpose: Purpose<'_>) -> Result<Self> {
        let attempt = async |wants_tls| Self::log_in(dial(to, wants_tls).await?, to, purpose).await;
        let attempt = async |wants_tls| within(to.timeout, attempt(wants_tls)).await;
        let first = attempt(to.ssl_mode >= SslMode::Prefer).await;
        let code = first.as_ref().err().and_then(SqlError::code_of);
        let has_choice = matches!(to.ssl_mode, SslMode::Allow | SslMode::Prefer);
        let is_retried = has_choice && code == Some(code::NOT_AUTHORIZED);
        if is_retried { attempt(to.ssl_mode == SslMode::Allow).await.or(first) } else { first }
    }

    pub(crate) async fn log_in(mut wire: Wire, to: &Endpoint, why: Purpose<'_>) -> Result<Self> {
        let database = to.setting("database").unwrap_or("postgres");
        let mut options = format!("{SESSION_LIMITS} {}", to.setting("options").unwrap_or_default());
        let (replication, database, name) = match why {
            Purpose::Sql => ("", database, "outrigger-pg"),
            Purpose::Inspection => ("database", database, "outrigger-pg"),
            Purpose::Standby(name, silence) => {
                options += &format!(" -c wal_sender_timeout={}", silence.as_millis());
                ("true", "replication", name)
            }
        };
        let parameters = [
            ("user", to.user()),
            ("database", database),
            ("replication", replication),
            ("application_name", name),
            ("options", &options),
            ("search_path", SEARCH_PATH),
        ];
        let parameters = parameters.into_iter().filter(|(_, value)| !value.is_empty());
        frontend::startup_message(parameters, &mut wire.output)?;
        let (method, _) = authentication(&mut wire).await?;
        let can_bind = method == SASL && wire.channel_binding.is_some();
        ensure!(can_bind || !to.requires_channel_binding(), "it does not offer channel binding");
        match method {
            AUTHENTICATED => {}
            CLEARTEXT => frontend::password_message(&to.password(database)?, &mut wire.output)?,
            SASL => scram(&mut wire, &to.password(database)?).await?,
            _ => bail!("it asks for an unsupported kind of login; use scram-sha-256 or cert"),
        }
        let mut client = Self { wire, address: to.to_string(), timeout: to.timeout };
        client.rows().await.map(|_| client)
    }

    /// Returns the rows of a query as texts, with an empty one for NULL. The connection remains
    /// usable only after success or an [`SqlError`].
    pub(crate) async fn query(&mut self, sql: &str) -> Result<Vec<Vec<String>>> {
        frontend::query(sql, &mut self.wire.output)?;
        within(self.timeout, self.rows()).await
    }

    pub(crate) async fn row<const N: usize>(&mut self, sql: &str) -> Result<[String; N]> {
        let row = self.query(sql).await?.pop().unwrap_or_default();
        row.first_chunk().cloned().ok_or_else(|| anyhow!("its answer to `{sql}` is too short"))
    }

    pub(crate) async fn value(&mut self, sql: &str) -> Result<String> {
        self.row(sql).await.map(|[value]| value)
    }

    /// Performs `ALTER SYSTEM`, and lets the server reload its settings.
    pub(crate) async fn configure(&mut self, changes: &[String]) -> Result<()> {
        for change in changes {
            self.query(&format!("alter system {change}")).await?;
        }
        self.query("select pg_reload_conf()").await.map(drop)
    }

    async fn rows(&mut self) -> Result<Vec<Vec<String>>> {
        let (mut rows, mut failure) = (Vec::new(), None);
        loop {
            // After a fatal error the server closes the connection.
            let message = self.wire.receive().await.map_err(|it| failure.take().unwrap_or(it))?;
            match message.tag {
                b'D' => rows.push(decode_row(&message.body)?),
                b'E' => failure = Some(message.to_error().into()),
                b'Z' => return failure.map_or(Ok(rows), Err),
                _ => {}
            }
        }
    }
}

pub(crate) async fn within<T>(limit: Duration, work: impl Future<Output = Result<T>>) -> Result<T> {
    tokio::time::timeout(limit, work).await.ok().context("it does not answer")?
}

async fn dial(to: &Endpoint, wants_tls: bool) -> Result<Wire> {
    if to.target.starts_with('/') {
        let path = format!("{}/.s.PGSQL.{}", to.target, to.port);
        return UnixStream::connect(path).await.map(Wire::new).context("no server has this socket");
    }
    let mut socket = TcpStream::connect((to.target.as_str(), to.port)).await?;
    socket.set_nodelay(true)?;
    if wants_tls {
        socket.write_all([8, SSL_REQUEST].map(u32::to_be_bytes).as_flattened()).await?;
        if socket.read_u8().await? == b'S' {
            return tls::connect(socket, to).await;
        }
    }
    ensure!(to.ssl_mode < SslMode::Require, "it does not offer TLS");
    Ok(Wire::new(socket))
}

/// Says goodbye if that needs no wait, so that the server does not log a broken connection.
impl Drop for Client {
    fn drop(&mut self) {
        frontend::terminate(&mut self.wire.output);
        self.wire.flush().now_or_never();
    }
}

fn decode_row(mut body: &[u8]) -> Result<Vec<String>> {
    let columns = (0..body.try_get_u16()?).map(|_| {
        let length = usize::try_from(body.try_get_i32()?).unwrap_or(0);
        Ok(String::from_utf8_lossy(body.split_off(..length).context("a row is too short")?).into())
    });
    columns.collect()
}

async fn authentication(wire: &mut Wire) -> Result<(u32, Message)> {
    let mut message = wire.receive().await?;
    match message.tag {
        b'R' => Ok((message.body.try_get_u32()?, message)),
        b'E' => Err(message.to_error().into()),
        _ => bail!("it does not speak PostgreSQL's protocol"),
    }
}

async fn scram(wire: &mut Wire, password: &[u8]) -> Result<()> {
    let binding = wire.channel_binding.take().map(ChannelBinding::tls_server_end_point);
    let mechanism = if binding.is_some() { sasl::SCRAM_SHA_256_PLUS } else { sasl::SCRAM_SHA_256 };
    let mut scram = ScramSha256::new(password, binding.unwrap_or(ChannelBinding::unsupported()));
    frontend::sasl_initial_response(mechanism, scram.message(), &mut wire.output)?;
    let (SASL_CONTINUE, challenge) = authentication(wire).await? else { bail!("it skips SCRAM") };
    scram.update(&challenge.body)?;
    frontend::sasl_response(scram.message(), &mut wire.output)?;
    let (SASL_FINAL, proof) = authentication(wire).await? else { bail!("it skips SCRAM") };
    Ok(scram.finish(&proof.body)?)
}
