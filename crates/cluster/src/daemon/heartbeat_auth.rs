//! Authentication of heartbeats under TLS: HMAC-SHA256 and a replay window.
//!
//! Every datagram carries an increasing sequence number and a tag that only the key can produce.
//!
//! An instance does not answer a request that none of its keys has signed. Instead it creates a new
//! key, at most ten times a second, and sends it to the coordinator over TLS. This works before the
//! log is recovered, and again when another process becomes the coordinator.

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::mpsc::{Receiver, SyncSender, sync_channel};
use std::thread;
use std::time::Duration;

use outrigger_node::Error;
use outrigger_node::internals::{random, spawn_thread};
use parking_lot::Mutex;
use ring::hmac;

use crate::admin::HeartbeatSecret;
use crate::failover::heartbeat::DATAGRAM_BYTES;

const TAG_BYTES: usize = 32;
const SEQUENCE_BYTES: usize = 8;
/// The length of a heartbeat with its direction, sequence number and tag.
pub(crate) const SIGNED_BYTES: usize = DATAGRAM_BYTES + 1 + SEQUENCE_BYTES + TAG_BYTES;
/// Keys that an instance remembers: that of the coordinator, that of the one before, and two spare
/// ones.
const MAX_KEYS: usize = 4;
/// Minimum time between two new keys.
const KEY_INTERVAL: Duration = Duration::from_millis(100);

/// The direction of a heartbeat. It is signed, so that a reflected request does not pass for a
/// response.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Direction {
    Request = 1,
    Response = 2,
}

/// The key that one coordinator process and one instance share.
pub(crate) struct HeartbeatKey {
    key: hmac::Key,
    /// The last sequence number that was used.
    last_sequence: AtomicU64,
    replay_window: Mutex<ReplayWindow>,
}

/// The sequence numbers that were received. Requests travel over several networks at once and may
/// arrive out of order.
#[derive(Clone, Copy, Default, Debug)]
struct ReplayWindow {
    highest: u64,
    /// Bit n: whether the number `highest` - n was received.
    seen: u16,
}

impl ReplayWindow {
    /// Records a number and returns whether it is new. Numbers more than 15 below the highest are
    /// refused.
    fn accept(&mut self, number: u64) -> bool {
        if number > self.highest {
            let ahead = u32::try_from(number - self.highest).unwrap_or(u32::MAX);
            // The previous highest number moves to its place in the window.
            self.seen = self.seen.checked_shl(ahead).unwrap_or(0) | 1;
            self.highest = number;
            return true;
        }

        let age = self.highest - number;
        if age >= u64::from(u16::BITS) {
            return false;
        }

        let bit = 1_u16 << age;
        let is_new = self.seen & bit == 0 && number > 0;
        self.seen |= bit;
        is_new
    }
}

impl HeartbeatKey {
    pub(crate) fn new(secret: HeartbeatSecret) -> Arc<Self> {
        let key = hmac::Key::new(hmac::HMAC_SHA256, &secret.0.to_le_bytes());
        Arc::new(Self { key, last_sequence: AtomicU64::new(0), replay_window: Mutex::default() })
    }

    /// Signs a request with the next sequence number.
    pub(crate) fn sign_request(&self, request: &[u8; DATAGRAM_BYTES]) -> Vec<u8> {
        let number = self.last_sequence.fetch_add(1, Ordering::SeqCst).saturating_add(1);
        self.sign(Direction::Request, request, number)
    }

    /// Signs a datagram with this sequence number.
    pub(crate) fn sign(
        &self,
        direction: Direction,
        datagram: &[u8; DATAGRAM_BYTES],
        number: u64,
    ) -> Vec<u8> {
        let mut signed = Vec::with_capacity(SIGNED_BYTES);
        signed.extend_from_slice(datagram);
        signed.push(direction as u8);
        signed.extend_from_slice(&number.to_le_bytes());

        let tag = hmac::sign(&self.key, &signed);
        signed.extend_from_slice(tag.as_ref());
        signed
    }

    /// Returns the datagram and its sequence number, unless it was forged, replayed, reflected or
    /// is too old.
    pub(crate) fn verify<'a>(
        &self,
        direction: Direction,
        signed: &'a [u8],
    ) -> Option<(&'a [u8], u64)> {
        if signed.len() != SIGNED_BYTES {
            return None;
        }

        let (message, tag) = signed.split_last_chunk::<TAG_BYTES>()?;
        // The comparison takes constant time.
        hmac::verify(&self.key, message, tag).ok()?;

        let (rest, number) = message.split_last_chunk::<SEQUENCE_BYTES>()?;
        let (signed_direction, datagram) = rest.split_last()?;
        let number = u64::from_le_bytes(*number);
        if *signed_direction != direction as u8 || !self.replay_window.lock().accept(number) {
            return None;
        }

        Some((datagram, number))
    }
}

/// The keys of an instance, the oldest first.
type Keys = Mutex<VecDeque<Arc<HeartbeatKey>>>;

/// The keys that an instance has created.
#[derive(Clone)]
pub(crate) struct HeartbeatKeyring {
    keys: Arc<Keys>,
    key_requests: SyncSender<()>,
}

/// A heartbeat request with a valid signature.
pub(crate) struct VerifiedRequest<'a> {
    pub(crate) datagram: &'a [u8],
    sequence: u64,
    key: Arc<HeartbeatKey>,
}

