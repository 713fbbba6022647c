//! Live views of a cluster: in a terminal or a browser, and for Prometheus.

mod cluster_metrics;
mod overview;
pub(super) mod pages;
mod process_metrics;
mod rates;
mod screen;
#[cfg(test)]
mod tests;
pub(super) mod top;
