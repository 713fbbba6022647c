//! The client of `programs/counter.rs`. It finds every address through one `Locator`.

use std::io::{self, Write};
use std::path::{Path, PathBuf};
use std::time::Duration;

use outrigger_cluster::{Locator, Primary, ShardId};
use outrigger_node::ErrorKind;
use outrigger_testkit::eventually;

use super::BINARY;

const TIMEOUT: Duration = Duration::from_secs(60);

pub(crate) fn program() -> PathBuf {
    let program = Path::new(BINARY).with_file_name("examples").join("test-counter");
    assert!(program.exists(), "{} is missing: cargo build --examples", program.display());
    program
}

/// Returns the total in the checkpoint of a stopped instance.
pub(crate) fn stored_total(data_dir: &Path) -> u64 {
    let checkpoint = std::fs::read(data_dir.join("store/counter")).unwrap();
    u64::from_le_bytes(*checkpoint.last_chunk().unwrap())
}

pub(crate) struct Client(pub(crate) Locator);

impl Client {
    /// The addresses of the `coordinators` are separated by commas.
    pub(crate) fn new(coordinators: &str, tls: Option<&Path>) -> Self {
        Self(Locator::new(coordinators.split(','), tls).unwrap().with_timeout(TIMEOUT))
    }

    pub(crate) fn shards(&self) -> Vec<i32> {
        self.0.blocking().routes().unwrap().shards().map(|shard| shard.0).collect()
    }

    pub(crate) fn primary(&self, shard: i32) -> Primary {
        self.0.blocking().primary(ShardId(shard)).unwrap()
    }

    #[track_caller]
    pub(crate) fn mirror(&self, shard: i32) -> Vec<String> {
        eventually("a mirror is in sync", || {
            self.0.blocking().routes().unwrap().mirrors(ShardId(shard)).first().cloned()
        })
    }

    #[track_caller]
    pub(crate) fn wait_until_refused(&self) {
        let impatient = self.0.with_timeout(Duration::ZERO);
        eventually("the locator withholds its routes", || {
            let primary = impatient.blocking().primary(ShardId(0));
            primary.is_err_and(|error| error.kind() == ErrorKind::Refused)
        });
    }

    /// Waits until a primary commits, and returns its total.
    #[track_caller]
    pub(crate) fn total(&self, shard: i32) -> u64 {
        eventually("a primary commits", || self.ask(&self.primary(shard).addresses, "0"))
    }

    /// Adds to a counter once, and returns the total.
    #[track_caller]
    pub(crate) fn add(&self, shard: i32, number: u64) -> u64 {
        self.total(shard);
        self.ask(&self.primary(shard).addresses, &number.to_string()).unwrap()
    }

    #[track_caller]
    pub(crate) fn wait_for_mirror(&self, shard: i32, total: u64) {
        eventually("the mirror has the total", || {
            self.ask(&self.mirror(shard), "read") == Ok(total)
        });
    }

    /// Sends one request to the instance with these addresses.
    pub(crate) fn ask(&self, addresses: &[String], request: &str) -> Result<u64, String> {
        let exchange = || {
            let mut connection = self.0.blocking().connect(addresses)?;
            connection.set_read_timeout(Some(TIMEOUT))?;
            writeln!(connection, "{request}")?;
            io::read_to_string(connection)
        };

        let answer = exchange().map_err(|error| error.to_string())?;
        answer.parse().map_err(|_| answer)
    }
}
