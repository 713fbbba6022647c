//! Tests that need no PostgreSQL. Those with real servers are in tests/postgresql/.

mod commit_wait;
mod formats;
#[path = "../../../../fuzz/inputs.rs"]
mod inputs;
mod login;
mod parsing;
mod retention;
mod rules;
mod store;
mod take_over;

use crate::log::{Command, Mode, Order, Refusal, State};
use crate::testing::Postgres;

fn first() -> Postgres {
    Postgres::default().commit(1, 100)
}

/// Returns a group that has received all log of this server.
fn holding(source: &Postgres) -> State {
    let mut state = State::default();
    state.apply(&Command::Order(Order::SetMode(Mode::Protect))).unwrap();
    stream(&mut state, &Postgres::default()).unwrap();
    stream(&mut state, source).unwrap();
    state
}

/// Returns what is acknowledged to a server once it has connected and sent its log.
fn stream(state: &mut State, source: &Postgres) -> Result<u64, Refusal> {
    state.apply(&source.connect(state))?;
    Ok(state.apply(&source.append(state, u64::MAX))?.acknowledged)
}
