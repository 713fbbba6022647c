//! `outrigger-pg demo`: the same failover twice, with the PostgreSQL of this machine.

use std::os::unix::fs::{PermissionsExt, chown};
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::{env, fs};

use anyhow::{Context, Result, ensure};
use tokio::process::Child;

use super::{Verdict, print_line};
use crate::protocol::{Client, Endpoint, Environment, Purpose};
use crate::store::write_file;

/// PostgreSQL refuses to run as root.
const NOBODY: u32 = 65_534;
const ROWS_PER_STEP: u32 = 500;
const PRIMARY_PORT: u16 = 5432;
const STANDBY_PORT: u16 = 5433;

/// Starts a primary with an empty table, and a standby. They listen only on Unix sockets.
const START_SERVERS: &str = r#"initdb -N -A trust -U postgres primary
    printf "listen_addresses=''\nunix_socket_directories='$PWD'\n" >>primary/postgresql.conf
    echo "synchronous_standby_names='$NAMES'" >>primary/postgresql.conf
    pg_ctl start -D primary -l primary.log
    psql -h "$PWD" -U postgres -c 'set synchronous_commit = local; create table t (n int)'
    pg_basebackup -h "$PWD" -U postgres -D standby -NR -c fast
    pg_ctl start -D standby -l standby.log -o '-p 5433'"#;

pub(super) async fn run() -> Result<Verdict> {
    let programs = find_postgresql()
        .context("the demo needs PostgreSQL 15 or later: `sudo apt install postgresql`")?;
    print_line(format!("The same failover twice, with {}", programs.display()));

    print_line("\nWithout outrigger-pg");
    let lost_without = Trial::new(&programs)?.fail_over(Protection::None).await?;

    print_line("\nWith outrigger-pg");
    let lost_with = Trial::new(&programs)?.fail_over(Protection::Group).await?;

    Ok(if lost_without > 0 && lost_with == 0 { Verdict::Good } else { Verdict::Wrong })
}

