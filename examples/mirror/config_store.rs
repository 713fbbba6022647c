//! The authority as a replica sees it. Calls must not block, so a thread sends the requests.

use std::sync::Arc;
use std::sync::mpsc::{Receiver, RecvTimeoutError, SyncSender, sync_channel};
use std::time::Duration;

use outrigger::ClusterId;
use outrigger::replica::{
    ConfigSink, ConfigStore, ConfigVersion, DurableReport, LogReport, ShardConfig,
};
use outrigger::wal::{Epoch, InstanceId, Lsn};
use parking_lot::Mutex;

use crate::authority::{self, ReplicaRequest, Request};

/// A real server would watch the value instead. A late answer only delays a failover.
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// This number fences an authority that another one has replaced, which never happens here.
const COORDINATOR_EPOCH: u64 = 1;
const MAX_QUEUED_REQUESTS: usize = 16;

pub(crate) struct RemoteConfig {
    instance: InstanceId,
    requests: SyncSender<ReplicaRequest>,
    sink: Arc<Mutex<Option<ConfigSink>>>,
}

impl RemoteConfig {
    pub(crate) fn start(authority: String, cluster: ClusterId, instance: InstanceId) -> Self {
        let (requests, queue) = sync_channel(MAX_QUEUED_REQUESTS);
        let store = Self { instance, requests, sink: Arc::default() };

        let sink = Arc::clone(&store.sink);
        std::thread::spawn(move || forward(&queue, &authority, cluster, instance, &sink));
        store
    }

    /// A request may be lost here or on its way, because the replica repeats what it needs.
    fn send(&self, request: ReplicaRequest) {
        self.requests.try_send(request).ok();
    }
}

impl ConfigStore for RemoteConfig {
    fn attach(&self, sink: ConfigSink) {
        *self.sink.lock() = Some(sink);
    }

    fn read(&self) {
        self.send(ReplicaRequest::Read);
    }

    fn compare_and_swap(&self, expected: ConfigVersion, new: ShardConfig) {
        self.send(ReplicaRequest::Swap { expected, new: Box::new(new) });
    }

    /// By these reports, a replica whose disk has lost records is recognized later.
    fn report(&self, report: LogReport) {
        self.send(ReplicaRequest::Report(DurableReport {
            instance: self.instance,
            epoch: report.epoch.number,
            durable: report.durable,
        }));
    }

    fn report_step_down(&self, epoch: Epoch, at: Lsn) {
        eprintln!("the primary has ended epoch {} at {at}; promote its mirror", epoch.number);
    }
}

fn forward(
    queue: &Receiver<ReplicaRequest>,
    authority: &str,
    cluster: ClusterId,
    instance: InstanceId,
    sink: &Mutex<Option<ConfigSink>>,
) {
    let mut was_answered = true;
    loop {
        let request = match queue.recv_timeout(POLL_INTERVAL) {
            Ok(request) => request,
            Err(RecvTimeoutError::Timeout) => ReplicaRequest::Read,
            Err(RecvTimeoutError::Disconnected) => return,
        };

        let answer = authority::call(authority, &Request::FromReplica(cluster, instance, request));
        match &answer {
            Ok(shard) => {
                let sink = sink.lock().clone();
                if let (Some(sink), Some(config)) = (sink, shard.register.config()) {
                    sink.config_recorded(config.clone(), COORDINATOR_EPOCH);
                }
            }
            Err(error) if was_answered => eprintln!("waiting for the authority: {error}"),
            Err(_) => {}
        }
        was_answered = answer.is_ok();
    }
}
