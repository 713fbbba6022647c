//! Logs when the gateway loses its cluster, and when it has it again.
//!
//! The gateway asks the coordinator itself, because its requests cannot tell: there may be none,
//! and one fails just the same if only its own content is down.

use std::pin::pin;
use std::time::Duration;

use outrigger_kv::{Client, ClientError};
use tokio::time::{Instant, sleep, timeout};

const PROBE_INTERVAL: Duration = Duration::from_secs(1);
/// A coordinator that takes longer than this counts as lost.
const PROBE_TIMEOUT: Duration = Duration::from_secs(2);

/// Watches the cluster. It returns only if the cluster refuses the very first question, and then
/// with the reason. The gateway may start before its cluster, so nothing else ends it.
pub(super) async fn watch(client: &Client) -> String {
    let mut outage = Outage::default();
    if let Err(ClientError::Refused(reason)) = outage.probe(client).await {
        return reason;
    }

    loop {
        sleep(PROBE_INTERVAL).await;
        // The probe has logged its failure.
        outage.probe(client).await.ok();
    }
}

/// What has been logged about the present outage. The default stands for no outage.
#[derive(Default)]
struct Outage {
    since: Option<Instant>,
    has_logged_reason: bool,
}

impl Outage {
    async fn probe(&mut self, client: &Client) -> Result<(), ClientError> {
        let asked = Instant::now();
        let mut question = pin!(client.bucket_owners());
        let answer = match timeout(PROBE_TIMEOUT, &mut question).await {
            Ok(answer) => answer,
            // The outage is logged now, but only the answer will tell its reason.
            Err(_) => {
                self.begin(asked);
                question.await
            }
        };

        if let Err(error) = answer {
            self.begin(asked);
            if !self.has_logged_reason {
                self.has_logged_reason = true;
                tracing::warn!("requests fail until the cluster is back: {error}");
            }
            return Err(error);
        }

        // This is a warning too, so that whoever sees the outage also sees its end.
        if let Some(since) = std::mem::take(self).since {
            tracing::warn!("the gateway has regained its cluster after {:.1?}", since.elapsed());
        }
        Ok(())
    }

    fn begin(&mut self, asked: Instant) {
        if self.since.is_none() {
            self.since = Some(asked);
            tracing::warn!("the gateway has lost its cluster: no coordinator serves it");
        }
    }
}
