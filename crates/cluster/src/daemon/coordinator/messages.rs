//! How the event loop handles the messages of instances and administrators.
//!
//! Most messages go to the coordinator's step function. These are answered here instead:
//!
//! - requests that every replica serves, such as those for a base backup;
//! - requests that need what the step function lacks: the archive, the event log, heartbeat keys;
//! - the messages of an administrator while this process is the [standby](super::standby).

use std::fmt::Display;

use bytes::Bytes;
use outrigger_archive::Location;
use outrigger_net::internals::PeerIdentity;
use outrigger_net::internals::rpc::{Call, ClientHandle, ConnectionHandle, Reply, Service};
use outrigger_net::{Envelope, Message, RefusalReason};
use outrigger_replica::internals::LinkId;

use super::event_loop::EventLoop;
use crate::admin::{Answer, ArchiveRequest, Request};
use crate::coordinator::Input;

/// What is left to do with a message.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Handling {
    /// Nothing: it has been answered or refused, or a task will answer it.
    Done,
    /// It must go to the coordinator's step function.
    Forward,
}

impl EventLoop {
    pub(super) fn handle_message(
        &mut self,
        connection: ConnectionHandle,
        envelope: Envelope,
        message: Message,
    ) {
        let link = LinkId(connection.id().0);
        if let Message::Hello { role, .. } = &message {
            self.peers.record_hello(link, *role, &envelope, &message);
        }

        let handling = match &message {
            Message::Request { op, service, body } => {
                let caller = self.peers.caller(link, &connection, envelope);
                self.handle_request(link, &caller, *op, *service, body)
            }
            _ => self.handle_as_standby(link, &connection, envelope, &message),
        };

        if handling == Handling::Forward {
            self.peers.keep_connection(link, connection);
            self.tell_coordinator(Input::Frame { link, envelope, message });
        }
    }

    fn handle_request(
        &mut self,
        link: LinkId,
        caller: &ClientHandle,
        op: u64,
        service: Service,
        body: &Bytes,
    ) -> Handling {
        if !Request::SERVICES.contains(&service) {
            self.host.services().dispatch(caller, op, service, body.clone());
            return Handling::Done;
        }

        // A caller without the right to this service is told so, and disconnected.
        if !caller.admit(service) {
            return Handling::Done;
        }

        match Request::decode_for(service, body) {
            Ok(request) => self.handle_admin_request(link, request, caller.reply(op)),
            // The step function answers a request that cannot be read.
            Err(_) => Handling::Forward,
        }
    }

    fn handle_admin_request(
        &mut self,
        link: LinkId,
        request: Request,
        reply: Reply<Request>,
    ) -> Handling {
        let is_serving = self.is_serving();
        let is_standby_client = self.peers.is_standby_client(link);

        // The history says who has asked for each change.
        let administrator = self.peers.administrator_name(link, reply.caller());
        if request.change().is_some() {
            self.tell_coordinator(Input::Administrator { link, name: administrator.clone() });
        }

        match (request, reply.caller().peer_identity()) {
            (Request::Introduce { administrator }, _) => {
                self.peers.set_stated_name(link, &administrator);
                reply.send(&Answer::Done { text: String::new() });
            }
            (Request::Activate, _) if is_standby_client => self.activate(administrator, reply),
            (Request::Archive(ArchiveRequest::CountUnfollowed), _) => {
                return self.count_unfollowed(reply);
            }
            (Request::Archive(request), _) => {
                return self.relay_to_archive(&request, &administrator, reply);
            }
            (Request::CreateRestorePoint(name), _) => {
                return self.create_restore_point(name, &administrator, reply);
            }
            (Request::ReadSource(location), _) => return self.read_source(location, reply),
            (Request::Diagnostics, _) if is_serving => {
                // The answer includes what has happened since the last scan for events.
                self.report_events();
                reply.send(&Answer::Diagnostics(self.diagnostics()));
            }
            // The id comes from the certificate, so an instance can set only its own key.
            (Request::HeartbeatKey { key }, Some(PeerIdentity::Instance { id, .. }))
                if is_serving =>
            {
                self.prober.set_key(*id, key);
                reply
                    .send(&Answer::Done { text: "heartbeats use this key from now on".to_owned() });
            }
            _ if is_standby_client => {
                reply.caller().refuse(RefusalReason::NotReady, self.event_log.why_not_serving());
            }
            _ => return Handling::Forward,
        }
        Handling::Done
    }

    /// Reads or changes the archive for a command. Without an archive, the step function refuses.
    fn relay_to_archive(
        &mut self,
        request: &ArchiveRequest,
        administrator: &str,
        reply: Reply<Request>,
    ) -> Handling {
        let Some(work) = self.archive.serve(request.clone()) else { return Handling::Forward };
        if let Some(change) = request.change() {
            self.add_to_history(format!("{administrator} asked to {change}"));
        }

        tokio::spawn(async move { answer_with(reply, work.await.map(Answer::Archive)) });
        Handling::Done
    }

    fn create_restore_point(
        &mut self,
        name: String,
        administrator: &str,
        reply: Reply<Request>,
    ) -> Handling {
        let Some(creation) = self.archive.create_point(name.clone()) else {
            return Handling::Forward;
        };
        self.add_to_history(format!("{administrator} asked to create the restore point {name}"));

        tokio::spawn(async move {
            let result = creation
                .await
                .map(|time| format!("the restore point {name} has every commit before {time}"));
            answer_with(reply, result);
        });
        Handling::Done
    }

    /// Finds out how active the source of this second site is.
    fn read_source(&self, location: Location, reply: Reply<Request>) -> Handling {
        let Some(read) = self.archive.read_source(location) else { return Handling::Forward };
        tokio::spawn(async move { answer_with(reply, read.await.map(Answer::Source)) });
        Handling::Done
    }

    fn count_unfollowed(&self, reply: Reply<Request>) -> Handling {
        let Some(count) = self.archive.count_unfollowed() else { return Handling::Forward };
        let encode = |commits: u64| Answer::Archive(commits.to_le_bytes().to_vec().into());
        tokio::spawn(async move { answer_with(reply, count.await.map(encode)) });
        Handling::Done
    }

    fn add_to_history(&mut self, text: String) {
        self.tell_coordinator(Input::Note { dbid: None, text });
    }
}

fn answer_with(reply: Reply<Request>, result: Result<impl Into<Answer>, impl Display>) {
    let answer = match result {
        Ok(answer) => answer.into(),
        Err(error) => Answer::Denied(error.to_string().into()),
    };
    reply.send(&answer);
}
