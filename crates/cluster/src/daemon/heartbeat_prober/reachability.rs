//! The reachability of one instance: which of its addresses answer, on UDP and on TCP.
//!
//! A refusal tells the detector that the process is gone, so a closed UDP port is reported only if
//! every other address refuses too or is silent. An address that is silent while another one
//! answers is reported as unreachable, for the administrator, until it answers again.
//!
//! Clients and replicas use TCP, which a firewall may close alone. So an address that answers
//! datagrams is dialled every few seconds, and is reported as well if that fails.

use std::future::pending;
use std::mem::take;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use outrigger_wal::InstanceId;
use parking_lot::Mutex;
use tokio::net::TcpStream;
use tokio::time::{sleep, timeout};

use super::{EventSink, Target};
use crate::coordinator::Input;
use crate::failover::heartbeat::InstancePhase;

/// Unanswered requests after which an address gets a new socket and no longer counts as alive.
pub(super) const MAX_UNANSWERED: u32 = 3;
/// Unanswered requests after which an address is reported as silent, if another one answers.
const SILENT_AFTER: u32 = 5;
/// The pause between two TCP connections to an address, and the time limit of each.
const DIAL_INTERVAL: Duration = Duration::from_secs(2);
/// Failed connections in a row after which an address is reported.
const CLOSED_AFTER: u32 = 2;

/// The shortest pause between any two connections that a coordinator dials. In a large cluster,
/// each address is therefore dialled less often than [`DIAL_INTERVAL`].
const DIAL_SPACING: Duration = Duration::from_millis(20);

/// The queue in which all addresses wait to be dialled.
#[derive(Clone, Default)]
pub(super) struct DialQueue(Arc<tokio::sync::Mutex<()>>);

impl DialQueue {
    async fn wait(&self) {
        let _turn = self.0.lock().await;
        sleep(DIAL_SPACING).await;
    }
}

/// The known state of one address of an instance.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
struct AddressStatus {
    /// Requests since the last response.
    unanswered: u32,
    /// The host has answered that the port is closed.
    refused: bool,
}

impl AddressStatus {
    const fn answers(&self) -> bool {
        self.unanswered < MAX_UNANSWERED && !self.refused
    }
}

/// Returns whether the instance counts as refused: at least one address refuses, and all others
/// refuse or are silent.
fn is_refused(statuses: &[AddressStatus]) -> bool {
    statuses.iter().any(|status| status.refused)
        && statuses.iter().all(|status| status.refused || status.unanswered >= MAX_UNANSWERED)
}

/// Returns the addresses that are silent while another one answers.
fn silent_addresses(statuses: &[AddressStatus]) -> Vec<usize> {
    if !statuses.iter().any(AddressStatus::answers) {
        return Vec::new();
    }
    (0..statuses.len()).filter(|index| statuses[*index].unanswered >= SILENT_AFTER).collect()
}

/// State shared by the probes of all addresses of an instance.
pub(super) struct Reachability {
    pub(super) instance: InstanceId,
    pub(super) addresses: Vec<Target>,
    pub(super) on_event: EventSink,
    status: Mutex<ProbeStatus>,
}

/// The lists have one entry for each of [`Reachability::addresses`].
struct ProbeStatus {
    /// The results on UDP.
    statuses: Vec<AddressStatus>,
    /// The results on TCP.
    dials: Vec<DialStatus>,
    /// The unreachable addresses that the coordinator was last told of.
    reported_silent: Vec<String>,
}

impl ProbeStatus {
    /// Returns whether an address answers datagrams but accepts no connections.
    fn is_tcp_closed(&self, index: usize) -> bool {
        self.dials.get(index).is_some_and(|dial| dial.failures >= CLOSED_AFTER)
            && self.statuses.get(index).is_some_and(AddressStatus::answers)
    }
}

