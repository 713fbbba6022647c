//! The client's end of the SQLite example's protocol.

use std::io::{self, ErrorKind};

use rusqlite::ffi::SQLITE_CONSTRAINT_PRIMARYKEY;
use serde_json::{Value, json};
use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader};
use tokio::net::TcpStream;

use crate::Error;

/// A connection to one SQLite. Drop it after an error or a cancelled call, which rolls back an open
/// transaction.
pub struct Connection(BufReader<TcpStream>);

impl Connection {
    /// Uses a stream that is connected to a client address.
    pub fn new(stream: TcpStream) -> Self {
        Self(BufReader::new(stream))
    }

    /// Runs a request, which is an array of a statement and its parameters.
    pub async fn run(&mut self, request: &Value) -> Result<Value, Error> {
        unless_refused(self.ask(request).await?)
    }

    /// Runs a request unless one with this id has taken effect. The id commits together with the
    /// request, so a failover keeps both or neither.
    pub(crate) async fn run_once(&mut self, id: &str, request: &Value) -> Result<(), Error> {
        self.run(&json!(["BEGIN"])).await?;
        let noted = self.ask(&json!(["INSERT INTO warehouse_writes VALUES (?)", id])).await?;
        if noted["code"] != SQLITE_CONSTRAINT_PRIMARYKEY {
            unless_refused(noted)?;
            self.run(request).await?;
        }

        self.run(&json!(["COMMIT"])).await?;
        Ok(())
    }

    async fn ask(&mut self, request: &Value) -> io::Result<Value> {
        self.0.write_all(format!("{request}\n").as_bytes()).await?;
        let mut line = String::new();
        if self.0.read_line(&mut line).await? == 0 {
            return Err(ErrorKind::ConnectionReset.into());
        }

        let answer: Value = serde_json::from_str(&line)?;
        match answer["unavailable"].as_str() {
            Some(reason) => Err(io::Error::other(reason)),
            None => Ok(answer),
        }
    }
}

fn unless_refused(answer: Value) -> Result<Value, Error> {
    match answer["error"].as_str() {
        Some(reason) => Err(reason.into()),
        None => Ok(answer),
    }
}
