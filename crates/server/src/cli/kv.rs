//! `outrigger kv`: reads and writes rows, as an ordinary client of the key-value store.
//!
//! Requests follow the coordinator's routes, unless `--direct` names one shard. `load` is in
//! [`crate::load`], and `serve` in [`crate::gateway`].

use std::path::PathBuf;

use anyhow::bail;
use bytes::Bytes;
use clap::{Args, Subcommand, ValueEnum};
use outrigger_cluster::internals::Signals;
use outrigger_input::{Address, parse_path};
use outrigger_kv::internals::{Answer, Request, row_to_json};
use outrigger_kv::{Change, Client, ClientError, ClientOptions, ReadConsistency, Route};
use outrigger_node::internals::build_runtime;
use outrigger_node::{Certificates, ProcessKind};
use outrigger_replica::SyncLevel;
use outrigger_wal::ShardId;
use serde_json::json;

use super::admin_client::AdminClient;
use super::confirm::DryRun;
use crate::load::format::Format;
use crate::load::rows::OnMalformed;
use crate::load::{self, LoadOptions};
use crate::output::{self, Lines, log_to_stderr, print_answer, print_bytes, print_json};
use crate::{Error, Verdict, gateway};

#[derive(Debug, Args)]
pub(super) struct Kv {
    #[command(subcommand)]
    verb: Verb,
    /// Ask the primary of one content (shard) directly, instead of the coordinator
    ///
    /// Use this when the coordinator is down, and name the content's instances with --at.
    #[arg(long, global = true, requires = "shard")]
    direct: bool,
    /// Content to ask directly
    #[arg(long = "content", value_name = "N", global = true, requires = "direct")]
    #[arg(value_parser = clap::value_parser!(i32).range(0..))]
    shard: Option<i32>,
    /// Addresses of the content's instances; without them the coordinator is asked for the primary
    #[arg(
        long,
        value_name = "HOST:PORT",
        global = true,
        requires = "direct",
        value_delimiter = ',',
        value_parser = Address::parse_remote
    )]
    at: Vec<String>,
    #[command(flatten)]
    dry_run: DryRun,
    #[command(flatten)]
    admin: AdminClient,
}

#[derive(Debug, Subcommand)]
enum Verb {
    /// Write a row; prints the epoch and LSN of the commit, and a token for reads that must see it
    Put {
        /// Key of the row
        key: String,
        /// Value of the row
        value: String,
        /// When the write counts as done
        #[arg(long, value_name = "LEVEL", value_enum, default_value_t)]
        sync: SyncArg,
    },
    /// Print the value of a row; exit code 1 if there is none
    Get {
        /// Key of the row
        key: String,
        /// Consistency of the read: `local`, `lsn=LSN`, `token=TOKEN` or `linearizable`
        ///
        /// With --direct and --at the instance at that address answers itself, whether primary or
        /// mirror; only `linearizable` needs the primary.
        #[arg(long, value_name = "LEVEL", default_value = "linearizable")]
        read: ReadConsistency,
    },
    /// Delete a row; prints the epoch and LSN of the commit
    Delete {
        /// Key of the row
        key: String,
        /// When the deletion counts as done
        #[arg(long, value_name = "LEVEL", value_enum, default_value_t)]
        sync: SyncArg,
    },
    /// Print rows in the order of their keys, as `kv load` reads them
    ///
    /// A line has the key, a tab and the value. A row that cannot be written so is a line of JSON.
    Scan {
        /// First key to print
        #[arg(long, default_value = "")]
        from: String,
        /// Print at most this many rows
        #[arg(long, value_name = "N")]
        limit: Option<u64>,
    },
    /// Print the number of rows
    Count,
    /// Store the rows of `kv scan` or `backup export`, or each row of a CSV file as JSON under its
    /// key
    ///
    /// Rows with the same key are stored in the order of the file. Exit code 1 if a row could not
    /// be stored, was left out or is in doubt. If a line is malformed, nothing is stored.
    Load {
        /// An export, or a CSV file whose first line names the columns
        #[arg(value_parser = parse_path)]
        file: PathBuf,
        /// Column that holds the key in a CSV file [default: `key`, unless the file is an export]
        #[arg(long, value_name = "COLUMN")]
        key: Option<String>,
        /// Read the file as an export, even if it could be a CSV file
        #[arg(long, conflicts_with = "key")]
        export: bool,
        /// How many rows may wait for their commits at once; those of one content (shard) are
        /// committed together
        #[arg(long, value_name = "N", default_value_t = 16384)]
        #[arg(value_parser = clap::value_parser!(u32).range(1..=65536))]
        in_flight: u32,
        /// Leave malformed lines out and report them
        #[arg(long)]
        skip_malformed: bool,
        /// Limit in rows per second
        #[arg(long, value_name = "ROWS_PER_S", value_parser = parse_rate)]
        rate: Option<f64>,
        /// Record each committed row in this file: a JSON object with content, epoch, lsn, end,
        /// key, value_crc32
        #[arg(long, value_name = "FILE")]
        #[arg(value_parser = parse_path)]
        ack_log: Option<PathBuf>,
    },
    /// Serve rows over HTTP to the applications of this host, and follow failovers for them
    ///
    /// The requests are GET, PUT and DELETE of `/row?key=K`, and GET of `/rows?from=K&limit=N`.
    /// It admits only your user and root, who get the rights of your certificate.
    Serve {
        /// A loopback address, or the path of a Unix socket, which must contain a slash
        #[arg(long, value_name = "HOST:PORT|PATH")]
        listen: String,
        /// Admit every user of this host at a loopback address
        #[arg(long)]
        all_users: bool,
    },
}

