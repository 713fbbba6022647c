//! Live views of a cluster: in a terminal or a browser, and for Prometheus.
//!
//! [`overview`] condenses the coordinator's state, with the load that [`rates`] has sampled.
//! [`top`] asks for that state and draws it on a [`screen`], and [`pages`] serves it over HTTP,
//! beside the [`process_metrics`] and the [`cluster_metrics`].

mod cluster_metrics;
mod overview;
pub(super) mod pages;
mod process_metrics;
mod rates;
mod screen;
#[cfg(test)]
mod tests;
pub(super) mod top;
