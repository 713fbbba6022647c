//! Benchmarks of the block format: building, sealing, verifying and reading a block, and
//! compression with zstd.
//!
//! The compressed rows resemble a table of sensor data. The environment variable
//! `OUTRIGGER_BENCH_LINES` can name a file whose lines are used instead.

use criterion::{BatchSize, Criterion, Throughput, criterion_group, criterion_main};
use outrigger_wal::internals::format::{CompressingSealer, HEADER_BYTES, record_frame_bytes};
use outrigger_wal::{Block, BlockBuilder, LogId, Lsn, RecordFlag, RunningHash, Seal};

const LOG: LogId = LogId(7);
const BLOCK_BYTES: usize = 256 << 10;
const SEAL: Seal = Seal {
    log: LOG,
    lsn: Lsn(4096),
    epoch: 1,
    hash_before: RunningHash(0),
    durable: Lsn::ZERO,
    commit: Lsn::ZERO,
    sealed_micros: 0,
};

fn open_block(record_bytes: usize) -> BlockBuilder {
    let record = vec![7; record_bytes];
    let mut block = BlockBuilder::new();
    let frame = record_frame_bytes(record_bytes);
    while u64::from(block.true_len()) + frame <= BLOCK_BYTES as u64 {
        block.push(&record, RecordFlag::Record);
    }
    block
}

fn format(criterion: &mut Criterion) {
    for record_bytes in [128, 4096] {
        let mut group = criterion.benchmark_group(format!("block of {record_bytes} B records"));
        let sealed = open_block(record_bytes).seal(&SEAL);
        group.throughput(Throughput::Bytes((sealed.stored().len() - HEADER_BYTES) as u64));
        group.bench_function("encode", |bencher| bencher.iter(|| open_block(record_bytes)));
        group.bench_function("seal", |bencher| {
            bencher.iter_batched(
                || open_block(record_bytes),
                |block| block.seal(&SEAL),
                BatchSize::LargeInput,
            );
        });

        group.bench_function("open", |bencher| {
            bencher.iter(|| Block::open(sealed.stored().clone(), Lsn(4096), LOG));
        });
        group.bench_function("scan", |bencher| {
            bencher.iter(|| sealed.records().map(|records| records.filter(Result::is_ok).count()));
        });
        group.finish();
    }
}

/// Returns rows as of a table of sensor data: increasing times, repeated stations, and varying
/// measurements.
fn rows() -> Vec<String> {
    let mut rng = fastrand::Rng::with_seed(7);
    let stations = ["harbour", "north gate", "airfield", "old mill", "reservoir"];
    (0..20_000_u64)
        .map(|row| {
            let station = rng.choice(stations).unwrap_or_default();
            let minute = row / 5 % 60;
let hour = row / 300 % 24;
            let warm = rng.u32(..350);
let wet = rng.u32(..100);
let wind = rng.u32(..2_500);
let gust = rng.u32(..1_000_000);
            format!(
                "{row},{station},2031-05-17T{hour:02}:{minute:02}:00Z,{}.{},{wet},{}.{:02},{gust:06}",
                warm / 10,
                warm % 10,
                wind / 100,
                wind % 100
            )
        })
        .collect()
}

fn compress(criterion: &mut Criterion) {
    let lines = std::env::var("OUTRIGGER_BENCH_LINES").ok();
    let lines = lines.and_then(|file| std::fs::read_to_string(file).ok());
    let rows = lines.map_or_else(rows, |text| text.lines().map(str::to_owned).collect());
    let open = || {
        let mut block = BlockBuilder::with_capacity(BLOCK_BYTES);
        for row in rows.iter().cycle() {
            let framed = record_frame_bytes(row.len());
            if u64::from(block.true_len()) + framed > BLOCK_BYTES as u64 {
                break;
            }
            block.push(row.as_bytes(), RecordFlag::Record);
        }
        block
    };

    let plain = open().seal(&SEAL);
    let mut group = criterion.benchmark_group("block of rows");
    group.throughput(Throughput::Bytes(plain.stored().len() as u64));

    for level in [1, 3] {
        let mut sealer = CompressingSealer::new(level);
        let sealed = sealer.seal(open(), &SEAL);
        let percent = sealed.stored().len() * 100 / plain.stored().len();
        group.bench_function(format!("compress at level {level} to {percent} %"), |bencher| {
            bencher.iter_batched(open, |block| sealer.seal(block, &SEAL), BatchSize::LargeInput);
        });
        group.bench_function(format!("decompress from level {level}"), |bencher| {
            bencher.iter(|| sealed.plain());
        });
    }

    group.finish();
}

criterion_group!(benches, format, compress);
criterion_main!(benches);
