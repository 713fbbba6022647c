//! A writer of PostgreSQL's log for tests, and the bodies of the fuzz targets.
#![expect(clippy::cast_possible_truncation, reason = "its logs are small")]
#![expect(clippy::unwrap_used, reason = "a failed check panics")]

use std::io::Cursor;
use std::sync::Arc;

use anyhow::Result;
use bytes::{BufMut, Bytes};
use crc32c::{crc32c, crc32c_append};
use outrigger::wal::Lsn;

use crate::log::{
    Command, CommitGuarantee, Digest, History, Log, Receipt, Refusal, Scanner, Server, State,
    System,
};
use crate::protocol::{Client, Endpoint, LogStream, Purpose, Socket, Wire, identify};
use crate::service::{Answer, Next, Report, Request, TlsRequest, answer, negotiate};
use crate::store::is_state_file;

pub(crate) const SEGMENT: u64 = 1 << 20;
pub(crate) const SYSTEM: System = System { id: 7, segment_bytes: SEGMENT };
const PAGE: u64 = 8192;

/// A server whose log begins at the position [`SEGMENT`].
#[derive(Clone, Default)]
pub(crate) struct Postgres {
    pub(crate) bytes: Vec<u8>,
    /// The ends of its whole records.
    pub(crate) ends: Vec<u64>,
    promotions: u32,
    history: String,
    last_record: u64,
    has_crashed: bool,
}

impl Postgres {
    pub(crate) fn end(&self) -> u64 {
        SEGMENT + self.bytes.len() as u64
    }

    pub(crate) fn range(&self, start: u64, end: u64) -> &[u8] {
        let offset = |position: u64| (position.min(self.end()) - SEGMENT) as usize;
        &self.bytes[offset(start)..offset(end)]
    }

    /// Writes a record whose body is `length` times the byte `fill`.
    pub(crate) fn commit(mut self, fill: u8, length: usize) -> Self {
        self.write_record(1, &vec![fill; length], 8);
        self
    }

    /// Writes a switch record, which leaves the rest of its segment unused.
    pub(crate) fn switch(mut self) -> Self {
        self.write_record(0, &[], SEGMENT);
        self
    }

    /// Crashes after the first pages of a large record, and starts again.
    pub(crate) fn crash(self) -> Self {
        let mut bytes = self.clone().commit(9, 30_000).bytes;
        bytes.truncate((self.end().next_multiple_of(PAGE) + PAGE - SEGMENT) as usize);
        Self { bytes, has_crashed: true, ..self }
    }

    /// Begins a new timeline after the last whole record.
    pub(crate) fn promote(mut self) -> Self {
        self.bytes.truncate(self.ends.last().map_or(0, |end| end - SEGMENT) as usize);
        self.promotions += 1;
        self.has_crashed = false;

        let gap = if self.history.is_empty() { "" } else { "\n" };
        self.history += &format!("{gap}{}\t{}\tno target\n", self.promotions, Lsn(self.end()));
        self
    }

    pub(crate) fn server(&self) -> Server {
        Server {
            address: "db".into(),
            version: "15.1".into(),
            system: SYSTEM,
            history: History::parse(self.promotions + 1, self.history.clone()).unwrap(),
            flushed: self.end(),
            is_standby: false,
            guarantee: CommitGuarantee::InGroup,
        }
    }

    /// Returns the command with which the receiver would begin.
    pub(crate) fn connect(&self, state: &State) -> Command {
        let mut digest = Digest::default();
        let tail = state.log().map_or(SEGMENT..SEGMENT, |log| log.scanner.tail());
        digest.add(SYSTEM, tail.start, self.range(tail.start, tail.end));
        Command::Connect { seen: state.receipt(), server: self.server().into(), tail: Some(digest) }
    }

    /// Returns the command with the next bytes, at most `limit`.
    pub(crate) fn append(&self, state: &State, limit: u64) -> Command {
        let position = state.log().unwrap().scanner.received();
        let bytes = Bytes::copy_from_slice(self.range(position, position.saturating_add(limit)));
        Command::Append { session: state.session, position, bytes }
    }

    fn write_record(&mut self, resource: u8, body: &[u8], alignment: u64) {
        let mut record = Vec::new();
        record.put_u64_le(24 + body.len() as u64);
        record.put_u64_le(self.last_record);
        record.put_slice(&[0x40, resource, 0, 0]);
        record.put_u32_le(crc32c_append(crc32c(body), &record));
        record.put_slice(body);

        self.begin_page(0);
        self.last_record = self.end();
        let mut rest = &*record;
        while !rest.is_empty() {
            self.begin_page(rest.len());
            let part = crate::log::take(&mut rest, PAGE - self.end() % PAGE);
            self.bytes.extend(part);
        }

        let padding = self.end().next_multiple_of(alignment) - self.end();
        self.bytes.put_bytes(0, padding as usize);
        self.ends.push(self.end());
    }

    /// Writes a page header if one is due. `continued` bytes of the current record are left.
    fn begin_page(&mut self, continued: usize) {
        let address = self.end();
        if !address.is_multiple_of(PAGE) {
            return;
        }

        let is_long = address.is_multiple_of(SEGMENT);
        let mut flags = 0;
        if continued > 0 {
            flags |= 1; // XLP_FIRST_IS_CONTRECORD
        }
        if is_long {
            flags |= 2; // XLP_LONG_HEADER
        }
        if self.has_crashed {
            flags |= 8; // XLP_FIRST_IS_OVERWRITE_CONTRECORD
            self.has_crashed = false;
        }

        self.bytes.put_u16_le(0xD110); // The magic number of PostgreSQL 15.
        self.bytes.put_u16_le(flags);
        self.bytes.put_u32_le(self.promotions + 1);
        self.bytes.put_u64_le(address);
        self.bytes.put_u64_le(continued as u64);
        if is_long {
            self.bytes.put_u64_le(SYSTEM.id);
            self.bytes.put_u32_le(SEGMENT as u32);
            self.bytes.put_u32_le(PAGE as u32);
        }
    }
}

