//! Assignment of mirrors to partner hosts, as a bipartite matching with augmenting paths.
//!
//! Every host takes as many mirrors as it gives away. If an arrangement satisfies the rule, one is
//! found. The preferred partner is taken unless something forbids it. The same input gives the same
//! arrangement.
//!
//! Hosts are positions in a ring. A host's *partners* are the hosts that take its mirrors, and its
//! k-th mirror is in *slot* k. If a wanted partner is full, a breadth-first search looks for a
//! chain of hosts that can each move one mirror elsewhere, and that ends at a partner with room.

use std::collections::VecDeque;

/// An incomplete arrangement.
struct Arrangement<'a> {
    hosts: usize,
    /// Number of mirrors that each host gives away, and takes.
    mirrors: usize,
    /// Maximum number of mirrors of one host on the same partner.
    max_per_partner: usize,
    /// Whether the second host may take a mirror of the first.
    is_allowed: &'a dyn Fn(usize, usize) -> bool,
    /// Partners of each host, by slot.
    partners: Vec<Vec<usize>>,
    /// Number of mirrors that each host has taken so far.
    taken: Vec<usize>,
}

/// The state of one search for a chain of moves, indexed by host.
struct Search {
    /// For each partner that has been reached, the host that wants to give it a mirror.
    asked_by: Vec<Option<usize>>,
    /// For each host that has been reached, the full partner that it would leave.
    released: Vec<Option<usize>>,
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
        let mut search =
            Search { asked_by: vec![None; self.hosts], released: vec![None; self.hosts] };
        let mut queue = VecDeque::from([host]);

        while let Some(asking) = queue.pop_front() {
            let first = if asking == host { slot } else { 0 };
            for partner in self.ring(asking, first) {
                if search.asked_by[partner].is_some() || !self.may_give(asking, partner) {
                    continue;
                }

                search.asked_by[partner] = Some(asking);
                if self.taken[partner] < self.mirrors {
                    self.apply_chain(host, partner, &search);
                    return true;
                }

                // The partner is full. Any host with a mirror there could make room by moving it.
                for (other, released) in search.released.iter_mut().enumerate() {
                    let is_unvisited = other != host && released.is_none();
                    if is_unvisited && self.partners[other].contains(&partner) {
                        *released = Some(partner);
                        queue.push_back(other);
                    }
                }
            }
        }

        false
    }

    /// Returns whether the rules let `host` put one more mirror on `partner`, room aside.
    fn may_give(&self, host: usize, partner: usize) -> bool {
        let given = self.partners[host].iter().filter(|chosen| **chosen == partner).count();
        given < self.max_per_partner && (self.is_allowed)(host, partner)
    }

    /// Returns the other hosts in ring order, beginning with the one that slot `first` prefers.
    fn ring(&self, host: usize, first: usize) -> impl Iterator<Item = usize> + use<> {
        let hosts = self.hosts;
        let others = hosts - 1;
        (0..others).map(move |step| (host + 1 + (first + step) % others) % hosts)
    }

    /// Follows the chain back from the partner with room. Each host on it moves a mirror to the
    /// partner that it has asked for, until `host` gets the place that was freed last.
    fn apply_chain(&mut self, host: usize, free: usize, search: &Search) {
        self.taken[free] += 1;

        let mut partner = free;
        while let Some(asking) = search.asked_by[partner] {
            let Some(released) = search.released[asking].filter(|_| asking != host) else {
                self.partners[asking].push(partner);
                return;
            };

            if let Some(slot) = self.partners[asking].iter_mut().find(|slot| **slot == released) {
                *slot = partner;
            }
            partner = released;
        }
    }
}
