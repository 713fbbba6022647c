//! `outrigger demo`: runs a cluster under load, kills a part of it, and verifies that no
//! acknowledged row is lost.
//!
//! Agents, coordinator, standby, primaries and mirrors are processes of this program on loopback.
//! Nothing outlives the demo, however it is interrupted; its folder stays only with `--keep`.
//!
//! Every line of the ack log must be in the logs and stores of all replicas. The run must also be
//! one in which a loss would have shown.

mod cluster;
mod disaster;
mod mirrored;
mod report;
mod stalls;
mod unmirrored;
mod verification;
mod victim;
mod work_dir;
mod writers;

use std::ffi::OsStr;
use std::path::{Path, PathBuf};
use std::time::Duration;

use clap::ValueEnum;
use outrigger_cluster::daemon::signals::Signals;
use outrigger_cluster::placement::CATALOG;
use outrigger_node::identity::dev_ca::{CertificateAuthority, Subject};
use outrigger_node::identity::{self, ProcessKind};
use outrigger_node::process;

use self::cluster::{Cluster, ClusterSize};
use self::report::Summary;
use self::verification::{ShardReplicas, Verification, verify};
use self::victim::Victim;
use self::work_dir::WorkDir;
use crate::load::ack_log;
use crate::load::rows::{Input, airports};
use crate::output::{print_bytes, print_line};
use crate::{Error, Verdict};

pub(crate) use self::victim::Kill;

const ACK_LOG: &str = "acks.jsonl";
/// Minimum time under load before the kill, and after it.
const LOAD_TIME: Duration = Duration::from_millis(2_200);
/// Share of the rows of `--input` that are written before the kill.
const ROWS_BEFORE_KILL_PERCENT: u64 = 60;
const CERTIFICATE_DAYS: u32 = 30;
/// Time limit for a single step.
const MAX_WAIT: Duration = Duration::from_secs(30);

/// Placement of mirrors.
#[derive(Clone, Copy, PartialEq, Eq, Debug, ValueEnum)]
pub(crate) enum Mirrors {
    /// All mirrors of a host are on the next host
    Group,
    /// The mirrors of a host are each on another host
    Spread,
    /// There are none: when a primary is lost, the cluster shuts down in order
    None,
}

impl Mirrors {
    const fn as_str(self) -> &'static str {
        match self {
            Self::Group => "group",
            Self::Spread => "spread",
            Self::None => "none",
        }
    }
}

#[derive(Clone, Debug)]
pub(crate) struct DemoOptions {
    pub(crate) hosts: u8,
    pub(crate) segments_per_host: u8,
    pub(crate) mirroring: Mirrors,
    /// `None`: a host, or a primary if there are no mirrors.
    pub(crate) kill: Option<Kill>,
    /// Lose all hosts instead, and restore from an archive.
    pub(crate) disaster: bool,
    pub(crate) input: Option<(PathBuf, String)>,
    pub(crate) dir: Option<PathBuf>,
    pub(crate) keep: bool,
    pub(crate) tls: bool,
    pub(crate) json: bool,
}

