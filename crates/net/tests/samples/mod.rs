//! One message of each kind, with a different value in every field.
#![allow(dead_code, reason = "each test file uses its part")]

use bytes::Bytes;
use outrigger_net::internals::rpc::Service;
use outrigger_net::{
    AcceptedDataLoss, Capabilities, ConfigVersion, Envelope, History, Message, MinInSync,
    RebuildRisk, RefusalReason, ReplicaInfo, ReplicaKind, Role, SessionId, ShardConfig,
    encode_frame,
};
use outrigger_wal::internals::PAGE_BYTES;
use outrigger_wal::{
    Block, BlockBuilder, ClusterId, DurableMark, Epoch, EpochEntry, InstanceId, LogId, Lsn,
    RecordFlag, RunningHash, Seal, ShardId,
};

pub(crate) const LOG: LogId = LogId(0x0123_4567_89AB_CDEF);
pub(crate) const MAX_BLOCK_BYTES: u32 = 1024 * 1024;

pub(crate) fn envelope() -> Envelope {
    Envelope {
        cluster: ClusterId(0xC1),
        shard: ShardId(-1),
        epoch: Epoch { number: 3, nonce: u128::MAX - 1 },
        coordinator_epoch: 9,
        version: ConfigVersion(12),
        session: SessionId(0x5E55),
    }
}

pub(crate) fn capabilities() -> Capabilities {
    Capabilities {
        protocols: (1, 2),
        required_features: 1,
        optional_features: 6,
        block_formats: (1, 1),
        max_block_bytes: MAX_BLOCK_BYTES,
    }
}

pub(crate) fn history(epochs: u64) -> History {
    let entry = |n: u64| EpochEntry {
        epoch: Epoch { number: n, nonce: u128::from(n) << 64 },
        start: Lsn(n * PAGE_BYTES),
        instance: InstanceId(u128::from(n % 3)),
    };

    History {
        epochs: (1..=epochs).map(entry).collect(),
        start: Lsn(4096),
        end: Lsn((epochs + 1) * PAGE_BYTES),
        hash: RunningHash(77),
        commit: Lsn(8192),
        followed_epoch: epochs,
        is_lost: true,
    }
}

pub(crate) fn hello(epochs: u64) -> Message {
    Message::Hello {
        role: Role::Primary,
        from: InstanceId(1),
        to: InstanceId(2),
        log: LOG,
        capabilities: capabilities(),
        history: history(epochs),
    }
}

pub(crate) fn config() -> ShardConfig {
    let replica = |n: u8| ReplicaInfo {
        instance: InstanceId(n.into()),
        addresses: vec![format!("host{n}:7000"), String::new()],
        is_member: n == 1,
        excluded: n == 2,
        kind: match n {
            1 => ReplicaKind::Full,
            2 => ReplicaKind::Replacement { of: InstanceId(3) },
            _ => ReplicaKind::Learner { vote: 7 },
        },
        durable: DurableMark { epoch: 2, lsn: Lsn(4096 * u64::from(n)) },
        command_version: 0,
    };

    ShardConfig {
        version: ConfigVersion(12),
        epoch: Epoch { number: 3, nonce: 5 },
        primary: InstanceId(1),
        replicas: vec![replica(1), replica(2), replica(3)],
        min_in_sync: MinInSync::One,
        recheck_epoch: 0,
        accepted_loss: Some(AcceptedDataLoss {
            instance: InstanceId(1),
            epoch: 3,
            end: Lsn(20480),
        }),
        commit: DurableMark { epoch: 2, lsn: Lsn(12288) },
    }
}

/// Returns sealed blocks, one after the other from `start`.
pub(crate) fn blocks(start: Lsn, sizes: &[usize]) -> Vec<Block> {
    let mut seal = Seal {
        log: LOG,
        lsn: start,
        epoch: 3,
        hash_before: RunningHash(1),
        durable: Lsn::ZERO,
        commit: Lsn::ZERO,
        sealed_micros: 0,
    };

    let mut blocks = Vec::new();
    for size in sizes {
        let mut open = BlockBuilder::new();
        open.push(&vec![b'r'; *size], RecordFlag::Record);
        let block = open.seal(&seal);
        seal.lsn = block.end();
        seal.hash_before = block.hash_after();
        blocks.push(block);
    }
    blocks
}

pub(crate) fn data(start: Lsn, blocks: &[Block]) -> (Message, Vec<Bytes>) {
    let lens = blocks.iter().map(|b| (b.header().true_len, b.header().stored_len)).collect();
    let body = blocks.iter().map(|b| b.stored().clone()).collect();
    (Message::Data { start, commit: Lsn(4096), retain_from: Lsn(8), lens }, body)
}

