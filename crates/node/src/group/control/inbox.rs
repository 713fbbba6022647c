//! The queue that delivers inputs and requests to the control task of a node.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use tokio::sync::mpsc::{UnboundedReceiver, UnboundedSender, unbounded_channel};
use tokio::sync::oneshot;

use crate::node_core::{Input, Request, RequestId, Response};

#[derive(Clone)]
pub(crate) struct Inbox {
    messages: UnboundedSender<Message>,
    next_request: Arc<AtomicU64>,
}

#[expect(clippy::large_enum_variant, reason = "the large variant is the most frequent one")]
pub(crate) enum Message {
    Input(Input),
    Request { id: RequestId, request: Request, caller: oneshot::Sender<Response> },
}

impl Inbox {
    pub(crate) fn new() -> (Self, UnboundedReceiver<Message>) {
        let (messages, receiver) = unbounded_channel();
        (Self { messages, next_request: Arc::default() }, receiver)
    }

    pub(crate) fn send(&self, input: Input) {
        // If the task is gone, the node has been dropped.
        self.messages.send(Message::Input(input)).ok();
    }

    /// Sends a request to the core and waits for the response. Dropping the future abandons the
    /// request.
    pub(crate) async fn request(&self, request: Request) -> Response {
        let id = RequestId(self.next_request.fetch_add(1, Ordering::Relaxed));
        let (caller, response) = oneshot::channel();
        self.messages.send(Message::Request { id, request, caller }).ok();

        let mut waiter = Waiter { inbox: self, unanswered: Some(id) };
        let response = response.await;
        waiter.unanswered = None;
        response.unwrap_or_else(|_| Response::InDoubt("the node has stopped".to_owned()))
    }
}

/// Notifies the core when a caller stops waiting, so that an abandoned `init` cannot bootstrap a
/// group much later.
struct Waiter<'a> {
    inbox: &'a Inbox,
    unanswered: Option<RequestId>,
}

impl Drop for Waiter<'_> {
    fn drop(&mut self) {
        if let Some(id) = self.unanswered {
            self.inbox.send(Input::Abandoned(id));
        }
    }
}
