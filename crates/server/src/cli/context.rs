//! Which cluster a command means, and `outrigger context`, which saves that under a name.
//!
//! The cluster is the first of these that exists:
//!
//! 1. The file or context that `--cluster` or `OUTRIGGER_CLUSTER` names.
//! 2. The bare addresses of `--coordinator` or `OUTRIGGER_COORDINATOR`.
//! 3. The current context.
//! 4. [`DEFAULT_COORDINATOR`].
//!
//! `--coordinator`, `--agent` and `--tls` then override single parts. Each context is a file of its
//! own, so that commands for different clusters never write the same one.
//!
//! The commands that a message suggests [name the same cluster](crate::advice), unless nothing else
//! could be meant: the command line names none, and no context of another cluster is saved.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::{env, fs};

use anyhow::bail;
use clap::{Args, Subcommand};
use outrigger_cluster::Locator;
use outrigger_cluster::internals::admin::ClusterState;
use outrigger_cluster::internals::placement::CATALOG;
use outrigger_cluster::internals::{ClusterConfig, Host};
use outrigger_input::{
    Address, AddressList, ConfigFile, FileError, ValueError, parse_path, read_config, read_text,
    shell_word, unless_empty, variable,
};
use outrigger_node::internals::build_runtime;
use outrigger_wal::internals::disk::{replace, write_private};
use serde::{Deserialize, Deserializer, Serialize};

use super::admin_client::AdminClient;
use super::confirm::DryRun;
use super::hosts::hosts_from_file;
use super::page::{Label, Page, Row, UNTITLED};
use crate::output::print_error;
use crate::{Error, Verdict, advice};

/// The file that holds the name of the current context.
const CURRENT: &str = "current";
const DEFAULT_COORDINATOR: &str = "127.0.0.1:7000";
const COLUMNS: &[Label] =
    &[("Context", "name"), ("Current", "current"), ("Coordinator and standby", "addresses")];

// The options that name a cluster. Clap would take a doc comment for that of the program.
#[derive(Debug, Default, Args)]
#[command(next_help_heading = "Naming the cluster")]
#[expect(missing_docs, reason = "see above")]
pub struct ClusterOptions {
    /// Cluster file or saved context [default: `OUTRIGGER_CLUSTER`, or the current context]
    #[arg(long, value_name = "FILE|CONTEXT", global = true)]
    #[arg(value_parser = parse_path)]
    cluster: Option<PathBuf>,
    /// Directory with your certificate [default: that of the context, or no encryption]
    #[arg(long, value_name = "DIR", global = true, value_parser = parse_path)]
    #[arg(env = unless_empty("OUTRIGGER_TLS"), hide_env_values = true)]
    pub(super) tls: Option<PathBuf>,
    /// Addresses of the coordinator and the standby; `OUTRIGGER_COORDINATOR` also sets them
    #[arg(long, value_name = "HOST:PORT,...", global = true, value_parser = parse_addresses)]
    coordinator: Option<String>,
    /// Use these agents when no coordinator answers
    #[arg(long, value_name = "HOST:PORT,...", value_delimiter = ',', global = true)]
    #[arg(value_parser = Address::parse_remote)]
    agent: Vec<String>,
}

/// How to reach a cluster.
#[derive(Clone, PartialEq, Debug, Default, Serialize, Deserialize)]
pub(super) struct Context {
    /// The name of the cluster; empty if only addresses were given.
    pub(super) name: String,
    /// The addresses of the coordinator and its standby, separated by commas.
    #[serde(deserialize_with = "read_addresses")]
    pub(super) coordinator: String,
    pub(super) tls: Option<PathBuf>,
    /// The addresses of each host's agent.
    agents: BTreeMap<String, Vec<String>>,
    /// The cluster file, if one was named.
    #[serde(skip)]
    pub(super) file: Option<PathBuf>,
    /// The saved context from which the coordinator's addresses came.
    #[serde(skip)]
    saved_as: Option<String>,
}

impl ClusterOptions {
    /// Returns a locator for the cluster that the options, the environment or the current context
    /// name, so that an embedder's commands find the same cluster as the administrator's.
    ///
    /// # Errors
    /// The cluster file, the context or the certificate cannot be used.
    pub fn locator(self) -> Result<Locator, Error> {
        let context = self.resolve()?;
        Ok(Locator::new(context.coordinator.split(','), context.tls.as_deref())?)
    }

