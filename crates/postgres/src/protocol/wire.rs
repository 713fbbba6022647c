//! Message framing, for both the client and the server side of a connection.

use std::io::{self, ErrorKind};
use std::time::{Duration, UNIX_EPOCH};

use anyhow::{Result, ensure};
use bytes::{Buf, BufMut, Bytes, BytesMut};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};

/// A message begins with its tag and its length. The length counts itself, but not the tag.
const HEADER_BYTES: usize = 1 + LENGTH_BYTES;
const LENGTH_BYTES: usize = 4;
const MAX_MESSAGE_BYTES: usize = 4 << 20;
const READ_BYTES: usize = 256 << 10;
/// PostgreSQL counts time from the year 2000.
const EPOCH: Duration = Duration::from_secs(946_684_800);

/// The first byte of each message, named as in PostgreSQL's manual.
pub(crate) mod tag {
    pub(crate) const AUTHENTICATION: u8 = b'R';
    pub(crate) const COMMAND_COMPLETE: u8 = b'C';
    pub(crate) const COPY_BOTH_RESPONSE: u8 = b'W';
    pub(crate) const COPY_DATA: u8 = b'd';
    pub(crate) const COPY_DONE: u8 = b'c';
    pub(crate) const DATA_ROW: u8 = b'D';
    pub(crate) const ERROR_RESPONSE: u8 = b'E';
    pub(crate) const NEGOTIATE_PROTOCOL_VERSION: u8 = b'v';
    pub(crate) const PARAMETER_STATUS: u8 = b'S';
    pub(crate) const QUERY: u8 = b'Q';
    pub(crate) const READY_FOR_QUERY: u8 = b'Z';
    pub(crate) const ROW_DESCRIPTION: u8 = b'T';

    // The messages of a replication stream, which travel inside `COPY_DATA`.
    pub(crate) const KEEPALIVE: &[u8] = b"k";
    pub(crate) const STANDBY_STATUS: &[u8] = b"r";
    pub(crate) const XLOG_DATA: &[u8] = b"w";
}

/// Values of SQLSTATE.
pub(crate) mod code {
    pub(crate) const NOT_SUPPORTED: &str = "0A000";
    pub(crate) const NOT_AUTHORIZED: &str = "28000";
    pub(crate) const WRONG_STATE: &str = "55000";
    pub(crate) const IN_USE: &str = "55006";
    /// The SQLSTATE classes of a server that is starting, stopping or failing.
    pub(crate) const DOWN_CLASSES: [&str; 3] = ["57", "58", "XX"];
    /// After this one, libpq tries the next host.
    pub(crate) const CANNOT_CONNECT_NOW: &str = "57P03";
    pub(crate) const UNDEFINED_FILE: &str = "58P01";
}

#[derive(Debug, thiserror::Error)]
#[error("{message}")]
pub(crate) struct SqlError {
    pub(crate) code: String,
    pub(crate) message: String,
}

impl SqlError {
    pub(crate) fn new(code: &str, message: impl ToString) -> Self {
        Self { code: code.to_owned(), message: message.to_string() }
    }

    pub(crate) fn code_of(error: &anyhow::Error) -> Option<&str> {
        error.downcast_ref::<Self>().map(|error| error.code.as_str())
    }
}

pub(crate) struct Message {
    pub(crate) tag: u8,
    pub(crate) body: Bytes,
}

impl Message {
    pub(crate) fn strings(&self) -> impl Iterator<Item = String> {
        self.body.split(|byte| *byte == 0).map(|bytes| String::from_utf8_lossy(bytes).into_owned())
    }

    pub(crate) fn to_error(&self) -> SqlError {
        let field =
            |kind| self.strings().find_map(|field| field.strip_prefix(kind).map(str::to_owned));
        SqlError { code: field('C').unwrap_or_default(), message: field('M').unwrap_or_default() }
    }
}

pub(crate) trait Socket: AsyncRead + AsyncWrite + Unpin + Send + 'static {}
impl<T: AsyncRead + AsyncWrite + Unpin + Send + 'static> Socket for T {}

