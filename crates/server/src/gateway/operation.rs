//! The four requests of the gateway.
//!
//! Whatever would change the meaning of a request is refused. A condition that was ignored, for
//! example, would let its sender believe in a compare-and-set that the store does not have.

use bytes::Bytes;
use http_body_util::BodyExt;
use hyper::body::{Body, Incoming};
use hyper::{HeaderMap, Method, Request, StatusCode, header};
use outrigger_kv::internals::{MAX_ROWS, row_to_json};
use outrigger_kv::{Client, ClientError, MAX_VALUE_BYTES};
use serde_json::json;

use super::query;
use super::reply::Reply;
use crate::host_names::{HostNames, name_of};

const DEFAULT_LIMIT: u32 = 100;

pub(super) enum Operation {
    Get { key: Bytes },
    Put { key: Bytes, value: Bytes },
    Delete { key: Bytes },
    Scan { from: Bytes, limit: u32 },
}

impl Operation {
    /// Reads a request to its end, so that one which is cut short has no effect.
    pub(super) async fn receive(
        request: Request<Incoming>,
        names: &HostNames,
    ) -> Result<Self, Reply> {
        let (head, body) = request.into_parts();
        check_headers(&head.headers, names)?;

        let query = head.uri.query().unwrap_or_default();
        let operation = match (head.uri.path(), head.method) {
            ("/row", Method::PUT) => {
                let key = parse_key(query)?;
                return Ok(Self::Put { key, value: receive_value(&head.headers, body).await? });
            }
            ("/row", Method::GET) => Self::Get { key: parse_key(query)? },
            ("/row", Method::DELETE) => Self::Delete { key: parse_key(query)? },
            ("/row", _) => return Err(Reply::wrong_method("GET, PUT, DELETE")),
            ("/rows", Method::GET) => {
                let [from, limit] =
                    query::parse(query, ["from", "limit"]).map_err(Reply::bad_request)?;
                Self::Scan { from: from.unwrap_or_default(), limit: parse_limit(limit)? }
            }
            ("/rows", _) => return Err(Reply::wrong_method("GET")),
            // With 404, a mistyped path would pass for a row that does not exist.
            _ => {
                return Err(Reply::bad_request(
                    "unknown path; use /row?key=K or /rows?from=K&limit=N",
                ));
            }
        };

        if !body.is_end_stream() {
            return Err(Reply::bad_request("only PUT takes a body"));
        }
        Ok(operation)
    }

    pub(super) async fn execute(self, client: &Client) -> Result<Reply, ClientError> {
        match self {
            Self::Get { key } => match client.get(key).await? {
                Some(value) => Ok(Reply::ok("application/octet-stream", value)),
                None => Ok(Reply::error(StatusCode::NOT_FOUND, "no such row")),
            },
            Self::Put { key, value } => client.put(key, value).await.map(|_| Reply::committed()),
            Self::Delete { key } => client.delete(key).await.map(|_| Reply::committed()),
            Self::Scan { from, limit } => {
                let page = client.scan(from, limit).await?;
                let rows: Vec<_> =
                    page.rows.iter().map(|(key, value)| row_to_json(key, value)).collect();
                let next = page
                    .next
                    .map(|from| format!("/rows?from={}&limit={limit}", query::encode(&from)));

                let body = json!({ "rows": rows, "next": next });
                Ok(Reply::ok("application/json", format!("{body}\n")))
            }
        }
    }
}

fn check_headers(headers: &HeaderMap, names: &HostNames) -> Result<(), Reply> {
    // A request without `Host` passes, because only a browser can be misled, and it sends one.
    for host in headers.get_all(header::HOST) {
        let name = name_of(&String::from_utf8_lossy(host.as_bytes()));
        if !names.contains(&name) {
            let reason =
                format!("{name:?} is not a name of this host; use localhost or an IP address");
            return Err(Reply::error(StatusCode::MISDIRECTED_REQUEST, reason));
        }
    }

    for (name, value) in headers {
        let reason = match name.as_str() {
            name if name.starts_with("if-") => "the store has no conditional requests",
            "range" | "content-range" => "values are read and written whole",
            "content-encoding" => "values are stored as they are sent",
            "transfer-encoding" if !value.as_bytes().eq_ignore_ascii_case(b"chunked") => {
                "only chunked is decoded"
            }
            _ => continue,
        };
        return Err(Reply::bad_request(format!("the header {name} is refused: {reason}")));
    }
    Ok(())
}

fn parse_key(query: &str) -> Result<Bytes, Reply> {
    let [key] = query::parse(query, ["key"]).map_err(Reply::bad_request)?;
    key.ok_or_else(|| Reply::bad_request("the key is missing; use /row?key=K"))
}

fn parse_limit(limit: Option<Bytes>) -> Result<u32, Reply> {
    let Some(limit) = limit else { return Ok(DEFAULT_LIMIT) };
    match String::from_utf8_lossy(&limit).parse::<u32>() {
        Ok(limit) if (1..=MAX_ROWS).contains(&(limit as usize)) => Ok(limit),
        _ => Err(Reply::bad_request(format!("limit must be a number from 1 to {MAX_ROWS}"))),
    }
}

async fn receive_value(headers: &HeaderMap, mut body: Incoming) -> Result<Bytes, Reply> {
    // HTTP counts such a body as empty, which would erase the value.
    if !headers.contains_key(header::CONTENT_LENGTH)
        && !headers.contains_key(header::TRANSFER_ENCODING)
    {
        return Err(Reply::error(
            StatusCode::LENGTH_REQUIRED,
            "PUT needs a Content-Length, or a chunked body",
        ));
    }

    let mut value = Vec::new();
    loop {
        // LIMIT: this counts what is announced too, so that it is refused before it is sent.
        if body.size_hint().lower().saturating_add(value.len() as u64) > MAX_VALUE_BYTES as u64 {
            return Err(Reply::too_long("the value", MAX_VALUE_BYTES));
        }

        let Some(frame) = body.frame().await else { return Ok(value.into()) };
        let frame = frame.map_err(|_| Reply::bad_request("the body is incomplete or malformed"))?;
        let data = frame.into_data().map_err(|_| Reply::bad_request("trailers are refused"))?;
        value.extend_from_slice(&data);
    }
}
