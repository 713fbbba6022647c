//! The decision whether a machine may take part in its cluster, or may be a copy.
//!
//! A copy has the ids, certificates and files of its original, and may map the original's names to
//! itself. What it cannot have, in a network from which it reaches the original, is the original's
//! IP addresses. So a machine that has lost those needs evidence that the host has really moved.
//! The silence of the original is none, because it may be rebooting.

use std::net::IpAddr;

/// What an agent has found out about its machine, after it missed a recorded address.
#[derive(Clone, Default, Debug)]
pub(crate) struct Evidence {
    /// Where another agent has answered as this host, now or earlier.
    pub(super) original: Option<String>,
    /// Whether an address of the host in the catalog resolves to this machine, here.
    pub(super) has_catalog_address: bool,
    /// Whether one still resolves to an address that this machine has lost.
    pub(super) is_expected_elsewhere: bool,
    /// Whether the machine has another recorded address, and no new one from which it would reach
    /// the lost ones. A copy in that state cannot reach its original yet.
    pub(super) only_lacks_a_network: bool,
    /// One entry for each other host. If the machine is expected elsewhere, they are asked only
    /// from its addresses in the catalog, so that an answer proves that those lead here.
    pub(super) peer_verdicts: Vec<PeerVerdict>,
}

/// Where the addresses of this host lead on another host.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum PeerVerdict {
    /// Its agent does not answer.
    Silent,
    /// Its own machine is known to be a copy.
    Copy,
    /// They lead to another machine.
    Denies,
    /// They lead to this machine. An agent that is quarantined itself may be a copy as well.
    Confirms { is_quarantined: bool },
}

/// Returns why the machine must be quarantined, if it must.
pub(super) fn quarantine_reason(evidence: &Evidence) -> Option<String> {
    let Evidence { peer_verdicts, .. } = evidence;
    if let Some(address) = &evidence.original {
        return Some(format!("another machine has answered as this host at {address}"));
    }
    if evidence.only_lacks_a_network {
        return None;
    }

    let has_member = peer_verdicts.contains(&PeerVerdict::Confirms { is_quarantined: false });
    let reason = if !evidence.has_catalog_address {
        "the addresses in the catalog lead elsewhere"
    } else if peer_verdicts.contains(&PeerVerdict::Denies) {
        "its name leads elsewhere on other hosts"
    } else if has_member {
        return None;
    } else if peer_verdicts.contains(&PeerVerdict::Copy) {
        "the machines around it are copies"
    } else if evidence.is_expected_elsewhere {
        "no host that takes part answers in the network that it still has"
    } else if peer_verdicts.contains(&PeerVerdict::Silent) {
        "too few hosts confirm that its name leads here"
    } else {
        // All hosts have moved with their names, as after a power failure under DHCP.
        return None;
    };
    Some(reason.to_owned())
}

/// Returns whether an address belongs to a network in which the machine has lost its own. The
/// netmask went with the address, so the longest common prefix decides.
pub(super) fn is_in_lost_network(ip: IpAddr, kept: &[IpAddr], missing: &[IpAddr]) -> bool {
    let common_bits = |own: &IpAddr| match (ip, *own) {
        (IpAddr::V4(ip), IpAddr::V4(own)) => Some((ip.to_bits() ^ own.to_bits()).leading_zeros()),
        (IpAddr::V6(ip), IpAddr::V6(own)) => Some((ip.to_bits() ^ own.to_bits()).leading_zeros()),
        _ => None,
    };
    missing.iter().filter_map(common_bits).max() > kept.iter().filter_map(common_bits).max()
}

#[cfg(test)]
mod tests {
    use super::PeerVerdict::{Confirms, Copy, Denies, Silent};
    use super::*;

    const MEMBER: PeerVerdict = Confirms { is_quarantined: false };
    const MOVED: PeerVerdict = Confirms { is_quarantined: true };

    fn renamed(peer_verdicts: &[PeerVerdict]) -> Evidence {
        Evidence {
            has_catalog_address: true,
            peer_verdicts: peer_verdicts.to_vec(),
            ..Evidence::default()
        }
    }

    /// The machine has its address in one network, and a new one that leads into the other.
    fn half_moved(peer_verdicts: &[PeerVerdict]) -> Evidence {
        Evidence { is_expected_elsewhere: true, ..renamed(peer_verdicts) }
    }

    #[test]
    fn a_copy_is_quarantined_whatever_its_names_mean() {
        assert!(quarantine_reason(&Evidence::default()).is_some());
        let around = [[Denies, MEMBER], [Silent, Silent], [MOVED, Silent], [MOVED, Denies]];
        for peer_verdicts in around.into_iter().chain([[MOVED, Copy]]) {
            assert!(quarantine_reason(&renamed(&peer_verdicts)).is_some(), "{peer_verdicts:?}");
        }

        let original = Some("10.0.0.1:7070".to_owned());
        let beside = Evidence { original, only_lacks_a_network: true, ..renamed(&[MEMBER]) };
        assert!(quarantine_reason(&beside).is_some());
    }

    #[test]
    fn copies_that_keep_one_network_are_quarantined_while_their_originals_are_silent() {
        for peer_verdicts in [&[MOVED, MOVED][..], &[Silent, Silent], &[]] {
            assert!(quarantine_reason(&half_moved(peer_verdicts)).is_some(), "{peer_verdicts:?}");
        }
    }

    #[test]
    fn only_addresses_near_the_lost_one_count_as_its_network() {
        let ip = |text: &str| text.parse::<IpAddr>().unwrap();
        let is_lost = |text| is_in_lost_network(ip(text), &[ip("10.0.2.1")], &[ip("10.0.1.1")]);
        let addresses = ["10.0.1.1", "10.0.1.200", "10.0.2.7", "192.168.0.1", "fd00::1"];
        assert_eq!(addresses.map(is_lost), [true, true, false, false, false]);
    }

    #[test]
    fn a_host_that_has_moved_or_lacks_one_network_takes_part() {
        for peer_verdicts in [&[MEMBER, Silent][..], &[MOVED, MOVED], &[]] {
            assert_eq!(quarantine_reason(&renamed(peer_verdicts)), None, "{peer_verdicts:?}");
        }
        assert_eq!(quarantine_reason(&half_moved(&[MEMBER, Silent])), None);
        let one_network = Evidence { only_lacks_a_network: true, ..Evidence::default() };
        assert_eq!(quarantine_reason(&one_network), None);
    }
}
