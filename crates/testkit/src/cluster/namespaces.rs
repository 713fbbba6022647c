//! A network namespace for each host, on one or two bridges, so that networks can fail.
//!
//! Names and addresses are derived from the id of this process, so that two runs do not collide.
//! Faults drop packets on the bridge, so that both ends see silence and no error.

use std::path::Path;
use std::process::{Command, Stdio, id as run_id};

use crate::{Error, ensure};

const HOOKS: [&str; 3] = ["forward", "input", "output"];

/// The networks between hosts that are network namespaces. Hosts and networks are counted from 0.
#[derive(Clone, Copy, Debug)]
pub struct Namespaces {
    networks: u8,
}

/// One end of a path on which packets are dropped.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Endpoint {
    /// The host with this number.
    Host(usize),
    /// All other hosts, and this process.
    Others,
}

impl Namespaces {
    /// Plans one or two networks. Fails if they cannot be created here, which takes root, `ip` and
    /// `nft`.
    pub fn new(networks: u8) -> Result<Self, Error> {
        let name = format!("or{}t", run_id());
        let probe = run_shell(&format!(
            "ip netns add {name} && ip netns del {name} && nft add table bridge {name} || exit 1
             nft add chain bridge {name} c '{{ type filter hook forward priority 0; }}'
             e=$?; nft delete table bridge {name}; exit $e"
        ));
        probe.map_err(|error| format!("no network namespaces: {error}"))?;
        Ok(Self { networks })
    }

    /// Returns the number of networks.
    pub const fn networks(self) -> u8 {
        self.networks
    }

    /// Returns the shell commands that remove the networks.
    pub(crate) fn cleanup_script(self) -> String {
        let run_id = run_id();
        let mut script = format!("nft delete table bridge or{run_id};");
        for network in 0..self.networks {
            script.push_str(&format!("ip link del or{run_id}b{network};"));
        }

        // No run has more hosts, and those that do not exist are ignored.
        for host in 0..8 {
            script.push_str(&format!("ip netns del or{run_id}h{host};"));
        }
        script
    }

    /// Creates the networks for this many hosts, and returns the addresses of each host.
    pub(crate) fn create(self, hosts: u8) -> Result<Vec<Vec<String>>, Error> {
        let run_id = run_id();
        let hosts = 0..usize::from(hosts);
        let mut script = String::from("set -e\n");
        for network in 0..self.networks {
            let bridge = format!("or{run_id}b{network}");
            let prefix = prefix(network);
            script.push_str(&format!(
                "ip link add {bridge} type bridge
                 ip addr add {prefix}254/24 dev {bridge}
                 ip link set {bridge} up\n"
            ));
        }

        for host in hosts.clone() {
            let namespace = format!("or{run_id}h{host}");
            script
                .push_str(&format!("ip netns add {namespace}\nip -n {namespace} link set lo up\n"));

            for network in 0..self.networks {
                let outer = format!("o{run_id}n{network}h{host}");
                let address = address(network, host);
                script.push_str(&format!(
                    "ip link add {outer} type veth peer name e{network} netns {namespace}
                     ip link set {outer} master or{run_id}b{network}
                     ip link set {outer} up
                     ip -n {namespace} addr add {address}/24 dev e{network}
                     ip -n {namespace} link set e{network} up\n"
                ));
            }
        }

        script.push_str(&format!("nft add table bridge or{run_id}\n"));
        for hook in HOOKS {
            let chain = format!("{{ type filter hook {hook} priority 0; }}");
            script.push_str(&format!("nft add chain bridge or{run_id} {hook} '{chain}'\n"));
        }

        run_shell(&script)?;
        let addresses_of =
            |host| (0..self.networks).map(|network| address(network, host)).collect();
        Ok(hosts.map(addresses_of).collect())
    }

    pub(crate) fn command_on(host: usize, program: &Path) -> Command {
        let mut command = Command::new("ip");
        command.args(["netns", "exec", &format!("or{}h{host}", run_id())]).arg(program);
        command
    }

    /// Drops all packets from one end to the other, on this network or on all (`None`).
    pub fn drop_packets(
        self,
        from: Endpoint,
        to: Endpoint,
        only_on: Option<u8>,
    ) -> Result<(), Error> {
        let networks =
            (0..self.networks).filter(|network| only_on.is_none_or(|only| only == *network));
        add_drop_rules(networks.map(|network| {
            let end = |end, direction| match end {
                Endpoint::Host(host) => format!("ip {direction} {}", address(network, host)),
                Endpoint::Others => String::new(),
            };
            format!("{} {}", end(from, "saddr"), end(to, "daddr"))
        }))
    }

    /// Drops all packets between two ends, in both directions.
    pub fn separate(
        self,
        one: Endpoint,
        other: Endpoint,
        network: Option<u8>,
    ) -> Result<(), Error> {
        self.drop_packets(one, other, network)?;
        self.drop_packets(other, one, network)
    }

    /// Cuts a host off from all others.
    pub fn isolate_host(self, host: usize) -> Result<(), Error> {
        self.separate(Endpoint::Host(host), Endpoint::Others, None)
    }

    /// Drops all packets on one network.
    pub fn drop_network(self, network: u8) -> Result<(), Error> {
        add_drop_rules([format!("ip daddr {}0/24", prefix(network))].into_iter())
    }

    /// Lets all packets pass again.
    pub fn restore(self) -> Result<(), Error> {
        run_shell(&format!("nft flush table bridge or{}", run_id()))
    }

    /// Takes the links of one network down on every host, which the kernels notice, or up again.
    pub fn set_links_up(self, network: u8, is_up: bool) -> Result<(), Error> {
        let run_id = run_id();
        let to = if is_up { "up" } else { "down" };
        run_shell(&format!(
            "for link in /sys/class/net/o{run_id}n{network}h*; do
               ip link set \"${{link##*/}}\" {to} || exit 1
             done"
        ))
    }

    /// Returns whether an address belongs to this network.
    pub fn is_on(network: u8, address: &str) -> bool {
        address.starts_with(&prefix(network))
    }
}

/// Returns what all addresses of a network begin with.
fn prefix(network: u8) -> String {
    let run_id = run_id();
    format!("10.{}.{}.", 128 + run_id / 100 % 100, run_id % 100 * 2 + u32::from(network))
}

fn address(network: u8, host: usize) -> String {
    format!("{}{}", prefix(network), host + 1)
}

/// Drops the packets that match any of these conditions, all from the same moment.
fn add_drop_rules(conditions: impl Iterator<Item = String>) -> Result<(), Error> {
    let rules = conditions.flat_map(|condition| {
        HOOKS.map(|hook| format!("add rule bridge or{} {hook} {condition} drop\n", run_id()))
    });
    run_shell(&format!("nft -f - <<'END'\n{}END", rules.collect::<String>()))
}

fn run_shell(script: &str) -> Result<(), Error> {
    let output = Command::new("sh").args(["-c", script]).stdin(Stdio::null()).output()?;
    ensure(output.status.success(), String::from_utf8_lossy(&output.stderr).trim())
}
