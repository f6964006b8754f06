//! Logs to standard error: coloured text on a terminal, and plain text or JSON elsewhere.

use std::io::IsTerminal;
use std::path::PathBuf;

use tracing_subscriber::layer::SubscriberExt as _;
use tracing_subscriber::util::SubscriberInitExt as _;
use tracing_subscriber::{EnvFilter, Layer as _};

use crate::traces::{self, TracesError};

/// Logging settings.
#[derive(Clone, Debug, Default)]
pub struct Settings {
    /// Writes one JSON object per line instead of text.
    pub json: bool,
    /// Directives of `tracing-subscriber`, e.g. `info,skep_scheduler=debug`. Empty means `info`.
    pub filter: String,
    /// The `TracingConfiguration` that names the trace collector. Without it, tracing is off.
    pub traces: Option<PathBuf>,
    /// The name of the process in traces.
    pub service: &'static str,
}

/// Why logging could not be set up.
#[derive(Debug, thiserror::Error)]
pub enum InitError {
    /// The filter is invalid.
    #[error("log filter {filter:?} is not valid")]
    Filter {
        /// The given filter.
        filter: String,
        /// The parse error.
        source: tracing_subscriber::filter::ParseError,
    },
    /// A subscriber is already installed.
    #[error("logging is already set up")]
    Installed(#[source] Box<dyn std::error::Error + Send + Sync>),
    /// Traces cannot be set up.
    #[error(transparent)]
    Traces(#[from] TracesError),
}

/// Installs the subscriber of the process.
///
/// # Errors
/// [`InitError`] if the filter or the tracing configuration is invalid, or `init` was called
/// before.
pub fn init(settings: &Settings) -> Result<(), InitError> {
    let filter = parse_filter(&settings.filter)?;
    let stderr = std::io::stderr;
    if let Some(path) = &settings.traces {
        let lines = tracing_subscriber::fmt::layer()
            .with_writer(stderr)
            .log_internal_errors(false);
        let lines = if settings.json {
            lines.json().flatten_event(true).with_filter(filter).boxed()
        } else {
            lines
                .with_ansi(stderr().is_terminal())
                .with_filter(filter)
                .boxed()
        };
        let spans = traces::start(path, settings.service)?;
        let subscriber = tracing_subscriber::registry().with(spans).with(lines);
        return subscriber
            .try_init()
            .map_err(|error| InitError::Installed(error.into()));
    }
    // Lines that cannot be written are dropped. Reporting the error would also fail on a full disk,
    // and would panic.
    let builder = tracing_subscriber::fmt()
        .with_env_filter(filter)
        .with_writer(stderr)
        .log_internal_errors(false);
    if settings.json {
        builder
            .json()
            .flatten_event(true)
            .try_init()
            .map_err(InitError::Installed)
    } else {
        builder
            .with_ansi(stderr().is_terminal())
            .try_init()
            .map_err(InitError::Installed)
    }
}

fn parse_filter(filter: &str) -> Result<EnvFilter, InitError> {
    let directives = if filter.trim().is_empty() {
        "info"
    } else {
        filter
    };
    EnvFilter::try_new(directives).map_err(|source| InitError::Filter {
        filter: filter.to_owned(),
        source,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_empty_filter_is_info() {
        assert_eq!(parse_filter(" ").unwrap().to_string(), "info");
    }

    #[test]
    fn an_invalid_filter_is_reported() {
        let error = parse_filter("skep=loud").unwrap_err();
        assert_eq!(error.to_string(), "log filter \"skep=loud\" is not valid");
    }
}
