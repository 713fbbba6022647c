//! Linearizable reads, with a check like Raft's ReadIndex.
//!
//! A primary that was deposed without knowing it used to answer reads from its old rows, while its
//! successor had committed newer ones. No clock prevents that. Instead, each in-sync replica must
//! confirm the epoch after the read has arrived.

use std::time::Duration;

use outrigger_net::Message;
use outrigger_replica::internals::Input;

use crate::pair::{A, B, Pair};

/// This number of reads has arrived at A.
fn submit_reads(pair: &mut Pair, reads: u64) {
    let epoch = pair.sides[A].core.serving_epoch().unwrap();
    pair.give(A, Input::LinearizableReads { epoch, count: reads });
}

fn confirmed(pair: &Pair) -> u64 {
    pair.sides[A].core.confirmed_reads()
}

#[test]
fn reads_are_confirmed_by_the_mirror_or_at_once_without_one() {
    let mut pair = Pair::in_sync();
    pair.sides[A].late = true;
    submit_reads(&mut pair, 1);
    assert_eq!(confirmed(&pair), 0);

    pair.deliver(A);
    assert_eq!(confirmed(&pair), 1);
    let mut alone = Pair::apart();
    submit_reads(&mut alone, 4);
    assert_eq!(confirmed(&alone), 4);
}

#[test]
fn a_deposed_primary_confirms_no_reads() {
    let mut pair = Pair::in_sync();
    pair.cut = true;
    pair.sides[A].config_store_unreachable = true;
    pair.promote_b();
    pair.append(B);
    assert!(pair.sides[A].core.serving_epoch().is_some(), "A does not know that it was deposed");

    submit_reads(&mut pair, 1);
    pair.pass(Duration::from_secs(2));
    assert_eq!(confirmed(&pair), 0);

    // They connect again. The epoch of A ends, and so do all reads that wait in it.
    pair.cut = false;
    pair.until(|pair| pair.sides[A].core.serving_epoch().is_none());
    assert_eq!(confirmed(&pair), 0);
}

/// The mirror confirms, and is promoted while its answer is in flight. The answer confirms the read
/// that arrived before the request, and no later one: the successor may have committed something in
/// between.
#[test]
fn a_late_answer_confirms_only_reads_from_before_its_request() {
    let mut pair = Pair::in_sync();
    pair.sides[A].late = true;
    submit_reads(&mut pair, 1);
    pair.sides[A].config_store_unreachable = true;
    pair.config.version = pair.config.version.next();
    pair.config.epoch.number += 1;
    pair.config.primary = pair.config.replicas[B].instance;
    pair.tell();
    pair.pass(Duration::from_millis(1));

    let number = |pair: &Pair, at: usize| pair.sides[at].core.epoch().number;
    assert!(number(&pair, B) > number(&pair, A));
    submit_reads(&mut pair, 2);
    pair.deliver(A);
    pair.pass(Duration::from_millis(50));
    assert!(confirmed(&pair) <= 1, "{}", confirmed(&pair));
}

/// A has asked for a configuration with B in sync. It is recorded, so B can become primary by it,
/// but A does not know that yet. As far as A knows, it is alone.
#[test]
fn a_replica_proposed_for_the_in_sync_set_must_confirm_reads() {
    let mut pair = Pair::apart();
    pair.sides[A].deaf = true;
    pair.cut = false;
    pair.until(|pair| pair.config.members().count() == 2);

    let known = pair.sides[A].core.config().unwrap();
    assert_eq!(known.members().count(), 1);
    pair.cut = true;
    pair.promote_b();
    assert!(pair.sides[A].core.serving_epoch().is_some());

    submit_reads(&mut pair, 1);
    pair.pass(Duration::from_millis(100));
    assert_eq!(confirmed(&pair), 0);
}

#[test]
fn reads_during_a_pending_check_share_the_next_one() {
    let mut pair = Pair::in_sync();
    pair.sides[B].late = true;
    for read in 1..=5 {
        submit_reads(&mut pair, read);
    }

    let asked = pair.sides[B].coming();
    let questions = asked.filter(|message| matches!(message, Message::ReadIndex { .. })).count();
    assert_eq!(questions, 1);

    pair.deliver(B);
    assert_eq!(confirmed(&pair), 5);
}
