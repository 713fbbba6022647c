//! Loads and queries on four hosts of this machine, while a host and the coordinator are lost.

use std::path::{Path, PathBuf};
use std::time::Duration;

use outrigger_cluster::Locator;
use outrigger_input::csv::Reader;
use outrigger_input::parse_path;
use outrigger_server::print_line;
use outrigger_testkit::{CATALOG, Cluster, ClusterSpec, TIMEOUT, error_at, signal};
use rustix::process::Signal;
use tokio::sync::watch;

use crate::column::{Column, Typing};
use crate::rows::Rows;
use crate::table::quote;
use crate::{Error, Table, Warehouse, server};

const AIRPORTS: &[u8] = include_bytes!("../../../crates/server/data/airports.csv");

/// The data of the demo.
#[derive(clap::Args)]
pub struct Demo {
    /// A CSV file with a header [default: a built-in list of airports]
    #[arg(requires_all = ["key", "group_by"], value_parser = parse_path)]
    pub file: Option<PathBuf>,
    /// The column whose hash distributes the rows
    #[arg(long, default_value = "faa")]
    pub key: String,
    /// The column by which the query groups
    #[arg(long, default_value = "tzone")]
    pub group_by: String,
}

impl Demo {
    /// Keys of the cluster file with which a busy machine does not pass for a failed host.
    pub const SETTINGS: &str =
        "fts_probe_timeout = '5s'\ndisk_probe_timeout = '30s'\nfirst_heartbeat = '30s'";

    /// Creates the cluster, and loads the file into the table `input` again and again during the
    /// failures. After each load a query must return what a single SQLite does. Returns its last answer.
    pub async fn run(&self, cluster: &mut Cluster) -> Result<Table, Error> {
        let csv = match &self.file {
            Some(file) => std::fs::read(file).map_err(|error| error_at(file, error))?,
            None => AIRPORTS.to_vec(),
        };
        cluster.create(&["init"]).await?;
        let warehouse = Warehouse::connect(&Locator::new(&cluster.coordinators, None)?).await?;

        let (checked, rows) = watch::channel(0);
        let (answer, ()) =
            tokio::try_join!(self.load_and_query(&warehouse, &csv, checked), fail(cluster, rows))?;
        Ok(answer)
    }

    /// Goes on for as long as somebody watches the number of rows that were `checked`.
    async fn load_and_query(
        &self,
        warehouse: &Warehouse,
        csv: &[u8],
        checked: watch::Sender<usize>,
    ) -> Result<Table, Error> {
        let header = Reader::new(csv)?.columns().to_vec();
        let create = format!("CREATE TABLE input ({})", quote(&header));
        warehouse.execute("create", &create).await?;

        let single = rusqlite::Connection::open_in_memory()?;
        single.execute_batch(&create)?;
        let parameters = vec!["?"; header.len()].join(", ");
        let insert = format!("INSERT INTO input VALUES ({parameters})");
        let columns: Vec<_> =
            header.into_iter().map(|name| Column::new(name, "", Typing::Flexible, true)).collect();

        // Equal keys are in the same content, so even the counts of distinct keys add up.
        let group = quote([&self.group_by]);
        let query = format!(
            "SELECT {group}, count(*) AS row_count, count(DISTINCT {}) AS key_count \
             FROM input GROUP BY 1 ORDER BY 1",
            quote([&self.key])
        );
        let combine = format!(
            "SELECT {group}, sum(row_count) AS row_count, sum(key_count) AS key_count \
             FROM results GROUP BY 1 ORDER BY 1"
        );
        print_line(format_args!(
            "The file is loaded again and again. After each load:\n  {query}"
        ))?;

        let mut rows = 0;
        loop {
            let id = format!("after {rows}");
            rows += warehouse.load(&id, "input", &self.key, csv, |_| {}).await?.added;
            let mut file = Rows::new(csv, &columns, &self.key, "")?;
            while let Some(row) = file.read()? {
                server::execute(&single, &insert, &row)?;
            }

            let answer = warehouse.query(&query).await?.combine(&combine)?;
            let expected = Table::from_answers([server::execute(&single, &query, &[])?])?;
            if answer != expected {
                return Err(format!("got {answer:?}, but a single SQLite has {expected:?}").into());
            }
            if checked.send(rows).is_err() {
                return Ok(answer);
            }
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
    }
}

async fn fail(cluster: &mut Cluster, mut rows: watch::Receiver<usize>) -> Result<(), Error> {
    let mut report = async |event: &str| {
        // The first answer may have been computed before the event.
        rows.mark_unchanged();
        rows.changed().await?;
        rows.changed().await?;
        print_line(format_args!(
            "{event:<56}{:>7} rows, same answer as one SQLite",
            *rows.borrow()
        ))?;
        Ok::<(), Error>(())
    };
    report("Four hosts run, each with primaries and mirrors.").await?;

    // On a busy machine a replica may have failed already, and the kill would be a second fault.
    cluster.rebalance(TIMEOUT).await?;
    cluster.kill_host(2).await?;
    report("Host h3 is killed, and mirrors take over.").await?;

    cluster.start_agents()?;
    cluster.recover(TIMEOUT).await?;
    report("Host h3 is back, and its replicas are recovered.").await?;

    cluster.rebalance(TIMEOUT).await?;
    report("The primaries are rebalanced.").await?;

    let coordinator = cluster.replicas(CATALOG).next().ok_or("there is no coordinator")?;
    signal(&cluster.instance_processes(coordinator.dbid), Signal::KILL);
    cluster.activate_standby(1, TIMEOUT).await?;
    report("The coordinator is killed, and the standby activated.").await
}

/// Describes four hosts on loopback that run `program`, in a directory that is removed with the
/// cluster. `keys` are further lines of the cluster file.
pub fn local_cluster(program: &Path, keys: &str) -> Result<ClusterSpec, Error> {
    Ok(ClusterSpec {
        program: program.to_owned(),
        dir: tempfile::tempdir()?.keep(),
        hosts: 4,
        segments_per_host: 2,
        keys: format!("program = [{program:?}]\nsegment_bytes = {}\n{keys}", 4 << 20),
        namespaces: None,
        tls: None,
        is_guarded: true,
    })
}
