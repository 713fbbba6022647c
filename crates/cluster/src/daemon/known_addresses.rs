//! The last known addresses of the cluster's host names, in a file of the agent.
//!
//! With it the agent and its instances can start while the name service is down. A second file
//! lists the addresses from which the cluster has moved away. The catalog and the voters still have
//! those for a while, and no process may contact them.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use outrigger_input::{join_address, split_address};
use outrigger_net::internals::Resolver;
use outrigger_net::internals::rpc::Encoding;
use outrigger_node::Error;
use outrigger_wal::internals::disk::{replace, write_private};

use crate::agent::AgentState;
use crate::catalog::CatalogBackup;
use crate::catalog::tables::Host;
use crate::small_file::{load, save};

const FILE_NAME: &str = "addresses.json";
const RETIRED_FILE_NAME: &str = "retired-addresses";
/// Set by an agent for the processes it starts: the path of the file.
const VARIABLE: &str = "OUTRIGGER_KNOWN_ADDRESSES";
/// Calls of [`KnownAddresses::update`] after which all names are looked up again.
const UPDATES_PER_REFRESH: u32 = 10;
/// Time after which an instance reads the file again.
const READ_INTERVAL: Duration = Duration::from_secs(2);

/// The IP addresses of each host name.
pub(crate) type Names = BTreeMap<String, Vec<IpAddr>>;

/// The file, as the agent keeps it.
pub(crate) struct KnownAddresses {
    path: PathBuf,
    saved: Names,
    updates: u32,
}

impl KnownAddresses {
    /// Reads the file in the agent's directory, and gives its addresses to this process's resolver.
    pub(crate) fn load(dir: &Path) -> Result<Self, Error> {
        let path = dir.join(FILE_NAME);
        Ok(Self { saved: read(&path, &Names::new())?, path, updates: 0 })
    }

    /// Saves the addresses of all hosts if they have changed. It waits for no look-up.
    pub(crate) fn update(&mut self, state: &AgentState) {
        let Some(Ok(backup)) = state.backup_body().map(CatalogBackup::decode) else { return };
        self.updates = self.updates.wrapping_add(1);

        // A refresh takes two calls: the first starts the look-ups, and the second finds their
        // results.
        let is_refresh_due = self.updates % UPDATES_PER_REFRESH < 2;
        let mut names = self.saved.clone();
        for name in backup.rows.hosts.values().flat_map(host_names) {
            if (is_refresh_due || !names.contains_key(name))
                && let Ok(found) = Resolver::system().last_known(&join_address(name, 0))
            {
                names.insert(name.to_owned(), found.iter().map(SocketAddr::ip).collect());
            }
        }

        if names != self.saved {
            match self.write(&names) {
                Ok(()) => self.saved = names,
                Err(error) => tracing::warn!(
                    %error,
                    "the addresses of the hosts cannot be saved, so the next start will depend on \
                     the name service; check the disk"
                ),
            }
        }
    }

    fn write(&self, names: &Names) -> Result<(), Box<dyn std::error::Error>> {
        let new = self.path.with_extension("new");
        write_private(&new, serde_json::to_vec(names)?)?;
        Ok(replace(&new, &self.path)?)
    }
}

/// Returns the names of a host and of its agent that are not IP addresses.
fn host_names(host: &Host) -> impl Iterator<Item = &str> {
    let of_agent =
        host.agent_addresses.iter().filter_map(|address| Some(split_address(address)?.0));
    let of_instances = host.addresses.iter().map(String::as_str);
    of_agent.chain(of_instances).filter(|name| name.parse::<IpAddr>().is_err())
}

/// Retires the `old` addresses for the agent in `dir` and its instances, and takes those that are
/// `in_use` out of retirement.
pub(crate) fn retire(
    dir: &Path,
    old: BTreeSet<String>,
    in_use: &BTreeSet<String>,
) -> Result<(), Error> {
    let path = dir.join(RETIRED_FILE_NAME);
    let before: BTreeSet<String> = load(&path)?.unwrap_or_default();
    let retired: BTreeSet<_> =
        before.union(&old).filter(|address| !in_use.contains(*address)).cloned().collect();
    if retired != before {
        save(&path, &retired)?;
        Resolver::system().set_retired(retired);
    }
    Ok(())
}

/// Takes all addresses out of retirement.
pub(crate) fn forget_retired(dir: &Path) -> Result<(), Error> {
    let retired = load(&dir.join(RETIRED_FILE_NAME))?.unwrap_or_default();
    retire(dir, BTreeSet::new(), &retired)
}

/// Tells a process that is about to start where the file of the agent in `dir` is.
pub(crate) fn pass_on(dir: &Path, command: &mut Command) {
    command.env(VARIABLE, dir.join(FILE_NAME));
}

/// Gives the resolver of this process what its agent knows, now and later. An instance may not look
/// a name up for months, and then need it while the name service is down.
pub(crate) fn inherit() -> Result<(), Error> {
    let Some(path) = std::env::var_os(VARIABLE).map(PathBuf::from) else { return Ok(()) };
    let known = read(&path, &Names::new())?;

    let thread = std::thread::Builder::new().name("addresses".to_owned());
    if let Err(error) = thread.spawn(move || keep_reading(&path, known)) {
        tracing::warn!(
            %error,
            "this process will not notice when its agent learns new host addresses; check the \
             thread limit"
        );
    }
    Ok(())
}

fn keep_reading(path: &Path, mut known: Names) {
    loop {
        std::thread::sleep(READ_INTERVAL);
        match read(path, &known) {
            Ok(names) => known = names,
            Err(error) => {
                outrigger_net::limited!(tracing::warn!(
                    %error,
                    "the agent's file of host addresses cannot be read; keeping the addresses \
                     that are known"
                ));
            }
        }
    }
}

/// Returns the file's addresses, and gives the resolver those that differ from `known`.
fn read(path: &Path, known: &Names) -> Result<Names, Error> {
    if let Some(retired) = load(&path.with_file_name(RETIRED_FILE_NAME))? {
        Resolver::system().set_retired(retired);
    }

    // The file is only a fallback for the name service, so a missing or corrupt one counts as
    // empty.
    let bytes = std::fs::read(path).unwrap_or_default();
    let names: Names = serde_json::from_slice(&bytes).unwrap_or_default();
    for (name, addresses) in &names {
        if known.get(name) != Some(addresses) {
            Resolver::system().remember(name, addresses.clone());
        }
    }
    Ok(names)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_instance_follows_its_agents_addresses_while_names_do_not_resolve() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let mut known = Names::new();
        for address in ["10.0.0.1", "10.0.0.2"] {
            std::fs::write(&file, format!(r#"{{"moved.invalid": ["{address}"]}}"#)).unwrap();
            known = read(file.path(), &known).unwrap();
            let found = Resolver::system().last_known("moved.invalid:1").unwrap();
            assert_eq!(found[0].ip().to_string(), address);
        }
    }
}
