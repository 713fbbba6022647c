//! The names under which a process serves its HTTP pages.
//!
//! A web site can point its own name at this machine, and a browser then lets it read the pages,
//! also on loopback (DNS rebinding). The browser sends that name as `Host`, so only names that an
//! administrator has chosen are accepted. No name is looked up, because the site controls that
//! answer.

use std::collections::BTreeSet;
use std::net::IpAddr;

use outrigger_net::internals::Resolver;

pub(crate) struct HostNames(BTreeSet<String>);

impl HostNames {
    /// Returns these names, which may have ports, and those that this machine has for itself.
    pub(crate) fn new(configured: Vec<String>) -> Self {
        // A container may lack either file, which then adds no names.
        let own = std::fs::read_to_string("/proc/sys/kernel/hostname").unwrap_or_default();
        let file = std::fs::read_to_string("/etc/hosts").unwrap_or_default();
        let own = own.trim();

        // The name service is not asked about a name in this file, so no site can rebind it.
        let listed = file.lines().filter_map(|line| line.split('#').next());
        let names = ["localhost", own, own.split('.').next().unwrap_or(own)]
            .into_iter()
            .chain(listed.flat_map(str::split_whitespace))
            .chain(configured.iter().map(String::as_str));
        Self(names.map(name_of).collect())
    }

    /// Returns whether a name from [`name_of`] is an IP address, one of these names, or that of a
    /// host of the cluster.
    pub(crate) fn contains(&self, name: &str) -> bool {
        name.parse::<IpAddr>().is_ok() || self.0.contains(name) || Resolver::system().knows(name)
    }
}

/// Returns the value of a `Host` header in lower case, without port, brackets and final dot.
pub(crate) fn name_of(host: &str) -> String {
    let name = match host.strip_prefix('[') {
        Some(rest) => rest.split(']').next(),
        None => host.split(':').next(),
    };
    name.unwrap_or_default().trim_end_matches('.').to_ascii_lowercase()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_addresses_and_chosen_names_count() {
        Resolver::system().remember("sdw9.example", Vec::new());
        let names = HostNames::new(vec!["Status.example:7000".to_owned()]);
        let counts = |host| names.contains(&name_of(host));
        let own = ["[::1]:80", "10.0.0.1", "LOCALHOST:1", "status.example.", "sdw9.example:1"];
        let foreign = ["example", "localhost.example", "10.0.0.1.example", "a.status.example"];
        assert_eq!((own.map(counts), foreign.map(counts)), ([true; 5], [false; 4]));
    }
}
