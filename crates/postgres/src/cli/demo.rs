//! `outrigger-pg demo`: the same failover twice, with the PostgreSQL of this machine.

use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::{env, fs};

use anyhow::{Context, Result, ensure};
use tokio::process::Child;

use super::say;
use crate::protocol::{Client, Endpoint, Purpose};
use crate::store::write_file;

/// PostgreSQL refuses to run as root.
const NOBODY: u32 = 65_534;
const ROWS_PER_STEP: u32 = 500;
const START: &str = r#"initdb -N -A trust -U postgres primary
    printf "listen_addresses=''\nunix_socket_directories='$PWD'\n" >>primary/postgresql.conf
    echo "synchronous_standby_names='$NAMES'" >>primary/postgresql.conf
    pg_ctl start -D primary -l primary.log
    psql -h "$PWD" -U postgres -c 'set synchronous_commit = local; create table t (n int)'
    pg_basebackup -h "$PWD" -U postgres -D standby -NR -c fast
    pg_ctl start -D standby -l standby.log -o '-p 5433'"#;

pub(super) async fn run() -> Result<bool> {
    let packaged = ["lib/postgresql/", "pgsql-"].into_iter();
    let places = packaged.flat_map(|at| (15..40).rev().map(move |it| format!("/usr/{at}{it}/bin")));
    let path = env::var_os("PATH").unwrap_or_default();
    let mut dirs = env::split_paths(&path).chain(places.map(PathBuf::from));
    let advice = "the demo needs PostgreSQL 15 or later: `sudo apt install postgresql`";
    let programs = dirs.find(|dir| dir.join("initdb").exists()).context(advice)?;
    say(format!("The same failover twice, with {}\n\nWithout outrigger-pg", programs.display()));
    let lost_without = Trial::new(&programs)?.fail_over(false).await?;
    say("\nWith outrigger-pg");
    let lost_with = Trial::new(&programs)?.fail_over(true).await?;
    Ok(lost_without > 0 && lost_with == 0)
}

struct Trial {
    search_path: String,
    user: Option<u32>,
    nodes: Vec<Child>,
    dir: tempfile::TempDir,
}

impl Trial {
    fn new(programs: &Path) -> Result<Self> {
        // TMPDIR may be closed to that user, or too long for the path of a socket.
        let dir = tempfile::tempdir_in("/tmp")?;
        let user = rustix::process::geteuid().is_root().then_some(NOBODY);
        fs::set_permissions(&dir, std::os::unix::fs::PermissionsExt::from_mode(0o700))?;
        std::os::unix::fs::chown(&dir, user, user)?;
        Ok(Self { search_path: format!("{}:/bin", programs.display()), user, nodes: vec![], dir })
    }

    /// Returns the number of acknowledged rows that are lost.
    async fn fail_over(&mut self, has_group: bool) -> Result<u32> {
        finish(self.script(START).env("NAMES", if has_group { "ANY 1 (outrigger)" } else { "" }))?;
        let (mut primary, mut standby) = (self.connect(5432).await?, self.connect(5433).await?);
        if has_group {
            self.start_group()?;
            say("  a group of three nodes is the synchronous standby");
        }
        say("  a client inserts rows into a primary, and a standby follows it");
        let mut rows = 0;
        while primary.query(&format!("insert into public.t values ({rows})")).await.is_ok() {
            rows += 1;
            if rows == ROWS_PER_STEP {
                standby.configure(&["reset primary_conninfo".into()]).await?;
                while !standby.query("select pid from pg_stat_wal_receiver").await?.is_empty() {}
                say(format!("  after {rows} rows the standby loses its connection, and lags"));
            } else if rows == 2 * ROWS_PER_STEP {
                self.script("pg_ctl stop -D primary -m immediate -s").spawn()?;
                say(format!("  after {rows} rows the primary is killed"));
            }
        }
        ensure!(rows >= 2 * ROWS_PER_STEP, "the primary has failed after {rows} rows");
        if has_group {
            self.nodes.remove(0).kill().await?;
            say("  the group's primary is killed, too");
            finish(self.own(1)?.args(["take-over", "--standby", &self.conninfo(5433)]))?;
            say("  `outrigger-pg take-over` lets the standby replay what the other two have");
        }
        standby.query("select pg_promote()").await?;
        standby.query(&format!("insert into public.t values ({rows})")).await?;
        let kept =
            standby.value(&format!("select count(*) from public.t where n < {rows}")).await?;
        let lost = rows - kept.parse::<u32>()?;
        say("  the standby is promoted, and commits go on");
        say(format!("  => {lost} of {rows} acknowledged rows are lost"));
        Ok(lost)
    }

    fn start_group(&mut self) -> Result<()> {
        let [.., high, low] = std::process::id().to_be_bytes();
        let peers = [1, 2, 3].map(|node| format!("127.{}.{low}.{node}:27400", high | 128));
        let servers = format!("{} {}", self.conninfo(5432), self.conninfo(5433));
        for (node, address) in peers.iter().enumerate() {
            let text = format!(
                "data_dir = 'node{node}'\naddress = '{address}'\npeers = {peers:?}\n\
                 postgresql = '{servers}'\narchive_command = 'true'\nplaintext = true\n\
                 min_free_bytes = 0\ntakeover = '3s'\ndisk_probe_timeout = '60s'"
            );
            write_file(&self.dir.path().join(format!("{node}.toml")), text.as_bytes())?;
            let mut serve = tokio::process::Command::from(self.own(node)?);
            self.nodes.push(serve.arg("serve").stdout(Stdio::null()).kill_on_drop(true).spawn()?);
        }
        finish(self.own(0)?.arg("init"))?;
        finish(self.own(0)?.args(["state", "--wait", "60"]))
    }

    fn conninfo(&self, port: u16) -> String {
        format!("host={} port={port} connect_timeout=60", self.dir.path().display())
    }

    async fn connect(&self, port: u16) -> Result<Client> {
        Client::connect(&Endpoint::parse_in(&self.conninfo(port), [].into())?[0], Purpose::Sql)
            .await
    }

    fn own(&self, node: usize) -> Result<Command> {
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
        self.script("echo primary standby | xargs -n 1 pg_ctl stop -m immediate -D").output().ok();
    }
}

fn finish(command: &mut Command) -> Result<()> {
    let output = command.output()?;
    let printed = String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned();
    ensure!(output.status.success(), "{command:?} has failed: {printed}");
    Ok(())
}
