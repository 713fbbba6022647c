//! `outrigger::replica`, with the store of the example `mirror` and an authority in memory.

#[path = "../examples/mirror/counter.rs"]
mod counter;

use std::fs;
use std::path::{Path, PathBuf};
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::task::{Context, Waker};

use outrigger::replica::{
    CommitLoss, ConfigSink, ConfigStore, ConfigVersion, Conflict, Initiator, LogReport,
    MirroredLog, MirroredLogOptions, RebuildRisk, Register, ShardConfig,
};
use outrigger::store::StoreError;
use outrigger::tls::Secret;
use outrigger::wal::{Epoch, InstanceId, Lsn, RecordFlag};
use outrigger::{ClusterId, Error, ErrorKind};
use outrigger_testkit::eventually_async;
use parking_lot::Mutex;

use self::counter::Counter;

const CLUSTER: ClusterId = ClusterId::first(0x5eed);

type Log = MirroredLog<Counter>;

#[tokio::test]
async fn a_directory_stays_locked_while_its_store_can_be_used() {
    let site = Site::new();
    let log = site.join("a").await;
    commit(&log).await;

    let instance = log.instance();
    let reader = log.clone();
    log.close().await.unwrap();
    drop(log);

    let opened_stores = site.stores.opened.load(Ordering::SeqCst);
    assert_eq!(site.open("a", CLUSTER).await.unwrap_err().kind(), ErrorKind::InUse);
    assert_eq!(site.stores.opened.load(Ordering::SeqCst), opened_stores);

    drop(reader);
    let log = site.open("a", CLUSTER).await.unwrap();
    assert_eq!((log.instance(), log.store().records()), (instance, 1));
}

#[tokio::test]
async fn a_directory_with_other_files_or_another_log_is_refused_and_left_alone() {
    let site = Site::new();
    fs::create_dir_all(site.path("other/store")).unwrap();
    fs::write(site.path("other/store/table"), "precious").unwrap();
    assert_eq!(site.open("other", CLUSTER).await.unwrap_err().kind(), ErrorKind::InvalidData);
    assert_eq!(fs::read_dir(site.path("other")).unwrap().count(), 1);

    site.open("a", CLUSTER).await.unwrap().close().await.unwrap();
    let error = site.open("a", ClusterId::first(7)).await.unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Config, "{error}");
}

/// The authority may still list the old id as in sync, and would promote an empty replica.
#[tokio::test]
async fn a_directory_that_has_lost_all_but_its_marker_gets_a_new_id() {
    let site = Site::new();
    let log = site.open("a", CLUSTER).await.unwrap();
    log.close().await.unwrap();

    fs::create_dir(site.path("b")).unwrap();
    fs::copy(site.path("a/owned-by"), site.path("b/owned-by")).unwrap();
    assert_ne!(site.open("b", CLUSTER).await.unwrap().instance(), log.instance());
}

#[tokio::test]
async fn a_replica_that_has_lost_its_control_file_is_damaged_and_keeps_its_log() {
    let site = Site::new();
    site.open("a", CLUSTER).await.unwrap().close().await.unwrap();
    fs::remove_file(site.path("a/control-0")).unwrap();
    fs::remove_file(site.path("a/control-1")).ok();

    let error = site.open("a", CLUSTER).await.unwrap_err();
    assert_eq!(error.kind(), ErrorKind::CorruptLog, "{error}");
    assert!(fs::read_dir(site.path("a/wal")).unwrap().next().is_some());
}

#[tokio::test]
async fn a_replica_that_needs_no_base_backup_keeps_its_files_and_can_be_opened_next() {
    let site = Site::new();
    let log = site.join("a").await;
    commit(&log).await;

    let reader = log.clone();
    let mut fetch = begin_base_backup(log);
    reader.close().await.unwrap();
    assert_eq!(site.open("a", CLUSTER).await.unwrap_err().kind(), ErrorKind::InUse);
    assert!(is_pending(&mut fetch), "it has returned while the directory is locked");

    drop(reader);
    let error = fetch.await.unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Refused, "{error}");
    assert_eq!(site.open("a", CLUSTER).await.unwrap().store().records(), 1);
}

#[tokio::test]
async fn the_only_copy_of_a_commit_is_replaced_only_by_choice_and_is_then_set_aside() {
    let site = Site::new();
    let (log, _primary) = site.mirror_with_the_only_copy().await;

    let error = log.fetch_base_backup(CommitLoss::Refuse).await.unwrap_err();
    assert_eq!(error.kind(), ErrorKind::HasOtherCommits, "{error}");

    let log = site.join("a").await;
    assert_eq!(log.store().records(), 2);
    log.needs_base_backup().await.unwrap();
    log.fetch_base_backup(CommitLoss::Accept).await.unwrap();

    let log = site.join("a").await;
    wait_until_healthy(&log).await;
    assert_eq!(log.store().records(), 1);
    assert_eq!(Counter::open(&site.path("a/set-aside/store")).unwrap().records(), 2);
}

