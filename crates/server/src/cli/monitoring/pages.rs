//! The HTTP pages of a process: metrics and health, and on a coordinator the status page.
//!
//! They have a thread of their own. A process that cannot serve them runs on, logs why, and tries
//! again.

use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use hyper::StatusCode;
use metrics_exporter_prometheus::PrometheusHandle;
use outrigger_cluster::internals::admin::ClusterState;
use outrigger_cluster::internals::{ClusterReport, cluster_report};
use outrigger_cluster::process_health;
use outrigger_input::{join_address, split_address};
use parking_lot::Mutex;
use serde_json::{Value, json};
use tokio::time::sleep;

use super::overview::Overview;
use super::rates::Rates;
use super::{cluster_metrics, process_metrics};
use crate::cli::state::certificate_files;
use crate::cli::state::replicas::CATALOG;
use crate::host_names::HostNames;
use crate::http::{self, Pages, Response, Transport};

/// The pause between two samples of the load, and between two attempts to open a port.
const INTERVAL: Duration = Duration::from_secs(1);

/// Where a process serves its pages.
pub(in crate::cli) struct PageOptions<'a> {
    pub(in crate::cli) listen: &'a [String],
    /// Added to each port of `listen`. 0: no pages, and no metrics are kept.
    pub(in crate::cli) port_offset: u16,
    /// Further names of the pages.
    pub(in crate::cli) names: &'a [String],
    pub(in crate::cli) advertise: &'a [String],
    pub(in crate::cli) certificate: Option<&'a Path>,
    pub(in crate::cli) is_plaintext_allowed: bool,
    pub(in crate::cli) has_status_page: bool,
}

/// Starts to serve the pages.
pub(in crate::cli) fn serve(options: &PageOptions<'_>) {
    if options.port_offset > 0
        && let Err(error) = start(options)
    {
        tracing::error!(
            %error,
            "this process serves no metrics; remove the cause, and restart it"
        );
    }
}

fn start(options: &PageOptions<'_>) -> Result<(), Box<dyn std::error::Error>> {
    let &PageOptions { listen, port_offset, has_status_page, .. } = options;
    let transport = match options.certificate {
        Some(file) => Transport::Tls(file.to_owned()),
        None if options.is_plaintext_allowed => Transport::Plaintext,
        None => Transport::Loopback,
    };

    let metrics = process_metrics::install()?;
    let site = Arc::new(Site { metrics, rates: Mutex::default(), port_offset, has_status_page });
    let runtime = outrigger_node::internals::build_runtime()?;
    let names = HostNames::new([listen, options.advertise, options.names].concat());
    let page = Arc::clone(&site);
    let pages = Arc::new(Pages { names, page: Box::new(move |path| page.page(path)) });

    for address in listen {
        let address = page_address(address, port_offset).ok_or_else(|| {
            format!("{address} plus `metrics_port_offset` is not a valid port; lower the offset")
        })?;
        runtime.spawn(serve_on(address, transport.clone(), Arc::clone(&pages)));
    }

    std::thread::Builder::new()
        .name("pages".to_owned())
        .spawn(move || runtime.block_on(site.keep_sampling()))?;
    Ok(())
}

/// Serves the pages at one address, and keeps trying until its port can be opened.
async fn serve_on(address: String, transport: Transport, pages: Arc<Pages>) {
    let mut logged = None;
    loop {
        match http::bind(&address, &transport).await {
            Ok(listener) => {
                tracing::info!(%address, "serving metrics and health");
                return http::serve(listener, transport, pages).await;
            }
            Err(error) if logged != Some(error.kind()) => {
                logged = Some(error.kind());
                tracing::error!(
                    %address, %error,
                    "cannot serve metrics and health; remove the cause, or choose another \
                     `metrics_port_offset` and restart this process"
                );
            }
            // The same error has been logged before.
            Err(_) => {}
        }

        sleep(INTERVAL).await;
    }
}

/// Returns the address of the pages of a process that listens at `listen`.
fn page_address(listen: &str, port_offset: u16) -> Option<String> {
    let (host, port) = split_address(listen)?;
    Some(join_address(host, port.checked_add(port_offset)?))
}

fn json_page(value: &Value) -> Response {
    Response::ok("application/json", value.to_string())
}

fn health(report: Option<&ClusterReport>) -> Response {
    match process_health() {
        Ok(()) => Response::ok("text/plain", format!("ok\n{}", warnings(report))),
        Err(reason) => Response::error(StatusCode::SERVICE_UNAVAILABLE, reason),
    }
}

