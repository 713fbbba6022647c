//! Networks of a benchmark's hosts: loopback addresses, or a network namespace for each host on one
//! or two bridges.
//!
//! Names and addresses are derived from the id of this process, so that two runs do not collide.
//! Faults drop packets on the bridge, so that both ends see silence and no error.

use std::path::Path;
use std::process::{Command, Stdio};

use outrigger_server::Error;

use super::hosts::system_error;

#[derive(Debug)]
pub(crate) enum HostNetwork {
    /// Hosts are addresses on loopback, which cannot be isolated.
    Loopback,
    /// Hosts are network namespaces. Requires root, `ip` and `nft`.
    Namespaces {
        /// One or two.
        bridges: u8,
    },
}

/// End of a path on which packets are dropped.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Endpoint {
    /// By its index.
    Host(usize),
    /// All other hosts, and this process.
    Others,
}

/// Distinguishes names and addresses of this run from those of others.
fn run_id() -> u32 {
    std::process::id()
}

impl HostNetwork {
    /// Checks that network namespaces can be created here, or returns why not.
    pub(crate) fn check_available() -> Result<(), String> {
        if !rustix::process::getuid().is_root() {
            return Err("network namespaces require root".to_owned());
        }
        for tool in ["ip", "nft"] {
            let mut command = Command::new(tool);
            command.arg("-V").stdout(Stdio::null()).stderr(Stdio::null());
            if !command.status().is_ok_and(|status| status.success()) {
                return Err(format!("{tool} is not installed"));
            }
        }
        let name = format!("or{}t", run_id());
        let created = run_shell(&format!("ip netns add {name} && ip netns del {name}"));
        let bridged = created.and_then(|()| {
            run_shell(&format!(
                "nft add table bridge {name} && nft add chain bridge {name} c \
                 '{{ type filter hook forward priority 0; }}'; e=$?; nft delete table bridge {name}; exit $e"
            ))
        });
        bridged.map_err(|error| error.to_string())
    }

    /// Returns the addresses of a host, counted from 1.
    pub(super) fn addresses(&self, number: u8) -> Vec<String> {
        let run_id = run_id();
        match self {
            Self::Loopback => {
                vec![format!("127.{}.{}.{number}", 64 + run_id / 250 % 128, 1 + run_id % 250)]
            }
            Self::Namespaces { bridges } => (0..*bridges).map(|at| address(at, number)).collect(),
        }
    }

    /// Returns the shell commands that remove the networks.
    pub(super) fn cleanup_script(&self) -> String {
        match self {
            Self::Loopback => String::new(),
            Self::Namespaces { bridges } => {
                let run_id = run_id();
                let mut text = format!("nft delete table bridge or{run_id};");
                for at in 0..*bridges {
                    text.push_str(&format!("ip link del or{run_id}b{at};"));
                }
                // There cannot be more hosts; those that do not exist are ignored.
                for number in 1..=8 {
                    text.push_str(&format!("ip netns del or{run_id}h{number};"));
                }
                text
            }
        }
    }

    /// Creates the networks for this many hosts.
    pub(super) fn create(&self, hosts: u8) -> Result<(), Error> {
        let Self::Namespaces { bridges } = self else { return Ok(()) };
        let run_id = run_id();
        let mut text = String::from("set -e\n");
        for at in 0..*bridges {
            let bridge = format!("or{run_id}b{at}");
            text.push_str(&format!(
                "ip link add {bridge} type bridge\nip addr add {}/24 dev {bridge}\nip link set {bridge} up\n",
                address(at, 254)
            ));
        }
        for number in 1..=hosts {
            let namespace = format!("or{run_id}h{number}");
            text.push_str(&format!("ip netns add {namespace}\nip -n {namespace} link set lo up\n"));
            for at in 0..*bridges {
                let outer = format!("o{run_id}n{at}h{number}");
                text.push_str(&format!(
                    "ip link add {outer} type veth peer name e{at} netns {namespace}\n\
                     ip link set {outer} master or{run_id}b{at}\nip link set {outer} up\n\
                     ip -n {namespace} addr add {}/24 dev e{at}\nip -n {namespace} link set e{at} up\n",
                    address(at, number)
                ));
            }
        }
        text.push_str(&format!("nft add table bridge or{run_id}\n"));
        for hook in ["forward", "input", "output"] {
            text.push_str(&format!(
                "nft add chain bridge or{run_id} {hook} '{{ type filter hook {hook} priority 0; }}'\n"
            ));
        }
        run_shell(&text)
    }