    /// Finds the cluster that the options, the environment or the current context name.
    pub(super) fn resolve(self) -> Result<Context, Error> {
        let mut inherited = variable("OUTRIGGER_COORDINATOR")
            .map(|list| parse_addresses(&list.to_string_lossy()))
            .transpose()
            .map_err(|cause| Error::option("OUTRIGGER_COORDINATOR", cause))?;
        let is_typed = self.cluster.is_some() || self.coordinator.is_some();
        let named = self.cluster.or(variable("OUTRIGGER_CLUSTER").map(PathBuf::from));
        let mut context = match &named {
            Some(named) => {
                let context = Context::named(named)?;
                // During a drill the variable may still name production.
                inherited = inherited.filter(|list| context.shares_address_with(list));
                context
            }
            None if self.coordinator.is_some() || inherited.is_some() => Context::default(),
            None => Context::current_or_default()?,
        };

        let name = named.or_else(|| context.saved_as.as_ref().map(PathBuf::from));
        let addresses = match name {
            Some(_) => self.coordinator.as_deref(),
            None => self.coordinator.as_deref().or(inherited.as_deref()),
        };
        let options = naming_options(name.as_deref(), addresses, self.tls.as_deref());

        if let Some(addresses) = self.coordinator.or(inherited) {
            context.coordinator = addresses;
            context.saved_as = None;
        }

        if !self.agent.is_empty() {
            context.agents =
                self.agent.into_iter().map(|address| (address.clone(), vec![address])).collect();
        }

        if is_typed || saved_names().iter().any(|name| !context.is_saved_as(name)) {
            advice::name_cluster(options);
        }
        Ok(Context { tls: self.tls.or(context.tls), ..context })
    }
}

/// Makes suggested commands name the cluster of this file, whatever the current context is.
pub(super) fn advise_on_file(file: &Path, tls: Option<&Path>) {
    advice::name_cluster(naming_options(Some(file), None, tls));
}

fn naming_options(cluster: Option<&Path>, coordinator: Option<&str>, tls: Option<&Path>) -> String {
    let options = [
        cluster.map(|cluster| format!("--cluster {}", shell_word(cluster))),
        coordinator.map(|addresses| format!("--coordinator {}", shell_word(addresses))),
        tls.map(|dir| format!("--tls {}", shell_word(dir))),
    ];
    options.into_iter().flatten().collect::<Vec<_>>().join(" ")
}

impl Context {
    fn current_or_default() -> Result<Self, Error> {
        if let Some(name) = current()
            && path_of(&name).exists()
        {
            let saved = Self::load(&name)?;
            if saved.is_usable() {
                return Ok(saved);
            }
        }
        Ok(Self { coordinator: DEFAULT_COORDINATOR.to_owned(), ..Self::default() })
    }

    /// Reads the cluster file at this path, or else the context of this name.
    fn named(named: &Path) -> Result<Self, Error> {
        let name = named.to_string_lossy();
        if !named.is_file() && parse_name(&name).is_ok() {
            return Self::load(&name);
        }

        let context = Self::from_file(named)?;
        // All administrators share the file, so it names no certificate.
        let saved = Self::load(&context.free_name()).or_else(|_| Self::load(&context.name));
        Ok(Self { tls: saved.ok().filter(Self::is_usable).and_then(|saved| saved.tls), ..context })
    }

    /// Returns the certificate that is saved for a cluster at these addresses.
    pub(super) fn saved_tls(&self) -> Option<PathBuf> {
        Self::load(&self.free_name()).ok().filter(Self::is_usable)?.tls
    }

    fn shares_address_with(&self, addresses: &str) -> bool {
        addresses.split(',').any(|address| self.coordinator.split(',').any(|own| own == address))
    }

    /// Returns the first of NAME, NAME-2 and so on that is not another cluster's context.
    pub(super) fn free_name(&self) -> String {
        let numbered = (2..u32::MAX).map(|number| format!("{}-{number}", self.name));
        let mut names = std::iter::once(self.name.clone()).chain(numbered);
        names.find(|name| !path_of(name).exists() || self.is_saved_as(name)).unwrap_or_default()
    }

    /// Returns whether the context of this name is one of the same cluster.
    fn is_saved_as(&self, name: &str) -> bool {
        Self::load(name).is_ok_and(|saved| saved.shares_address_with(&self.coordinator))
    }

