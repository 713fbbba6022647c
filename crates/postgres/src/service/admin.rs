//! The requests of the commands, which travel as a query with JSON and get one value of JSON back.

use anyhow::{Result, ensure};
use outrigger::tls::Subject;
use serde::{Deserialize, Serialize};
use serde_json::to_string;

use super::{Report, Service};
use crate::log::{Command, Order};
use crate::protocol::{SqlError, code};

#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum Request {
    Report,
    /// Answered with the state and the group's name.
    State,
    Init,
    Order(Order),
}

impl Request {
    pub(crate) const KEYWORD: &str = "OUTRIGGER ";
}

pub(super) async fn execute(service: &Service, request: Request, by: &Subject) -> Result<String> {
    if !matches!(request, Request::Report | Request::State) {
        let refusal = SqlError::new(code::NOT_AUTHORIZED, "this needs an operator's certificate");
        ensure!(matches!(by, Subject::Operator(_)), refusal);
        tracing::info!(by = by.directory(), ?request, "an administrator changes the group");
    }
    Ok(match request {
        Request::Report => to_string(&Report::of(service).await),
        Request::State => to_string(&(service.state().await?, &service.config.name)),
        Request::Init => to_string(&service.node.init().await?),
        Request::Order(order) => to_string(&service.node.write(Command::Order(order)).await?),
    }?)
}
