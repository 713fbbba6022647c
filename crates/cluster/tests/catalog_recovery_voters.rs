//! Replacing the coordinator at the voters, as the recovery of a lost catalog does.

use outrigger_net::ConfigVersion;
use outrigger_replica::Rules;
use outrigger_replica::voters::{
    Acceptor, CatalogReplacement, Ineligibility, PaxosProposer, ProposerAction, ProposerIdentity,
    RegisterValue, VoterList,
};
use outrigger_wal::{Epoch, InstanceId};

use crate::catalog_recovery::{CLUSTER, COORDINATOR, FRESH, inventory};

struct TestQuorum(Vec<Acceptor>);

impl TestQuorum {
    fn new(voters: u64) -> Self {
        let voters = VoterList::new((0..voters).map(|voter_id| vec![format!("h{voter_id}:1")]));
        let first = RegisterValue { config: inventory().voters.newest, voters };
        let voter = |voter_id| Acceptor::create(CLUSTER, voter_id, first.clone()).unwrap();
        Self(first.voters.voter_ids().map(voter).collect())
    }

    /// Runs a proposer until it finishes; only these voters reply.
    fn run(
        &mut self,
        proposer: &mut PaxosProposer,
        mut acts: Vec<ProposerAction>,
        there: &[u64],
    ) -> Vec<ProposerAction> {
        let mut ended = Vec::new();
        loop {
            let mut asked = false;
            for act in std::mem::take(&mut acts) {
                match act {
                    ProposerAction::Send(ask) if there.contains(&ask.voter.0) => {
                        let voter = &mut self.0[usize::try_from(ask.voter.0).unwrap()];
                        let (next, reply) = voter.step(&ask, Rules::all());
                        *voter = next.unwrap_or_else(|| voter.clone());
                        asked = true;
                        proposer.receive(reply, &mut acts);
                    }
                    ProposerAction::Send(_) => {}
                    act => ended.push(act),
                }
            }

            if acts.is_empty() && !asked {
                return ended;
            }

            if acts.is_empty() {
                proposer.stop_waiting(&mut acts);
            }
        }
    }

    fn list(&self) -> VoterList {
        self.0[0].accepted().voters.clone()
    }

    fn replace(&mut self, above: (u64, u64), force: bool, there: &[u64]) -> Vec<ProposerAction> {
        let whose = ProposerIdentity { cluster: CLUSTER, instance: FRESH };
        let mut proposer = PaxosProposer::new(whose, self.list(), 1, Rules::all());
        let replacement = CatalogReplacement {
            addresses: vec!["10.0.0.1:5432".to_owned()],
            last_seen: above,
            highest_epoch: 11,
        };

        let mut acts = Vec::new();
        proposer.replace(77, replacement, force, &mut acts);
        self.run(&mut proposer, acts, there)
    }

    /// Starts a coordinator and returns the result.
    fn start(&mut self, me: InstanceId) -> Vec<ProposerAction> {
        let whose = ProposerIdentity { cluster: CLUSTER, instance: me };
        let mut proposer = PaxosProposer::new(whose, self.list(), 1 << 40, Rules::all());
        let mut acts = Vec::new();
        proposer.start(Epoch { number: 0, nonce: 88 }, &mut acts);
        let all: Vec<u64> = self.list().voter_ids().map(|voter| voter.0).collect();
        self.run(&mut proposer, acts, &all)
    }
}

#[test]
fn a_replaced_coordinator_cannot_start_again() {
    let mut hall = TestQuorum::new(3);
    let ended = hall.replace((5, 3), false, &[0, 2]);
    let [ProposerAction::Recorded(config)] = ended.as_slice() else { panic!("{ended:?}") };

    assert_eq!((config.epoch.number, config.version), (12, ConfigVersion(4)));
    assert_eq!((config.primary, config.replicas.len()), (FRESH, 1));
    assert!(config.is_member(FRESH));

    let old = hall.start(COORDINATOR);
    assert!(
        matches!(old.as_slice(), [ProposerAction::Ineligible(Ineligibility::NotAReplica(_))]),
        "{old:?}"
    );

    let new = hall.start(FRESH);
    assert!(
        matches!(new.last(), Some(ProposerAction::Recorded(config)) if config.epoch.number > 12)
    );
}

#[test]
fn replacing_the_coordinator_without_a_majority_needs_force() {
    let mut hall = TestQuorum::new(3);
    assert_eq!(hall.replace((5, 3), false, &[1]), []);
    assert!(hall.0.iter().all(|voter| voter.accepted().config.primary == COORDINATOR));
    let forced = hall.replace((5, 3), true, &[1]);
    assert!(matches!(forced.as_slice(), [ProposerAction::Recorded(_)]), "{forced:?}");
}

#[test]
fn a_coordinator_that_started_after_the_inventory_is_not_replaced() {
    let mut hall = TestQuorum::new(3);
    // The old coordinator was found and has started, so the catalog is not lost.
    let started = hall.start(COORDINATOR);
    assert!(matches!(started.last(), Some(ProposerAction::Recorded(_))));

    let refused = hall.replace((5, 3), false, &[0, 1, 2]);
    assert!(
        matches!(refused.as_slice(), [ProposerAction::Ineligible(Ineligibility::Superseded(_))]),
        "{refused:?}"
    );
}

// Model of one shard whose configuration store is lost at any moment.