    pub(super) fn from_file(path: &Path) -> Result<Self, Error> {
        let config: ClusterConfig = read_config(path)?;
        let agents = config.hosts.iter().map(|host| (host.name().to_owned(), host.agent.clone()));
        let places: Vec<_> = config.catalog_addresses().map(|list| list.join(",")).collect();
        Ok(Self {
            coordinator: places.join(","),
            agents: agents.collect(),
            name: config.name,
            file: Some(path.to_owned()),
            ..Self::default()
        })
    }

    /// Returns this context with the name and the addresses that the coordinator reports.
    fn with_state(&self, state: &ClusterState) -> Self {
        let catalog = state.shards.iter().find(|shard| shard.shard == CATALOG);
        let mut rows: Vec<_> =
            state.instances.iter().filter(|instance| instance.row.shard == CATALOG).collect();

        // The coordinator comes before the standby, because the addresses are tried in order.
        rows.sort_by_key(|instance| {
            catalog.is_none_or(|shard| shard.primary != instance.row.instance)
        });

        let places: Vec<_> = rows.iter().map(|instance| instance.row.addresses.join(",")).collect();
        let hosts = state.hosts.iter().map(|member| member.host.clone());
        Self {
            name: state.name.clone(),
            coordinator: places.join(","),
            agents: hosts.map(|host| (host.name, host.agent_addresses)).collect(),
            ..self.clone()
        }
    }

    /// Keeps the saved context true when the standby moves, or hosts come and go.
    pub(super) fn refresh(&self, state: &ClusterState) {
        // The context is read again, because the options of this command must not be saved.
        let Some(name) = &self.saved_as else { return };
        let Ok(saved) = Self::load(name) else { return };

        let present = saved.with_state(state);
        if present.name == saved.name && !present.coordinator.is_empty() && present != saved {
            // A context that is read-only still works as it is.
            drop(present.save(name));
        }
    }

    /// Returns the hosts whose agents can be asked without a coordinator.
    pub(super) fn agents(&self) -> Vec<Host> {
        let agents = self.agents.clone().into_iter();
        agents
            .map(|(name, agent_addresses)| Host { name, agent_addresses, ..Host::default() })
            .collect()
    }

    /// Returns the hosts of the cluster file, for a command that needs one.
    pub(super) fn hosts_of_file(&self) -> Result<Vec<Host>, Error> {
        let Some(file) = &self.file else {
            return Err(Error::option("--cluster", "this command needs the cluster file"));
        };
        Ok(hosts_from_file(file)?.1.into_iter().map(|(_, row)| row).collect())
    }

    /// Returns what to call the cluster while no coordinator tells its name.
    pub(super) fn label(&self) -> String {
        if self.name.is_empty() { format!("at {}", self.coordinator) } else { self.name.clone() }
    }

    fn load(name: &str) -> Result<Self, Error> {
        let context = read_config(&path_of(name)).map_err(|error| match error {
            FileError::Unreadable { cause, .. } => {
                let cause = format!("is neither a cluster file nor a saved context: {cause}");
                Error::path(name, cause, "see `outrigger context list`")
            }
            FileError::Invalid { path, cause, .. } => {
                Error::path(path, cause, "correct or remove this context")
            }
        })?;
        Ok(Self { saved_as: Some(name.to_owned()), ..context })
    }

    /// Warns and returns `false` if the certificate is gone. A context that the user has not named
    /// must not fail a command for that reason.
    fn is_usable(&self) -> bool {
        let Some(dir) = &self.tls else { return true };
        if dir.exists() {
            return true;
        }

        let name = self.saved_as.as_ref().unwrap_or(&self.name);
        let dir = dir.display();
        print_error(format_args!("warning: context {name} is ignored, because {dir} is gone"));
        false
    }

    fn save(mut self, name: &str) -> Result<(), Error> {
        self.tls = self.tls.map(|dir| std::path::absolute(&dir).unwrap_or(dir));
        write(&path_of(name), &toml::to_string(&self).map_err(Error::refused)?)
    }

    /// Saves this as the current context, and returns a message about that.
    pub(super) fn make_current(self, name: &str) -> Result<String, Error> {
        let mut done = format!("the current context is {name}: {}", self.coordinator);
        if let Ok(old) = Self::load(name)
            && old.coordinator != self.coordinator
        {
            done.push_str(&format!(", no longer {}", old.coordinator));
        }

        self.save(name)?;
        write(&directory().join(CURRENT), name)?;
        Ok(match variable("OUTRIGGER_CLUSTER").or(variable("OUTRIGGER_COORDINATOR")) {
            Some(value) => {
                format!(
                    "{done}; while the environment names {}, commands use that",
                    value.display()
                )
            }
            None => done,
        })
    }
}

