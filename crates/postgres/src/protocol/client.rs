//! The client's end of a connection: login, and simple queries.

use std::io::{self, ErrorKind};
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use bytes::{Buf, Bytes};
use futures_util::FutureExt;
use postgres_protocol::authentication::sasl::{self, ChannelBinding, ScramSha256};
use postgres_protocol::message::frontend;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpStream, UnixStream};

use super::conninfo::{Endpoint, SslMode};
use super::tls;
use super::wire::{SqlError, Wire, code, tag};

/// The code with which a client asks for TLS, in the place of a protocol version.
pub(crate) const SSL_REQUEST: u32 = 80_877_103;
/// The first two keep an abandoned connection from occupying one of the server's few walsenders. The
/// others are a site's limits for its applications, and would interrupt a failover.
const SESSION_LIMITS: &str =
    "-c tcp_keepalives_idle=10 -c lock_timeout=5s -c statement_timeout=0 -c idle_session_timeout=0";
/// A hot standby refuses every query of a session whose default is `serializable`.
const ISOLATION: &str = "read committed";
/// The most that `postgres-protocol` computes, so that a server cannot keep a client busy for hours.
const MAX_SCRAM_ITERATIONS: u32 = 100_000;
/// Our queries run as a superuser or a replication role, so they must never resolve a name to a
/// function or operator that an ordinary role has created (CVE-2018-1058). As a parameter of the
/// startup message, this overrides `options` and the settings of the role and the database.
const SEARCH_PATH: &str = "pg_catalog";

// The kinds of authentication message.
const AUTHENTICATED: u32 = 0;
const CLEARTEXT: u32 = 3;
const MD5: u32 = 5;
const GSS: u32 = 7;
const SSPI: u32 = 9;
const SASL: u32 = 10;
const SASL_CONTINUE: u32 = 11;
const SASL_FINAL: u32 = 12;

#[derive(Clone, Copy)]
pub(crate) enum Purpose<'a> {
    /// Ordinary queries.
    Sql,
    /// SQL and the commands of a standby, under the lines of `pg_hba.conf` for the database.
    Inspection,
    /// The commands of a standby, which the server drops when it is silent for `timeout`.
    Standby { name: &'a str, timeout: Duration },
}

pub(crate) struct Client {
    pub(super) wire: Wire,
    pub(crate) address: String,
    /// How long a query may take.
    pub(crate) timeout: Duration,
}

impl Client {
    pub(crate) async fn connect(endpoint: &Endpoint, purpose: Purpose<'_>) -> Result<Self> {
        let attempt = async |wants_tls| {
            let wire = dial(endpoint, wants_tls).await?;
            Self::log_in(wire, endpoint, purpose).await
        };

        let prefers_tls = endpoint.ssl_mode >= SslMode::Prefer;
        let error = match within(endpoint.timeout, attempt(prefers_tls)).await {
            Ok(client) => return Ok(client),
            Err(error) => error,
        };

        // As in libpq, these two modes try the other transport if pg_hba.conf rejects the first.
        let has_choice = matches!(endpoint.ssl_mode, SslMode::Allow | SslMode::Prefer);
        if has_choice
            && SqlError::code_of(&error) == Some(code::NOT_AUTHORIZED)
            && let Ok(client) = within(endpoint.timeout, attempt(!prefers_tls)).await
        {
            return Ok(client);
        }
        Err(error)
    }

    pub(crate) async fn log_in(
        mut wire: Wire,
        endpoint: &Endpoint,
        purpose: Purpose<'_>,
    ) -> Result<Self> {
        let database = match purpose {
            Purpose::Sql | Purpose::Inspection => {
                endpoint.setting("database").unwrap_or("postgres")
            }
            Purpose::Standby { .. } => "replication",
        };
        put_startup(&mut wire, endpoint, purpose, database)?;
        authenticate(&mut wire, endpoint, database).await?;

        // A login ends as a query does: with an error, or with the server being ready.
        let mut client = Self { wire, address: endpoint.to_string(), timeout: endpoint.timeout };
        client.rows().await?;
        Ok(client)
    }