/// Runs the demo.
///
/// # Errors
/// If a step fails. Everything is stopped then, and removed unless it is to be kept.
pub(crate) fn run(options: DemoOptions) -> Result<Verdict, Error> {
    // Rows are checked before anything is started.
    let input = match &options.input {
        Some((path, key)) => Input::open(path, key, false)?,
        None => airports()?,
    };
    let kill = choose_kill(&options)?;
    let runtime = process::runtime()?;
    let mut signals = {
        let _within = runtime.enter();
        Signals::new()?
    };
    let work_dir = WorkDir::create(options.dir.as_deref(), options.keep)?;
    let DemoOptions { hosts, segments_per_host, mirroring, .. } = options;
    let hosts = ClusterSize { hosts, segments_per_host, mirroring };
    let certificates = options.tls.then(|| work_dir.path().join("tls"));
    let mut cluster = Cluster::plan(work_dir.path(), &hosts, certificates.as_deref())?;
    let certificate_dir = match &certificates {
        Some(dir) => Some(issue_certificates(dir, &cluster)?),
        None => None,
    };
    let victim = Victim::choose(kill, cluster.layout())?;
    let demo = DemoRun {
        options: &options,
        size: hosts,
        input: &input,
        work_dir: &work_dir,
        victim,
        certificate_dir,
    };
    let verdict = runtime.block_on(async {
        let story = async {
            match options.disaster {
                true => demo.disaster(&mut cluster, certificates.as_deref()).await,
                false => demo.run(&mut cluster).await.map(|summary| summary.is_good()),
            }
        };
        let finished = tokio::select! {
            biased;
            _ = signals.next() => None,
            is_good = story => Some(is_good),
        };
        let verdict = match finished {
            None => Err(Error::Interrupted { left: work_dir.interruption_note() }),
            Some(is_good) => is_good.map(Verdict::good_if),
        };
        if verdict.is_ok() && options.keep {
            signals.next().await;
        }
        // Another Ctrl-C kills what still runs.
        tokio::select! {
            biased;
            _ = signals.next() => verdict,
            ended = cluster.stop_agents() => verdict.and_then(|verdict| ended.map(|()| verdict)),
        }
    });
    // The verification may still be reading; do not wait for it.
    runtime.shutdown_background();
    verdict
}

/// Creates certificates for the hosts, and one for the demo itself as their administrator.
fn issue_certificates(dir: &Path, cluster: &Cluster) -> Result<PathBuf, Error> {
    let authority = CertificateAuthority::open(dir)?;
    for name in cluster.hosts() {
        authority.sign(&Subject { kind: "host", name }, CERTIFICATE_DAYS)?;
    }
    let certificate_dir =
        authority.sign(&Subject { kind: "operator", name: "demo".to_owned() }, CERTIFICATE_DAYS)?;
    let certificates = identity::Certificates::load(Some(&certificate_dir), ProcessKind::Command)?;
    CERTIFICATES.get_or_init(|| certificates);
    Ok(certificate_dir)
}

/// Decides what is killed. Without mirrors there is less to choose from.
fn choose_kill(options: &DemoOptions) -> Result<Kill, Error> {
    let refused = |cause: &str| Error::Option { option: "--kill", cause: cause.to_owned() };
    let mirrored = options.mirroring != Mirrors::None;
    match options.kill {
        None if mirrored => Ok(Kill::Host),
        None => Ok(Kill::Primary),
        Some(Kill::Host | Kill::Mirror) if !mirrored => Err(refused(
            "with --mirroring none only a primary, the coordinator or the standby \
                         can be killed",
        )),
        Some(Kill::Coordinator) if options.hosts < 3 => Err(refused(
            "with fewer than 3 hosts no majority of voters is certain to survive, so no standby \
             is activated; use --hosts 3",
        )),
        Some(kill) => Ok(kill),
    }
}

struct DemoRun<'a> {
    options: &'a DemoOptions,
    size: ClusterSize,
    input: &'a Input,
    work_dir: &'a WorkDir,
    victim: Victim,
    /// Folder with the demo's own certificate.
    certificate_dir: Option<PathBuf>,
}