/// Returns the lines that follow "ok" in the coordinator's health. They do not change its status,
/// because a load balancer would then stop all clients while a revocation is being copied.
fn warnings(report: Option<&ClusterReport>) -> String {
    let Some(ClusterReport::Active { state, diagnostics, .. }) = report else {
        return String::new();
    };
    let findings = certificate_files::findings(state, diagnostics, SystemTime::now());
    findings.iter().map(|finding| format!("warning: {}\n", finding.what)).collect()
}

/// What the pages of this process are made from.
struct Site {
    metrics: PrometheusHandle,
    rates: Mutex<Rates>,
    port_offset: u16,
    has_status_page: bool,
}

impl Site {
    /// Samples the load while this process is the coordinator, and forgets it when it no longer is.
    async fn keep_sampling(&self) {
        loop {
            self.metrics.run_upkeep();
            match cluster_report().as_deref() {
                Some(ClusterReport::Active { at, state, .. }) => {
                    self.rates.lock().record(*at, state);
                }
                _ => *self.rates.lock() = Rates::default(),
            }
            sleep(INTERVAL).await;
        }
    }

    fn page(&self, path: &str) -> Response {
        let report = cluster_report();
        let report = report.as_deref();

        let page = match path {
            http::HEALTH_PATH => Some(health(report)),
            "/metrics" => Some(self.metrics(report)),
            _ if self.has_status_page => self.coordinator_page(path, report),
            _ => None,
        };
        page.unwrap_or_else(|| {
            Response::error(StatusCode::NOT_FOUND, "this process serves /metrics and /health")
        })
    }

    fn metrics(&self, report: Option<&ClusterReport>) -> Response {
        let mut text = process_metrics::render(&self.metrics);
        if let Some(ClusterReport::Active { state, diagnostics, .. }) = report {
            text.push_str(&cluster_metrics::render(state, diagnostics));
        }
        Response::ok("text/plain; version=0.0.4", text)
    }

    /// Returns a page that only a coordinator or a standby has; `None` for an unknown path.
    fn coordinator_page(&self, path: &str, report: Option<&ClusterReport>) -> Option<Response> {
        Some(match (path, report) {
            ("/", _) => Response::ok("text/html", include_str!("status.html")),
            ("/status.css", _) => Response::ok("text/css", include_str!("status.css")),
            ("/status.js", _) => Response::ok("text/javascript", include_str!("status.js")),
            ("/status.json", Some(report)) => json_page(&self.status(report)),
            ("/targets", Some(ClusterReport::Active { state, .. })) => {
                json_page(&self.targets(state))
            }
            ("/targets", Some(ClusterReport::Standby { .. })) => json_page(&json!([])),
            // After an error, Prometheus keeps the targets that it knows.
            ("/status.json" | "/targets", None) => Response::error(
                StatusCode::SERVICE_UNAVAILABLE,
                "this process is not the coordinator now",
            ),
            _ => return None,
        })
    }

    fn status(&self, report: &ClusterReport) -> Value {
        match report {
            ClusterReport::Active { state, diagnostics, history, .. } => json!({
                "cluster": Overview::new(state, diagnostics, history, &self.rates.lock()),
                "release": env!("CARGO_PKG_VERSION"),
                "started_at": process_metrics::START_TIME.get().map(Duration::as_secs),
                "now": UNIX_EPOCH.elapsed().unwrap_or_default().as_secs(),
            }),
            ClusterReport::Standby { coordinator, is_heard, own_address, cluster_name } => json!({
                "name": cluster_name,
                "standby": own_address,
                "coordinator": coordinator,
                "coordinator_page": page_address(coordinator, self.port_offset),
                "is_heard": is_heard,
            }),
        }
    }

    /// Lists agents and instances for the HTTP service discovery of Prometheus. It knows the
    /// coordinator and the standby already, because it asks them.
    fn targets(&self, state: &ClusterState) -> Value {
        let agents = state.hosts.iter().filter_map(|member| {
            self.target(&member.host.agent_addresses, json!({ "host": member.host.name }))
        });

        // An embedder's program has metrics of its own, or none.
        let is_ours = !state.has_embedders_program();
        let instances =
            state.instances.iter().filter(|instance| is_ours && instance.row.shard != CATALOG);
        let instances = instances.filter_map(|instance| {
            let content = instance.row.shard.to_string();
            let dbid = instance.dbid.to_string();
            let labels = json!({ "host": instance.row.host, "content": content, "dbid": dbid });
            self.target(&instance.row.addresses, labels)
        });
        agents.chain(instances).collect()
    }

    fn target(&self, addresses: &[String], labels: Value) -> Option<Value> {
        let address = page_address(addresses.first()?, self.port_offset)?;
        Some(json!({ "targets": [address], "labels": labels }))
    }
}