/// A connection that carries messages. All of its methods are cancel safe.
pub(crate) struct Wire {
    pub(super) socket: Box<dyn Socket>,
    pub(super) input: BytesMut,
    pub(super) output: BytesMut,
    /// The hash to which SCRAM binds this connection, if that is required.
    pub(super) channel_binding: Option<Vec<u8>>,
}

impl Wire {
    pub(crate) fn new(socket: impl Socket) -> Self {
        Self {
            socket: Box::new(socket),
            input: BytesMut::new(),
            output: BytesMut::new(),
            channel_binding: None,
        }
    }

    /// Sends the queued messages, and returns the peer's next message.
    pub(crate) async fn receive(&mut self) -> Result<Message> {
        self.flush().await?;
        loop {
            if let Some(message) = self.take_message()? {
                return Ok(message);
            }

            self.input.reserve(READ_BYTES);
            let received = self.socket.read_buf(&mut self.input).await?;
            ensure!(
                received > 0,
                io::Error::new(ErrorKind::UnexpectedEof, "the connection has closed")
            );
        }
    }

    /// Takes the first message out of the input, if all of it has arrived.
    fn take_message(&mut self) -> Result<Option<Message>> {
        let Some(mut header) = self.input.get(..HEADER_BYTES) else { return Ok(None) };
        let tag = header.get_u8();
        let length = header.get_u32() as usize;
        let is_plausible = (LENGTH_BYTES..=MAX_MESSAGE_BYTES).contains(&length);
        ensure!(is_plausible, "the peer does not speak PostgreSQL's protocol");

        let body_length = length - LENGTH_BYTES;
        if self.input.len() < HEADER_BYTES + body_length {
            return Ok(None);
        }

        self.input.advance(HEADER_BYTES);
        Ok(Some(Message { tag, body: self.input.split_to(body_length).freeze() }))
    }

    pub(crate) async fn flush(&mut self) -> Result<()> {
        self.socket.write_all_buf(&mut self.output).await?;
        Ok(self.socket.flush().await?)
    }

    /// Queues a message whose body consists of `parts`. The next flush or receive sends it.
    pub(crate) fn put(&mut self, tag: u8, parts: &[&[u8]]) {
        let body_length: usize = parts.iter().map(|part| part.len()).sum();
        self.output.put_u8(tag);
        self.output.put_uint((LENGTH_BYTES + body_length) as u64, LENGTH_BYTES);
        for part in parts {
            self.output.put_slice(part);
        }
    }

    /// Puts a result of one row, with a name and a text for each column. An empty text is NULL.
    pub(crate) fn put_row(&mut self, columns: &[(&str, String)]) {
        /// Describes a column of no table with the type `text` (OID 25), in text format.
        const TEXT_COLUMN: &[u8] = b"\0\0\0\0\0\0\0\0\0\x19\xFF\xFF\xFF\xFF\xFF\xFF\0\0";

        let mut description = Vec::new();
        description.put_uint(columns.len() as u64, 2);
        let mut row = Vec::new();
        row.put_uint(columns.len() as u64, 2);

        for (name, text) in columns {
            description.extend([name.as_bytes(), b"\0", TEXT_COLUMN].concat());
            row.put_int(if text.is_empty() { -1 } else { text.len() as i64 }, 4);
            row.put_slice(text.as_bytes());
        }

        self.put(tag::ROW_DESCRIPTION, &[&description]);
        self.put(tag::DATA_ROW, &[&row]);
    }

    pub(crate) async fn send_error(&mut self, error: &anyhow::Error) -> Result<()> {
        let code = SqlError::code_of(error).unwrap_or(code::WRONG_STATE);
        let fields = format!("SERROR\0VERROR\0C{code}\0M{error:#}\0\0");
        self.put(tag::ERROR_RESPONSE, &[fields.as_bytes()]);
        self.flush().await
    }

    /// Returns the present time as the messages of a stream carry it.
    pub(crate) fn now() -> [u8; 8] {
        let micros = (UNIX_EPOCH + EPOCH).elapsed().unwrap_or_default().as_micros();
        u64::try_from(micros).unwrap_or(0).to_be_bytes()
    }
}