impl DemoRun<'_> {
    async fn run(&self, cluster: &mut Cluster) -> Result<Summary, Error> {
        let duplicates = self.input.duplicates;
        if duplicates > 0 {
            self.print(format!(
                "{duplicates} rows have the key of an earlier one; the last one \
                               wins"
            ))?;
        }
        self.print(match &self.certificate_dir {
            Some(_) => "connections use TLS 1.3, with new certificates".to_owned(),
            None => "connections are PLAINTEXT (--no-tls)".to_owned(),
        })?;
        cluster.create().await?;
        self.print(format!(
            "{} hosts, {} shards, mirroring {}: {} instances run below {}",
            self.size.hosts,
            cluster.shards().len(),
            self.size.mirroring.as_str(),
            cluster.layout().instances.len(),
            self.work_dir.path().display()
        ))?;
        let mut summary =
            if self.size.mirroring == Mirrors::None && self.victim.kill == Kill::Primary {
                self.run_unmirrored(cluster).await?
            } else {
                self.run_mirrored(cluster).await?
            };
        if let Some(dir) = self.work_dir.kept_path() {
            cluster.restart(MAX_WAIT).await?;
            summary.set_kept_cluster(
                cluster.coordinators().join(","),
                dir,
                self.certificate_dir.as_deref(),
            );
        }
        summary.print(self.options.json)?;
        if let Some(dir) = self.work_dir.kept_path() {
            let coordinators = cluster.coordinators().join(",");
            let dir = dir.display();
            let tls = self.certificate_dir.as_ref().map_or_else(String::new, |certificate_dir| {
                format!("\n  export OUTRIGGER_TLS={}", certificate_dir.display())
            });
            self.print(format!(
                "\nThe cluster is up until Ctrl-C; what was acknowledged is in {dir}/{ACK_LOG}.{tls}\n  \
                 outrigger state --coordinator {coordinators}\n  \
                 outrigger kv get KEY --coordinator {coordinators}"
            ))?;
        }
        Ok(summary)
    }

    fn print(&self, text: String) -> Result<(), Error> {
        if self.options.json { Ok(()) } else { print_line(format_args!("{text}")) }
    }

    /// Rows per second, such that the rows of `--input` last until after the kill. `None` for the
    /// built-in rows, which are repeated.
    fn rate(&self) -> Option<f64> {
        #[expect(clippy::cast_precision_loss, reason = "a rate need not be exact")]
        let before = (self.input.rows * ROWS_BEFORE_KILL_PERCENT) as f64 / 100.0;
        self.options.input.is_some().then(|| before / LOAD_TIME.as_secs_f64())
    }

    /// Minimum number of rows that are written before the kill.
    fn rows_before(&self) -> u64 {
        let rows = (self.input.rows * ROWS_BEFORE_KILL_PERCENT).div_ceil(100);
        if self.options.input.is_some() { rows } else { 1 }
    }

    /// Prints a table of `outrigger state`.
    async fn show_state(&self, cluster: &Cluster, table: &'static str) -> Result<(), Error> {
        if self.options.json {
            return Ok(());
        }
        let coordinators = cluster.coordinators().join(",");
        let certificate_dir = self.certificate_dir.clone();
        let running =
            tokio::task::spawn_blocking(move || {
                std::process::Command::new(std::env::current_exe()?)
                    .args(["state", table, "--coordinator", &coordinators])
                    .args(certificate_dir.iter().flat_map(|certificate_dir| {
                        [OsStr::new("--tls"), certificate_dir.as_os_str()]
                    }))
                    .env_remove("OUTRIGGER_TLS")
                    .stdin(std::process::Stdio::null())
                    .output()
            });
        self.print(format!("\noutrigger state {table}"))?;
        let failed = |cause| Error::file("cannot be run", Path::new("outrigger state"), cause);
        let output = running.await.map_err(|error| failed(error.into()))?.map_err(failed)?;
        print_bytes(&output.stdout)?;
        print_bytes(&output.stderr)
    }

    /// Looks up every acknowledged row in the logs and stores of the stopped replicas.
    async fn verify(
        &self,
        cluster: &Cluster,
        missed: impl Fn(outrigger_wal::ShardId) -> Option<(u64, u64)>,
    ) -> Result<Verification, Error> {
        self.print("all instances are stopped; verifying...".to_owned())?;
        let replicas = |shard| ShardReplicas {
            shard,
            dirs: cluster
                .replicas(shard)
                .iter()
                .map(|at| at.location.data_dir.clone().into())
                .collect(),
            missed_range: missed(shard),
        };
        let shards: Vec<_> = cluster.shards().into_iter().map(replicas).collect();
        let (catalog, acks) = (replicas(CATALOG), self.work_dir.path().join(ACK_LOG));
        // In the background, because this takes a while and Ctrl-C must be handled.
        let verifying =
            tokio::task::spawn_blocking(move || verify(ack_log::read(&acks)?, &shards, &catalog));
        verifying.await.map_err(|_| Error::Partial("the verification panicked".to_owned()))?
    }
}

static CERTIFICATES: std::sync::OnceLock<identity::Certificates> = std::sync::OnceLock::new();

fn client() -> outrigger_net::rpc::RpcClient {
    CERTIFICATES.get().cloned().unwrap_or_default().client()
}
