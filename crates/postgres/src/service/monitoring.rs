//! `/metrics` for Prometheus and `/health`, over plain HTTP. They show no data and change nothing.

use std::time::Duration;

use anyhow::Result;
use metrics::gauge;
use metrics_exporter_prometheus::PrometheusHandle;
use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::net::TcpStream;

use super::{Kind, Report, Service, accept, listen};

/// A check logs in to every server, so it follows this clock and not the requests of strangers.
const CHECK_INTERVAL: Duration = Duration::from_secs(5);
const MAX_REQUEST_BYTES: u64 = 16 << 10;

pub(super) async fn serve(service: &Service, recorder: Option<PrometheusHandle>) -> Result<()> {
    let Some((address, recorder)) = service.config.metrics.as_ref().zip(recorder) else {
        return std::future::pending().await;
    };
    let ((publish, health), metrics) = (tokio::sync::watch::channel(false), recorder.clone());
    let respond = move |socket| respond(socket, metrics.clone(), *health.borrow());
    tokio::spawn(accept(listen(address).await?, respond));
    loop {
        let Report { findings, log, .. } = Report::of(service).await;
        publish.send_replace(findings.iter().all(|finding| finding.kind > Kind::NotProtected));
        gauge!("outrigger_pg_healthy").set(u8::from(*publish.borrow()));
        gauge!("outrigger_pg_findings").set(findings.len() as f64);
        gauge!("outrigger_pg_disk_free_bytes").set(service.free_bytes() as f64);
        if let Some(log) = log {
            gauge!("outrigger_pg_timeline").set(log.timeline);
            gauge!("outrigger_pg_fenced").set(u8::from(log.is_fenced));
            gauge!("outrigger_pg_log_end_bytes").set(log.end as f64);
            gauge!("outrigger_pg_unarchived_bytes").set((log.end - log.archived) as f64);
        }
        recorder.run_upkeep();
        tokio::time::sleep(CHECK_INTERVAL).await;
    }
}

async fn respond(mut socket: TcpStream, metrics: PrometheusHandle, is_healthy: bool) -> Result<()> {
    let mut lines = BufReader::new((&mut socket).take(MAX_REQUEST_BYTES)).lines();
    let request = lines.next_line().await?.unwrap_or_default();
    while lines.next_line().await?.is_some_and(|header| !header.is_empty()) {}
    let (status, body) = match request.split([' ', '?']).nth(1) {
        Some("/metrics") => ("200 OK", metrics.render()),
        Some("/health") if is_healthy => ("200 OK", "ok\n".into()),
        Some("/health") => ("503 Service Unavailable", "see `outrigger-pg state`\n".into()),
        _ => ("404 Not Found", "there are /health and /metrics\n".into()),
    };
    let page = format!("HTTP/1.0 {status}\r\nContent-Type: text/plain\r\n\r\n{body}");
    Ok(socket.write_all(page.as_bytes()).await?)
}
