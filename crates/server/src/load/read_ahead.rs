//! A thread that encodes rows ahead of their use. Rows and errors keep their order.

use std::sync::mpsc::sync_channel;

use super::rows::{Input, Row};
use crate::Error;

/// Rows are passed on in chunks of this size, or of one larger row.
const CHUNK_BYTES: usize = 128 << 10;
const MAX_CHUNKS: usize = 64;

/// Returns the rows up to the first error. The thread exits when they are dropped.
pub(super) fn start(input: Input) -> Result<impl Iterator<Item = Result<Row, Error>>, Error> {
    let (sender, chunks) = sync_channel(MAX_CHUNKS);
    let read = move || {
        let mut chunk = Vec::new();
        let mut bytes = 0;
        let outcome = input.rows().and_then(|rows| {
            for row in rows {
                let row = row?;
                bytes += row.value.len();
                chunk.push(Ok(row));
                if bytes >= CHUNK_BYTES {
                    bytes = 0;
                    if sender.send(std::mem::take(&mut chunk)).is_err() {
                        break;
                    }
                }
            }

            Ok(())
        });
        if let Err(error) = outcome {
            chunk.push(Err(error));
        }

        // The load may have ended.
        drop(sender.send(chunk));
    };

    match std::thread::Builder::new().name("rows".to_owned()).spawn(read) {
        Ok(_) => Ok(chunks.into_iter().flatten()),
        Err(cause) => Err(Error::system(
            "a thread cannot be started",
            cause,
            "check the limits of processes and memory",
        )),
    }
}