/// When a write counts as done.
#[derive(Clone, Copy, Default, Debug, ValueEnum)]
enum SyncArg {
    /// Durable on the primary; a failover may lose it
    Local,
    /// Durable on the primary and received by every in-sync mirror
    Received,
    /// Committed: durable on every in-sync mirror
    #[default]
    Durable,
    /// Committed, and applied on every in-sync mirror, so that reads there see it
    Applied,
}

impl From<SyncArg> for SyncLevel {
    fn from(sync: SyncArg) -> Self {
        match sync {
            SyncArg::Local => Self::Local,
            SyncArg::Received => Self::Received,
            SyncArg::Durable => Self::Durable,
            SyncArg::Applied => Self::Applied,
        }
    }
}

fn parse_rate(text: &str) -> anyhow::Result<f64> {
    match text.parse() {
        Ok(rate) if (0.001..=1e9).contains(&rate) => Ok(rate),
        _ => bail!("give 0.001 to 1e9 rows per second"),
    }
}

impl Verb {
    /// Describes what the command would change, for a dry run; `None` if it only reads.
    fn change(&self) -> Option<String> {
        match self {
            Self::Put { key, .. } => Some(format!("write the row {key:?}")),
            Self::Delete { key, .. } => Some(format!("delete the row {key:?}")),
            Self::Serve { listen, .. } => Some(format!("accept reads and writes at {listen}")),
            // A load has its plan only once its file is checked.
            Self::Load { .. } | Self::Get { .. } | Self::Scan { .. } | Self::Count => None,
        }
    }

    fn can_be_answered_by_mirror(&self) -> bool {
        matches!(self, Self::Get { read, .. } if *read != ReadConsistency::Linearizable)
    }
}

impl Kv {
    pub(super) fn run(self) -> Result<Verdict, Error> {
        let time_limit = self.admin.timeouts.response();
        let json = self.admin.json;
        let certificates = self.certificates()?;
        let options = ClientOptions::new(self.admin.address.coordinator.split(','))
            .with_route(self.route())
            .with_request_timeout(time_limit)
            .with_tls(certificates.tls().cloned());
        let client = Client::new(options)?;

        let runtime = build_runtime()?;
        if matches!(self.verb, Verb::Get { .. } | Verb::Scan { .. } | Verb::Count) {
            output::is_the_result();
        }
        runtime.block_on(self.dry_run.stop(&self.admin, self.verb.change()))?;

        match self.verb {
            Verb::Put { key, value, sync } => {
                let change = Change::Put { key: key.into(), value: value.into() };
                runtime.block_on(write(&client, change, sync, json))
            }
            Verb::Delete { key, sync } => {
                runtime.block_on(write(&client, Change::Delete { key: key.into() }, sync, json))
            }
            Verb::Get { key, read } => runtime.block_on(get(&client, &key, read, self.shard, json)),
            Verb::Count => runtime.block_on(count(&client, json)),
            Verb::Scan { from, limit } => {
                runtime.block_on(scan(&client, from.into(), limit.unwrap_or(u64::MAX), json))
            }
            Verb::Serve { listen, all_users } => {
                let users = if all_users { gateway::Users::All } else { gateway::Users::Own };
                runtime.block_on(gateway::serve(&listen, users, &client, time_limit))
            }
            Verb::Load { file, key, export, in_flight, skip_malformed, rate, ack_log } => {
                let on_malformed =
                    if skip_malformed { OnMalformed::Skip } else { OnMalformed::Refuse };
                let format =
                    if export { Some(Format::Export) } else { key.as_deref().map(Format::csv) };
                let (input, rows) = load::rows::Input::open_with_rows(&file, format, on_malformed)?;
                let plan = format!("store the rows of {}", file.display());
                runtime.block_on(self.dry_run.stop(&self.admin, [plan]))?;

                let in_flight = usize::try_from(in_flight).unwrap_or(1);
                let options = LoadOptions { in_flight, rate, ack_log, json };
                runtime.block_on(load::load_file(&client, input, rows, &options))
            }
        }
    }

