//! The client's end of the SQLite example's protocol.

use std::io::{self, ErrorKind};

use outrigger_cluster::Locator;
use rusqlite::ffi::SQLITE_CONSTRAINT_PRIMARYKEY;
use serde_json::{Value, json};
use tokio::io::{AsyncBufReadExt, AsyncRead, AsyncWrite, AsyncWriteExt, BufReader};

use crate::Error;
use crate::error::Refusal;
use crate::tls_port::PROTOCOL;

/// The table in which each content records the writes that it has committed.
pub(crate) const CREATE_WRITES: &str =
    "CREATE TABLE IF NOT EXISTS warehouse_writes (id PRIMARY KEY, hash, caller) WITHOUT ROWID";

/// Who has committed a write.
#[derive(Clone, Copy)]
pub(crate) enum Committed {
    /// This caller, though perhaps in an attempt whose answer was lost.
    Now,
    Earlier,
}

/// A connection to one SQLite. Drop it after an error or a cancelled call, which rolls back an open
/// transaction.
pub struct Connection(BufReader<Box<dyn Stream>>);

trait Stream: AsyncRead + AsyncWrite + Send + Unpin {}

impl<S: AsyncRead + AsyncWrite + Send + Unpin> Stream for S {}

impl Connection {
    /// Connects to one of the client addresses of an instance, with TLS if the cluster has it.
    pub async fn open(locator: &Locator, addresses: &[String]) -> io::Result<Self> {
        if locator.has_tls() {
            return Ok(Self::new(locator.connect_tls(addresses, PROTOCOL).await?));
        }
        Ok(Self::new(locator.connect(addresses).await?))
    }

    /// Uses a stream that is connected to a client address.
    pub fn new(stream: impl AsyncRead + AsyncWrite + Send + Unpin + 'static) -> Self {
        Self(BufReader::new(Box::new(stream)))
    }

    /// Runs a request, which is an array of a statement and its parameters.
    pub async fn run(&mut self, request: &Value) -> Result<Value, Error> {
        unless_refused(self.ask(request).await?)
    }

    /// Runs a request unless one with this id has taken effect. The id commits together with the
    /// request, so a failover keeps both or neither. All attempts of a `caller` give the same number.
    pub(crate) async fn run_once(
        &mut self,
        id: &str,
        caller: u32,
        request: &Value,
    ) -> Result<Committed, Error> {
        let hash = hash_request(request);
        let insert = "INSERT INTO warehouse_writes (id, hash, caller) VALUES (?, ?, ?)";
        let record = json!([insert, id, hash, caller]);

        self.run(&json!(["BEGIN"])).await?;
        let recorded = self.ask(&record).await?;
        if recorded["code"] != SQLITE_CONSTRAINT_PRIMARYKEY {
            unless_refused(recorded)?;
            self.run(request).await?;
            self.run(&json!(["COMMIT"])).await?;
            return Ok(Committed::Now);
        }

        let select = json!(["SELECT hash, caller FROM warehouse_writes WHERE id = ?", id]);
        let found = self.run(&select).await?["rows"][0].take();
        self.run(&json!(["COMMIT"])).await?;

        // Skipping a request that differs would silently lose it.
        if !is_same_request(&found[0], hash) {
            return Err(Refusal::IdInUse.into());
        }
        Ok(if found[1] == caller { Committed::Now } else { Committed::Earlier })
    }

    /// Returns whether this request has committed under this id, or `None` if the id is unused.
    pub(crate) async fn has_committed(
        &mut self,
        id: &str,
        request: &Value,
    ) -> Result<Option<bool>, Error> {
        let select = json!(["SELECT hash FROM warehouse_writes WHERE id = ?", id]);
        let found = self.run(&select).await?;
        Ok(found["rows"].get(0).map(|row| is_same_request(&row[0], hash_request(request))))
    }

    async fn ask(&mut self, request: &Value) -> io::Result<Value> {
        self.0.write_all(format!("{request}\n").as_bytes()).await?;
        self.0.flush().await?;

        let mut line = String::new();
        self.0.read_line(&mut line).await?;
        if !line.ends_with('\n') {
            return Err(ErrorKind::ConnectionReset.into());
        }

        let answer: Value = serde_json::from_str(&line)?;
        match answer["unavailable"].as_str() {
            Some(reason) => Err(io::Error::other(reason)),
            None => Ok(answer),
        }
    }
}

fn hash_request(request: &Value) -> u32 {
    crc32fast::hash(request.to_string().as_bytes())
}

/// An id from before the [migration](crate::migration) has no hash. It counts for any request, as it
/// did then, because a load that was interrupted could not be completed otherwise.
fn is_same_request(recorded: &Value, hash: u32) -> bool {
    recorded.is_null() || *recorded == hash
}

fn unless_refused(answer: Value) -> Result<Value, Error> {
    match answer["error"].as_str() {
        Some(reason) => Err(Refusal::Sql(reason.to_owned()).into()),
        None => Ok(answer),
    }
}