#[tokio::test]
async fn a_base_backup_waits_for_the_users_of_the_store() {
    let site = Site::new();
    let (log, _primary) = site.mirror_with_the_only_copy().await;

    let reader = log.clone();
    let fetch = begin_base_backup(log);
    let second = reader.clone().fetch_base_backup(CommitLoss::Accept).await;
    assert_eq!(second.unwrap_err().kind(), ErrorKind::Refused);

    // The attempt waits for the lock for longer than this base backup would take.
    reader.close().await.unwrap();
    assert_eq!(site.open("a", CLUSTER).await.unwrap_err().kind(), ErrorKind::InUse);
    assert!(!site.path("a/rebuild").exists() && !site.path("a/set-aside").exists());

    drop(reader);
    fetch.await.unwrap();
}

/// The replica was never compared with that primary, which may lack any of its commits.
#[tokio::test]
async fn a_base_backup_is_not_fetched_from_a_later_primary_at_the_same_address() {
    let site = Site::new();
    let (log, primary) = site.mirror_with_the_only_copy().await;

    let reader = log.clone();
    let fetch = begin_base_backup(log);
    reader.close().await.unwrap();

    let address = primary.local_addr().to_string();
    primary.close().await.unwrap();
    drop(primary);
    let primary = site.open_at("b", &address, CLUSTER).await.unwrap();
    wait_until_healthy(&primary).await;

    drop(reader);
    let error = fetch.await.unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Refused, "{error}");

    let log = site.join("a").await;
    assert_eq!(log.store().records(), 2);
    log.needs_base_backup().await.unwrap();
    log.fetch_base_backup(CommitLoss::Accept).await.unwrap();
}

#[tokio::test]
async fn a_replica_opens_with_its_old_files_after_an_interrupted_base_backup() {
    let site = Site::new();
    let (log, _primary) = site.mirror_with_the_only_copy().await;

    site.stores.refuses_copies.store(true, Ordering::SeqCst);
    log.fetch_base_backup(CommitLoss::Accept).await.unwrap_err();
    assert!(site.path("a/rebuild").exists());

    assert_eq!(site.open("a", CLUSTER).await.unwrap().store().records(), 2);
}

#[tokio::test]
async fn a_base_backup_stops_when_its_future_is_dropped() {
    let site = Site::new();
    let (log, _primary) = site.mirror_with_the_only_copy().await;

    let reader = log.clone();
    drop(begin_base_backup(log));
    drop(reader);

    let log = eventually_async("the replica opens", async || site.open("a", CLUSTER).await).await;
    assert_eq!(log.store().records(), 2);
}

#[tokio::test]
async fn every_replica_has_a_feed_of_the_committed_records() {
    let site = Site::new();
    let primary = site.join("a").await;
    let mirror = site.join("b").await;
    wait_until_healthy(&mirror).await;

    // In the log of a node, this batch would be the first part of a large record.
    let batch = primary.append_batch(&[&[1][..], b"payload"]).unwrap();
    batch.applied().await.unwrap();

    for log in [&primary, &mirror] {
        let mut feed = log.subscribe(*log.log_range().await.unwrap().start());
        let (first_end, first) = feed.recv().await.unwrap();
        assert_eq!((&*first.body, first.flag), (&[1][..], RecordFlag::BatchContinues));
        assert!(feed.time().is_some());

        let (end, last) = log.subscribe(first_end).recv().await.unwrap();
        assert_eq!((end, &*last.body), (batch.end(), &b"payload"[..]));

        for lsn in [end.0 - 1, end.0 + (1 << 30)] {
            let error = log.subscribe(Lsn(lsn)).recv().await.unwrap_err();
            assert_eq!(error.kind(), ErrorKind::InvalidLsn, "{error}");
        }
    }

    let mut feed = mirror.subscribe(batch.end());
    primary.close().await.unwrap();
    assert_eq!(feed.recv().await.unwrap_err().kind(), ErrorKind::Stale);
}

#[tokio::test]
async fn a_base_backup_does_not_wait_for_a_feed() {
    let site = Site::new();
    let (log, _primary) = site.mirror_with_the_only_copy().await;
    let mut feed = log.subscribe(*log.log_range().await.unwrap().end());
    assert!(is_pending(feed.recv()));

    log.fetch_base_backup(CommitLoss::Accept).await.unwrap();
    let log = site.join("a").await;
    assert_eq!(feed.recv().await.unwrap_err().kind(), ErrorKind::Closed);
    assert_eq!(log.subscribe(Lsn::ZERO).recv().await.unwrap().1.body, "record");
}

/// Starts a base backup that cannot finish yet, because the log has a clone.
fn begin_base_backup(log: Log) -> impl Future<Output = Result<(), Error>> + Unpin {
    let mut fetch = Box::pin(log.fetch_base_backup(CommitLoss::Accept));
    assert!(is_pending(&mut fetch));
    fetch
}

