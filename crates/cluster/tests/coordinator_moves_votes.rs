//! Votes follow the hosts, are given and taken, and leave with a removed host.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use outrigger_cluster::internals::admin::Request;
use outrigger_cluster::internals::placement::Role::Mirror;
use outrigger_cluster::internals::{Action, AgentRequest, AgentResponse, Input};
use outrigger_net::internals::rpc::Encoding;
use outrigger_replica::internals::generation::GenerationState;
use outrigger_replica::internals::voters::{
    Acceptor, RegisterValue, VoterChange, VoterId, VoterList,
};

use crate::support::CLUSTER;
use crate::support::fleet::{Fleet, host, instance_of, own};
use crate::support::operations::removal;

/// A cluster with one pair on sdw1 and sdw2. These two and cdw vote at first.
struct Cluster {
    fleet: Fleet,
    value: RegisterValue,
    /// The voter file of each host.
    files: BTreeMap<String, Bytes>,
    seen: usize,
}

impl Cluster {
    fn new(hosts: usize) -> Self {
        let names = ["cdw", "sdw1", "sdw2"];
        let voters = VoterList::new(names.map(|name| host(name).agent_addresses));
        let value = RegisterValue { config: own(), voters };
        let file = |id| Acceptor::create(CLUSTER, VoterId(id), value.clone()).unwrap().encode();
        let files = names
            .into_iter()
            .zip(0..)
            .map(|(name, id)| (name.to_owned(), file(id).unwrap()))
            .collect();
        let mut cluster = Self { fleet: Fleet::mirrored(1, hosts - 1), value, files, seen: 0 };
        cluster.record(cluster.value.voters.clone());
        cluster.voters();
        cluster
    }

    fn record(&mut self, voters: VoterList) {
        self.value.voters = voters;
        self.fleet.world.step(Input::Voters(self.value.clone()));
    }

    /// Lets the votes settle, and returns their hosts.
    fn voters(&mut self) -> String {
        for _ in 0..140 {
            self.fleet.run(Duration::from_millis(50));
            let mut proposed = None;
            while let Some(action) = self.fleet.world.out.get(self.seen).cloned() {
                self.seen += 1;
                match action {
                    Action::AskAgent { host, request } => self.ask_agent(host, request),
                    Action::ChangeVoters(change) => proposed = proposed.or(Some(change)),
                    _ => {}
                }
            }

            if let Some(change) = proposed {
                let joint = self.value.voters.change(change).unwrap();
                self.record(joint.clone());
                self.record(joint.iter().map(|(id, addresses)| (id, addresses.to_vec())).collect());
            }
        }

        let hosts: Vec<_> = self.fleet.state().votes.into_iter().map(|vote| vote.host).collect();
        hosts.join(" ")
    }

    fn ask_agent(&mut self, host: String, request: AgentRequest) {
        match request {
            AgentRequest::CreateVoter { body } => {
                self.files.entry(host).or_insert(body);
            }
            AgentRequest::ReadVoter if self.fleet.hosts.get(&host) == Some(&true) => {
                let body = self.files.get(&host).cloned();
                let response =
                    AgentResponse::Voted { body, generation_state: GenerationState::new(CLUSTER) };
                self.fleet.world.step(Input::AgentResponse { host, response });
            }
            _ => {}
        }
    }

    fn count(&mut self) -> String {
        self.fleet.state().vote_count().to_string()
    }
}

fn give_vote(host: &str) -> Request {
    Request::SetVote { host: host.to_owned(), votes: true }
}

fn take_vote(host: &str) -> Request {
    Request::SetVote { host: host.to_owned(), votes: false }
}

#[test]
fn hosts_can_be_lost_one_after_the_other() {
    let mut cluster = Cluster::new(4);
    assert_eq!(cluster.voters(), "cdw sdw1 sdw2");
    cluster.fleet.lose_host("sdw2");
    assert_eq!(cluster.voters(), "cdw sdw1 sdw3");
    assert_eq!(cluster.fleet.history("the voters are now cdw, sdw1, sdw3"), 1);
    cluster.fleet.lose_host("sdw1");
    assert_eq!(cluster.count(), "2 of 3 agents vote; losing one more stops all failovers");
}

