//! Watches the responses of an object store, of which `object_store` shows only the final result.

use async_trait::async_trait;
use object_store::ClientOptions;
use object_store::client::{
    HttpClient, HttpConnector, HttpError, HttpRequest, HttpResponse, HttpService, ReqwestConnector,
};
use reqwest::StatusCode;
use reqwest::header::RANGE;

use super::{PROGRESS, REWRITE_PAUSE};

#[derive(Debug)]
pub(super) struct Connector;

impl HttpConnector for Connector {
    fn connect(&self, options: &ClientOptions) -> object_store::Result<HttpClient> {
        Ok(HttpClient::new(Watched(ReqwestConnector::default().connect(options)?)))
    }
}

#[derive(Debug)]
struct Watched(HttpClient);

#[async_trait]
impl HttpService for Watched {
    async fn call(&self, request: HttpRequest) -> Result<HttpResponse, HttpError> {
        let wants_range = request.headers().contains_key(RANGE);
        let mut response = self.0.execute(request).await?;

        if response.status().is_success() {
            // After many deletions in a bucket with versioning, a listing has pages without objects.
            // A client that renews its credentials in a task of its own has nobody to tell.
            PROGRESS.try_with(|progress| progress.notify_one()).unwrap_or_default();
        } else if response.status() == StatusCode::TOO_MANY_REQUESTS {
            // The client's own pauses are too short for the limit on writes to one name.
            tokio::time::sleep(REWRITE_PAUSE).await;
        }

        // HTTP lets a server ignore a range. The client would report that as it does an outage, but
        // the search for cold objects has to learn that this one can be read.
        if wants_range && response.status() == StatusCode::OK {
            response = HttpResponse::new(String::new().into());
            *response.status_mut() = StatusCode::NOT_MODIFIED;
        }
        Ok(response)
    }
}