    /// Returns the rows of a query as texts, with an empty one for NULL. The connection remains
    /// usable only after success or an [`SqlError`].
    pub(crate) async fn query(&mut self, sql: &str) -> Result<Vec<Vec<String>>> {
        frontend::query(sql, &mut self.wire.output)?;
        within(self.timeout, self.rows()).await
    }

    /// Returns the first `N` columns of a query that has one row.
    pub(crate) async fn row<const N: usize>(&mut self, sql: &str) -> Result<[String; N]> {
        let row = self.query(sql).await?.pop().unwrap_or_default();
        let Some(columns) = row.first_chunk() else {
            bail!("the answer to `{sql}` is too short: it has {} of {N} columns", row.len());
        };
        Ok(columns.clone())
    }

    pub(crate) async fn value(&mut self, sql: &str) -> Result<String> {
        let [value] = self.row(sql).await?;
        Ok(value)
    }

    /// Performs `ALTER SYSTEM`, and lets the server reload its settings.
    pub(crate) async fn configure(&mut self, changes: &[String]) -> Result<()> {
        for change in changes {
            self.query(&format!("alter system {change}")).await?;
        }
        self.query("select pg_reload_conf()").await?;
        Ok(())
    }

    /// Collects rows until the server is ready for the next query.
    async fn rows(&mut self) -> Result<Vec<Vec<String>>> {
        let mut rows = Vec::new();
        let mut failure = None;

        loop {
            let message = match self.wire.receive().await {
                Ok(message) => message,
                // After a fatal error the server closes the connection, and that error says why.
                Err(closed) => return Err(failure.unwrap_or(closed)),
            };
            match message.tag {
                tag::DATA_ROW => rows.push(decode_row(&message.body)?),
                tag::ERROR_RESPONSE => failure = Some(message.to_error().into()),
                tag::READY_FOR_QUERY => break,
                _ => {}
            }
        }

        match failure {
            Some(error) => Err(error),
            None => Ok(rows),
        }
    }
}

/// Sends `Terminate` if that does not block, so that the server does not log a broken connection.
impl Drop for Client {
    fn drop(&mut self) {
        frontend::terminate(&mut self.wire.output);
        self.wire.flush().now_or_never();
    }
}

pub(crate) async fn within<T>(limit: Duration, work: impl Future<Output = Result<T>>) -> Result<T> {
    match tokio::time::timeout(limit, work).await {
        Ok(outcome) => outcome,
        Err(_) => {
            let message = format!("the peer does not answer within {limit:?}");
            Err(io::Error::new(ErrorKind::TimedOut, message).into())
        }
    }
}

async fn dial(endpoint: &Endpoint, wants_tls: bool) -> Result<Wire> {
    if endpoint.target.starts_with('/') {
        let path = format!("{}/.s.PGSQL.{}", endpoint.target, endpoint.port);
        let socket = UnixStream::connect(path).await.context("no server has this socket")?;
        return Ok(Wire::new(socket));
    }

    let mut socket = TcpStream::connect((endpoint.target.as_str(), endpoint.port)).await?;
    socket.set_nodelay(true)?;

    if wants_tls {
        let length_and_code = [8, SSL_REQUEST].map(u32::to_be_bytes);
        socket.write_all(length_and_code.as_flattened()).await?;
        if socket.read_u8().await? == b'S' {
            return tls::connect(socket, endpoint).await;
        }
    }

    ensure!(endpoint.ssl_mode < SslMode::Require, "the server does not offer TLS");
    Ok(Wire::new(socket))
}

fn put_startup(
    wire: &mut Wire,
    endpoint: &Endpoint,
    purpose: Purpose<'_>,
    database: &str,
) -> Result<()> {
    let mut parameters = vec![
        ("user", endpoint.user()),
        ("database", database),
        ("search_path", SEARCH_PATH),
        ("default_transaction_isolation", ISOLATION),
    ];
    let mut options =
        format!("{SESSION_LIMITS} {}", endpoint.setting("options").unwrap_or_default());
    let mut application_name = "outrigger-pg";

    match purpose {
        Purpose::Sql => {}
        Purpose::Inspection => parameters.push(("replication", "database")),
        Purpose::Standby { name, timeout } => {
            parameters.push(("replication", "true"));
            options += &format!(" -c wal_sender_timeout={}", timeout.as_millis());
            application_name = name;
        }
    }

    parameters.push(("application_name", application_name));
    parameters.push(("options", &options));
    Ok(frontend::startup_message(parameters, &mut wire.output)?)
}

