//! `/metrics` for Prometheus, `/health`, `/ready` for a rolling restart, and `/primary/HOST:PORT`
//! for a proxy, over plain HTTP. They show no data and change nothing.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use anyhow::Result;
use hyper::header::{ALLOW, CONTENT_TYPE};
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper::{Method, Request, Response, StatusCode};
use hyper_util::rt::TokioIo;
use metrics::gauge;
use metrics_exporter_prometheus::PrometheusHandle;
use outrigger::Readiness;
use tokio::net::TcpListener;

use super::{Report, Service, accept};
use crate::log::{CommitWait, State, WaitCause};
use crate::protocol::Socket;

/// A check logs in to every server, so it runs on a timer and unauthenticated requests cannot
/// trigger it.
const CHECK_INTERVAL: Duration = Duration::from_secs(5);
const MAX_REQUEST_BYTES: usize = 16 << 10;

/// Serves the pages if they are configured. It never returns.
pub(super) async fn serve(service: &Arc<Service>, pages: Option<(TcpListener, PrometheusHandle)>) {
    let Some((listener, recorder)) = pages else {
        return std::future::pending().await;
    };

    let (publisher, health) = tokio::sync::watch::channel(false);
    let metrics = recorder.clone();
    let shared = Arc::clone(service);
    tokio::spawn(accept(listener, move |socket| {
        let service = Arc::clone(&shared);
        let metrics = metrics.clone();
        let is_healthy = *health.borrow();
        let readiness = service.node.status().borrow().readiness;
        async move { respond(socket, metrics, is_healthy, readiness, || service.state()).await }
    }));

    let mut servers = service.servers.iter().map(ToString::to_string).collect();
    loop {
        let report = Report::of(service).await;
        publisher.send_replace(report.is_healthy());
        set_gauges(service, &report);
        set_wait_gauges(report.commits_wait.as_ref(), &mut servers);

        recorder.run_upkeep();
        tokio::time::sleep(CHECK_INTERVAL).await;
    }
}

fn set_gauges(service: &Service, report: &Report) {
    gauge!("outrigger_pg_healthy").set(u8::from(report.is_healthy()));
    gauge!("outrigger_pg_findings").set(report.findings.len() as f64);
    gauge!("outrigger_pg_disk_free_bytes").set(service.free_bytes() as f64);

    if let Some(log) = &report.log {
        gauge!("outrigger_pg_timeline").set(log.timeline);
        gauge!("outrigger_pg_fenced").set(u8::from(log.is_fenced));
        gauge!("outrigger_pg_log_end_bytes").set(log.end as f64);

        let unarchived = log.archived.map_or(0, |archived| log.end - archived);
        gauge!("outrigger_pg_unarchived_bytes").set(unarchived as f64);
    }
}

/// `servers` remembers every server that has a gauge, so that the gauge returns to 0 even for one
/// that only another node lists.
fn set_wait_gauges(wait: Option<&CommitWait>, servers: &mut BTreeSet<String>) {
    for cause in [WaitCause::Archive, WaitCause::Standby] {
        let is_cause = wait.is_some_and(|wait| wait.cause == cause);
        gauge!("outrigger_pg_commits_wait", "cause" => cause.name()).set(u8::from(is_cause));
    }

    let blocking = wait.map(|wait| wait.standbys.as_slice()).unwrap_or_default();
    servers.extend(blocking.iter().cloned());
    for server in &*servers {
        gauge!("outrigger_pg_commits_wait_for_standby", "server" => server.clone())
            .set(u8::from(blocking.contains(server)));
    }
}