/// The TCP connections to one address.
#[derive(Clone, Copy, Default)]
struct DialStatus {
    /// The process that has answered the last datagram. Failures count for one process only.
    incarnation: u64,
    /// An open instance has answered a datagram since the last connection.
    is_due: bool,
    /// Failed connections in a row.
    failures: u32,
}

impl Reachability {
    pub(super) fn new(
        instance: InstanceId,
        addresses: Vec<Target>,
        on_event: EventSink,
    ) -> Arc<Self> {
        let status = Mutex::new(ProbeStatus {
            statuses: vec![AddressStatus::default(); addresses.len()],
            dials: vec![DialStatus::default(); addresses.len()],
            reported_silent: Vec::new(),
        });
        Arc::new(Self { instance, addresses, on_event, status })
    }

    pub(super) fn record_request(&self, index: usize) {
        self.update(index, |status| status.unanswered = status.unanswered.saturating_add(1));
    }

    pub(super) fn record_refusal(&self, index: usize) {
        self.update(index, |status| status.refused = true);
    }

    pub(super) fn record_heartbeat(&self, index: usize, incarnation: u64, phase: InstancePhase) {
        if let Some(dials) = self.status.lock().dials.get_mut(index) {
            if dials.incarnation != incarnation {
                *dials = DialStatus { incarnation, ..DialStatus::default() };
            }
            // An instance listens on TCP only between the recovery of its log and its shutdown.
            dials.is_due = !matches!(phase, InstancePhase::Recovering | InstancePhase::Down);
        }
        self.update(index, |status| *status = AddressStatus::default());
    }

    /// Dials an address for as long as an open instance answers datagrams there. The next datagram
    /// reports the result.
    pub(super) async fn dial(self: Arc<Self>, index: usize, queue: DialQueue) {
        let Some(Target { resolved: Some(to), .. }) = self.addresses.get(index) else {
            return pending().await;
        };
        loop {
            sleep(DIAL_INTERVAL).await;
            queue.wait().await;
            let has_failed = self.take_due_dial(index) && !accepts_connections(*to).await;
            if let Some(dials) = self.status.lock().dials.get_mut(index) {
                dials.failures = if has_failed { dials.failures.saturating_add(1) } else { 0 };
            }
        }
    }

    fn take_due_dial(&self, index: usize) -> bool {
        self.status.lock().dials.get_mut(index).is_some_and(|dial| take(&mut dial.is_due))
    }

    /// Returns the configured names whose IP addresses all have one of these indexes.
    fn names(&self, among: &[usize]) -> Vec<String> {
        let mut names: Vec<_> = self.addresses.iter().map(|target| target.name.clone()).collect();
        for (index, target) in self.addresses.iter().enumerate() {
            if !among.contains(&index) {
                names.retain(|name| *name != target.name);
            }
        }
        names.dedup();
        names
    }

    /// Updates the status of one address and reports the consequences.
    fn update(&self, index: usize, change: impl FnOnce(&mut AddressStatus)) {
        let probe = &mut *self.status.lock();
        if let Some(status) = probe.statuses.get_mut(index) {
            change(status);
        }

        if is_refused(&probe.statuses) {
            // Only new refusals count from now on.
            for status in &mut probe.statuses {
                status.refused = false;
            }
            (self.on_event)(Input::ConnectionRefused { instance: self.instance });
        }

        let names = self.unreachable_names(probe);
        if names != probe.reported_silent {
            tracing::warn!(
                instance = %self.instance, silent = ?names,
                "the list of an instance's unreachable addresses has changed; check the network \
                 of any that are listed, and see `outrigger state -e`"
            );
            (self.on_event)(Input::UnreachableAddresses {
                instance: self.instance,
                addresses: names.clone(),
            });
            probe.reported_silent = names;
        }
    }

