//! Reading the log of a server, as a standby does.

use std::ops::RangeInclusive;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Result, bail, ensure};
use bytes::{Buf, Bytes};
use outrigger::wal::Lsn;

use super::client::{Client, within};
use super::wire::{SqlError, Wire, code, tag};
use crate::log::{CommitGuarantee, Digest, History, Log, Refusal, Server, System, parse_position};

const MAJOR_VERSIONS: RangeInclusive<u32> = 15..=19;
/// The tag of `XLogData`, the position of its bytes, the end of the server's log, and the time.
const XLOG_DATA_HEADER: usize = 1 + 8 + 8 + 8;
/// How far back the history files of abandoned timelines are fetched.
const RECENT_TIMELINES: u32 = 32;
/// The server needs a status this often, even while there is nothing to acknowledge.
pub(crate) const REPORT_INTERVAL: Duration = Duration::from_millis(200);

/// Asks a server about itself, over a connection for replication.
pub(crate) async fn identify(client: &mut Client) -> Result<Server> {
    let version = client.value("SHOW server_version").await?;
    check_version(&version)?;

    // ORDER: a standby can be promoted at any time, so its timeline is asked for after its role.
    let is_standby = client.value("SHOW in_hot_standby").await? != "off";
    let [id, timeline, flushed] = client.row("IDENTIFY_SYSTEM").await?;
    let segment_bytes = segment_bytes(client).await?;
    let history = history(client, timeline.parse()?).await?;

    Ok(Server {
        address: client.address.clone(),
        version,
        system: System { id: id.parse()?, segment_bytes },
        history,
        flushed: parse_position(&flushed)?,
        is_standby,
        guarantee: CommitGuarantee::Unknown,
    })
}

/// Refuses a major version whose log we cannot read. Any of them may change the layout of the pages,
/// which would show only when commits stop.
fn check_version(version: &str) -> Result<()> {
    let digits = version.split(|letter: char| !letter.is_ascii_digit()).next();
    let (oldest, newest) = MAJOR_VERSIONS.into_inner();
    ensure!(
        digits
            .and_then(|digits| digits.parse().ok())
            .is_some_and(|it| MAJOR_VERSIONS.contains(&it)),
        "the server is PostgreSQL {version}, but this release knows only the log of {oldest} to \
         {newest}"
    );
    Ok(())
}

async fn segment_bytes(client: &mut Client) -> Result<u64> {
    let size = client.value("SHOW wal_segment_size").await?;
    let megabytes: u64 = if size == "1GB" { 1024 } else { size.trim_end_matches("MB").parse()? };

    let is_valid = megabytes.is_power_of_two() && megabytes <= 1024;
    ensure!(is_valid, "the server reports the invalid segment size {size}");
    Ok(megabytes << 20)
}

async fn history(client: &mut Client, timeline: u32) -> Result<History> {
    let text = if timeline > 1 { history_file(client, timeline).await? } else { String::new() };
    let mut history = History::parse(timeline, text)?;

    let oldest = timeline.saturating_sub(RECENT_TIMELINES).max(2);
    for earlier in oldest..timeline {
        let is_ancestor = history.branches.iter().any(|branch| branch.timeline == earlier);
        if !is_ancestor {
            history.abandoned.insert(earlier, history_file(client, earlier).await?);
        }
    }
    Ok(history)
}

/// Returns an empty text if the server does not have the file.
async fn history_file(client: &mut Client, timeline: u32) -> Result<String> {
    match client.row(&format!("TIMELINE_HISTORY {timeline}")).await {
        Ok([_name, text]) => Ok(text),
        Err(error) if SqlError::code_of(&error) == Some(code::UNDEFINED_FILE) => Ok(String::new()),
        Err(error) => Err(error),
    }
}

/// The log of one server from the end of the group's log on, across its timelines.
pub(crate) struct LogStream {
    client: Client,
    server: Arc<Server>,
    slot: Option<String>,
    /// The position of `unread`.
    position: u64,
    unread: Bytes,
    /// The end of the group's log. Earlier bytes are only compared, and never passed on.
    skip_to: u64,
}

