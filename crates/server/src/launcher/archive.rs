//! What the commands check about an archive: before a cluster is created, that no other cluster
//! owns it, and after a creation or an expansion, that it can restore the result.

use std::time::Duration;

use outrigger_archive::internals::{Archive, detached};
use outrigger_archive::{ArchiveError, Location};
use outrigger_cluster::internals::admin::{Answer, Request};
use outrigger_cluster::internals::{ArchiveReport, ask_coordinator};
use outrigger_net::internals::rpc::RpcClient;
use outrigger_wal::ClusterId;
use tokio::time::{Instant, sleep, timeout};

use crate::Error;
use crate::wait_progress::WaitProgress;

pub(crate) const POLL_INTERVAL: Duration = Duration::from_millis(100);
const CHECK_TIMEOUT: Duration = Duration::from_secs(5);

/// Refuses an archive that is known to be another cluster's. Only the hosts need credentials, and
/// the coordinator checks again.
pub(crate) async fn check_free(
    location: Option<Location>,
    cluster: ClusterId,
) -> Result<(), Error> {
    let Some(location) = location else { return Ok(()) };
    let url = location.url.clone();
    let check = detached(move || Archive::open(&location)?.check_owner(cluster));

    match timeout(CHECK_TIMEOUT, check).await {
        Ok(Err(error @ (ArchiveError::Foreign | ArchiveError::WrongKey(_)))) => {
            Err(Error::refused(format!("cannot archive to {url}: {error}")))
        }
        // This machine may be unable to reach an archive that the hosts can use.
        Ok(Err(_)) | Err(_) => Ok(()),
        Ok(Ok(())) => Ok(()),
    }
}

/// Asks the coordinator for the status of the archive.
pub(crate) async fn report(
    cluster: &RpcClient,
    address: &str,
    max_wait: Duration,
) -> Result<Option<ArchiveReport>, Error> {
    match ask_coordinator(cluster, address, &Request::Diagnostics, max_wait).await? {
        Answer::Diagnostics(diagnostics) => Ok(ArchiveReport::of(&diagnostics)),
        _ => Err(Error::refused("the coordinator does not report the status of its archive")),
    }
}

/// Waits until the archive is restorable, and describes it. A large state may need longer.
pub(crate) async fn wait_restorable(
    cluster: &RpcClient,
    address: &str,
    max_wait: Duration,
    show_progress: bool,
) -> Result<String, Error> {
    let _progress = WaitProgress::new("waiting for the first snapshots", show_progress);
    let deadline = Instant::now() + max_wait;
    loop {
        let report = report(cluster, address, max_wait).await?.unwrap_or_default();
        let Some(Location { url, key_file }) = &report.settings.location else {
            return Ok("the cluster is not archived".to_owned());
        };
        if let Some(failure) = report.archive_failure()
            && !failure.is_over
        {
            return Err(Error::Partial(format!(
                "the cluster runs, but cannot archive to {url}: {}. It keeps trying; `outrigger \
                 backup configure` changes the settings",
                failure.cause
            )));
        }

        if let Some(time) = report.restorable_until() {
            let kind = if key_file.is_some() { "encrypted" } else { "unencrypted" };
            return Ok(format!("the {kind} archive at {url} is restorable up to {time}"));
        }
        if Instant::now() >= deadline {
            return Ok(format!(
                "the archive at {url} is NOT restorable yet; `outrigger state` shows when it is"
            ));
        }
        sleep(POLL_INTERVAL).await;
    }
}

/// Waits until the archive, if there is one, can restore the result of an expansion. Until then a
/// restore refuses, or ends before the last rows have moved and lacks the commits since.
pub(crate) async fn wait_settled(
    cluster: &RpcClient,
    address: &str,
    max_wait: Duration,
) -> Result<(), Error> {
    let deadline = Instant::now() + max_wait;
    loop {
        let report = report(cluster, address, max_wait).await?.unwrap_or_default();

        // The new shards of a second site come into use only when its source is expanded.
        let settings = &report.settings;
        if settings.location.is_none() || settings.follow.is_some() || report.is_layout_settled() {
            return Ok(());
        }
        if Instant::now() >= deadline {
            let text = "the cluster is expanded, but its archive has not caught up with that, so \
                        later commits cannot be restored; see `outrigger state -e`";
            return Err(Error::Partial(text.to_owned()));
        }
        sleep(POLL_INTERVAL).await;
    }
}
