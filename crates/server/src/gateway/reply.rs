//! The answers of the gateway. The status says whether a write may have taken effect.

use std::fmt::Display;

use bytes::Bytes;
use http_body_util::Full;
use hyper::{Response, StatusCode, header};
use outrigger_kv::ClientError;

pub(super) struct Reply {
    status: StatusCode,
    /// The methods of the path, after a request with another one.
    allowed: Option<&'static str>,
    content_type: &'static str,
    body: Bytes,
}

impl Reply {
    pub(super) fn ok(content_type: &'static str, body: impl Into<Bytes>) -> Self {
        Self { status: StatusCode::OK, allowed: None, content_type, body: body.into() }
    }

    pub(super) fn committed() -> Self {
        Self { status: StatusCode::NO_CONTENT, ..Self::ok("text/plain", "") }
    }

    pub(super) fn error(status: StatusCode, reason: impl Display) -> Self {
        Self { status, ..Self::ok("text/plain; charset=utf-8", format!("{reason}\n")) }
    }

    pub(super) fn bad_request(reason: impl Display) -> Self {
        Self::error(StatusCode::BAD_REQUEST, reason)
    }

    pub(super) fn too_long(what: &str, limit: usize) -> Self {
        Self::error(StatusCode::PAYLOAD_TOO_LARGE, format!("{what} is longer than {limit} bytes"))
    }

    pub(super) fn wrong_method(allowed: &'static str) -> Self {
        let reason = format!("this path takes only {allowed}");
        Self { allowed: Some(allowed), ..Self::error(StatusCode::METHOD_NOT_ALLOWED, reason) }
    }

    pub(super) fn into_response(self) -> hyper::http::Result<Response<Full<Bytes>>> {
        // A browser must neither run a value as a script nor show it inside another site's page.
        let mut response = Response::builder()
            .status(self.status)
            .header(header::CONTENT_TYPE, self.content_type)
            .header(header::CACHE_CONTROL, "no-store")
            .header(header::X_CONTENT_TYPE_OPTIONS, "nosniff")
            .header("cross-origin-resource-policy", "same-origin");
        if let Some(allowed) = self.allowed {
            response = response.header(header::ALLOW, allowed);
        }
        response.body(Full::new(self.body))
    }
}

/// Returns a whole response that closes its connection, for one that hyper does not serve.
pub(super) fn closing_answer(status: &str, reason: &str) -> String {
    format!(
        "HTTP/1.1 {status}\r\nconnection: close\r\ncontent-type: text/plain\r\n\
         content-length: {}\r\n\r\n{reason}\n",
        reason.len() + 1
    )
}

impl From<ClientError> for Reply {
    fn from(error: ClientError) -> Self {
        let status = match error {
            // The gateway sends only well-formed requests, so the client or the cluster is
            // read-only.
            ClientError::Refused(_) => StatusCode::FORBIDDEN,
            ClientError::TooLong(_) => StatusCode::PAYLOAD_TOO_LARGE,
            ClientError::Unavailable(_) => StatusCode::SERVICE_UNAVAILABLE,
            ClientError::InDoubt(_) => StatusCode::GATEWAY_TIMEOUT,
        };
        Self::error(status, error)
    }
}