/// Looks for PostgreSQL's programs in `PATH`, and then where Debian and Red Hat install them.
fn find_postgresql() -> Option<PathBuf> {
    let path = env::var_os("PATH").unwrap_or_default();
    let mut dirs: Vec<PathBuf> = env::split_paths(&path).collect();
    for prefix in ["/usr/lib/postgresql/", "/usr/pgsql-"] {
        for version in (15..40).rev() {
            dirs.push(format!("{prefix}{version}/bin").into());
        }
    }

    dirs.into_iter().find(|dir| dir.join("initdb").exists())
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Protection {
    None,
    Group,
}

/// The processes and files of one failover, which are gone once it is dropped.
struct Trial {
    /// The `PATH` of the scripts.
    search_path: String,
    /// The user that the servers run as, unless it is our own.
    user: Option<u32>,
    nodes: Vec<Child>,
    dir: tempfile::TempDir,
}

impl Trial {
    fn new(programs: &Path) -> Result<Self> {
        // TMPDIR may be closed to the servers' user, or too long for the path of a socket.
        let dir = tempfile::tempdir_in("/tmp")?;
        let user = rustix::process::geteuid().is_root().then_some(NOBODY);
        fs::set_permissions(&dir, fs::Permissions::from_mode(0o700))?;
        chown(&dir, user, user)?;

        let search_path = format!("{}:/bin", programs.display());
        Ok(Self { search_path, user, nodes: Vec::new(), dir })
    }

    /// Returns the number of acknowledged rows that are lost.
    async fn fail_over(&mut self, protection: Protection) -> Result<u32> {
        let standby_names = match protection {
            Protection::None => "",
            Protection::Group => "ANY 1 (outrigger)",
        };
        print_line("  starting PostgreSQL");
        finish(self.script(START_SERVERS).env("NAMES", standby_names))?;
        let mut primary = self.connect(PRIMARY_PORT).await?;
        let mut standby = self.connect(STANDBY_PORT).await?;

        if protection == Protection::Group {
            self.start_group()?;
            print_line("  a group of three nodes is the synchronous standby");
        }

        print_line("  a client inserts rows into a primary, and a standby follows it");
        let mut rows = 0;
        while primary.query(&format!("insert into public.t values ({rows})")).await.is_ok() {
            rows += 1;
            if rows == ROWS_PER_STEP {
                standby.configure(&["reset primary_conninfo".into()]).await?;
                // Waits until the receiver has exited. Each query takes a round trip.
                while !standby.query("select pid from pg_stat_wal_receiver").await?.is_empty() {}
                print_line(format!(
                    "  after {rows} rows the standby loses its connection, and lags"
                ));
            } else if rows == 2 * ROWS_PER_STEP {
                self.script("pg_ctl stop -D primary -m immediate -s").spawn()?;
                print_line(format!("  after {rows} rows the primary is killed"));
            }
        }
        ensure!(rows >= 2 * ROWS_PER_STEP, "the primary has failed after {rows} rows");

        if protection == Protection::Group {
            self.nodes.remove(0).kill().await?;
            print_line("  the group's primary is killed, too");
            let conninfo = self.conninfo(STANDBY_PORT);
            finish(self.outrigger_pg(1)?.args(["take-over", "--standby", &conninfo]))?;
            print_line(
                "  `outrigger-pg take-over` lets the standby replay what the other two have",
            );
        }

        standby.query("select pg_promote()").await?;
        standby.query(&format!("insert into public.t values ({rows})")).await?;
        let kept =
            standby.value(&format!("select count(*) from public.t where n < {rows}")).await?;
        let lost = rows - kept.parse::<u32>()?;

        print_line("  the standby is promoted, and commits go on");
        print_line(format!("  => {lost} of {rows} acknowledged rows are lost"));
        Ok(lost)
    }

    fn start_group(&mut self) -> Result<()> {
        // Addresses that are derived from the process id let several demos run at once.
        let [.., high, low] = std::process::id().to_be_bytes();
        let peers = [1, 2, 3].map(|node| format!("127.{}.{low}.{node}:27400", high | 128));
        let servers = format!("{} {}", self.conninfo(PRIMARY_PORT), self.conninfo(STANDBY_PORT));

        for (node, address) in peers.iter().enumerate() {
            let text = format!(
                "data_dir = 'node{node}'
                 address = '{address}'
                 peers = {peers:?}
                 postgresql = '{servers}'
                 plaintext = true
                 max_log_bytes = 268_435_456
                 checkpoint_bytes = 8_388_608
                 takeover = '3s'
                 disk_probe_timeout = '60s'"
            );
            write_file(&self.dir.path().join(format!("{node}.toml")), text.as_bytes())?;

            let mut serve = tokio::process::Command::from(self.outrigger_pg(node)?);
            serve.arg("serve").stdout(Stdio::null()).kill_on_drop(true);
            self.nodes.push(serve.spawn()?);
        }

        finish(self.outrigger_pg(0)?.arg("init"))?;
        let standby = self.conninfo(STANDBY_PORT);
        finish(self.outrigger_pg(0)?.args(["take-over", "--check", "--standby", &standby]))?;
        finish(self.outrigger_pg(0)?.args(["state", "--wait", "60"]))
    }

    fn conninfo(&self, port: u16) -> String {
        format!("host={} port={port} connect_timeout=60", self.dir.path().display())
    }

    async fn connect(&self, port: u16) -> Result<Client> {
        let endpoints = Endpoint::parse_in(&self.conninfo(port), Environment::new())?;
        Client::connect(&endpoints[0], Purpose::Sql).await
    }

    /// Returns a command that runs this program with the file of one node.
    fn outrigger_pg(&self, node: usize) -> Result<Command> {
        let mut command = Command::new(env::current_exe()?);
        command.env_clear().current_dir(&self.dir).arg(format!("--config={node}.toml"));
        Ok(command)
    }

    fn script(&self, text: &str) -> Command {
        let mut shell = Command::new("/bin/sh");
        shell.args(["-ec", text]).env_clear().env("PATH", &self.search_path).current_dir(&self.dir);
        if let Some(user) = self.user {
            shell.uid(user).gid(user);
        }
        shell
    }
}

impl Drop for Trial {
    fn drop(&mut self) {
        self.nodes.clear();
        // This fails for a server that the trial has stopped already, or has never started.
        self.script("echo primary standby | xargs -n 1 pg_ctl stop -m immediate -D").output().ok();
    }
}

/// Runs a command to its end, and shows its output only if it fails.
fn finish(command: &mut Command) -> Result<()> {
    let output = command.output()?;
    let printed = String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned();
    ensure!(output.status.success(), "{command:?} has failed: {printed}");
    Ok(())
}
