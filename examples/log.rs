//! A standalone log: append from several threads, wait until the records are durable, and read them
//! after a restart.
//!
//! `cargo run --example log`
#![expect(clippy::print_stdout, reason = "the example prints its results")]

use std::error::Error;
use std::process::ExitCode;
use std::thread;

use outrigger::wal::{Lsn, Wal, WalOptions};

/// Each append waits for a sync, but the threads that wait at the same time share one.
fn write_records(wal: &Wal, writer: u32) -> Result<(), outrigger::wal::Error> {
    for number in 0..100 {
        let range = wal.append(format!("writer {writer}, record {number}").as_bytes())?;
        wal.wait_durable(range.end).blocking()?;
    }
    Ok(())
}

#[expect(clippy::print_stderr, reason = "an error that `main` returns is printed with `Debug`")]
fn main() -> ExitCode {
    let Err(error) = run() else { return ExitCode::SUCCESS };
    eprintln!("error: {error}");
    ExitCode::FAILURE
}

fn run() -> Result<(), Box<dyn Error>> {
    let dir = tempfile::tempdir()?;
    let options = WalOptions::default().with_create(true);

    let wal = Wal::open(dir.path(), &options)?;
    let mut threads = Vec::new();
    for writer in 0..4 {
        let wal = wal.clone();
        threads.push(thread::spawn(move || write_records(&wal, writer)));
    }
    for thread in threads {
        thread.join().map_err(|_| "a writer panicked")??;
    }
    println!("durable up to LSN {}", wal.durable());
    wal.close()?;

    let wal = Wal::open(dir.path(), &options)?;
    let mut reader = wal.reader(Lsn::ZERO)?;
    let mut records = 0;
    while reader.next()?.is_some() {
        records += 1;
    }
    println!("read {records} records after a restart");
    wal.close()?;
    Ok(())
}
