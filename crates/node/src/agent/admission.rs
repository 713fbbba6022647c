//! The decision whether a machine may take part in its cluster, or may be a copy.
//!
//! A copy has the ids, certificates and files of its original, and may map the original's names to
//! itself. What it cannot have, in a network from which it reaches the original, is the original's
//! IP addresses. So a machine that has lost those needs evidence that the host has really moved.
//! The silence of the original is none, because it may be rebooting.

/// What an agent has found out about its machine, after it missed a recorded address.
#[derive(Clone, Default, Debug)]
pub(super) struct Evidence {
    /// Whether the machine has another one of the recorded addresses, as when one network is down.
    pub(super) has_recorded_address: bool,
    /// Whether an address of the host in the catalog resolves to this machine, here.
    pub(super) has_catalog_address: bool,
    /// Where another agent answers as this host.
    pub(super) original: Option<String>,
    /// One entry for each other host.
    pub(super) witnesses: Vec<Witness>,
}

/// Where the addresses of this host lead on another host.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Witness {
    /// Its agent does not answer.
    Silent,
    /// They lead to another machine.
    Denies,
    /// They lead to this machine. An agent that stays out itself may be a copy as well.
    Confirms { stays_out: bool },
}

/// Returns why the machine must stay out, if it must.
pub(super) fn objection(evidence: &Evidence) -> Option<String> {
    let Evidence { witnesses, .. } = evidence;
    if let Some(address) = &evidence.original {
        return Some(format!("another machine answers as this host at {address}"));
    }
    if evidence.has_recorded_address {
        return None;
    }
    if !evidence.has_catalog_address {
        return Some("the addresses in the catalog lead elsewhere".to_owned());
    }
    if witnesses.contains(&Witness::Denies) {
        return Some("its name leads elsewhere on other hosts".to_owned());
    }
    let is_confirmed = witnesses.contains(&Witness::Confirms { stays_out: false })
        || !witnesses.contains(&Witness::Silent);
    (!is_confirmed).then(|| "too few hosts confirm that its name leads here".to_owned())
}

#[cfg(test)]
mod tests {
    use super::Witness::{Confirms, Denies, Silent};
    use super::*;

    const MEMBER: Witness = Confirms { stays_out: false };
    const MOVED: Witness = Confirms { stays_out: true };

    fn renamed(witnesses: &[Witness]) -> Evidence {
        Evidence { has_catalog_address: true, witnesses: witnesses.to_vec(), ..Evidence::default() }
    }

    #[test]
    fn a_copy_stays_out_whatever_its_names_mean() {
        assert!(objection(&Evidence::default()).is_some());
        for witnesses in [[Denies, MEMBER], [Silent, Silent], [MOVED, Silent], [MOVED, Denies]] {
            assert!(objection(&renamed(&witnesses)).is_some(), "{witnesses:?}");
        }
        let original = Some("10.0.0.1:7070".to_owned());
        let beside = Evidence { original, has_recorded_address: true, ..renamed(&[MOVED, MOVED]) };
        assert!(objection(&beside).is_some());
    }

    #[test]
    fn a_host_that_has_moved_or_lacks_one_network_takes_part() {
        for witnesses in [&[MEMBER, Silent][..], &[MOVED, MOVED], &[]] {
            assert_eq!(objection(&renamed(witnesses)), None, "{witnesses:?}");
        }
        let one_network = Evidence { has_recorded_address: true, ..Evidence::default() };
        assert_eq!(objection(&one_network), None);
    }
}
