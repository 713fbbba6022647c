//! Protocol between the two sides of the stream benchmark: a line of JSON names the task, and its
//! data follows.
//!
//! The length of a line is limited, and reading one consumes nothing after it.

use std::io::{self, Read, Write};

use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use super::test_credentials::MirrorCredentials;
use crate::suites::raw::WriteMethod;

const MAX_LINE_BYTES: usize = 16 << 10;

/// Purpose of a connection.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum Task {
    /// Run the mirror of a new log while this connection lives. The answer is a [`MirrorInfo`], and
    /// then a [`Usage`] for each `null`.
    Mirror {
        /// Credentials of the mirror; `None` for plaintext.
        credentials: Option<MirrorCredentials>,
        /// Use several networks at once (MPTCP).
        multipath: bool,
    },
    /// Write each message durably, and acknowledge it with a byte.
    WriteEach {
        method: WriteMethod,
        /// Size of a message.
        write_bytes: usize,
    },
    /// Receive, checksum and write this many bytes, and send a byte when all of them are durable.
    WriteBlocks { bytes: u64 },
    /// Receive until the stream ends, then send a byte.
    Receive,
    /// The same, but write as much meanwhile. The byte means that all of it is durable.
    ReceiveAndWrite { method: WriteMethod },
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct MirrorInfo {
    pub(super) port: u16,
    /// Describes how the mirror's log is written.
    pub(super) method: String,
}

#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize)]
pub(super) struct Usage {
    /// On all CPUs, since the process started.
    pub(super) processor_micros: u64,
    /// Peak of anonymous and shared memory.
    pub(super) memory_bytes: u64,
}

pub(super) fn send(mut to: impl Write, message: &impl Serialize) -> io::Result<()> {
    let mut line = serde_json::to_vec(message)?;
    line.push(b'\n');
    to.write_all(&line)
}

/// Receives one message, and reads nothing after it.
pub(super) fn receive<T: DeserializeOwned>(mut from: impl Read) -> io::Result<T> {
    let mut line = Vec::new();
    let mut byte = [0];
    loop {
        from.read_exact(&mut byte)?;
        match byte {
            [b'\n'] => return Ok(serde_json::from_slice(&line)?),
            _ if line.len() >= MAX_LINE_BYTES => return Err(io::ErrorKind::InvalidData.into()),
            [other] => line.push(other),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::net::{TcpListener, TcpStream};

    use super::*;

    #[test]
    fn a_line_is_read_without_the_bytes_after_it_and_garbage_is_refused() {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let mut near = TcpStream::connect(listener.local_addr().unwrap()).unwrap();
        let (mut far, _) = listener.accept().unwrap();
        send(&near, &Task::WriteEach { method: WriteMethod::DirectDsync, write_bytes: 4096 })
            .unwrap();
        near.write_all(b"raw\n").unwrap();

        let task: Task = receive(&far).unwrap();
        assert!(matches!(
            task,
            Task::WriteEach { method: WriteMethod::DirectDsync, write_bytes: 4096 }
        ));

        let mut raw = [0; 4];
        far.read_exact(&mut raw).unwrap();
        assert_eq!(&raw, b"raw\n");

        near.write_all(b"GET / HTTP/1.1\r\n").unwrap();
        assert!(receive::<Task>(&far).is_err());
        near.write_all(&vec![b'x'; 2 * MAX_LINE_BYTES]).unwrap();
        assert!(receive::<Task>(&far).is_err());
    }
}