/// Builds a valid log from the input, and scans it in pieces. Then corrupts it, and checks that
/// only true ends of records count as whole.
pub fn fuzz_records(input: &[u8]) {
    let Some((&[piece, high, low, mask], steps)) = input.split_first_chunk() else { return };
    let mut log = steps.iter().take(8).fold(Postgres::default(), |log, &step| match step {
        255 if log.end() < 2 * SEGMENT => log.switch(),
        254 => log.crash(),
        _ => log.commit(step, usize::from(step).pow(2) / 4),
    });
    let mut scanner = Scanner::new(SYSTEM, SEGMENT);
    for part in log.bytes.chunks(usize::from(piece) * 7 + 1 + log.bytes.len() / 1_000) {
        scanner.feed(part, 1).unwrap();
        let whole = log.ends.iter().rfind(|end| **end <= scanner.received());
        assert_eq!(scanner.whole(), *whole.unwrap_or(&SEGMENT));
    }
    let tail = scanner.tail();
    let mut digest = Digest::default();
    digest.add(SYSTEM, tail.start, log.range(tail.start, tail.end));
    assert_eq!(digest, scanner.digest());

    // Arbitrary bytes may be refused, but must not cause a panic.
    scanner.feed(steps, 1).ok();
    Scanner::new(SYSTEM, SEGMENT).feed(&[log.range(SEGMENT, SEGMENT + 16), steps].concat(), 1).ok();

    if log.bytes.is_empty() {
        return;
    }
    let place = usize::from(u16::from_be_bytes([high, low])) % log.bytes.len();
    log.bytes[place] ^= mask;
    let mut scanner = Scanner::new(SYSTEM, SEGMENT);
    scanner.feed(&log.bytes, 1).ok();
    assert!(scanner.whole() == SEGMENT || log.ends.contains(&scanner.whole()));
}

/// Logs in to a server that sends the input, and streams from it into a state. Also judges the input
/// as that server's `synchronous_standby_names`.
pub fn fuzz_client(input: &[u8]) {
    block_on(receive(input, &mut State::default())).ok();

    let names = String::from_utf8_lossy(input);
    let guarantee = CommitGuarantee::of(&names, "g", &["b".to_owned()], 2);
    assert!(!guarantee.is_given() || names.contains(['g', 'G']));
}

pub(crate) async fn receive(input: &[u8], state: &mut State) -> Result<()> {
    let endpoints = Endpoint::parse_in("password=secret", [].into())?;
    let mut client = Client::log_in(Wire::new(peer(input)), &endpoints[0], Purpose::Sql).await?;
    let server = Arc::new(identify(&mut client).await?);
    let log = Log::new(&server);
    let (mut stream, tail) = LogStream::open(client, server.clone(), &log, None).await?;
    let session = state.apply(&Command::Connect { seen: state.receipt(), server, tail })?.session;

    loop {
        let log = state.log()?;
        let bytes = stream.next().await?;
        log.source.history.files(0, u32::MAX).for_each(drop);
        state.apply(&Command::Append { session, position: log.scanner.received(), bytes })?;
    }
}

/// Answers a client that sends the input, and checks that it would get only whole records.
pub fn fuzz_server(input: &[u8]) {
    let source = Postgres::default().commit(1, 100).promote().commit(2, 200);
    let end = source.end();

    // The group receives only a part of the third record.
    let source = source.commit(3, 200);
    let mut state = State::default();
    state.apply(&source.connect(&state)).unwrap();
    state.apply(&source.append(&state, end - SEGMENT + 100)).unwrap();
    let serve = async {
        let mut socket = peer(input);
        negotiate(&mut socket, TlsRequest::Decline).await?;
        let mut wire = Wire::new(socket);
        loop {
            let query: String = wire.receive().await?.strings().collect();
            if let Ok(Some(Request::Order(order))) = Request::from_query(&query) {
                state.apply(&Command::Order(order)).ok();
            }

            match answer(state.log()?, &query) {
                Ok(Answer::Row(columns)) => wire.put_row(&columns),
                Ok(Answer::Stream(cursor)) => {
                    let Ok(Next::Send(range)) = cursor.next(state.log()?) else { continue };
                    assert!(SEGMENT <= range.start);
                    assert!(range.start < range.end);
                    assert!(range.end <= end);
                }
                Err(error) => wire.send_error(&error).await?,
            }
        }
    };
    block_on::<Result<()>>(serve).ok();
}

/// Decodes the input as a node's state file, as replicated commands, and as a node's answers.
pub fn fuzz_state(input: &[u8]) {
    is_state_file(input);
    is_state_file(&[input, &crc32c(input).to_le_bytes()].concat());
    postcard::from_bytes::<(Vec<Command>, Vec<Result<Receipt, Refusal>>)>(input).ok();

    for line in input.split(|byte| *byte == b'\n') {
        serde_json::from_slice::<Report>(line).ok();
        serde_json::from_slice::<(State, String)>(line).ok();
        serde_json::from_slice::<Result<Receipt, Refusal>>(line).ok();
        serde_json::from_slice::<Result<u64, Refusal>>(line).ok();
    }
}

fn peer(input: &[u8]) -> impl Socket + use<> {
    tokio::io::join(Cursor::new(input.to_vec()), tokio::io::sink())
}

pub(crate) fn block_on<T>(work: impl Future<Output = T>) -> T {
    tokio::runtime::Builder::new_current_thread().enable_time().build().unwrap().block_on(work)
}
