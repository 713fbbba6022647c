//! Input and actions of the coordinator. The simulator and the server's drivers carry them out.

use std::sync::Arc;

use bytes::Bytes;
use outrigger_net::{ConfigVersion, Envelope, Message, ShardConfig};
use outrigger_replica::internals::voters::{RegisterValue, VoterChange};
use outrigger_replica::internals::{Denial, LinkId};
use outrigger_wal::{Epoch, InstanceId, Lsn, ShardId};

use crate::admin::OperationId;
use crate::agent::{AgentRequest, AgentResponse};
use crate::catalog::tables::Dbid;
use crate::catalog::{Change, PartitionMap, Ticket};
use crate::failover::detect::Health;
use crate::failover::heartbeat::{Heartbeat, HeartbeatRequest};

/// An event for the coordinator.
#[derive(Clone, Debug)]
pub enum Input {
    /// The coordinator's own replica serves in this epoch; `None` if it does not serve.
    Serving(Option<Epoch>),
    /// A message arrived.
    Frame {
        /// The connection. Its number is never used again.
        link: LinkId,
        envelope: Envelope,
        message: Message,
    },
    Closed(LinkId),
    /// The catalog has applied more records.
    Applied,
    /// A record was not appended, and will not be.
    AppendFailed {
        ticket: Ticket,
        /// The reason, as text.
        text: String,
    },
    /// The voters have recorded a value, which names them.
    Voters(RegisterValue),
    /// The voters have recorded a configuration of the catalog.
    CatalogConfig {
        config: ShardConfig,
    },
    /// The progress of a replica of the catalog: the coordinator's own, or one that it streams to.
    CatalogReplicaProgress {
        instance: InstanceId,
        connected: bool,
        durable: Lsn,
        commit: Lsn,
        applied: Lsn,
    },
    /// The connection to an agent was established or lost.
    AgentConnection {
        host: String,
        connected: bool,
    },
    /// The connection to an agent was lost, because the two cannot read each other's messages.
    AgentIncompatible {
        host: String,
        cause: String,
    },
    AgentResponse {
        host: String,
        response: AgentResponse,
    },
    /// The service wants to replace the partition map. [`Action::PartitionMapDecided`] follows,
    /// unless the epoch ends first.
    SetPartitionMap {
        /// Chosen by the caller; [`Action::PartitionMapDecided`] repeats it.
        id: u64,
        /// The version to replace; `None` if there is no map.
        expected: Option<u64>,
        map: Arc<PartitionMap>,
    },
    /// A heartbeat arrived.
    Heartbeat {
        /// The instance that was asked at this address.
        from: InstanceId,
        heartbeat: Heartbeat,
    },
    /// The host of an instance refused the connection: no process listens at the port.
    ConnectionRefused {
        instance: InstanceId,
    },
    /// The addresses at which an instance does not answer heartbeats, although it answers at
    /// another one.
    UnreachableAddresses {
        instance: InstanceId,
        /// The addresses; empty if it answers at all of them, or at none.
        addresses: Vec<String>,
    },
    /// The name of the administrator whose requests arrive on a connection.
    Administrator {
        link: LinkId,
        name: String,
    },
    /// A change by which a second site follows its source.
    Submit(Box<Change>),
    /// An entry for the history.
    Note {
        /// The instance that it is about; `None` for the whole cluster.
        dbid: Option<Dbid>,
        text: String,
    },
    /// Time has passed.
    Tick,
}

/// An action that the coordinator requests.
#[derive(Clone, PartialEq, Debug)]
pub enum Action {
    /// Append a record to the catalog's log. The catalog applies the record once it is committed.
    /// [`Input::Applied`] or [`Input::AppendFailed`] follows.
    Append { ticket: Ticket, record: Bytes },
    /// Send a message.
    Send { link: LinkId, envelope: Envelope, message: Message },
    /// Close a connection after everything was sent. No further messages from it are delivered.
    CloseLink(LinkId),
    /// Keep connections to these agents, and to no others. [`Input::AgentConnection`] reports their
    /// state.
    ConnectAgents {
        /// The hosts, with the addresses of their agents.
        agents: Vec<(String, Vec<String>)>,
    },
    /// Send a request to an agent. [`Input::AgentResponse`] brings the responses.
    AskAgent { host: String, request: AgentRequest },
    /// Tell the service whether its partition map was recorded.
    PartitionMapDecided {
        /// The `id` of the [`Input::SetPartitionMap`] that this answers.
        id: u64,
        result: Result<(), Denial>,
    },
    /// Send a heartbeat request to an instance.
    Ping { address: String, ping: HeartbeatRequest },
    /// Ask the voters to change the catalog's configuration, for an operator.
    /// [`Input::CatalogConfig`] brings the result. The request is repeated until the change is
    /// recorded.
    SwapCatalogConfig {
        /// The version to replace.
        seen: ConfigVersion,
        new: ShardConfig,
    },
    /// Ask the voters to change their list. [`Input::Voters`] brings the result.
    ChangeVoters(VoterChange),
    /// Ask the voters to activate this standby, for the operation of an administrator.
    Activate { administrator: String },
    /// Report an event to administrators.
    Event(Event),
}

/// An event for administrators.
#[derive(Clone, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub enum Event {
    /// The coordinator serves.
    ServingStarted {
        epoch: Epoch,
    },
    /// The coordinator no longer serves.
    ServingStopped,
    /// A configuration was recorded.
    ConfigRecorded {
        shard: ShardId,
        version: ConfigVersion,
        epoch: Epoch,
        primary: InstanceId,
    },
    InstanceConnected {
        shard: ShardId,
        instance: InstanceId,
    },
    /// The health of an instance changed.
    HealthChanged {
        shard: ShardId,
        instance: InstanceId,
        health: Health,
    },
    /// A failover was proposed.
    FailoverStarted {
        shard: ShardId,
        /// The new primary.
        to: InstanceId,
    },
    InstanceDisconnected {
        shard: ShardId,
        instance: InstanceId,
    },
    /// This coordinator has taken up a step of an operation.
    OperationStep {
        id: OperationId,
        step: String,
    },
    /// A peer or a request was refused.
    Refused {
        /// The reason, as text.
        text: String,
    },
    /// Something that must not happen. An administrator has to act.
    Alarm {
        kind: AlarmKind,
        /// The message for the operator.
        text: String,
    },
}

/// The subject of an alarm.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub enum AlarmKind {
    /// An instance or agent follows a newer coordinator, or knows a newer configuration.
    Superseded,
    /// Two processes have one identity or one address.
    DuplicateIdentity,
    /// Any other alarm, which only its message describes.
    Other,
}
