//! A primary without a mirror, for the cases that measure its store.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use outrigger_net::internals::rpc::Services;
use outrigger_node::ReplicaSettings;
use outrigger_node::internals::{ReplicaDir, ReplicaHost, ReplicaParts};
use outrigger_replica::internals::MemoryConfigStore;
use outrigger_replica::{Replica, StateStore};
use outrigger_testkit::{Error, ensure, error_at};

use crate::suites::test_replica::{PRIMARY, create};

const MAX_WAIT: Duration = Duration::from_secs(60);

/// Creates a primary without a mirror, and waits until it serves.
pub(super) fn open(
    home: &Path,
    store: Arc<dyn StateStore>,
    checkpoint_bytes: u64,
) -> Result<Replica, Error> {
    let mut options = create(home, PRIMARY, "127.0.0.1:0".to_owned())?;
    options.checkpoint_bytes = checkpoint_bytes;
    let config_store = Arc::new(MemoryConfigStore::default());
    let replica = Replica::open(options, store, Arc::clone(&config_store) as _, None);
    let replica = replica.map_err(|error| error_at(home, error))?;
    make_primary(&replica, &config_store)?;
    Ok(replica)
}

/// Like [`open`], with the services that a replica has in production.
pub(super) fn host(home: &Path, store: Arc<dyn StateStore>) -> Result<ReplicaHost, Error> {
    let options = create(home, PRIMARY, "127.0.0.1:0".to_owned())?;
    let mut settings = ReplicaSettings::default();

    // A scrub would compete for the disk that is being measured.
    settings.scrub_bytes_per_second = 0;
    let config_store = Arc::new(MemoryConfigStore::default());
    let services = Services::default();
    let parts = ReplicaParts {
        options,
        store,
        config_store: Arc::clone(&config_store) as _,
        services,
        connections: None,
    };
    let host = ReplicaDir::lock(home)?.into_replica(settings)?.open(parts)?;
    make_primary(host.replica(), &config_store)?;
    Ok(host)
}

fn make_primary(replica: &Replica, config_store: &MemoryConfigStore) -> Result<(), Error> {
    config_store.record_first(&[replica.local_addr()]);
    ensure(replica.wait_serving(MAX_WAIT), "a primary without a mirror does not serve")
}
