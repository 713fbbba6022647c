//! When the voters' replies give a candidate an epoch, and what it records with it (S6, S8).

use outrigger_net::ShardConfig;
use outrigger_replica::internals::Rules;
use outrigger_replica::internals::voters::{
    Acceptor, PaxosProposer, PaxosReply, ProposerAction, ProposerIdentity, RegisterValue,
    ReplicaPosition, VoterId, VoterList, VoterReply,
};
use outrigger_wal::{ClusterId, DurableMark, InstanceId, Lsn};

use crate::configs::{A, B, C, CLUSTER, epoch, in_sync_replica, next, out_of_sync_replica, pair};
use crate::world::World;

/// The last commit that the voters have heard of.
const COMMIT: DurableMark = DurableMark { epoch: 1, lsn: Lsn(500) };

fn position(epoch: u64, end: u64) -> ReplicaPosition {
    ReplicaPosition { epoch, end: Lsn(end), ..ReplicaPosition::default() }
}

/// Restarts the primary of `config`, or activates a mirror, and returns what that records. Each
/// reply of the only voter passes through `alter`.
fn stand_with(
    config: &ShardConfig,
    instance: InstanceId,
    position: ReplicaPosition,
    alter: fn(&mut PaxosReply),
) -> Option<ShardConfig> {
    let voters = VoterList::new([Vec::new()]);
    let value = RegisterValue { config: config.clone(), voters: voters.clone() };
    let mut voter = Acceptor::create(CLUSTER, VoterId(0), value).unwrap();

    let identity = ProposerIdentity { cluster: CLUSTER, instance };
    let mut proposer = PaxosProposer::new(identity, voters, 0, Rules::all());
    proposer.set_position(position);

    let mut actions = Vec::new();
    if instance == config.primary {
        proposer.start(epoch(2), &mut actions);
    } else {
        proposer.activate(7, &mut actions);
    }

    while let Some(ProposerAction::Send(request)) = actions.pop() {
        let (changed, mut reply) = voter.step(&request, Rules::all());
        voter = changed.unwrap_or(voter);
        alter(&mut reply.reply);
        proposer.receive(VoterReply { commit: COMMIT, ..reply }, &mut actions);
    }
    proposer.recorded().cloned()
}

fn stand(config: &ShardConfig, instance: InstanceId, at: ReplicaPosition) -> Option<ShardConfig> {
    stand_with(config, instance, at, |_| {})
}

#[test]
fn the_mirror_of_a_pair_gets_an_epoch_only_with_every_commit_that_the_voters_know() {
    assert!(stand(&pair(), B, position(1, 500)).is_some());
    assert_eq!(stand(&pair(), B, position(1, 499)), None);
    assert_eq!(stand(&pair(), B, position(0, 600)), None);
    assert_eq!(stand(&pair(), B, ReplicaPosition { is_lost: true, ..position(1, 500) }), None);
}

#[test]
fn a_rolled_back_primary_gets_an_epoch_only_if_its_durable_floor_reveals_the_loss() {
    let recorded = stand(&pair(), A, position(1, 499)).unwrap();
    assert_eq!(recorded.replica(A).unwrap().durable, COMMIT);

    assert_eq!(stand(&pair(), A, position(0, 600)), None);
}

#[test]
fn a_new_epoch_raises_the_durable_floors_of_exactly_those_that_held_the_last_commit() {
    let holders = |config: &ShardConfig| -> Vec<InstanceId> {
        let recorded = stand(config, B, position(1, 500)).unwrap();
        assert_eq!(recorded.commit, COMMIT);
        recorded.replicas.iter().filter(|it| it.durable == COMMIT).map(|it| it.instance).collect()
    };

    let two = next(&pair(), |new| new.replicas.push(out_of_sync_replica(C, 0)));
    assert_eq!(holders(&two), [A, B]);
    let three = next(&pair(), |new| new.replicas.push(in_sync_replica(C, 0)));
    assert_eq!(holders(&three), [A]);

    // The primary of a later epoch may never have fetched the commit.
    assert_eq!(holders(&next(&three, |new| new.epoch = epoch(2))), []);
}

#[test]
fn a_vote_for_another_epoch_or_version_does_not_count() {
    let is_elected = |alter| stand_with(&pair(), B, position(1, 500), alter).is_some();

    assert!(!is_elected(|reply| {
        if let PaxosReply::Promised { epoch, .. } = reply {
            epoch.nonce += 1;
        }
    }));
    assert!(!is_elected(|reply| {
        if let PaxosReply::Accepted { version, .. } = reply {
            *version = version.next();
        }
    }));
}

#[test]
fn a_primary_tells_the_voters_its_commit_only_while_it_serves() {
    let world = World::primary_with_blocks();
    let commit = DurableMark { epoch: 1, lsn: world.core.log().end() };
    assert_eq!(ReplicaPosition::from(&world.core).commit, commit);
    assert_eq!(ReplicaPosition::from(&world.restarted().core).commit, DurableMark::NONE);
}

/// A replica outside the set may lack commits, and as a member it could be elected next.
#[test]
fn a_new_epoch_makes_no_other_replica_a_member() {
    let config = next(&pair(), |new| new.replicas.push(out_of_sync_replica(C, 0)));
    let recorded = stand(&config, B, position(1, 500)).unwrap();
    assert!(recorded.members().eq([A, B]));
}

#[test]
fn a_candidate_that_reaches_another_voter_learns_the_new_list_or_reports_it() {
    let actions_after_asking = |cluster| {
        let voters = VoterList::from_iter([(VoterId(7), Vec::new())]);
        let value = RegisterValue { config: pair(), voters };
        let voter = Acceptor::create(cluster, VoterId(7), value).unwrap();

        let identity = ProposerIdentity { cluster: CLUSTER, instance: B };
        let old_list = VoterList::new([Vec::new()]);
        let mut proposer = PaxosProposer::new(identity, old_list, 0, Rules::all());
        let mut actions = Vec::new();
        proposer.activate(7, &mut actions);

        let Some(ProposerAction::Send(request)) = actions.pop() else { panic!("nobody is asked") };
        proposer.receive(voter.step(&request, Rules::all()).1, &mut actions);
        actions
    };

    let replaced = actions_after_asking(CLUSTER);
    assert!(matches!(&replaced[..], [ProposerAction::Send(it)] if it.voter == VoterId(7)));
    let foreign = actions_after_asking(ClusterId(99));
    assert!(matches!(foreign[..], [ProposerAction::Misdirected { .. }]));
}
