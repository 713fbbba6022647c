//! The check of addresses and ports before a cluster uses them.
//!
//! Each agent says what the names mean on its host. A host that listens where the others do not
//! look for it is refused, with the line to change.

use std::net::IpAddr;
use std::time::Duration;

use outrigger_cluster::internals::{
    AgentRequest, AgentResponse, AgentTarget, Host, NetworkView, ResolvedAddress, ask_agent,
};
use outrigger_input::split_address;
use outrigger_net::internals::rpc::RpcClient;
use outrigger_node::ErrorKind;
use outrigger_wal::ClusterId;

use crate::Error;
use crate::output::print_error;

/// Checks the addresses of these hosts. Warns if a port of a host may be handed out by its kernel.
///
/// # Errors
/// An agent does not answer, or a host cannot be reached at its addresses.
pub(super) async fn check(
    client: &RpcClient,
    hosts: &[Host],
    ports: &[(&str, u16)],
    timeout: Duration,
) -> Result<(), Error> {
    let names = hosts.iter().flat_map(|host| host.addresses.clone()).collect();
    let request = AgentRequest::SurveyNetwork { names };
    let mut views = Vec::new();
    for host in hosts {
        let agent =
            AgentTarget::at(&client.for_cluster(ClusterId::default()), &host.agent_addresses);
        let answer = ask_agent(&agent, &request, timeout).await;
        if let AgentResponse::Network(view) = answer.map_err(|error| with_advice(host, error))? {
            views.push((host, view));
        }
    }

    for (host, view) in &views {
        if let Some(fault) = views.iter().find_map(|(other, seen)| fault(host, view, other, seen)) {
            return Err(Error::refused(format!("{fault}; nothing was changed")));
        }

        warn_of_ephemeral_port(host, view, ports);
    }

    Ok(())
}

/// Warns if one of the host's `ports` is in the range from which its kernel picks the ports of
/// outgoing connections.
fn warn_of_ephemeral_port(host: &Host, view: &NetworkView, ports: &[(&str, u16)]) {
    let Some(ephemeral) = &view.ephemeral_ports else { return };
    let at_risk = ports.iter().find(|(name, port)| *name == host.name && ephemeral.contains(port));
    let Some((name, port)) = at_risk else { return };

    print_error(format_args!(
        "warning: any connection on {name} may take port {port} while its instance is down; choose \
         ports outside of {} to {}, or list them in net.ipv4.ip_local_reserved_ports",
        ephemeral.start(),
        ephemeral.end()
    ));
}

/// Adds the usual reason why an agent that runs is not reached under its name.
fn with_advice(host: &Host, error: outrigger_node::Error) -> outrigger_node::Error {
    let mut names = host.agent_addresses.iter().filter_map(|address| split_address(address));
    if error.kind() != ErrorKind::Unreachable
        || names.all(|(name, _)| name.parse::<IpAddr>().is_ok())
    {
        return error;
    }

    error.with_advice(
        "start it with `outrigger agent`; if it says `listening 127.0.1.1`, remove that line from \
         /etc/hosts on its host, and start it again",
    )
}

/// Returns why `other` would not reach the instances of `host`. `own` is the view of `host`, and
/// `seen` that of `other`.
fn fault(host: &Host, own: &NetworkView, other: &Host, seen: &NetworkView) -> Option<String> {
    let name = &host.name;
    let viewer = &other.name;
    let own = addresses_of(host, own);
    let seen = addresses_of(host, seen);
    let Some(expected) = seen.first() else {
        let names = host.addresses.join(", ");
        return Some(format!(
            "{names} cannot be resolved on {viewer}; add it to DNS or to /etc/hosts there"
        ));
    };

    // With several addresses, instances listen on all that their host has.
    let [address] = host.addresses.as_slice() else { return None };
    let mut local = own.iter().filter(|address| address.is_local);
    let Some(listens) = local.clone().next() else {
        let ip = own.first()?.ip;
        return Some(format!(
            "{ip} is not an address of {name}; correct `addresses = [\"{address}\"]` in the \
             cluster file"
        ));
    };

    if local.any(|own| seen.iter().any(|seen| seen.ip == own.ip)) {
        return None;
    }

    let ip = listens.ip;
    let expected =
        seen.iter().find(|address| address.ip.is_ipv4() == ip.is_ipv4()).unwrap_or(expected).ip;
    Some(format!(
        "{address} is {ip} on {name} itself, but {expected} on {viewer}; in /etc/hosts of \
         {name}, change the line `{ip} {address}` to `{expected} {address}`, or correct {viewer}"
    ))
}

/// Returns what the names of a host resolve to in a view.
fn addresses_of<'a>(host: &Host, view: &'a NetworkView) -> Vec<&'a ResolvedAddress> {
    view.addresses.iter().filter(|address| host.addresses.contains(&address.name)).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn fault_of(own: &[&str], seen: &[&str]) -> String {
        let host = |name: &str| Host {
            name: name.into(),
            addresses: vec![name.into()],
            ..Host::default()
        };

        let view = |ips: &[&str], is_local| {
            let entry = |ip: &&str| ResolvedAddress {
                name: "sdw3".into(),
                ip: ip.parse().unwrap(),
                is_local,
            };
            NetworkView { addresses: ips.iter().map(entry).collect(), ..NetworkView::default() }
        };
        fault(&host("sdw3"), &view(own, true), &host("sdw1"), &view(seen, false))
            .unwrap_or_default()
    }

    #[test]
    fn a_host_that_listens_where_nobody_looks_is_refused_with_the_line_to_change() {
        let debian = fault_of(&["127.0.1.1"], &["fd00::3", "10.0.0.3"]);
        assert!(debian.contains("`127.0.1.1 sdw3` to `10.0.0.3 sdw3`"), "{debian}");
        assert!(fault_of(&["10.0.0.3"], &[]).contains("sdw3 cannot be resolved on sdw1"));
        assert_ne!(fault_of(&["10.0.0.3"], &["fd00::3"]), "");
    }

    #[test]
    fn one_address_in_common_suffices() {
        assert_eq!(fault_of(&["10.0.0.3"], &["fd00::3", "10.0.0.3"]), "");
        assert_eq!(fault_of(&["127.0.1.1", "10.0.0.3"], &["10.0.0.3"]), "");
    }
}
