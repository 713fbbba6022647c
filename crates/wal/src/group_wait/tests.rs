//! Tests of group commit on a real log, with a disk and a clock that the test controls.

use std::cell::{Cell, RefCell};
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Wake};

use super::*;
use crate::append::Appender;
use crate::create::{CreateOptions, create};
use crate::disk::{Disk, MemoryDisk, OpId};
use crate::group_commit::MAX_HOLD;
use crate::log::Log;
use crate::recover::{RecoverOptions, recover};
use crate::watermark::Watermark;
use crate::{Epoch, InstanceId, LogId, LogOptions, ShardId};

const SYNC_TIME: Duration = Duration::from_micros(100);

struct Rig {
    log: RefCell<Log>,
    disk: RefCell<MemoryDisk>,
    appender: Arc<Appender>,
    durable: Arc<Watermark>,
    now: Cell<Micros>,
}

impl LogDriver for Rig {
    fn appender(&self) -> &Appender {
        &self.appender
    }

    fn now(&self) -> Micros {
        self.now.get()
    }

    fn drive(&self) {
        let mut out = Vec::new();
        self.log.borrow_mut().poll(self.now(), &mut Vec::new(), &mut out);
        out.into_iter().for_each(|(op, io)| self.disk.borrow_mut().submit(op, io));
    }

    fn drive_and_write(&self) {
        self.drive();
    }
}

impl Rig {
    fn standalone() -> Self {
        Self::new(LogOptions { standalone: true, ..LogOptions::default() })
    }

    fn new(options: LogOptions) -> Self {
        let mut disk = MemoryDisk::new();
        let new = CreateOptions { log: LogId(7), shard: ShardId(0), segment_bytes: 4 << 20 };
        create(&mut disk, &new).unwrap();

        let known = RecoverOptions {
            log: Some(new.log),
            shard: Some(new.shard),
            segment_bytes: Some(new.segment_bytes),
            ..RecoverOptions::default()
        };
        let mut log = Log::new(recover(&mut disk, &known).unwrap().unwrap(), options, OpId(0));
        log.begin_epoch(Epoch { number: 1, nonce: 1 }, InstanceId(1)).unwrap();

        let rig = Self {
            appender: Arc::clone(log.appender()),
            log: RefCell::new(log),
            disk: RefCell::new(disk),
            durable: Arc::default(),
            now: Cell::default(),
        };
        rig.drive();
        while rig.durable.reached() < rig.appender.end() {
            rig.sync(SYNC_TIME);
        }
        rig
    }

    fn pass(&self, time: Duration) {
        self.now.set(self.now().plus(time));
    }

    /// Completes the writes in flight after this time.
    fn sync(&self, time: Duration) {
        self.pass(time);
        let mut done = Vec::new();
        self.disk.borrow_mut().reap(None, &mut done);

        for (op, result) in done {
            let mut out = Vec::new();
            self.log.borrow_mut().complete(self.now(), op, &result, &mut out);
            out.into_iter().for_each(|(op, io)| self.disk.borrow_mut().submit(op, io));
        }
        self.drive();
        self.durable.advance(self.log.borrow().durable());
    }

    /// Appends a record, and begins to wait for it.
    fn write(&self) -> Task<'_> {
        let end = self.appender.append(b"record").unwrap().end;
        let wait = GroupWait::new(self, self.durable.wait(end));
        let mut task = Task { wait, is_woken: Arc::new(Flag(true.into())) };
        assert!(!task.resume());
        task
    }

    fn is_holding(&self) -> bool {
        self.appender.has_pending()
    }

    fn reach_deadline(&self) {
        let deadline = self.log.borrow().deadline().unwrap();
        assert!(deadline > self.now() && deadline.since(self.now()) <= MAX_HOLD);
        self.now.set(deadline);
        self.drive();
    }
}

struct Task<'a> {
    wait: GroupWait<&'a Rig>,
    is_woken: Arc<Flag>,
}

impl Task<'_> {
    /// Polls the wait if it was woken, and returns whether it is over.
    fn resume(&mut self) -> bool {
        let waker = Waker::from(Arc::clone(&self.is_woken));
        self.is_woken.0.swap(false, Ordering::Relaxed)
            && Pin::new(&mut self.wait).poll(&mut Context::from_waker(&waker)).is_ready()
    }
}

struct Flag(AtomicBool);

impl Wake for Flag {
    fn wake(self: Arc<Self>) {
        self.0.store(true, Ordering::Relaxed);
    }
}

#[test]
fn eight_writers_share_each_fsync_however_long_it_takes() {
    for sync_time in [SYNC_TIME, 10 * MAX_HOLD] {
        let rig = Rig::standalone();
        let mut tasks: Vec<_> = (0..8).map(|_| rig.write()).collect();
        let syncs_before = rig.log.borrow().writes();

        let mut records = 0;
        for _ in 0..50 {
            rig.sync(sync_time);
            for task in &mut tasks {
                if task.resume() {
                    *task = rig.write();
                    records += 1;
                }
            }
        }

        assert_eq!(rig.log.borrow().writes() - syncs_before, 50);
        assert_eq!(records, 1 + 49 * 8);
    }
}

#[test]
fn a_lone_writer_is_never_held_even_if_it_gives_up_a_wait() {
    let rig = Rig::standalone();
    for _ in 0..3 {
        drop(rig.write());
        let mut task = rig.write();
        assert!(!rig.is_holding());

        rig.sync(SYNC_TIME);
        assert!(task.resume());
    }
}

#[test]
fn nobody_waits_for_a_writer_that_does_not_write_again() {
    for is_cancelled in [false, true] {
        let rig = Rig::standalone();
        let mut first = rig.write();
        let leader = rig.write();
        let leader = (!is_cancelled).then_some(leader);
        rig.sync(SYNC_TIME);
        assert!(rig.is_holding());

        assert!(first.resume());
        assert!(leader.is_none_or(|mut leader| !leader.resume()));
        assert!(!rig.is_holding());
    }
}

#[test]
fn writers_that_resume_slowly_hold_a_block_only_as_long_as_their_commit_took() {
    let rig = Rig::standalone();
    let _slow = rig.write();
    rig.sync(SYNC_TIME);

    rig.pass(SYNC_TIME / 2);
    let _early = rig.write();
    assert!(rig.is_holding());

    rig.pass(SYNC_TIME / 2);
    let _late = rig.write();
    assert!(!rig.is_holding());
}

#[test]
fn neither_a_task_that_is_not_polled_nor_a_distant_mirror_stops_the_others() {
    for rig in [Rig::standalone(), Rig::new(LogOptions::default())] {
        let _stuck = rig.write();
        rig.sync(SYNC_TIME);
        let _next = rig.write();
        assert!(rig.is_holding());

        rig.reach_deadline();
        assert!(!rig.is_holding());
    }
}

#[test]
fn a_held_block_has_a_future_deadline_after_a_stall_of_the_disk() {
    let rig = Rig::standalone();
    let _tasks = [rig.write(), rig.write()];
    rig.sync(2 * LogOptions::default().idle_time);
    assert!(rig.is_holding());

    rig.reach_deadline();
    assert!(!rig.is_holding());
}

#[test]
fn a_log_that_is_closing_holds_nothing() {
    let rig = Rig::standalone();
    let _tasks = [rig.write(), rig.write()];
    assert!(rig.is_holding());

    rig.appender.close();
    rig.drive();
    assert!(!rig.is_holding());
}
