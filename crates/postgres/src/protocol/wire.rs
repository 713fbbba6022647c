//! The frames of a connection, for both of its ends.

use std::time::{Duration, UNIX_EPOCH};

use anyhow::{Result, ensure};
use bytes::{Buf, BufMut, Bytes, BytesMut};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};

const MAX_MESSAGE_BYTES: usize = 4 << 20;
const READ_BYTES: usize = 256 << 10;
/// PostgreSQL counts time from the year 2000.
const EPOCH: Duration = Duration::from_secs(946_684_800);

/// Values of SQLSTATE.
pub(crate) mod code {
    pub(crate) const NOT_AUTHORIZED: &str = "28000";
    pub(crate) const WRONG_STATE: &str = "55000";
    pub(crate) const IN_USE: &str = "55006";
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
        self.body.split(|byte| *byte == 0).map(|it| String::from_utf8_lossy(it).into_owned())
    }

    pub(crate) fn to_error(&self) -> SqlError {
        let field = |kind| self.strings().find_map(|it| it.strip_prefix(kind).map(str::to_owned));
        SqlError { code: field('C').unwrap_or_default(), message: field('M').unwrap_or_default() }
    }
}

pub(crate) trait Socket: AsyncRead + AsyncWrite + Unpin + Send + 'static {}
impl<T: AsyncRead + AsyncWrite + Unpin + Send + 'static> Socket for T {}

/// All of its methods are cancel safe.
pub(crate) struct Wire {
    pub(super) socket: Box<dyn Socket>,
    pub(super) input: BytesMut,
    pub(super) output: BytesMut,
    /// The hash to which SCRAM binds this connection, if that is required.
    pub(super) channel_binding: Option<Vec<u8>>,
}

impl Wire {
    pub(crate) fn new(socket: impl Socket) -> Self {
        let (input, output) = Default::default();
        Self { socket: Box::new(socket), input, output, channel_binding: None }
    }

    /// Sends what was put, and returns the peer's next message.
    pub(crate) async fn receive(&mut self) -> Result<Message> {
        self.flush().await?;
        loop {
            if let Some(&[tag, ref length @ ..]) = self.input.first_chunk::<5>() {
                let length = u32::from_be_bytes(*length) as usize;
                let is_plausible = (4..=MAX_MESSAGE_BYTES).contains(&length);
                ensure!(is_plausible, "it does not speak PostgreSQL's protocol");
                if self.input.len() > length {
                    self.input.advance(5);
                    return Ok(Message { tag, body: self.input.split_to(length - 4).freeze() });
                }
            }
            self.input.reserve(READ_BYTES);
            ensure!(self.socket.read_buf(&mut self.input).await? > 0, "the connection has closed");
        }
    }

    pub(crate) async fn flush(&mut self) -> Result<()> {
        self.socket.write_all_buf(&mut self.output).await?;
        Ok(self.socket.flush().await?)
    }

    pub(crate) fn put(&mut self, tag: u8, parts: &[&[u8]]) {
        self.output.put_u8(tag);
        self.output.put_uint(4 + parts.iter().map(|part| part.len() as u64).sum::<u64>(), 4);
        parts.iter().for_each(|part| self.output.put_slice(part));
    }

    /// Puts a result of one row, with a name and a text for each column. An empty text is NULL.
    pub(crate) fn put_row(&mut self, columns: &[(&str, String)]) {
        const TEXT_COLUMN: &[u8] = b"\0\0\0\0\0\0\0\0\0\x19\xFF\xFF\xFF\xFF\xFF\xFF\0\0";
        let mut description = Vec::new();
        description.put_uint(columns.len() as u64, 2);
        let mut row = description.clone();
        for (name, text) in columns {
            description.extend([name.as_bytes(), b"\0", TEXT_COLUMN].concat());
            row.put_int(if text.is_empty() { -1 } else { text.len() as i64 }, 4);
            row.put_slice(text.as_bytes());
        }
        self.put(b'T', &[&description]);
        self.put(b'D', &[&row]);
    }

    pub(crate) async fn send_error(&mut self, error: &anyhow::Error) -> Result<()> {
        let code = SqlError::code_of(error).unwrap_or(code::WRONG_STATE);
        self.put(b'E', &[format!("SERROR\0VERROR\0C{code}\0M{error:#}\0\0").as_bytes()]);
        self.flush().await
    }

    /// Returns the present time as the messages of a stream carry it.
    pub(crate) fn now() -> [u8; 8] {
        let micros = (UNIX_EPOCH + EPOCH).elapsed().unwrap_or_default().as_micros();
        u64::try_from(micros).unwrap_or(0).to_be_bytes()
    }
}