    /// Returns the names that are silent, followed by those that fail only on TCP.
    fn unreachable_names(&self, probe: &ProbeStatus) -> Vec<String> {
        let silent = silent_addresses(&probe.statuses);
        let mut names = self.names(&silent);

        // A name with several IP addresses is unreachable on TCP if each is closed or silent.
        let closed = (0..self.addresses.len()).filter(|index| probe.is_tcp_closed(*index));
        let closed_or_silent: Vec<_> = closed.chain(silent).collect();
        for name in self.names(&closed_or_silent) {
            if !names.contains(&name) {
                names.push(format!("{name} (TCP; it answers on UDP)"));
            }
        }
        names
    }
}

async fn accepts_connections(address: SocketAddr) -> bool {
    matches!(timeout(DIAL_INTERVAL, TcpStream::connect(address)).await, Ok(Ok(_)))
}

#[cfg(test)]
mod tests {
    use tokio::net::TcpSocket;

    use super::*;

    const ANSWERS: AddressStatus = AddressStatus { unanswered: 1, refused: false };
    const REFUSES: AddressStatus = AddressStatus { unanswered: 1, refused: true };
    const LATE: AddressStatus = AddressStatus { unanswered: MAX_UNANSWERED, refused: false };
    const SAYS_NOTHING: AddressStatus = AddressStatus { unanswered: SILENT_AFTER, refused: false };

    #[test]
    fn a_refusal_counts_only_if_no_other_address_may_answer() {
        assert!(is_refused(&[REFUSES]));
        assert!(is_refused(&[REFUSES, REFUSES]));
        assert!(is_refused(&[SAYS_NOTHING, REFUSES]), "on a lost network no host can refuse");
        assert!(!is_refused(&[ANSWERS, REFUSES]));
        assert!(!is_refused(&[SAYS_NOTHING, SAYS_NOTHING]), "silence is not a refusal");
    }

    #[test]
    fn an_address_is_silent_only_while_another_one_answers() {
        assert_eq!(silent_addresses(&[ANSWERS, SAYS_NOTHING]), [1]);
        assert_eq!(silent_addresses(&[ANSWERS, LATE]), [0; 0]);
        assert_eq!(
            silent_addresses(&[LATE, SAYS_NOTHING]),
            [0; 0],
            "the instance is silent, not a network"
        );
        assert_eq!(silent_addresses(&[REFUSES, SAYS_NOTHING]), [0; 0]);
    }

    /// Returns an instance whose TCP port refuses connections for as long as the socket lives.
    fn with_closed_port() -> (Arc<Reachability>, TcpSocket) {
        let port = TcpSocket::new_v4().unwrap();
        port.bind("127.0.0.1:0".parse().unwrap()).unwrap();
        let addresses =
            vec![Target { name: "sdw1:6000".to_owned(), resolved: port.local_addr().ok() }];
        (Reachability::new(InstanceId(3), addresses, Arc::new(drop)), port)
    }

    #[tokio::test(start_paused = true)]
    async fn processes_that_exit_one_after_the_other_are_no_closed_tcp_port() {
        let (shared, _port) = with_closed_port();
        let mut dials = std::pin::pin!(Arc::clone(&shared).dial(0, DialQueue::default()));
        for incarnation in 1..20 {
            shared.record_heartbeat(0, incarnation, InstancePhase::Mirror);
            assert_eq!(shared.status.lock().reported_silent, [""; 0]);
            timeout(DIAL_INTERVAL / 2, &mut dials).await.unwrap_err();
        }
    }

    #[tokio::test(start_paused = true)]
    async fn only_an_open_instance_is_reported_for_a_closed_tcp_port() {
        let (shared, _port) = with_closed_port();
        let mut dials = std::pin::pin!(Arc::clone(&shared).dial(0, DialQueue::default()));
        for (is_open, reports) in [(false, 0), (true, 1), (false, 0)] {
            for _ in 0..20 {
                shared.status.lock().dials[0].is_due = is_open;
                timeout(DIAL_INTERVAL / 2, &mut dials).await.unwrap_err();
            }
            shared.update(0, |_| {});
            let expected = vec!["sdw1:6000 (TCP; it answers on UDP)"; reports];
            assert_eq!(shared.status.lock().reported_silent, expected);
        }
    }
}
