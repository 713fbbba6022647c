//! Watches the responses of an object store, of which `object_store` shows only the final result.

use async_trait::async_trait;
use object_store::ClientOptions;
use object_store::client::{
    HttpClient, HttpConnector, HttpError, HttpRequest, HttpResponse, HttpService, ReqwestConnector,
};
use reqwest::StatusCode;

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
        let response = self.0.execute(request).await?;

        if response.status().is_success() {
            // After many deletions in a bucket with versioning, a listing has pages without objects.
            // A client that renews its credentials in a task of its own has nobody to tell.
            PROGRESS.try_with(|progress| progress.notify_one()).unwrap_or_default();
        } else if response.status() == StatusCode::TOO_MANY_REQUESTS {
            // The client's own pauses are too short for the limit on writes to one name.
            tokio::time::sleep(REWRITE_PAUSE).await;
        }
        Ok(response)
    }
}