/// Answers one request, and closes the connection. [`accept`] limits how long that may take.
async fn respond<F: Future<Output = Result<State>>>(
    socket: impl Socket,
    metrics: PrometheusHandle,
    is_healthy: bool,
    readiness: Readiness,
    latest_state: impl Fn() -> F,
) -> Result<()> {
    let metrics = &metrics;
    let latest_state = &latest_state;
    let service = service_fn(move |request: Request<_>| async move {
        let path = request.uri().path();
        let (status, body) = if !matches!(*request.method(), Method::GET | Method::HEAD) {
            (StatusCode::METHOD_NOT_ALLOWED, "the pages are read-only\n".into())
        } else if let Some(server) = path.strip_prefix("/primary/") {
            primary_page(server, latest_state().await)
        } else {
            page(path, metrics, is_healthy, readiness)
        };

        let response = Response::builder()
            .status(status)
            .header(CONTENT_TYPE, "text/plain")
            .header(ALLOW, "GET, HEAD");
        response.body(body)
    });

    http1::Builder::new()
        .keep_alive(false)
        .half_close(true)
        .max_buf_size(MAX_REQUEST_BYTES)
        .serve_connection(TokioIo::new(socket), service)
        .await?;
    Ok(())
}

/// The state is read again for each request, because a node that is cut off would otherwise go on
/// naming a fenced server. "No" differs from "ask another node", so that a proxy can do the latter.
fn primary_page(server: &str, state: Result<State>) -> (StatusCode, String) {
    match state.as_ref().map(State::true_primary) {
        Ok(Some(primary)) if primary == server => (StatusCode::OK, "ok\n".into()),
        Ok(Some(primary)) => (StatusCode::CONFLICT, format!("the primary is {primary}\n")),
        Ok(None) => (StatusCode::CONFLICT, "the group acknowledges no server\n".into()),
        Err(_) => (StatusCode::SERVICE_UNAVAILABLE, "this node cannot know; ask another\n".into()),
    }
}

fn page(
    path: &str,
    metrics: &PrometheusHandle,
    is_healthy: bool,
    readiness: Readiness,
) -> (StatusCode, String) {
    match path {
        "/metrics" => (StatusCode::OK, metrics.render()),
        "/health" if is_healthy => (StatusCode::OK, "ok\n".into()),
        "/health" => (StatusCode::SERVICE_UNAVAILABLE, "see `outrigger-pg state`\n".into()),
        "/ready" if readiness.is_ready() => (StatusCode::OK, "ok\n".into()),
        "/ready" => (StatusCode::SERVICE_UNAVAILABLE, format!("{readiness}\n")),
        _ => (
            StatusCode::NOT_FOUND,
            "there are /health, /ready, /metrics and /primary/HOST:PORT\n".into(),
        ),
    }
}

#[cfg(test)]
mod tests {
    use metrics_exporter_prometheus::PrometheusBuilder;
    use tokio::io::{AsyncReadExt, AsyncWriteExt, duplex};

    use super::*;

    #[tokio::test]
    async fn only_reads_of_a_bounded_size_are_answered_and_health_is_a_status_code() {
        let metrics = PrometheusBuilder::new().build_recorder().handle();
        let endless = format!("GET /{}", "a".repeat(MAX_REQUEST_BYTES));

        for (request, is_healthy, status) in [
            ("GET /health?a HTTP/1.0\r\n\r\n", true, "200"),
            ("HEAD /health HTTP/1.1\r\n\r\n", false, "503"),
            ("GET /ready HTTP/1.1\r\n\r\n", true, "503"),
            ("GET /metrics HTTP/1.1\r\n\r\n", false, "200"),
            ("GET /primary/a:5432 HTTP/1.1\r\n\r\n", true, "503"),
            ("GET / HTTP/1.1\r\n\r\n", true, "404"),
            ("POST /health HTTP/1.1\r\n\r\n", true, "405"),
            (&endless, true, "431"),
        ] {
            let (mut client, server) = duplex(2 * MAX_REQUEST_BYTES);
            let cut_off = || async { anyhow::bail!("no majority answers") };
            tokio::spawn(respond(
                server,
                metrics.clone(),
                is_healthy,
                Readiness::CatchingUp,
                cut_off,
            ));
            client.write_all(request.as_bytes()).await.unwrap();

            let mut response = String::new();
            client.read_to_string(&mut response).await.unwrap();
            assert_eq!(response.split(' ').nth(1), Some(status), "{response}");
        }
    }
}