fn is_pending(future: impl Future) -> bool {
    pin!(future).poll(&mut Context::from_waker(Waker::noop())).is_pending()
}

async fn commit(log: &Log) {
    log.until(|status| status.serving_epoch.is_some()).await.unwrap();
    log.append(b"record").unwrap().applied().await.unwrap();
}

async fn wait_until_healthy(log: &Log) {
    eventually_async("the replica is healthy", async || log.health()).await;
}

/// The directories of some replicas, and their authority.
struct Site {
    root: tempfile::TempDir,
    authority: Arc<Authority>,
    stores: Arc<Stores>,
    secret: Secret,
}

#[derive(Default)]
struct Stores {
    opened: AtomicUsize,
    /// Whether the copy of a base backup fails to open.
    refuses_copies: AtomicBool,
}

impl Site {
    fn new() -> Self {
        let root = tempfile::tempdir().unwrap();
        let secret = Secret::generate().unwrap();
        Self { root, authority: Arc::default(), stores: Arc::default(), secret }
    }

    fn path(&self, name: &str) -> PathBuf {
        self.root.path().join(name)
    }

    async fn open(&self, name: &str, cluster: ClusterId) -> Result<Log, Error> {
        self.open_at(name, "127.0.0.1:0", cluster).await
    }

    async fn open_at(&self, name: &str, address: &str, cluster: ClusterId) -> Result<Log, Error> {
        let options = MirroredLogOptions::new(self.path(name), address, cluster)
            .with_segment_bytes(1 << 20)
            .with_tls(self.secret.clone());

        let stores = Arc::clone(&self.stores);
        let own = self.path(name).join("store");
        let open_store = move |dir: &Path| {
            stores.opened.fetch_add(1, Ordering::SeqCst);
            if dir != own && stores.refuses_copies.load(Ordering::SeqCst) {
                return Err(StoreError::other("the copy does not open"));
            }
            Counter::open(dir)
        };
        let authority = Arc::clone(&self.authority);
        MirroredLog::open(options, open_store, |instance| Client { authority, instance }).await
    }

    async fn join(&self, name: &str) -> Log {
        let log = self.open(name, CLUSTER).await.unwrap();
        let addresses = vec![log.local_addr().to_string()];
        self.authority.update(|register| register.join(log.instance(), addresses)).unwrap();
        log
    }

    /// Returns the mirror `a` with two commits, and its primary, which was promoted with only one.
    async fn mirror_with_the_only_copy(&self) -> (Log, Log) {
        let a = self.join("a").await;
        let b = self.join("b").await;
        wait_until_healthy(&b).await;
        commit(&a).await;
        b.close().await.unwrap();
        commit(&a).await;
        a.close().await.unwrap();

        let promoted = b.instance();
        let end = b.status().durable;
        drop((a, b));
        self.operate(|register| register.accept_loss(promoted, 1, end).unwrap());
        let b = self.join("b").await;
        wait_until_healthy(&b).await;

        let a = self.join("a").await;
        self.operate(|register| {
            let mut config = register.config().unwrap().clone();
            config.version = config.version.next();
            config.replicas.iter_mut().for_each(|replica| replica.excluded = false);
            config
        });
        assert_eq!(a.needs_base_backup().await.unwrap().risk, RebuildRisk::LosesCommits);
        (a, b)
    }

    /// Records a configuration as an administrator.
    fn operate(&self, propose: impl FnOnce(&Register) -> ShardConfig) {
        let changed = self.authority.update(|register| {
            let seen = register.config().unwrap().version;
            register.change(seen, &propose(register), Initiator::Operator)
        });
        changed.unwrap();
    }
}

#[derive(Default)]
struct Authority {
    register: Mutex<Register>,
    sinks: Mutex<Vec<ConfigSink>>,
}

impl Authority {
    fn update(
        &self,
        change: impl FnOnce(&mut Register) -> Result<(), Conflict>,
    ) -> Result<(), Conflict> {
        let result = change(&mut self.register.lock());
        self.announce();
        result
    }

    fn announce(&self) {
        let Some(config) = self.register.lock().config().cloned() else { return };
        let sinks = self.sinks.lock().clone();
        for sink in sinks {
            sink.config_recorded(config.clone(), 1);
        }
    }
}

struct Client {
    authority: Arc<Authority>,
    instance: InstanceId,
}

impl ConfigStore for Client {
    fn attach(&self, sink: ConfigSink) {
        self.authority.sinks.lock().push(sink);
    }

    fn read(&self) {
        self.authority.announce();
    }

    fn compare_and_swap(&self, expected: ConfigVersion, new: ShardConfig) {
        let initiator = Initiator::Instance(self.instance);
        // The announcement shows a refusal to the replica.
        self.authority.update(|register| register.change(expected, &new, initiator)).ok();
    }

    fn report(&self, _: LogReport) {}

    fn report_step_down(&self, _: Epoch, _: Lsn) {}
}
