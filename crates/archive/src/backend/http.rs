//! Watches the responses of an object store, of which `object_store` shows only the final result, and
//! adds the checksum that it omits.

use async_trait::async_trait;
use base64::prelude::{BASE64_STANDARD, Engine};
use http_body_util::BodyExt;
use md5::{Digest, Md5};
use object_store::ClientOptions;
use object_store::client::{
    HttpClient, HttpConnector, HttpError, HttpErrorKind, HttpRequest, HttpResponse, HttpService,
    ReqwestConnector,
};
use reqwest::header::{HeaderValue, RANGE};
use reqwest::{Method, StatusCode};

use super::{PROGRESS, REWRITE_PAUSE};

#[derive(Debug)]
pub(super) struct Connector {
    /// Only for Google's store. The others sign their headers before a request gets here.
    pub(super) adds_md5: bool,
}

impl HttpConnector for Connector {
    fn connect(&self, options: &ClientOptions) -> object_store::Result<HttpClient> {
        let client = ReqwestConnector::default().connect(options)?;
        Ok(HttpClient::new(Watched { client, adds_md5: self.adds_md5 }))
    }
}

#[derive(Debug)]
struct Watched {
    client: HttpClient,
    adds_md5: bool,
}

#[async_trait]
impl HttpService for Watched {
    async fn call(&self, mut request: HttpRequest) -> Result<HttpResponse, HttpError> {
        if self.adds_md5 && request.method() == Method::PUT {
            add_md5(&mut request).await?;
        }

        let wants_range = request.headers().contains_key(RANGE);
        let mut response = self.client.execute(request).await?;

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

/// Lets the store refuse a body that was corrupted on its way (RFC 1864).
async fn add_md5(request: &mut HttpRequest) -> Result<(), HttpError> {
    let body = request.body().clone().collect().await?.to_bytes();
    let checksum = HeaderValue::try_from(BASE64_STANDARD.encode(Md5::digest(body)))
        .map_err(|error| HttpError::new(HttpErrorKind::Unknown, error))?;
    request.headers_mut().insert("content-md5", checksum);
    Ok(())
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use object_store::PutPayload;

    use super::*;

    #[tokio::test]
    async fn the_checksum_covers_all_pieces_of_a_body_and_leaves_them_in_place() {
        let body = PutPayload::from_iter([Bytes::from("a"), Bytes::from("bc")]);
        let mut request = HttpRequest::new(body.into());
        add_md5(&mut request).await.unwrap();

        // The digest of "abc" in RFC 1321.
        assert_eq!(request.headers()["content-md5"], "kAFQmDzST7DWlj99KOF/cg==");
        assert_eq!(request.into_body().collect().await.unwrap().to_bytes(), "abc");
    }
}