impl LogStream {
    /// Returns the stream, and the digest of the server's bytes in the group's tail unless it has
    /// removed them.
    pub(crate) async fn open(
        client: Client,
        server: Arc<Server>,
        log: &Log,
        slot: Option<String>,
    ) -> Result<(Self, Option<Digest>)> {
        let tail = log.scanner.tail();
        let mut stream = Self {
            client,
            server,
            slot,
            position: tail.start,
            unread: Bytes::new(),
            skip_to: log.end(),
        };
        stream.start(tail.start);

        match within(stream.client.timeout, stream.digest_until(tail.end)).await {
            Ok(digest) => Ok((stream, Some(digest))),
            Err(error) if matches!(error.downcast_ref(), Some(Refusal::LogRemoved { .. })) => {
                stream.start(log.end());
                Ok((stream, None))
            }
            Err(error) => Err(error),
        }
    }

    fn start(&mut self, position: u64) {
        // Ask for the newest timeline of the segment, because the server is most likely to have
        // that file.
        let segment = self.server.system.segment(position);
        let timeline = self.server.history.timeline_before(segment.end);
        let slot = match &self.slot {
            Some(name) => format!("SLOT \"{name}\""),
            None => String::new(),
        };

        let query = format!("START_REPLICATION {slot} {} TIMELINE {timeline}\0", Lsn(position));
        self.client.wire.put(tag::QUERY, &[query.as_bytes()]);
        self.position = position;
    }

    async fn digest_until(&mut self, end: u64) -> Result<Digest> {
        let mut digest = Digest::default();
        while self.position < end {
            self.keep_alive().await?;
            if let Ok(filled) = tokio::time::timeout(REPORT_INTERVAL, self.fill()).await {
                filled?;
            }

            let position = self.position;
            let bytes = self.take_until(end);
            digest.add(self.server.system, position, &bytes);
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
        let wanted = usize::try_from(end.saturating_sub(self.position)).unwrap_or(usize::MAX);
        let length = wanted.min(self.unread.len());
        self.position += length as u64;
        self.unread.split_to(length)
    }

    /// Handles the server's next message, unless there are unread bytes.
    async fn fill(&mut self) -> Result<()> {
        if !self.unread.is_empty() {
            return Ok(());
        }

        let message = self.client.wire.receive().await?;
        let has_log =
            message.body.starts_with(tag::XLOG_DATA) && message.body.len() >= XLOG_DATA_HEADER;
        match message.tag {
            tag::COPY_DATA if has_log => {
                let position = message.body.slice(1..).get_u64();
                ensure!(
                    position == self.position,
                    "the server's stream jumps from {} to {}",
                    Lsn(self.position),
                    Lsn(position)
                );
                self.unread = message.body.slice(XLOG_DATA_HEADER..);
            }
            tag::COPY_DONE => {
                // This timeline is complete, so go on with the next one.
                self.client.wire.put(tag::COPY_DONE, &[]);
                self.start(self.position);
            }
            tag::ERROR_RESPONSE => {
                let error = message.to_error();
                if error.code == code::UNDEFINED_FILE {
                    bail!(Refusal::LogRemoved { end: self.position });
                }
                bail!(error);
            }
            _ => {}
        }
        Ok(())
    }

    /// Sends a status that acknowledges nothing, so that the server keeps the connection.
    pub(crate) async fn keep_alive(&mut self) -> Result<()> {
        let wants_reply = false;
        self.report(0, wants_reply).await
    }

    /// Sends a standby's status. With a slot, this releases the commits up to `written`.
    pub(crate) async fn report(&mut self, written: u64, wants_reply: bool) -> Result<()> {
        // PostgreSQL never waits for a standby that reports no flush, which an observer relies on.
        let flushed = if self.slot.is_some() { written } else { 0 };
        let replayed = 0;
        let positions = [written, flushed, replayed].map(u64::to_be_bytes);

        let status =
            [tag::STANDBY_STATUS, positions.as_flattened(), &Wire::now(), &[wants_reply.into()]];
        self.client.wire.put(tag::COPY_DATA, &status);
        self.client.wire.flush().await
    }
}

#[cfg(test)]
mod tests {
    use super::check_version;

    #[test]
    fn only_major_versions_whose_log_is_known_are_accepted() {
        for version in ["15.4 (Debian 15.4-1)", "18.6", "19beta1"] {
            check_version(version).unwrap();
        }
        for version in ["14.9", "9.6.24", "20devel", "150", ""] {
            assert!(check_version(version).is_err(), "{version}");
        }
    }
}
