//! Tests of a release that has swapped two fields of a command.
//!
//! During its rolling upgrade, a transfer once went backwards, and nothing reported that.

use outrigger_archive::{Location, Target};
use serde::{Deserialize, Serialize};

use super::state::{config, open_all};
use super::{Group, wait_for_ready, wait_for_status};
use crate::group::Restore;
use crate::{Node, StateMachine};

macro_rules! release {
    ($state:ident, $command:ident { $($field:ident),* }) => {
        #[derive(Clone, Default, Serialize, Deserialize)]
        struct $state(i64);

        #[derive(Serialize, Deserialize)]
        struct $command { $($field: i64),* }

        impl StateMachine for $state {
            type Command = $command;
            type Reply = i64;

            fn apply(&mut self, command: $command) -> i64 {
                self.0 += command.credit - command.debit;
                self.0
            }
        }
    };
}

release!(Old, OldEntry { credit, debit });
release!(New, NewEntry { debit, credit });

const REFUSAL: &str = "reordered `debit` of `NewEntry`";

#[tokio::test]
async fn a_release_that_reorders_fields_neither_starts_nor_joins_nor_restores() {
    let group = Group::new(4);
    let archive = format!("file://{}", group.dir.path().join("archive").display());
    let member = |at| {
        let mut config = config(&group, at).with_archive(&archive);
        config.peers.truncate(3);
        config
    };
    let mut nodes = open_all::<Old>(|at| (member(at), ())).await;
    assert_eq!(nodes[0].write_once(1, 1, OldEntry { credit: 5, debit: 0 }).await, Ok(5));
    nodes[0].create_restore_point("end").await.unwrap();
    nodes.pop().unwrap().shutdown().await.unwrap();

    let error = Node::<New>::open(member(2)).await.unwrap_err();
    assert!(error.to_string().contains(REFUSAL), "{error}");

    std::fs::remove_dir_all(member(2).data_dir).unwrap();
    let empty = Node::<New>::open(member(2)).await.unwrap();
    wait_for_status(&empty, |it| it.waiting.as_ref().is_some_and(|it| it.reason.contains(REFUSAL)))
        .await;
    empty.shutdown().await.unwrap();
    wait_for_ready(&Node::<Old>::open(member(2)).await.unwrap()).await;

    let restore = Restore::new(Location::new(archive.clone()), Target::Name("end".into()));
    let mut alone = config(&group, 3).with_restore(restore);
    alone.peers.drain(..3);
    let failure = Node::<New>::open(alone).await.unwrap().failed().await;
    assert!(failure.to_string().contains(REFUSAL), "{failure}");
}
