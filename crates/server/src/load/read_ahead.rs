//! A thread that encodes rows ahead of their use. Rows and errors keep their order.

use std::sync::mpsc::{SyncSender, sync_channel};

use super::rows::{Input, Row};
use crate::Error;

/// Rows are passed on in chunks of this size, or of one larger row.
const CHUNK_BYTES: usize = 128 << 10;
const MAX_CHUNKS: usize = 64;

type Chunk = Vec<Result<Row, Error>>;

/// Returns the rows up to the first error. The thread exits when they are dropped.
pub(super) fn start(input: Input) -> Result<impl Iterator<Item = Result<Row, Error>>, Error> {
    let (sender, chunks) = sync_channel(MAX_CHUNKS);
    let thread = std::thread::Builder::new().name("rows".to_owned());
    match thread.spawn(move || read(&input, &sender)) {
        Ok(_) => Ok(chunks.into_iter().flatten()),
        Err(cause) => Err(Error::system(
            "a thread cannot be started",
            cause,
            "check the limits of processes and memory",
        )),
    }
}

fn read(input: &Input, sender: &SyncSender<Chunk>) {
    let mut chunk = Chunk::new();
    if let Err(error) = send_full_chunks(input, sender, &mut chunk) {
        chunk.push(Err(error));
    }

    // The load may have ended.
    drop(sender.send(chunk));
}

/// Sends the rows in chunks, and leaves those that do not fill one in `chunk`.
fn send_full_chunks(
    input: &Input,
    sender: &SyncSender<Chunk>,
    chunk: &mut Chunk,
) -> Result<(), Error> {
    let mut bytes = 0;
    for row in input.rows()? {
        let row = row?;
        bytes += row.value.len();
        chunk.push(Ok(row));

        if bytes >= CHUNK_BYTES {
            bytes = 0;
            if sender.send(std::mem::take(chunk)).is_err() {
                break;
            }
        }
    }
    Ok(())
}