    /// Returns a command that runs on a host.
    pub(super) fn command_on(&self, at: usize, program: &Path) -> Command {
        match self {
            Self::Loopback => Command::new(program),
            Self::Namespaces { .. } => {
                let mut command = Command::new("ip");
                command.args([
                    "netns",
                    "exec",
                    &format!("or{}h{}", run_id(), at.saturating_add(1)),
                ]);
                command.arg(program);
                command
            }
        }
    }

    /// Drops all packets from one end to the other, on this network or on all (`None`).
    ///
    /// # Errors
    /// On loopback, or if the system refuses.
    pub(crate) fn drop_packets(
        &self,
        from: Endpoint,
        to: Endpoint,
        network: Option<u8>,
    ) -> Result<(), Error> {
        let Self::Namespaces { bridges } = self else {
            let cause = std::io::Error::other("hosts on loopback cannot be isolated");
            return Err(system_error("no network namespaces", cause));
        };
        let networks = (0..*bridges).filter(|at| network.is_none_or(|only| only == *at));
        let mut text = String::new();
        for at in networks {
            let end = |end: Endpoint, direction: &str| match end {
                Endpoint::Host(host) => {
                    let number = u8::try_from(host).unwrap_or(u8::MAX).saturating_add(1);
                    format!("ip {direction} {}", address(at, number))
                }
                Endpoint::Others => String::new(),
            };
            let rule = format!("{} {} drop", end(from, "saddr"), end(to, "daddr"));
            for hook in ["forward", "input", "output"] {
                text.push_str(&format!("add rule bridge or{} {hook} {rule}\n", run_id()));
            }
        }
        run_shell(&format!("nft -f - <<'END'\n{text}END"))
    }

    /// Drops all packets on one network.
    pub(crate) fn drop_network(&self, network: u8) -> Result<(), Error> {
        let subnet = address(network, 0);
        let rules = ["forward", "input", "output"].map(|hook| {
            format!("add rule bridge or{} {hook} ip daddr {subnet}/24 drop\n", run_id())
        });
        run_shell(&format!("nft -f - <<'END'\n{}END", rules.concat()))
    }

    /// Takes the links of one network down on every host, which the kernels notice, or up again.
    pub(crate) fn set_links_up(&self, network: u8, up: bool) -> Result<(), Error> {
        let (run_id, to) = (run_id(), if up { "up" } else { "down" });
        run_shell(&format!(
            "for link in /sys/class/net/o{run_id}n{network}h*; do ip link set \"${{link##*/}}\" {to} || exit 1; done"
        ))
    }

    pub(crate) fn is_on(network: u8, host_and_port: &str) -> bool {
        let subnet = address(network, 0);
        host_and_port.starts_with(subnet.trim_end_matches('0'))
    }

    /// Cuts a host off from all others, in both directions.
    pub(crate) fn isolate_host(&self, host: usize) -> Result<(), Error> {
        self.drop_packets(Endpoint::Host(host), Endpoint::Others, None)?;
        self.drop_packets(Endpoint::Others, Endpoint::Host(host), None)
    }

    /// Lets all packets pass again.
    pub(crate) fn restore(&self) -> Result<(), Error> {
        match self {
            Self::Loopback => Ok(()),
            Self::Namespaces { .. } => run_shell(&format!("nft flush table bridge or{}", run_id())),
        }
    }
}

fn address(network: u8, number: u8) -> String {
    let run_id = run_id();
    format!("10.{}.{}.{number}", 128 + run_id / 100 % 100, run_id % 100 * 2 + u32::from(network))
}

fn run_shell(text: &str) -> Result<(), Error> {
    let done = Command::new("sh")
        .args(["-c", text])
        .stdin(Stdio::null())
        .output()
        .map_err(|cause| system_error("cannot run a shell", cause))?;
    if done.status.success() {
        return Ok(());
    }
    let stderr = String::from_utf8_lossy(&done.stderr).trim().to_owned();
    Err(system_error("cannot set up the network", std::io::Error::other(stderr)))
}
