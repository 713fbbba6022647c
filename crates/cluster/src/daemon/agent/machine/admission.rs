//! Decides whether a machine that lacks a recorded address may take part in its cluster.
//!
//! A copy has the ids, certificates and files of its original, and may even resolve the original's
//! names to itself. But it cannot have the original's IP addresses in a network from which it
//! reaches the original. So a machine that has lost those addresses needs evidence that it is not a
//! copy. The original's silence is no such evidence, because the original may be rebooting.
//!
//! The first of these rules that applies decides:
//!
//! 1. If another machine has answered as this host, this one is a copy.
//! 2. If the machine has only lost one of its networks, it takes part, but avoids that network.
//! 3. If the host's addresses lead to another machine, here or on any peer, it is quarantined.
//! 4. If a peer that takes part confirms that they lead here, it is admitted.
//! 5. Otherwise, it is admitted only if the whole cluster has evidently moved.
//!
//! These decisions do no I/O. [`super::examination`] gathers their input.

use std::net::IpAddr;

/// What an agent has found out about a machine that lacks a recorded address.
#[derive(Clone, Default, Debug)]
pub(crate) struct Evidence {
    /// Where another agent has answered as this host, now or earlier.
    pub(super) original: Option<String>,
    /// Whether this machine resolves one of the host's addresses in the catalog to itself.
    pub(super) has_catalog_address: bool,
    /// Whether one of them still resolves to an address that this machine has lost.
    pub(super) is_expected_elsewhere: bool,
    /// Whether the machine has another recorded address, and no new one from which it would reach
    /// the lost ones. A copy in that state cannot reach its original yet.
    pub(super) only_lacks_a_network: bool,
    /// One entry for each other host. If the machine is expected elsewhere, they are asked only
    /// from its addresses in the catalog, so that an answer proves that those lead here.
    pub(super) peer_verdicts: Vec<PeerVerdict>,
}

/// What another host says about where the addresses of this host lead.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum PeerVerdict {
    /// Its agent does not answer, or cannot resolve them.
    Silent,
    /// Its own machine is known to be a copy.
    Copy,
    /// They lead to another machine.
    Denies,
    /// They lead to this machine. A peer that is quarantined itself may be a copy as well.
    Confirms { is_quarantined: bool },
}

#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) enum Admission {
    Admit,
    /// The machine takes part, but its processes must not contact the network that it has lost.
    AdmitWithoutLostNetwork,
    Quarantine(QuarantineCause),
}

/// Why a machine may be a copy. The text continues a sentence about the host.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub(super) enum QuarantineCause {
    #[error("another machine has answered as this host at {address}")]
    OriginalAnswered { address: String },
    #[error("none of its addresses in the catalog leads to this machine")]
    NoCatalogAddress,
    #[error("another host resolves its name to a different machine")]
    DeniedByPeer,
    #[error("another host that this machine reaches is known to be a copy")]
    PeerIsCopy,
    #[error("no active host confirms it over the network that this machine still has")]
    ExpectedElsewhere,
    #[error("too few hosts confirm that its name now leads to this machine")]
    SilentPeer,
}

/// Applies the rules in the order in which the module documentation lists them.
pub(super) fn decide(evidence: &Evidence) -> Admission {
    if let Some(address) = evidence.original.clone() {
        return Admission::Quarantine(QuarantineCause::OriginalAnswered { address });
    }
    if evidence.only_lacks_a_network {
        return Admission::AdmitWithoutLostNetwork;
    }
    if let Some(cause) = evidence.leads_elsewhere() {
        return Admission::Quarantine(cause);
    }
    if evidence.has_verdict(PeerVerdict::Confirms { is_quarantined: false }) {
        return Admission::Admit;
    }

    match evidence.doubt_that_all_have_moved() {
        Some(cause) => Admission::Quarantine(cause),
        None => Admission::Admit,
    }
}

impl Evidence {
    /// Returns a cause if this machine or a peer resolves the host's addresses to another machine.
    fn leads_elsewhere(&self) -> Option<QuarantineCause> {
        if !self.has_catalog_address {
            return Some(QuarantineCause::NoCatalogAddress);
        }
        self.has_verdict(PeerVerdict::Denies).then_some(QuarantineCause::DeniedByPeer)
    }

