//! The last step of the creation of a cluster: failure detection must hear every instance.
//!
//! Heartbeats do not use the connections of replication, so a firewall can block them although all
//! replicas are in sync. The coordinator would then take healthy instances for dead.

use std::time::Duration;

use outrigger_cluster::internals::admin::{
    Answer, ClusterState, InstanceCondition, InstanceState, Request,
};
use outrigger_cluster::internals::ask_coordinator;
use outrigger_net::internals::rpc::RpcClient;
use tokio::time::{Instant, sleep};

use crate::Error;
use crate::output::print_error;

/// Long enough for the coordinator to name the addresses that do not answer.
const STEADY_PERIOD: Duration = Duration::from_millis(1_200);
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Waits until no instance has been dead for a while, and all answer. Warns of addresses at which
/// they do not.
///
/// # Errors
/// An instance is still not heard after the time limit.
pub(super) async fn wait_for_heartbeats(
    cluster: &RpcClient,
    address: &str,
    timeout: Duration,
) -> Result<(), Error> {
    let started = Instant::now();
    let mut steady_since = started;
    loop {
        let Answer::State(state) =
            ask_coordinator(cluster, address, &Request::State, timeout).await?
        else {
            return Err(Error::partial("the coordinator sent an unexpected answer"));
        };

        let dead = find_instance(&state, InstanceCondition::Dead);
        if dead.is_some() {
            steady_since = Instant::now();
        }

        match dead.or_else(|| find_instance(&state, InstanceCondition::Suspect)) {
            Some(unheard) if started.elapsed() >= timeout => {
                return Err(Error::Partial(format!(
                    "dbid {} on {} is in sync, but {}; see `outrigger state -e`",
                    unheard.dbid, unheard.row.host, unheard.health_text
                )));
            }
            None if steady_since.elapsed() >= STEADY_PERIOD => {
                warn_of_unreachable_addresses(&state);
                return Ok(());
            }
            _ => sleep(POLL_INTERVAL).await,
        }
    }
}

fn find_instance(state: &ClusterState, condition: InstanceCondition) -> Option<&InstanceState> {
    state.instances.iter().find(|instance| instance.condition == condition)
}

/// An instance with several addresses counts as alive while it answers at one of them.
fn warn_of_unreachable_addresses(state: &ClusterState) {
    for address in state.instances.iter().flat_map(|instance| &instance.unreachable_addresses) {
        print_error(format_args!("warning: no heartbeats from {address}; check the firewall"));
    }
}
