//! A state that the application owns, with commands in CBOR.

use std::fs;
use std::path::Path;
use std::sync::Arc;

use outrigger::store::StoreError;
use outrigger::{CommandEncoding, External, ExternalStateMachine, Node};
use parking_lot::Mutex;
use serde_json::json;

use crate::{Change, Error, Rows, change, node};

const FILE_NAME: &str = "rows.json";

#[derive(Clone, Default)]
struct Owned(Arc<Mutex<Rows>>);

impl ExternalStateMachine for Owned {
    type Command = Change;
    type Reply = u64;
    type Capture = Rows;

    const ENCODING: CommandEncoding = CommandEncoding::Cbor;

    fn apply(&self, command: Change) -> Result<u64, StoreError> {
        Ok(change(&mut self.0.lock(), command))
    }

    fn capture(&self, _dir: &Path) -> Result<Rows, StoreError> {
        Ok(self.0.lock().clone())
    }

    fn save(&self, rows: Rows, dir: &Path) -> Result<(), StoreError> {
        fs::write(dir.join(FILE_NAME), json!(rows).to_string()).map_err(StoreError::other)
    }

    fn verify(&self, dir: &Path) -> Result<(), StoreError> {
        let bytes = fs::read(dir.join(FILE_NAME)).map_err(StoreError::other)?;
        serde_json::from_slice::<Self::Capture>(&bytes).map(drop).map_err(StoreError::other)
    }

    fn restore(&self, dir: &Path) -> Result<(), StoreError> {
        let bytes = fs::read(dir.join(FILE_NAME)).map_err(StoreError::other)?;
        *self.0.lock() = serde_json::from_slice(&bytes).map_err(StoreError::other)?;
        Ok(())
    }

    fn reset(&self) -> Result<(), StoreError> {
        self.0.lock().clear();
        Ok(())
    }

    fn is_empty(&self) -> Result<bool, StoreError> {
        Ok(self.0.lock().is_empty())
    }
}

pub(crate) fn run(config: &str) -> Result<(), Error> {
    let config = serde_json::from_str(config)?;
    let node = Node::<External<Owned>>::open_with_blocking(config, Owned::default())?;
    node::run!(node, |owned| owned.0.lock().clone())
}
