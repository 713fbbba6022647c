//! Live views of a cluster: for people in a terminal or a browser, and for Prometheus.
//!
//! # Layout
//! - `overview`: what `top` and the status page show; `rates`: how fast the logs grow
//! - `top`: the command; `screen`: its layout
//! - `pages`: the HTTP pages of a process; `status.*`: the files of the status page
//! - `process_metrics`, `cluster_metrics`: the two parts of `/metrics`

mod cluster_metrics;
mod overview;
pub(super) mod pages;
mod process_metrics;
mod rates;
mod screen;
#[cfg(test)]
mod tests;
pub(super) mod top;
