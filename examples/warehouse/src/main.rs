//! The binary `warehouse`: the instances, their client, and all commands of `outrigger`.

use std::fs::File;
use std::io::{self, BufWriter, ErrorKind, Seek};
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::{Duration, Instant};

use clap::{Args, CommandFactory, Parser};
use outrigger_input::parse_path;
use outrigger_server::{ClusterOptions, print_error, print_line};
use outrigger_testkit::Cluster;
use outrigger_warehouse::{
    Demo, Error, Loaded, Table, Warehouse, WriteError, local_cluster, serve_content,
};

const PROGRESS_INTERVAL: Duration = Duration::from_secs(1);

/// SQLite in each content of a cluster, with no planner and no transactions across contents
#[derive(Parser)]
#[command(name = "warehouse", version)]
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
        #[arg(value_parser = parse_path)]
        file: PathBuf,
        /// The column whose hash distributes the rows. A table keeps the key of its first load
        #[arg(long)]
        key: String,
        #[command(flatten)]
        null: Null,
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
        null: Null,
        #[command(flatten)]
        cluster: ClusterOptions,
    },
}

#[derive(Args)]
struct Null {
    /// The unquoted field that stands for NULL, such as NA [default: the empty one]
    #[arg(long = "null", value_name = "MARKER", value_parser = parse_marker)]
    #[arg(default_value = "", hide_default_value = true, allow_hyphen_values = true)]
    marker: String,
}

fn parse_marker(text: &str) -> Result<String, &'static str> {
    if text.contains([',', '"', '\r', '\n']) {
        return Err("an unquoted field cannot have a comma, a quote or a line end");
    }
    Ok(text.to_owned())
}

#[derive(Args)]
struct Write {
    /// A name for this write. The same command then only completes it [default: a random one]
    #[arg(long, value_parser = clap::builder::NonEmptyStringValueParser::new())]
    id: Option<String>,
    #[command(flatten)]
    cluster: ClusterOptions,
}

impl Write {
    fn id(&self) -> Result<String, Error> {
        let random = getrandom::u64().map_err(|error| error.to_string())?;
        Ok(self.id.clone().unwrap_or_else(|| format!("{random:x}")))
    }
}

fn main() -> ExitCode {
    if let Some(code) = serve_content() {
        return code;
    }
    if is_for_outrigger() {
        return outrigger_server::main();
    }

    run(Command::parse()).unwrap_or_else(|error| {
        print_error(format_args!("error: {error}"));
        ExitCode::from(2)
    })
}

/// Returns whether the arguments are a command of `outrigger`, or ask for its help.
fn is_for_outrigger() -> bool {
    let is_own = |verb| Command::command().find_subcommand(verb).is_some();
    match std::env::args_os().collect::<Vec<_>>().as_slice() {
        [_, help, verb, ..] if help == "help" => !is_own(verb),
        [_, verb, ..] => !is_own(verb) && outrigger_server::is_server_command(),
        _ => false,
    }
}

#[tokio::main(flavor = "current_thread")]
async fn run(command: Command) -> Result<ExitCode, Error> {
    match command {
        Command::Demo(demo) => {
            let spec = local_cluster(&std::env::current_exe()?, Demo::SETTINGS)?;
            print(&demo.run(&mut Cluster::plan(spec)?).await?, "")?;
        }
        Command::Execute { sql, write } => return execute(&sql, write).await,
        Command::Load { table, file, key, null, write } => {
            load(&table, &file, &key, &null.marker, write).await?;
        }
        Command::Query { sql, combine, null, cluster } => {
            let results = Warehouse::connect(&cluster.locator()?).await?.query(&sql).await?;
            match combine {
                Some(sql) => print(&results.combine(&sql)?, &null.marker)?,
                None => print(&results, &null.marker)?,
            }
        }
    }
    Ok(ExitCode::SUCCESS)
}

fn print(table: &Table, null: &str) -> Result<(), Error> {
    match table.write_csv(BufWriter::new(io::stdout().lock()), null) {
        // A reader such as `head` has all that it wants.
        Err(error) if error.kind() == ErrorKind::BrokenPipe => Ok(()),
        written => written.map_err(|error| format!("cannot write the rows: {error}").into()),
    }
}

async fn execute(sql: &str, write: Write) -> Result<ExitCode, Error> {
    let id = write.id()?;
    let warehouse = Warehouse::connect(&write.cluster.locator()?).await?;

    let executed = tokio::select! {
        biased;
        Ok(()) = tokio::signal::ctrl_c() => {
            let advice = format!("with --id {id}, contents that have committed are skipped");
            print_error(format_args!("interrupted; {advice}"));
            return Ok(ExitCode::from(130));
        }
        executed = warehouse.execute(&id, sql) => executed,
    };

    let Err(error) = executed else { return Ok(ExitCode::SUCCESS) };
    let has_committed =
        error.downcast_ref().is_some_and(|error: &WriteError| !error.committed.is_empty());
    Err(with_advice(error, &id, has_committed))
}

async fn load(table: &str, file: &Path, key: &str, null: &str, write: Write) -> Result<(), Error> {
    let mut csv = File::open(file).map_err(|error| format!("{}: {error}", file.display()))?;

    // A load may be killed at any time, and only its id lets the user repeat it safely.
    let id = write.id()?;
    print_error(format_args!("loading with --id {id}"));
    let warehouse = Warehouse::connect(&write.cluster.locator()?).await?.with_null(null);

    // A pipe can be read only once, so its faults show while it is loaded.
    if csv.metadata()?.is_file() {
        let checked = warehouse.check_file(table, key, &csv).await;
        checked.map_err(|error| format!("nothing was loaded from {}: {error}", file.display()))?;
        csv.rewind()?;
    }

    let mut loaded = Loaded::default();
    let mut shown_at = Instant::now();
    let progress = |latest: Loaded| {
        loaded = latest;
        if shown_at.elapsed() >= PROGRESS_INTERVAL {
            shown_at = Instant::now();
            print_error(format_args!("{} rows so far", latest.added + latest.skipped));
        }
    };
    let result = warehouse.load(&id, table, key, csv, progress).await;

    print_line(format_args!(
        "rows added: {}; skipped, because this id had loaded them: {}",
        loaded.added, loaded.skipped
    ))?;
    result.map_err(|error| with_advice(error, &id, loaded != Loaded::default()))?;
    Ok(())
}

/// Recommends the id only if something may have committed, and a repetition can complete it.
fn with_advice(error: Error, id: &str, has_committed: bool) -> Error {
    let write = error.downcast_ref::<WriteError>();
    if write.is_some_and(WriteError::is_id_in_use) {
        return format!("{error}; use a new id, after undoing what should not be written twice")
            .into();
    }
    if has_committed || write.is_some_and(WriteError::is_in_doubt) {
        return format!("{error}; with --id {id}, what has committed is skipped").into();
    }
    error
}
