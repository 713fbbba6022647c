//! Base backup from a mirror, under a grant of the primary.
//!
//! A mirror does not know the current in-sync set. Without the grant it could send a backup to a
//! replica that commits wait for. Records that this replica had acknowledged would then be lost
//! together with the primary.

use bytes::Bytes;
use outrigger_net::shard_config::ConfigVersion;
use outrigger_replica::core::BackupRefused;
use outrigger_replica::rebuild::protocol::{BackupRequest, BackupResponse};
use outrigger_replica::rebuild::{NextAction, Plan, RebuildError, Step, Target};
use outrigger_replica::store::StateStore;
use outrigger_wal::{Epoch, Lsn};

use crate::rebuild_support::{Folder, Primary, REPLICA, SEGMENT, Wire, check_rebuilt, plan};

/// A mirror that sends a backup, its primary, and the folder of a replica.
struct Fixture {
    primary: Primary,
    mirror: Primary,
    folder: Folder,
    to_primary: Wire,
    to_mirror: Wire,
}

impl Fixture {
    /// The mirror lacks this number of blocks.
    fn new(lacks: usize) -> Self {
        let mut primary = Primary::new(1);
        primary.fill(120);
        let mirror = primary.mirror(primary.blocks.len() - lacks);
        let (to_primary, to_mirror) = (Wire::new(1), Wire::new(2));
        Self { primary, mirror, folder: Folder::default(), to_primary, to_mirror }
    }

    /// Runs the rebuild to its end, or until it has waited for this long. `between` sees each
    /// response first.
    fn run(
        &mut self,
        patience: u64,
        mut between: impl FnMut(&mut Self, &Bytes),
    ) -> Result<Target, RebuildError> {
        let mut target = Target::open(&mut self.folder, mirror_plan())?;
        let mut waited = 0;
        loop {
            let now = self.to_mirror.now;
            let answer = match target.next(now, &mut self.folder)? {
                NextAction::Ready => return Ok(target),
                NextAction::Continue => continue,
                NextAction::Wait(until) => {
                    waited += until.since(now);
                    if waited > patience {
                        return Ok(target);
                    }
                    (self.to_mirror.now, self.to_primary.now) = (until, until);
                    continue;
                }
                NextAction::Send(body) => self.to_mirror.carry(&mut self.mirror, body),
                NextAction::SendToPrimary(body) => self.to_primary.carry(&mut self.primary, body),
            };
            between(self, &answer);
            target.handle_response(self.to_mirror.now, &mut self.folder, answer)?;
        }
    }

    fn check(&mut self) {
        self.primary.states.append(&mut self.mirror.states);
        check_rebuilt(&mut self.primary, &mut self.folder);
    }
}

fn mirror_plan() -> Plan {
    let mut plan = plan();
    plan.from_mirror = true;
    plan
}

const SECOND: u64 = 1_000_000;

#[test]
fn a_rebuild_from_a_lagging_mirror_retains_the_rest_at_the_primary() {
    let mut fixture = Fixture::new(3);
    fixture.run(0, |_, _| {}).unwrap();
    assert!(!fixture.primary.given.contains_key(&REPLICA), "the primary sends no data");
    assert!(fixture.mirror.given[&REPLICA] > 500_000);
    let end = fixture.mirror.log.durable();
    assert!(end < fixture.primary.log.durable());
    assert_eq!(fixture.primary.held.get(&REPLICA), Some(&end), "the replica streams from there on");
    assert!(
        fixture.mirror.held.is_empty(),
        "a mirror retains no log, because nobody streams from \
                                           it"
    );
    let control = fixture.folder.control();
    assert_eq!(
        control.version,
        ConfigVersion(5),
        "the primary's configuration is newer than the mirror's"
    );
    fixture.check();
}

#[test]
fn a_mirror_sends_no_backup_to_an_in_sync_replica() {
    // The mirror knows version 1, in which the replica is not in sync. It is in sync since version
    // 5.
    let mut fixture = Fixture::new(0);
    fixture.primary.refuses = Some(BackupRefused::InSync);
    let target = fixture.run(5 * SECOND, |_, _| {}).unwrap();
    assert!(target.waiting_for().unwrap().contains("cannot rebuild an in-sync replica"));
    assert!(!fixture.to_mirror.asked.contains_key("open") && !fixture.folder.is_unfinished());
    assert!(fixture.primary.held.is_empty());
    // The replica leaves the in-sync set.
    fixture.primary.refuses = None;
    fixture.run(0, |_, _| {}).unwrap();
    fixture.check();
}

