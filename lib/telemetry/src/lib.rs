//! Logging set-up, rotated log files, traces, and the metric registry.
//!
//! A binary calls [`init`] once, and [`finish_traces`] on exit. Metric families are statics that
//! register themselves with their [`Component`], or with [`Registry::global`] if they describe the
//! whole process. Metrics computed at scrape time come from a registry's sources, or are written
//! with [`write_metric`]. This crate has no tasks and no channels, except for one thread that
//! exports traces if they are set up.
//!
//! Traces are built from `tracing` spans. OpenTelemetry's own context is thread-local, and would be
//! lost when a client hands a request to another task.

#![forbid(unsafe_code)]

mod component;
mod file;
mod logging;
mod metrics;
mod process;
mod series;
mod text;
mod traces;

pub use component::Component;
pub use file::{LogFile, LogFileOptions};
pub use logging::{InitError, Settings, init};
pub use metrics::{Buckets, Counter, Family, Gauge, Histogram, Histograms, Labels, Registry};
pub use series::SeriesCache;
pub use text::{
    CONTENT_TYPE, Distribution, Sample, labels, write_histograms, write_metric, write_pressure,
};
pub use traces::{
    RecordedSpans, TracesError, finish_traces, layer as traces_layer, receive_span, send_span,
};
