//! Assignment of mirrors to partner hosts, as a bipartite matching with augmenting paths.
//!
//! Every host takes as many mirrors as it gives away. If an arrangement satisfies the rule, one is
//! found. The preferred partner is taken unless something forbids it. The same input gives the same
//! arrangement.

use std::collections::VecDeque;

/// An incomplete arrangement.
struct Arrangement<'a> {
    hosts: usize,
    /// Number of mirrors that each host gives away, and takes.
    mirrors: usize,
    /// Maximum number of mirrors of one host on the same partner.
    max_per_partner: usize,
    is_allowed: &'a dyn Fn(usize, usize) -> bool,
    /// Partners of each host, by slot.
    partners: Vec<Vec<usize>>,
    /// Number of mirrors that each host has taken so far.
    taken: Vec<usize>,
}

/// Returns, for each host in order, the hosts that take its mirrors, by slot.
///
/// Slot k prefers the host 1 + k places ahead in the ring, skipping the host itself.
///
/// # Errors
/// Returns the first host without a partner.
pub(super) fn arrange(
    hosts: usize,
    mirrors: usize,
    max_per_partner: usize,
    is_allowed: &dyn Fn(usize, usize) -> bool,
) -> Result<Vec<Vec<usize>>, usize> {
    let mut arrangement = Arrangement {
        hosts,
        mirrors,
        max_per_partner,
        is_allowed,
        partners: vec![Vec::new(); hosts],
        taken: vec![0; hosts],
    };

    for host in 0..hosts {
        for slot in 0..mirrors {
            if !arrangement.place(host, slot) {
                return Err(host);
            }
        }
    }
    Ok(arrangement.partners)
}

impl Arrangement<'_> {
    /// Finds a partner for one more mirror of `host`. Other hosts change partners if that makes
    /// room.
    fn place(&mut self, host: usize, slot: usize) -> bool {
        // For each partner, the host that requests it; for each host, the partner that it would
        // release.
        let mut asked_by: Vec<Option<usize>> = vec![None; self.hosts];
        let mut released: Vec<Option<usize>> = vec![None; self.hosts];
        let mut queue = VecDeque::from([host]);

        while let Some(asking) = queue.pop_front() {
            let first = if asking == host { slot } else { 0 };
            for partner in self.ring(asking, first) {
                let together =
                    self.partners[asking].iter().filter(|chosen| **chosen == partner).count();
                if asked_by[partner].is_some()
                    || together >= self.max_per_partner
                    || !(self.is_allowed)(asking, partner)
                {
                    continue;
                }

                asked_by[partner] = Some(asking);
                if self.taken[partner] < self.mirrors {
                    self.settle(host, partner, &asked_by, &released);
                    return true;
                }

                for (other, given) in released.iter_mut().enumerate() {
                    let is_open = other != host && given.is_none();
                    if is_open && self.partners[other].contains(&partner) {
                        *given = Some(partner);
                        queue.push_back(other);
                    }
                }
            }
        }

        false
    }

    /// Returns the other hosts in ring order, beginning with the one that slot `first` prefers.
    fn ring(&self, host: usize, first: usize) -> impl Iterator<Item = usize> + use<> {
        let hosts = self.hosts;
        let others = hosts - 1;
        (0..others).map(move |step| (host + 1 + (first + step) % others) % hosts)
    }

    /// Follows the path back from the free partner: each host takes the requested partner and
    /// releases its old one.
    fn settle(
        &mut self,
        host: usize,
        free: usize,
        asked_by: &[Option<usize>],
        released: &[Option<usize>],
    ) {
        self.taken[free] += 1;
        let mut partner = free;
        while let Some(asking) = asked_by[partner] {
            let given = match released[asking] {
                Some(given) if asking != host => given,
                _ => {
                    self.partners[asking].push(partner);
                    return;
                }
            };

            if let Some(slot) = self.partners[asking].iter().position(|chosen| *chosen == given) {
                self.partners[asking][slot] = partner;
            }
            partner = given;
        }
    }
}