#[test]
fn the_votes_are_confirmed_only_when_nothing_is_left_to_move() {
    let mut cluster = Cluster::new(4);
    cluster.fleet.done(&Request::CheckVotes);
    cluster.fleet.lose_host("sdw2");
    assert_eq!(cluster.fleet.denied(&Request::CheckVotes), "a vote is still moving");
    cluster.voters();
    cluster.fleet.done(&Request::CheckVotes);

    cluster.fleet.lose_host("sdw1");
    cluster.fleet.done(&Request::CheckVotes);
    cluster.files.remove("sdw1");
    cluster.fleet.restore_host("sdw1");
    cluster.fleet.run(Duration::from_millis(100));
    assert_eq!(cluster.fleet.denied(&Request::CheckVotes), "the agent of sdw1 cannot vote yet");
    cluster.voters();
    cluster.fleet.done(&Request::CheckVotes);

    // Until a change is complete, it also needs a majority of the old list.
    let remove = cluster.value.voters.voter_ids().next();
    cluster.record(cluster.value.voters.change(VoterChange { remove, add: Vec::new() }).unwrap());
    assert_eq!(cluster.fleet.denied(&Request::CheckVotes), "a vote is still moving");
}

#[test]
fn the_list_grows_with_the_cluster_up_to_five() {
    assert_eq!(Cluster::new(7).count(), "5 of 5 agents vote; 2 more may be lost");
}

#[test]
fn an_agent_that_has_lost_its_vote_never_returns_under_its_old_id() {
    let mut cluster = Cluster::new(3);
    cluster.files.remove("sdw2");
    assert_eq!(cluster.voters(), "cdw sdw1 sdw2");
    assert_eq!(cluster.value.voters.addresses(VoterId(2)), None);
    assert!(cluster.count().starts_with("3 of 3"));
}

#[test]
fn a_vote_that_was_taken_or_given_stays_so() {
    let mut cluster = Cluster::new(4);
    cluster.fleet.done(&take_vote("sdw1"));
    assert_eq!(cluster.voters(), "cdw sdw2 sdw3");

    cluster.fleet.lose_host("sdw3");
    assert_eq!(cluster.voters(), "cdw sdw2 sdw3");
    cluster.fleet.done(&give_vote("sdw1"));
    assert_eq!(cluster.voters(), "cdw sdw1 sdw2");

    cluster.fleet.restore_host("sdw3");
    cluster.fleet.lose_host("sdw1");
    assert_eq!(cluster.voters(), "cdw sdw1 sdw2");
}

#[test]
fn no_vote_changes_without_a_majority() {
    let mut cluster = Cluster::new(3);
    cluster.fleet.lose_host("sdw2");
    assert!(cluster.fleet.denied(&take_vote("sdw1")).contains("no majority would be left"));

    cluster.fleet.lose_host("sdw1");
    assert!(cluster.fleet.denied(&take_vote("sdw1")).contains("standby activate --lost"));
}

#[test]
fn no_change_counts_on_a_vote_that_its_agent_has_not_shown_yet() {
    let mut cluster = Cluster::new(3);
    cluster.fleet.lose_host("sdw2");
    cluster.files.remove("sdw2");
    cluster.fleet.restore_host("sdw2");
    cluster.fleet.run(Duration::from_millis(100));
    assert!(cluster.fleet.denied(&take_vote("sdw1")).contains("no majority would be left"));

    cluster.voters();
    cluster.fleet.done(&take_vote("sdw1"));
    assert_eq!(cluster.voters(), "cdw");
}

#[test]
fn a_host_is_removed_with_its_vote_once_it_has_no_replica() {
    let mut cluster = Cluster::new(3);
    let remove = Request::RemoveHost { host: "sdw2".to_owned() };
    cluster.fleet.lose_host("sdw2");
    assert!(cluster.fleet.denied(&remove).contains("still has dbid 11"));

    cluster.fleet.done(&removal(instance_of(0, Mirror)));
    cluster.voters();
    cluster.fleet.done(&remove);
    assert_eq!(cluster.voters(), "cdw", "of two hosts, only the coordinator's votes");

    let state = cluster.fleet.state();
    assert_eq!((state.hosts.len(), state.instances.len()), (2, 2));
}