impl VerifiedRequest<'_> {
    /// Signs the response with the key and the sequence number of this request.
    pub(crate) fn sign_response(&self, response: &[u8; DATAGRAM_BYTES]) -> Vec<u8> {
        self.key.sign(Direction::Response, response, self.sequence)
    }
}

impl HeartbeatKeyring {
    /// Starts without keys. Whenever a request is not signed with a known key, `send_key` gets a
    /// new one and returns whether a coordinator accepted it. It may block: it runs on a thread of
    /// its own, which exits with the keyring.
    pub(crate) fn start(
        send_key: impl Fn(HeartbeatSecret) -> bool + Send + 'static,
    ) -> Result<Self, Error> {
        let keys = Arc::<Keys>::default();
        let (key_requests, queue) = sync_channel(1);
        let shared_keys = Arc::clone(&keys);
        spawn_thread("heartbeat-key", move || create_keys(&queue, &shared_keys, send_key))?;
        Ok(Self { keys, key_requests })
    }

    /// Verifies a request. If no known key has signed it, a new key is sent to the coordinator.
    pub(crate) fn verify<'a>(&self, signed: &'a [u8]) -> Option<VerifiedRequest<'a>> {
        let keys = self.keys.lock();
        let verified = keys.iter().rev().find_map(|key| {
            let (datagram, sequence) = key.verify(Direction::Request, signed)?;
            Some(VerifiedRequest { datagram, sequence, key: Arc::clone(key) })
        });

        if verified.is_none() {
            // If the queue is full, a new key is due already.
            self.key_requests.try_send(()).ok();
        }
        verified
    }
}

/// Creates a key for each request, until the keyring is dropped.
fn create_keys(requests: &Receiver<()>, keys: &Keys, send_key: impl Fn(HeartbeatSecret) -> bool) {
    while requests.recv().is_ok() {
        match random() {
            Ok(bits) => offer_key(HeartbeatSecret(bits), keys, &send_key),
            Err(error) => {
                tracing::error!(%error, "a new heartbeat key cannot be created; retrying later");
            }
        }

        // Anybody can send unsigned requests, so they must not cause keys at any rate.
        thread::park_timeout(KEY_INTERVAL);
    }
}

/// Sends a new key to the coordinator, and keeps it if it is accepted.
fn offer_key(secret: HeartbeatSecret, keys: &Keys, send_key: impl Fn(HeartbeatSecret) -> bool) {
    // ORDER: the key is known here before it is sent, because the next request may use it at once.
    let key = HeartbeatKey::new(secret);
    keys.lock().push_back(Arc::clone(&key));
    let is_accepted = send_key(secret);

    let mut keys = keys.lock();
    if !is_accepted {
        // A key that no coordinator accepted must not displace one that is in use.
        keys.retain(|known| !Arc::ptr_eq(known, &key));
    } else if keys.len() > MAX_KEYS {
        keys.pop_front();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const DATAGRAM: [u8; DATAGRAM_BYTES] = [7; DATAGRAM_BYTES];

    #[test]
    fn modified_replayed_and_reflected_datagrams_are_rejected() {
        let here = HeartbeatKey::new(HeartbeatSecret(5));
        let there = HeartbeatKey::new(HeartbeatSecret(5));
        let first = here.sign_request(&DATAGRAM);
        for at in 0..first.len() {
            let mut changed = first.clone();
            changed[at] ^= 1;
            assert_eq!(there.verify(Direction::Request, &changed), None, "byte {at}");
        }

        assert_eq!(
            HeartbeatKey::new(HeartbeatSecret(6)).verify(Direction::Request, &first),
            None,
            "another key"
        );
        assert_eq!(here.verify(Direction::Response, &first), None, "a reflected request");
        let second = here.sign_request(&DATAGRAM);
        assert_eq!(there.verify(Direction::Request, &second), Some((&DATAGRAM[..], 2)));
        assert_eq!(there.verify(Direction::Request, &second), None, "twice");
        assert_eq!(
            there.verify(Direction::Request, &first),
            Some((&DATAGRAM[..], 1)),
            "over a slower network"
        );
        assert_eq!(
            there.verify(Direction::Request, &first),
            None,
            "repeated over a slower network"
        );

        for _ in 3..20 {
            here.sign_request(&DATAGRAM);
        }
        let last = here.sign_request(&DATAGRAM);
        assert_eq!(there.verify(Direction::Request, &last), Some((&DATAGRAM[..], 20)));

        let late = here.sign(Direction::Request, &DATAGRAM, 5);
        let too_late = here.sign(Direction::Request, &DATAGRAM, 4);
        assert_eq!(there.verify(Direction::Request, &late), Some((&DATAGRAM[..], 5)));
        assert_eq!(there.verify(Direction::Request, &too_late), None, "too far behind");
        assert_eq!(there.verify(Direction::Request, &DATAGRAM), None, "without a tag");

        let answer = there.sign(Direction::Response, &DATAGRAM, 2);
        assert_eq!(answer.len(), SIGNED_BYTES);
        let back = HeartbeatKey::new(HeartbeatSecret(5));
        assert_eq!(back.verify(Direction::Response, &answer), Some((&DATAGRAM[..], 2)));
    }
}