#[test]
fn a_mirror_in_another_epoch_is_refused() {
    // The primary was deposed without knowing it, and the mirror follows its successor.
    let mut fixture = Fixture::new(0);
    fixture.mirror.follows = Some(Epoch { number: 2, nonce: 7 });
    let target = fixture.run(5 * SECOND, |_, _| {}).unwrap();
    assert!(
        target.waiting_for().unwrap().contains("does not follow"),
        "{:?}",
        target.waiting_for()
    );
    assert!(!fixture.folder.is_unfinished(), "a replica whose rebuild is refused can still start");
}

#[test]
fn a_mirror_behind_the_start_of_the_primary_log_is_waited_for() {
    let mut fixture = Fixture::new(0);
    // Once, the primary reports a log that begins behind the mirror's end.
    let mut lied = false;
    let mut target = Target::open(&mut fixture.folder, mirror_plan()).unwrap();
    loop {
        let now = fixture.to_mirror.now;
        let answer = match target.next(now, &mut fixture.folder).unwrap() {
            NextAction::Ready => break,
            NextAction::Continue => continue,
            NextAction::Wait(until) => {
                assert!(target.waiting_for().unwrap().contains("the primary's begins at"));
                (fixture.to_mirror.now, fixture.to_primary.now) = (until, until);
                continue;
            }
            NextAction::Send(body) => fixture.to_mirror.carry(&mut fixture.mirror, body),
            NextAction::SendToPrimary(body) => {
                let answer = fixture.to_primary.carry(&mut fixture.primary, body);
                match BackupResponse::decode(answer.clone()).unwrap() {
                    BackupResponse::SessionOpened(mut opened) if !lied => {
                        lied = true;
                        opened.log_start = Lsn(u64::MAX);
                        BackupResponse::SessionOpened(opened).encode().unwrap()
                    }
                    _ => answer,
                }
            }
        };
        target.handle_response(now, &mut fixture.folder, answer).unwrap();
    }
    assert_eq!(fixture.to_primary.asked["word"], 2);
    fixture.check();
}

#[test]
fn a_restarted_primary_grants_again_and_little_is_refetched() {
    // The rebuild takes longer than the primary retains its log without a renewal. Also, the
    // primary's process is restarted.
    let mut fixture = Fixture::new(0);
    let mut answers = 0;
    let forget = |fixture: &mut Fixture, _: &Bytes| {
        answers += 1;
        if answers == 6 {
            fixture.to_primary = Wire::new(77);
        }
        let later = fixture.to_mirror.now.plus(25 * SECOND);
        (fixture.to_mirror.now, fixture.to_primary.now) = (later, later);
    };
    let target = fixture.run(SECOND, forget).unwrap();
    assert_eq!(target.progress().step, Step::Ready);
    assert_eq!(fixture.to_primary.asked["word"], 1, "requests to the restarted primary");
    assert!(
        fixture.to_primary.asked["hold"] > 1,
        "the grant is renewed repeatedly: {:?}",
        fixture.to_primary.asked
    );
    let bytes = fixture.mirror.given[&REPLICA];
    let state = fixture.mirror.store.approximate_bytes().unwrap();
    assert!(
        bytes < state + SEGMENT,
        "{bytes} bytes, while the state has {state} and the last \
                                      segment is added"
    );
    fixture.check();
}

#[test]
fn a_mirror_refuses_without_a_grant_of_its_primary() {
    let mut fixture = Fixture::new(0);
    let target = Target::open(&mut fixture.folder, plan());
    let NextAction::Send(body) =
        target.unwrap().next(fixture.to_mirror.now, &mut fixture.folder).unwrap()
    else {
        panic!("the first step is a request");
    };
    assert!(matches!(BackupRequest::decode(body.clone()), Ok(BackupRequest::Open(_))));
    let reply = BackupResponse::decode(fixture.to_mirror.carry(&mut fixture.mirror, body)).unwrap();
    assert!(matches!(reply, BackupResponse::Refused { retryable: true, .. }), "{reply:?}");
    assert!(fixture.mirror.held.is_empty());
}

#[test]
fn a_grant_is_void_once_its_primary_is_deposed() {
    // The primary has granted the backup, and is deposed before the mirror takes its snapshot.
    let mut fixture = Fixture::new(0);
    let deposed = |fixture: &mut Fixture, _: &Bytes| {
        fixture.primary.refuses = Some(BackupRefused::NotServing)
    };
    let target = fixture.run(5 * SECOND, deposed).unwrap();
    assert!(target.waiting_for().unwrap().contains("does not serve"), "{:?}", target.waiting_for());
    assert_ne!(target.progress().step, Step::Ready);
}
