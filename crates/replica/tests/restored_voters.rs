//! A voter that is rolled back to a disk snapshot.
//!
//! This lost acknowledged rows. Voters 1 and 2 activated the standby. Voter 2 was rolled back, and
//! formed a majority with voter 0 for the old coordinator, which then commanded with its old
//! catalog.

use outrigger_net::ShardConfig;
use outrigger_replica::internals::Rules;
use outrigger_replica::internals::voters::{
    Acceptor, PaxosProposer, PaxosRequest, ProposerAction, ProposerIdentity, RegisterValue,
    VoterId, VoterList, VoterRequest,
};
use outrigger_wal::{ClusterId, InstanceId};

use crate::configs::{A, B, CLUSTER, epoch, pair};

struct Voters {
    acceptors: [Acceptor; 3],
    /// The epoch of a coordinator that the host of each voter has worked under.
    followed: [u64; 3],
}

fn first_value() -> RegisterValue {
    RegisterValue { config: pair(), voters: VoterList::new(vec![Vec::new(); 3]) }
}

fn snapshot(id: u64) -> Acceptor {
    Acceptor::create(CLUSTER, VoterId(id), first_value()).unwrap()
}

fn candidate(instance: InstanceId) -> PaxosProposer {
    let identity = ProposerIdentity { cluster: CLUSTER, instance };
    PaxosProposer::new(identity, first_value().voters, 0, Rules::all())
}

impl Voters {
    /// Returns the voters after the activation of B, with voter 2 rolled back.
    fn restored() -> Self {
        let mut voters = Self { acceptors: [0, 1, 2].map(snapshot), followed: [0; 3] };
        let activated =
            voters.run(&mut candidate(B), &[1, 2], |standby, out| standby.activate(7, out));
        assert_eq!(activated.unwrap().epoch.number, 2);
        voters.acceptors[2] = snapshot(2);
        voters
    }

    /// Runs a round with the voters that are up. Returns what it records.
    fn run(
        &mut self,
        proposer: &mut PaxosProposer,
        up: &[u64],
        begin: impl FnOnce(&mut PaxosProposer, &mut Vec<ProposerAction>),
    ) -> Option<ShardConfig> {
        let mut actions = Vec::new();
        begin(proposer, &mut actions);
        while !actions.is_empty() {
            for action in std::mem::take(&mut actions) {
                let ProposerAction::Send(request) = action else { continue };
                if up.contains(&request.voter.0) {
                    let index = usize::try_from(request.voter.0).unwrap();
                    let voter = &mut self.acceptors[index];
                    let (next, mut reply) = voter.step(&request, Rules::all());
                    if let Some(next) = next {
                        *voter = next;
                    }

                    reply.missed_epoch = voter.missed_epoch(self.followed[index]);
                    proposer.receive(reply, &mut actions);
                }
            }

            if actions.is_empty() {
                proposer.stop_waiting(&mut actions);
            }
        }

        proposer.recorded().cloned()
    }

    fn start_old_coordinator(&mut self, up: &[u64]) -> Option<ShardConfig> {
        self.run(&mut candidate(A), up, |coordinator, out| coordinator.start(epoch(2), out))
    }

    fn catch_up(&mut self) {
        let others = [self.acceptors[0].clone(), self.acceptors[1].clone()];
        self.acceptors[2] = self.acceptors[2].caught_up(&others, Rules::all());
    }
}

#[test]
fn a_voter_that_has_asked_the_others_refuses_the_old_coordinator() {
    assert!(Voters::restored().start_old_coordinator(&[0, 2]).is_some(), "it votes twice");
    let mut voters = Voters::restored();
    voters.catch_up();
    assert_eq!(voters.start_old_coordinator(&[0, 2]), None);
}

#[test]
fn voters_are_no_majority_while_they_lack_an_epoch_that_a_host_has_worked_under() {
    let mut voters = Voters::restored();
    voters.followed[2] = 2;
    assert_eq!(voters.start_old_coordinator(&[0, 2]), None);

    voters.acceptors[1] = snapshot(1);
    voters.followed[1] = 2;
    assert_eq!(voters.start_old_coordinator(&[0, 1, 2]), None, "not even all of them");
    assert_eq!(voters.acceptors[0], snapshot(0), "nothing was promised");
}

#[test]
fn a_voter_that_has_missed_an_epoch_counts_beside_one_that_has_it() {
    let mut voters = Voters::restored();
    voters.followed[2] = 2;
    let mut standby = candidate(B);
    assert_eq!(
        voters.run(&mut standby, &[0, 2], |standby, out| standby.start(epoch(3), out)),
        None
    );

    // Voter 0 receives the value after its reply, and is asked again.
    voters.acceptors[0] =
        snapshot(0).caught_up(std::slice::from_ref(&voters.acceptors[1]), Rules::all());
    let started = voters.run(&mut standby, &[0, 2], |standby, out| standby.resend(out)).unwrap();
    assert_eq!((started.primary, started.accepted_loss), (B, None));
}

#[test]
fn catching_up_regains_promises_and_breaks_none() {
    let rules = Rules::all();
    let promise = |voter: Acceptor| {
        let request = PaxosRequest::Prepare { epoch: epoch(9) };
        let cluster = voter.cluster();
        let id = voter.id();
        voter.step(&VoterRequest { cluster, voter: id, from: A, op: 1, request }, rules).0.unwrap()
    };

    let others = [promise(snapshot(0)), Voters::restored().acceptors[1].clone()];
    let regained = snapshot(2).caught_up(&others, rules);
    assert_eq!((regained.promised(), regained.accepted()), (epoch(9), others[1].accepted()));
    assert_eq!(promise(snapshot(2)).caught_up(&others, rules), promise(snapshot(2)));

    let stranger = promise(Acceptor::create(ClusterId(99), VoterId(0), first_value()).unwrap());
    assert_eq!(snapshot(2).caught_up(&[stranger], rules), snapshot(2));
}
