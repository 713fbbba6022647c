//! The forced activation of a standby that is not in sync says that commits may be lost.

use outrigger_replica::voters::ReplicaPosition;

use super::{A, ALL, B, FORCE, TestQuorum, without};

#[test]
fn force_activates_an_out_of_sync_standby_and_reports_it() {
    let mut quorum = TestQuorum::new(3);
    let mut a = quorum.candidate(A);
    let mut b = quorum.candidate(B);
    let config = quorum.start(&mut a, 42, &ALL).unwrap();
    quorum.swap(&mut a, &config, &without(&config, B));
    quorum.deliver(&mut a, &ALL);
    quorum.step(&mut b, FORCE);
    quorum.deliver(&mut b, &ALL);

    let (config, text) = b.activated().unwrap();
    assert!(text.contains("holds every commit"));
    assert!(config.is_member(B) && config.primary == B);
    assert_eq!(
        config.accepted_loss.map(|loss| (loss.instance, loss.epoch)),
        Some((B, config.epoch.number))
    );
}

#[test]
fn a_forced_activation_that_is_repeated_still_reports_the_possible_loss() {
    let mut quorum = TestQuorum::new(3);
    let mut a = quorum.candidate(A);
    let mut b = quorum.candidate(B);
    let config = quorum.start(&mut a, 42, &ALL).unwrap();
    quorum.swap(&mut a, &config, &without(&config, B));
    quorum.deliver(&mut a, &ALL);
    quorum.step(&mut b, FORCE);
    quorum.deliver(&mut b, &ALL);

    // The voters hold the forced configuration, but the standby never began its epoch.
    let mut b = quorum.candidate(B);
    let epoch = config.epoch.number;
    b.client.set_position(ReplicaPosition { epoch, ..ReplicaPosition::default() });
    quorum.step(&mut b, FORCE);
    quorum.deliver(&mut b, &ALL);
    let (_, text) = b.activated().unwrap();
    assert!(text.contains("holds every commit"), "{text}");
}