    /// Returns a cause unless all hosts have moved together with their names, as they may after a
    /// power failure under DHCP. All of them are quarantined then, so none can vouch for another.
    fn doubt_that_all_have_moved(&self) -> Option<QuarantineCause> {
        if self.has_verdict(PeerVerdict::Copy) {
            // Machines that were copied together confirm each other.
            Some(QuarantineCause::PeerIsCopy)
        } else if self.is_expected_elsewhere {
            // A name has not moved with the machine, so the original may still be there.
            Some(QuarantineCause::ExpectedElsewhere)
        } else if self.has_verdict(PeerVerdict::Silent) {
            // That peer might deny the move.
            Some(QuarantineCause::SilentPeer)
        } else {
            None
        }
    }

    fn has_verdict(&self, verdict: PeerVerdict) -> bool {
        self.peer_verdicts.contains(&verdict)
    }
}

/// The addresses that a machine had when it last took part, by whether it still has them.
pub(super) struct RecordedAddresses {
    pub(super) kept: Vec<IpAddr>,
    pub(super) missing: Vec<IpAddr>,
}

impl RecordedAddresses {
    /// Returns whether `ip` is in a network in which the machine has lost its own address. The
    /// netmask was lost with the address, so the longest common prefix decides.
    pub(super) fn is_in_lost_network(&self, ip: IpAddr) -> bool {
        longest_common_prefix(ip, &self.missing) > longest_common_prefix(ip, &self.kept)
    }
}

/// Returns the most leading bits that `ip` shares with one of `others` of the same family.
fn longest_common_prefix(ip: IpAddr, others: &[IpAddr]) -> Option<u32> {
    others.iter().filter_map(|other| common_prefix(ip, *other)).max()
}

const fn common_prefix(left: IpAddr, right: IpAddr) -> Option<u32> {
    match (left, right) {
        (IpAddr::V4(left), IpAddr::V4(right)) => {
            Some((left.to_bits() ^ right.to_bits()).leading_zeros())
        }
        (IpAddr::V6(left), IpAddr::V6(right)) => {
            Some((left.to_bits() ^ right.to_bits()).leading_zeros())
        }
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::PeerVerdict::{Confirms, Copy, Denies, Silent};
    use super::*;

    const MEMBER: PeerVerdict = Confirms { is_quarantined: false };
    const MOVED: PeerVerdict = Confirms { is_quarantined: true };

    fn is_quarantined(evidence: &Evidence) -> bool {
        matches!(decide(evidence), Admission::Quarantine(_))
    }

    /// The machine has new addresses, and resolves the host's names to them.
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
        assert!(is_quarantined(&Evidence::default()));
        let around = [[Denies, MEMBER], [Silent, Silent], [MOVED, Silent], [MOVED, Denies]];
        for peer_verdicts in around.into_iter().chain([[MOVED, Copy]]) {
            assert!(is_quarantined(&renamed(&peer_verdicts)), "{peer_verdicts:?}");
        }

        let original = Some("10.0.0.1:7070".to_owned());
        let beside = Evidence { original, only_lacks_a_network: true, ..renamed(&[MEMBER]) };
        assert!(is_quarantined(&beside));
    }

    #[test]
    fn copies_that_keep_one_network_are_quarantined_while_their_originals_are_silent() {
        for peer_verdicts in [&[MOVED, MOVED][..], &[Silent, Silent], &[]] {
            assert!(is_quarantined(&half_moved(peer_verdicts)), "{peer_verdicts:?}");
        }
    }

    #[test]
    fn only_addresses_near_the_lost_one_count_as_its_network() {
        let ip = |text: &str| text.parse::<IpAddr>().unwrap();
        let recorded =
            RecordedAddresses { kept: vec![ip("10.0.2.1")], missing: vec![ip("10.0.1.1")] };
        let is_lost = |text| recorded.is_in_lost_network(ip(text));
        let addresses = ["10.0.1.1", "10.0.1.200", "10.0.2.7", "192.168.0.1", "fd00::1"];
        assert_eq!(addresses.map(is_lost), [true, true, false, false, false]);
    }

    #[test]
    fn a_host_that_has_moved_or_lacks_one_network_takes_part() {
        for peer_verdicts in [&[MEMBER, Silent][..], &[MOVED, MOVED], &[]] {
            assert_eq!(decide(&renamed(peer_verdicts)), Admission::Admit, "{peer_verdicts:?}");
        }
        assert_eq!(decide(&half_moved(&[MEMBER, Silent])), Admission::Admit);
        let one_network = Evidence { only_lacks_a_network: true, ..Evidence::default() };
        assert_eq!(decide(&one_network), Admission::AdmitWithoutLostNetwork);
    }
}
