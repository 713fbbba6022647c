//! Reading the log of a server, as a standby does.

use std::sync::Arc;
use std::time::Duration;

use anyhow::{Result, bail, ensure};
use bytes::{Buf, Bytes};
use outrigger::wal::Lsn;

use super::client::{Client, within};
use super::wire::{SqlError, Wire, code};
use crate::log::{Digest, History, Log, Promise, Refusal, Server, System, parse_position, take};

/// How far back the history files of abandoned timelines are fetched.
const RECENT_TIMELINES: u32 = 32;
/// The server needs a status this often, even while there is nothing to acknowledge.
pub(crate) const REPORT_INTERVAL: Duration = Duration::from_millis(200);

/// Asks a server about itself, over a connection for replication.
pub(crate) async fn identify(client: &mut Client) -> Result<Server> {
    let version = client.value("SHOW server_version").await?;
    let major = version.get(..2).and_then(|it| it.parse().ok());
    ensure!(major >= Some(15), "it is PostgreSQL {version}, and 15 or later is needed");
    // ORDER: a standby can be promoted at any time, so its timeline is asked for after its role.
    let is_standby = client.value("SHOW in_hot_standby").await? != "off";
    let [id, timeline, flushed] = client.row("IDENTIFY_SYSTEM").await?;
    let size = client.value("SHOW wal_segment_size").await?;
    let megabytes = if size == "1GB" { 1024 } else { size.trim_end_matches("MB").parse()? };
    ensure!(u64::is_power_of_two(megabytes) && megabytes <= 1024, "its segments have {size}");
    let timeline = timeline.parse()?;
    let text = if timeline > 1 { history_file(client, timeline).await? } else { String::new() };
    let mut history = History::parse(timeline, text)?;
    for other in timeline.saturating_sub(RECENT_TIMELINES).max(2)..timeline {
        if history.branches.iter().all(|branch| branch.timeline != other) {
            history.abandoned.insert(other, history_file(client, other).await?);
        }
    }
    let system = System { id: id.parse()?, segment_bytes: megabytes << 20 };
    let (address, flushed) = (client.address.clone(), parse_position(&flushed)?);
    Ok(Server { address, version, system, history, flushed, is_standby, promise: Promise::Unknown })
}

async fn history_file(client: &mut Client, timeline: u32) -> Result<String> {
    match client.row(&format!("TIMELINE_HISTORY {timeline}")).await {
        Err(error) if SqlError::code_of(&error) == Some(code::UNDEFINED_FILE) => Ok(String::new()),
        row => row.map(|[_name, text]| text),
    }
}

/// The log of one server from the end of the group's log on, across its timelines.
pub(crate) struct LogStream {
    client: Client,
    server: Arc<Server>,
    slot: String,
    /// The position of `unread`.
    position: u64,
    unread: Bytes,
    skip_to: u64,
}

impl LogStream {
    /// Returns the stream, and the digest of the server's bytes in the group's tail unless it has
    /// removed them. `slot` is a clause of `START_REPLICATION`, or empty.
    pub(crate) async fn open(
        client: Client,
        server: Arc<Server>,
        log: &Log,
        slot: String,
    ) -> Result<(Self, Option<Digest>)> {
        let (tail, skip_to, unread) = (log.scanner.tail(), log.end(), Bytes::new());
        let mut stream = Self { client, server, slot, position: tail.start, unread, skip_to };
        stream.start(tail.start);
        let digest = within(stream.client.timeout, stream.digest_until(tail.end)).await;
        if digest.as_ref().is_err_and(|error| error.is::<Refusal>()) {
            stream.start(skip_to);
            return Ok((stream, None));
        }
        Ok((stream, Some(digest?)))
    }

    /// Asks for the newest timeline of the segment, whose file the server is surest to have.
    fn start(&mut self, position: u64) {
        let Self { server, slot, .. } = self;
        let timeline = server.history.timeline_before(server.system.segment(position).end);
        let query = format!("START_REPLICATION {slot} {} TIMELINE {timeline}\0", Lsn(position));
        self.client.wire.put(b'Q', &[query.as_bytes()]);
        self.position = position;
    }

    async fn digest_until(&mut self, end: u64) -> Result<Digest> {
        let mut digest = Digest::default();
        while self.position < end {
            self.report(0, false).await?;
            tokio::time::timeout(REPORT_INTERVAL, self.fill()).await.unwrap_or(Ok(()))?;
            digest.add(self.server.system, self.position, &self.take_until(end));
        }
        Ok(digest)
    }

    /// Returns the next bytes, or none if the server has only shown that it is alive. This is
    /// cancel safe.
    pub(crate) async fn next(&mut self) -> Result<Bytes> {
        self.fill().await?;
        self.take_until(self.skip_to);
        Ok(self.take_until(u64::MAX))
    }

    fn take_until(&mut self, end: u64) -> Bytes {
        let length = take(&mut &*self.unread, end.saturating_sub(self.position)).len();
        self.position += length as u64;
        self.unread.split_to(length)
    }

    async fn fill(&mut self) -> Result<()> {
        if !self.unread.is_empty() {
            return Ok(());
        }
        let mut message = self.client.wire.receive().await?;
        match (message.tag, message.body.first()) {
            (b'd', Some(b'w')) if message.body.len() >= 25 => {
                let position = message.body.split_to(25).slice(1..).get_u64();
                ensure!(position == self.position, "its stream jumps to {}", Lsn(position));
                self.unread = message.body;
            }
            (b'c', _) => {
                self.client.wire.put(b'c', &[]);
                self.start(self.position);
            }
            (b'E', _) if message.to_error().code == code::UNDEFINED_FILE => {
                return Err(Refusal::LogRemoved { end: self.position }.into());
            }
            (b'E', _) => bail!(message.to_error()),
            _ => {}
        }
        Ok(())
    }

    /// Sends a standby's status. The group replays nothing, and without a slot it flushes nothing
    /// either, so that PostgreSQL ignores it.
    pub(crate) async fn report(&mut self, end: u64, wants_reply: bool) -> Result<()> {
        let positions = [end, if self.slot.is_empty() { 0 } else { end }, 0].map(u64::to_be_bytes);
        let wire = &mut self.client.wire;
        wire.put(b'd', &[b"r", positions.as_flattened(), &Wire::now(), &[wants_reply.into()]]);
        wire.flush().await
    }
}