    fn route(&self) -> Route {
        let shard = match self.shard {
            Some(shard) if self.direct => ShardId(shard),
            _ => return Route::ByKey,
        };

        let addresses = self.at.clone();
        if self.verb.can_be_answered_by_mirror() && !addresses.is_empty() {
            Route::AnyReplica { shard, addresses }
        } else {
            Route::Direct { shard, addresses }
        }
    }

    /// Returns the certificates of the client. A gateway is a service, so its log is started first,
    /// and it loads them as one.
    fn certificates(&self) -> Result<Certificates, Error> {
        if !matches!(self.verb, Verb::Serve { .. }) {
            return Ok(self.admin.cluster.certificates.clone());
        }
        if self.direct {
            let cause = "a gateway serves all contents, through the coordinator";
            return Err(Error::option("--direct", cause));
        }

        log_to_stderr("warn")?;
        Ok(Certificates::load(self.admin.address.tls.as_deref(), ProcessKind::Gateway)?)
    }
}

/// Writes one change, and prints its position in the log.
async fn write(
    client: &Client,
    change: Change,
    sync: SyncArg,
    json: bool,
) -> Result<Verdict, Error> {
    let mut signals = Signals::new()?;
    let written = tokio::select! {
        biased;
        _ = signals.next() => {
            let left = "the write is in doubt: read the row, or write it again".to_owned();
            return Err(Error::Interrupted { left });
        }
        written = client.write_with_level(sync.into(), vec![change]) => {
            written.map_err(client_error)?
        }
    };

    let position = written.position;
    let epoch = position.epoch.unwrap_or(0);
    let token = written.read_token().map(|token| token.to_string());
    let value = json!({
        "committed": written.is_committed,
        "content": position.shard.0,
        "epoch": epoch,
        "lsn": position.lsn.0,
        "token": token,
    });

    let outcome = if written.is_committed { "committed" } else { "accepted, not committed yet" };
    let token = token.map(|token| format!(", token {token}")).unwrap_or_default();
    let text = format!("{outcome}: epoch {epoch}, LSN {}{token}", position.lsn.0);
    print_answer(json, &value, &text)?;
    Ok(Verdict::Good)
}

/// Prints the value of a row. `direct_shard` is the only shard that is asked, if one was named.
async fn get(
    client: &Client,
    key: &str,
    consistency: ReadConsistency,
    direct_shard: Option<i32>,
    json: bool,
) -> Result<Verdict, Error> {
    let key_bytes = Bytes::copy_from_slice(key.as_bytes());
    let found = client.get_with_level(consistency, key_bytes.clone()).await;
    let Some(value) = found.map_err(client_error)? else {
        return Err(Error::Partial(match direct_shard {
            Some(shard) => {
                format!("no row {key:?} in content {shard}; another content may have it")
            }
            None => format!("no row {key:?}"),
        }));
    };

    if json {
        print_json(&row_to_json(&key_bytes, &value))?;
    } else {
        print_bytes(&[&value, &b"\n"[..]].concat())?;
    }
    Ok(Verdict::Good)
}

async fn count(client: &Client, json: bool) -> Result<Verdict, Error> {
    let answer = client.read(&Request::Count { buckets: None }).await.map_err(client_error)?;
    if let Answer::Count(count) = answer {
        print_answer(json, &json!({ "count": count }), &count.to_string())?;
    }
    Ok(Verdict::Good)
}

/// Prints at most `limit` rows.
async fn scan(client: &Client, from: Bytes, limit: u64, json: bool) -> Result<Verdict, Error> {
    let mut lines = Lines::new();
    let mut rows = client.scan_from(from).await.map_err(client_error)?;
    for _ in (0..limit).take_while(|_| !output::has_failed()) {
        let Some((key, value)) = rows.next().await.map_err(client_error)? else { break };
        lines.row(&key, &value, json)?;
    }

    lines.finish()?;
    Ok(Verdict::Good)
}

fn client_error(error: ClientError) -> Error {
    match error {
        ClientError::Refused(text) | ClientError::TooLong(text) => Error::refused(text),
        ClientError::InDoubt(text) => Error::Partial(format!(
            "the write is in doubt: {text}; read the row, or write it again"
        )),
        ClientError::Unavailable(text) => Error::Unavailable { text },
    }
}