impl ConfigFile for Context {}

/// Parses the addresses of a coordinator and its standby, and joins them with bare commas.
pub(super) fn parse_addresses(text: &str) -> Result<String, ValueError> {
    Ok(AddressList::parse_remote(text)?.join(","))
}

fn read_addresses<'de, D: Deserializer<'de>>(input: D) -> Result<String, D::Error> {
    parse_addresses(&String::deserialize(input)?).map_err(serde::de::Error::custom)
}

fn directory() -> PathBuf {
    let home = || env::home_dir().unwrap_or("/".into()).join(".config");
    variable("XDG_CONFIG_HOME").map_or_else(home, PathBuf::from).join("outrigger")
}

fn path_of(name: &str) -> PathBuf {
    directory().join(format!("{name}.toml"))
}

fn current() -> Option<String> {
    read_text(&directory().join(CURRENT)).ok().map(|name| name.trim().to_owned())
}

/// Replaces a file atomically, because other commands may be reading it.
fn write(path: &Path, text: &str) -> Result<(), Error> {
    let new = path.with_extension(std::process::id().to_string());
    fs::create_dir_all(directory())
        .and_then(|()| write_private(&new, text))
        .and_then(|()| replace(&new, path).map_err(std::io::Error::other))
        .map_err(|cause| Error::file("cannot be written", path, cause))
}

fn parse_name(name: &str) -> anyhow::Result<String> {
    if !outrigger_net::internals::is_valid_name(name) {
        bail!("use letters, digits, '.', '_' and '-'");
    }
    Ok(name.to_owned())
}

#[derive(Debug, Args)]
pub(super) struct Contexts {
    #[command(subcommand)]
    verb: Verb,
    #[command(flatten)]
    dry_run: DryRun,
    #[command(flatten)]
    client: AdminClient,
}

#[derive(Debug, Subcommand)]
enum Verb {
    /// Show the saved contexts
    List,
    /// Save the addresses of a running cluster and your certificate as the current context
    Save(Named),
    /// Choose the context of commands that name no cluster
    Use(Named),
    /// Forget a context; its cluster is not touched
    Delete(Named),
}

#[derive(Debug, Args)]
struct Named {
    /// Name of the context
    #[arg(value_parser = parse_name)]
    name: String,
}

impl Contexts {
    pub(super) fn run(self) -> Result<Verdict, Error> {
        match &self.verb {
            Verb::List => {
                crate::output::is_the_result();
                list().print(self.client.json)?;
            }
            Verb::Save(Named { name }) => {
                let state = build_runtime()?.block_on(self.client.state())?;
                self.make_current(name, self.client.address.with_state(&state))?;
            }
            Verb::Use(Named { name }) => self.make_current(name, Context::load(name)?)?,
            Verb::Delete(Named { name }) => self.delete(name)?,
        }
        Ok(Verdict::Good)
    }

    fn make_current(&self, name: &str, context: Context) -> Result<(), Error> {
        let plan = format!("make context {name} current");
        self.dry_run.stop_for(&context.name, &plan, self.client.json)?;
        self.client.print_done(&context.make_current(name)?)
    }

    fn delete(&self, name: &str) -> Result<(), Error> {
        let context = Context::load(name)?;
        self.dry_run.stop_for(
            &context.name,
            &format!("forget context {name}"),
            self.client.json,
        )?;

        let path = path_of(name);
        fs::remove_file(&path).map_err(|cause| Error::file("cannot be removed", &path, cause))?;
        self.client.print_done(&format!("context {name} is deleted"))
    }
}

/// Returns the names of all contexts, in order.
fn saved_names() -> Vec<String> {
    let files = fs::read_dir(directory()).into_iter().flatten().flatten();
    let name =
        |file: fs::DirEntry| Some(file.file_name().to_str()?.strip_suffix(".toml")?.to_owned());
    let mut names: Vec<_> = files.filter_map(name).collect();
    names.sort();
    names
}

fn list() -> Page {
    let names = saved_names();
    let rows = names.iter().map(|name| {
        let addresses = match Context::load(name) {
            Ok(context) => context.coordinator,
            Err(error) => error.to_string(),
        };
        let is_current = current().as_ref() == Some(name);
        Row::new([name.into(), is_current.into(), addresses.into()])
    });
    Page::default().rows("contexts", UNTITLED, COLUMNS, rows.collect()).clone()
}