/// Returns the stored bytes of the blocks after a received message.
pub(crate) fn stored(frame: &outrigger_net::Frame) -> Vec<u8> {
    let Message::Data { start, lens, .. } = &frame.message else { return Vec::new() };
    let blocks =
        outrigger_net::internals::split_blocks(*start, lens, frame.body.clone(), LOG).unwrap();
    blocks.iter().flat_map(|block| block.stored().to_vec()).collect()
}

/// Returns each kind of message with its name and the blocks after it.
pub(crate) fn all() -> Vec<(&'static str, Message, Vec<Bytes>)> {
    let (data, body) = data(Lsn(8192), &blocks(Lsn(8192), &[10, 5000, 0]));
    let plain = |name, message| (name, message, Vec::new());
    vec![
        plain("hello", hello(3)),
        plain(
            "welcome",
            Message::Welcome {
                from: InstanceId(2),
                protocol: 2,
                capabilities: capabilities(),
                history: History::default(),
            },
        ),
        plain(
            "refuse",
            Message::Refuse { reason: RefusalReason::Corrupt, text: "caf\u{e9}".into() },
        ),
        plain(
            "refuse_other",
            Message::Refuse { reason: RefusalReason::Other(200), text: String::new() },
        ),
        plain(
            "start",
            Message::Start {
                from: Lsn(4096),
                hash: RunningHash(u128::MAX),
                in_sync: true,
                is_store_corrupt: false,
            },
        ),
        plain("ready", Message::Ready { at: Lsn(4096) }),
        plain(
            "needs_copy",
            Message::NeedsBaseBackup { text: "too old".into(), risk: RebuildRisk::LosesCommits },
        ),
        plain("fetch", Message::Fetch { from: Lsn(4096), to: Lsn(u64::MAX) }),
        ("data", data, body),
        plain(
            "data_none",
            Message::Data { start: Lsn(0), commit: Lsn(0), retain_from: Lsn(0), lens: Vec::new() },
        ),
        plain("commit", Message::Commit { commit: Lsn(12288), retain_from: Lsn(0) }),
        plain(
            "ack",
            Message::Ack {
                received: Lsn(12288),
                durable: Lsn(8192),
                hash: RunningHash(2),
                applied: Lsn(4096),
            },
        ),
        plain("keepalive", Message::Keepalive),
        plain("read_config", Message::ReadConfig { op: 1 }),
        plain("config_is", Message::ConfigUpdate { op: 0, config: Some(config()) }),
        plain("config_unknown", Message::ConfigUpdate { op: 1, config: None }),
        plain(
            "compare_and_swap",
            Message::CompareAndSwap { op: 2, expected: ConfigVersion(11), new: config() },
        ),
        plain("swapped", Message::CompareAndSwapResult { op: 2, swapped: true, current: config() }),
        plain(
            "report",
            Message::Report {
                log_epoch: 5,
                durable: Lsn(1),
                commit: Lsn(2),
                applied: Lsn(3),
                truncated_to: None,
            },
        ),
        plain(
            "report_cut",
            Message::Report {
                log_epoch: 5,
                durable: Lsn(1),
                commit: Lsn(2),
                applied: Lsn(3),
                truncated_to: Some(Lsn(4)),
            },
        ),
        plain("join", Message::Join),
        plain("joined", Message::Joined),
        plain("lost", Message::Lost),
        plain("hand_over", Message::Switchover { to: InstanceId(2), timeout_millis: 1_000 }),
        plain(
            "gave_up",
            Message::SteppedDown { epoch: Epoch { number: 3, nonce: 5 }, at: Lsn(20480) },
        ),
        plain("give_up", Message::StepDown { to: InstanceId(2), timeout_millis: 1_000 }),
        plain("ask", Message::ReadIndex { last_read: 7 }),
        plain("answer", Message::ReadIndexAck { last_read: u64::MAX }),
        plain(
            "request",
            Message::Request { op: 5, service: Service::Rows, body: Bytes::from_static(b"get k") },
        ),
        plain("response", Message::Response { op: 5, body: Bytes::new() }),
    ]
}

/// Encodes a frame with its body.
pub(crate) fn on_wire(message: &Message, body: &[Bytes]) -> Vec<u8> {
    let mut bytes = encode_frame(&envelope(), message).unwrap().to_vec();
    body.iter().for_each(|piece| bytes.extend_from_slice(piece));
    bytes
}