async fn authenticate(wire: &mut Wire, endpoint: &Endpoint, database: &str) -> Result<()> {
    let (method, mechanisms) = receive_authentication(wire).await?;
    if endpoint.requires_channel_binding() {
        let can_bind = method == SASL && wire.channel_binding.is_some();
        ensure!(can_bind, "the server does not offer channel binding");
    }

    match method {
        AUTHENTICATED => endpoint.permit_login("none")?,
        CLEARTEXT => {
            // The nodes keep connecting to a stopped server's port, on which any local user could
            // listen.
            ensure!(
                endpoint.is_verified(),
                "the server asks for the password in clear without proving who it is; use \
                 scram-sha-256 in its pg_hba.conf, or sslmode=verify-full"
            );
            endpoint.permit_login("password")?;
            frontend::password_message(&endpoint.password(database)?, &mut wire.output)?;
        }
        SASL if mechanisms.starts_with(b"OAUTHBEARER") => bail!(unsupported_login("OAuth")),
        SASL => {
            endpoint.permit_login("scram-sha-256")?;
            scram(wire, &endpoint.password(database)?).await?;
        }
        MD5 => bail!("{}, and set the role's password again", unsupported_login("an MD5 password")),
        GSS | SSPI => bail!(unsupported_login("GSSAPI or SSPI")),
        _ => bail!(unsupported_login(&format!("the kind of login with the number {method}"))),
    }
    Ok(())
}

fn unsupported_login(kind: &str) -> String {
    format!("the server asks for {kind}, which is not supported; use scram-sha-256 or cert")
}

/// Returns the kind of the next authentication message, and the rest of its body.
async fn receive_authentication(wire: &mut Wire) -> Result<(u32, Bytes)> {
    let mut message = wire.receive().await?;
    match message.tag {
        tag::AUTHENTICATION => Ok((message.body.try_get_u32()?, message.body)),
        tag::ERROR_RESPONSE => Err(message.to_error().into()),
        _ => bail!("the server does not speak PostgreSQL's protocol"),
    }
}

async fn scram(wire: &mut Wire, password: &[u8]) -> Result<()> {
    let (mechanism, binding) = match wire.channel_binding.take() {
        Some(hash) => (sasl::SCRAM_SHA_256_PLUS, ChannelBinding::tls_server_end_point(hash)),
        None => (sasl::SCRAM_SHA_256, ChannelBinding::unsupported()),
    };
    let mut scram = ScramSha256::new(password, binding);
    frontend::sasl_initial_response(mechanism, scram.message(), &mut wire.output)?;

    let (kind, challenge) = receive_authentication(wire).await?;
    ensure!(kind == SASL_CONTINUE, "the server skips the challenge of SCRAM");
    let iterations = String::from_utf8_lossy(&challenge)
        .split(',')
        .find_map(|attribute| attribute.strip_prefix("i=")?.parse::<u32>().ok());
    if let Some(iterations) = iterations.filter(|count| *count > MAX_SCRAM_ITERATIONS) {
        bail!(
            "the role's password is stored with {iterations} SCRAM iterations, and at most \
             {MAX_SCRAM_ITERATIONS} are supported; lower scram_iterations, and set the password again"
        );
    }
    scram.update(&challenge)?;
    frontend::sasl_response(scram.message(), &mut wire.output)?;

    let (kind, proof) = receive_authentication(wire).await?;
    ensure!(kind == SASL_FINAL, "the server skips the proof of SCRAM");
    Ok(scram.finish(&proof)?)
}

fn decode_row(mut body: &[u8]) -> Result<Vec<String>> {
    let mut columns = Vec::new();
    for _ in 0..body.try_get_u16()? {
        // NULL has the length -1.
        let length = usize::try_from(body.try_get_i32()?).unwrap_or(0);
        let Some(value) = body.split_off(..length) else {
            bail!("a row is too short: a column has {length} bytes, but {} are left", body.len());
        };
        columns.push(String::from_utf8_lossy(value).into_owned());
    }
    Ok(columns)
}
