//! Logs, metrics and probes, the same in every process.
//!
//! The crate owns the set-up of `tracing`, the Prometheus recorder, and the small HTTP server behind
//! `/metrics`, `/healthz` and `/readyz`. The server has its own thread and runtime, so that it works in a
//! process without tokio and beside busy reactors. The crate defines no metric of a subsystem.
//!
//! Begin with [`Exporter::start_with`] and [`Readiness`].

mod claims;
mod exporter;
mod exposition;
mod logs;
mod outage;
mod readiness;
mod sentence;

pub use claims::name_claims;
pub use exporter::{Collector, Exporter, ExporterConfig, ExporterError, Scrape};
pub use exposition::{Exposition, Family, HistogramFamily};
pub use logs::{LogFormat, LogsError, init_logs};
pub use outage::Outage;
pub use readiness::{Gate, Readiness};
pub use sentence::sentence;
