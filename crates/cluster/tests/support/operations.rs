//! Operations on a [`Fleet`].

use std::time::Duration;

use outrigger_cluster::internals::admin::{
    Answer, ClusterSpec, OperationId, OperationState, ReplicaPlan, Request, Task,
};
use outrigger_cluster::internals::{Dbid, Host, Instance};
use outrigger_wal::InstanceId;

use super::fleet::{Fleet, host};

pub(crate) fn addition(hosts: Vec<Host>, rows: Vec<(Dbid, Instance)>) -> Request {
    let added = ClusterSpec { hosts, rows: rows.into_iter().collect(), ..ClusterSpec::default() };
    Request::Submit(ReplicaPlan { added, ..ReplicaPlan::default() }.into())
}

pub(crate) fn removal(instance: InstanceId) -> Request {
    Request::Submit(ReplicaPlan { removed: vec![instance], ..ReplicaPlan::default() }.into())
}

impl Fleet {
    /// Adds replicas and their hosts.
    pub(crate) fn add(&mut self, rows: &[(Dbid, Instance)]) {
        let hosts = rows.iter().map(|(_, row)| host(&row.host)).collect();
        self.done(&addition(hosts, rows.to_vec()));
    }

    pub(crate) fn submit(&mut self, task: Task) -> OperationId {
        match self.ask(&Request::Submit(task)) {
            Answer::Submitted(id) => id,
            other => panic!("not submitted: {other:?}"),
        }
    }

    pub(crate) fn operation(&mut self, id: OperationId) -> OperationState {
        let Answer::Operations(all) = self.ask(&Request::Operations) else { panic!("no list") };
        all.into_iter().find(|operation| operation.id == id).unwrap()
    }

    /// Runs until an operation has its outcome.
    pub(crate) fn finish(&mut self, id: OperationId) -> OperationState {
        for _ in 0..600 {
            if self.state().operations.iter().all(|running| running.id != id) {
                return self.operation(id);
            }
            self.run(Duration::from_millis(100));
        }
        panic!("it does not finish: {:?}", self.operation(id));
    }

    /// Carries out a task, and returns what has failed.
    pub(crate) fn failures_of(&mut self, task: Task) -> String {
        let id = self.submit(task);
        self.finish(id).failures.join("; ")
    }
}
