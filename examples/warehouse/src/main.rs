//! The binary `warehouse`: the instances, their client, and all commands of `outrigger`.

use std::fs::File;
use std::path::PathBuf;
use std::process::ExitCode;

use clap::{Args, CommandFactory, Parser};
use outrigger_cluster::Locator;
use outrigger_testkit::Cluster;
use outrigger_warehouse::{Demo, Error, Warehouse, local_cluster, serve_content};

/// SQLite in each content of a cluster, with no planner and no transactions across contents
#[derive(Parser)]
#[command(after_help = "The commands of `outrigger`, such as `init` and `state`, work too.")]
enum Command {
    /// Load and query four hosts on this machine, while a host and the coordinator are killed
    Demo(Demo),
    /// Run a statement that writes, once on every content
    Execute {
        sql: String,
        #[command(flatten)]
        write: Write,
    },
    /// Distribute the rows of a CSV file with a header over the contents
    Load {
        table: String,
        file: PathBuf,
        /// The column whose hash distributes the rows
        #[arg(long)]
        key: String,
        #[command(flatten)]
        write: Write,
    },
    /// Run a query on every content, and print the rows as CSV
    Query {
        sql: String,
        /// A second query, which finds the rows of all contents in the table `results`
        #[arg(long, value_name = "SQL")]
        combine: Option<String>,
        #[command(flatten)]
        target: Target,
    },
}

#[derive(Args)]
struct Target {
    /// The addresses of the coordinator and its standby
    #[arg(long, env = "OUTRIGGER_COORDINATOR", value_delimiter = ',', required = true)]
    coordinator: Vec<String>,
    /// The directory of a certificate for the coordinator
    #[arg(long, env = "OUTRIGGER_TLS")]
    tls: Option<PathBuf>,
}

impl Target {
    async fn connect(&self) -> Result<Warehouse, Error> {
        Warehouse::connect(&Locator::new(&self.coordinator, self.tls.as_deref())?).await
    }
}

#[derive(Args)]
struct Write {
    /// A name for this write. The same command then only completes it [default: a random one]
    #[arg(long)]
    id: Option<String>,
    #[command(flatten)]
    target: Target,
}

impl Write {
    async fn run<T>(
        self,
        write: impl AsyncFnOnce(Warehouse, &str) -> Result<T, Error>,
    ) -> Result<(), Error> {
        let random = getrandom::u64().map_err(|error| error.to_string())?;
        let id = self.id.unwrap_or_else(|| format!("{random:x}"));
        let written = write(self.target.connect().await?, &id).await;
        written
            .map_err(|error| format!("{error}; with --id {id}, what has committed is skipped"))?;
        Ok(())
    }
}

#[expect(clippy::print_stderr, reason = "an error that `main` returns is printed with `Debug`")]
fn main() -> ExitCode {
    if let Some(code) = serve_content() {
        return code;
    }

    let verb = std::env::args_os().nth(1).unwrap_or_default();
    if Command::command().find_subcommand(verb).is_none() && outrigger_server::is_server_command() {
        return outrigger_server::main();
    }

    let Err(error) = run(Command::parse()) else { return ExitCode::SUCCESS };
    eprintln!("error: {error}");
    ExitCode::from(2)
}

#[tokio::main(flavor = "current_thread")]
async fn run(command: Command) -> Result<(), Error> {
    match command {
        Command::Demo(demo) => {
            let spec = local_cluster(&std::env::current_exe()?, Demo::SETTINGS)?;
            demo.run(&mut Cluster::plan(spec)?).await?.print()
        }
        Command::Execute { sql, write } => {
            write.run(async |warehouse, id| warehouse.execute(id, &sql).await).await
        }
        Command::Load { table, file, key, write } => {
            let csv = File::open(&file).map_err(|error| format!("{}: {error}", file.display()))?;
            write.run(async |warehouse, id| warehouse.load(id, &table, &key, csv).await).await
        }
        Command::Query { sql, combine, target } => {
            let results = target.connect().await?.query(&sql).await?;
            match combine {
                Some(sql) => results.combine(&sql)?.print(),
                None => results.print(),
            }
        }
    }
}
