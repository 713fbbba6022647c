//! What the event loop knows about the connections of instances and administrators.

use std::collections::BTreeMap;

use outrigger_net::internals::rpc::{ClientHandle, ConnectionHandle, Naming};
use outrigger_net::internals::{MAX_NAME_BYTES, PeerIdentity, naming};
use outrigger_net::{Envelope, Message, Role};
use outrigger_replica::internals::LinkId;

#[derive(Default)]
pub(super) struct Peers(BTreeMap<LinkId, Peer>);

#[derive(Default)]
struct Peer {
    /// Set once the coordinator has been given a message from this peer, so that it can answer.
    connection: Option<ConnectionHandle>,
    greeting: Option<Greeting>,
    /// The name that an administrator without a certificate has stated.
    stated_name: Option<String>,
    /// Whether this is an administrator who connected while this process was the standby.
    is_standby_client: bool,
}

/// What a peer has said in its first `Hello`.
#[derive(Clone, Copy)]
struct Greeting {
    role: Role,
    naming: Naming,
}

impl Greeting {
    /// Stands in for the greeting of a peer that has sent none.
    const NONE: Self = Self { role: Role::Client, naming: Naming::Nothing };
}

impl Peers {
    fn entry(&mut self, link: LinkId) -> &mut Peer {
        self.0.entry(link).or_default()
    }

    pub(super) fn forget(&mut self, link: LinkId) {
        self.0.remove(&link);
    }

    /// Records a `Hello`. Only the first one counts, so that a peer cannot change its role.
    pub(super) fn record_hello(
        &mut self,
        link: LinkId,
        role: Role,
        envelope: &Envelope,
        hello: &Message,
    ) {
        let naming = match role {
            // An instance wants whichever process coordinates its cluster, so it need not name
            // this one. The coordinator checks the instance's cluster, id and epochs.
            Role::Instance => Naming::Instance,
            _ => naming(envelope, hello),
        };
        self.entry(link).greeting.get_or_insert(Greeting { role, naming });
    }

    /// Returns the handle that checks the rights of a request's sender, and answers it.
    pub(super) fn caller(
        &self,
        link: LinkId,
        connection: &ConnectionHandle,
        envelope: Envelope,
    ) -> ClientHandle {
        let greeting = self.0.get(&link).and_then(|peer| peer.greeting).unwrap_or(Greeting::NONE);
        connection.client(envelope, greeting.role, greeting.naming)
    }

    /// Records the name that an administrator states. It will be printed on terminals, so only its
    /// printable characters are kept.
    pub(super) fn set_stated_name(&mut self, link: LinkId, name: &str) {
        let printable = name.chars().filter(char::is_ascii_graphic).take(MAX_NAME_BYTES);
        self.entry(link).stated_name = Some(printable.collect());
    }

    /// Returns the name under which the history records a caller's requests. The name in a
    /// certificate takes precedence over a stated one.
    pub(super) fn administrator_name(&self, link: LinkId, caller: &ClientHandle) -> String {
        if let Some(PeerIdentity::Operator(name)) = caller.peer_identity() {
            return name.clone();
        }

        let stated = self.0.get(&link).and_then(|peer| peer.stated_name.as_deref());
        stated.unwrap_or("an administrator").to_owned()
    }

    pub(super) fn mark_as_standby_client(&mut self, link: LinkId) {
        self.entry(link).is_standby_client = true;
    }

    pub(super) fn is_standby_client(&self, link: LinkId) -> bool {
        self.0.get(&link).is_some_and(|peer| peer.is_standby_client)
    }

    /// Keeps the connection on which the coordinator's messages to this peer are sent.
    pub(super) fn keep_connection(&mut self, link: LinkId, connection: ConnectionHandle) {
        self.entry(link).connection.get_or_insert(connection);
    }

    fn connection(&self, link: LinkId) -> Option<&ConnectionHandle> {
        self.0.get(&link)?.connection.as_ref()
    }

    /// Sends a message of the coordinator, unless the peer is gone.
    pub(super) fn send(&self, link: LinkId, envelope: &Envelope, message: &Message) {
        let Some(connection) = self.connection(link) else { return };
        connection.send(envelope, message);

        // Keepalives begin when the handshake is complete.
        if matches!(message, Message::Welcome { .. }) {
            connection.keep_alive(envelope);
        }
    }

    pub(super) fn hang_up(&self, link: LinkId) {
        if let Some(connection) = self.connection(link) {
            connection.hang_up();
        }
    }
}
