//! Decodes arbitrary bytes as a request or a response of each service with a public type. Nothing
//! may panic, and what was decoded must survive another encoding.

use bytes::Bytes;
use outrigger_cluster::{AgentRequest, MachineRequest};
use outrigger_net::rpc::{Call, Encoding};
use outrigger_replica::TransferRequest;
use outrigger_replica::voters::VoterRequest;

/// Runs the target once.
pub(crate) fn run(data: &[u8]) {
    let body = Bytes::copy_from_slice(data);
    check_call::<outrigger_cluster::admin::Request>(&body);
    check_call::<AgentRequest>(&body);
    check_call::<MachineRequest>(&body);
    check_call::<TransferRequest>(&body);
    check_call::<VoterRequest>(&body);
}

fn check_call<C: Call>(body: &Bytes) {
    check::<C>(body);
    check::<C::Response>(body);
}

fn check<T: Encoding>(body: &Bytes) {
    if let Ok(encoded) = T::decode(body).and_then(|message| message.encode()) {
        let again = T::decode(&encoded).and_then(|message| message.encode());
        assert_eq!(again.ok(), Some(encoded));
    }
}
