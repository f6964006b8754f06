//! Logging and tracing options.

use std::path::PathBuf;

use anyhow::Result;

/// The options for logging.
#[derive(clap::Args)]
pub(crate) struct Log {
    /// The log filter, e.g. info or skep_kubelet=debug,info.
    #[arg(
        long,
        env = "SKEP_LOG",
        default_value = "info,openraft=off,kube_client::client::tls=error"
    )]
    log: String,
    /// Log as JSON lines.
    #[arg(long)]
    log_json: bool,
    /// Path to a TracingConfiguration, as in kube-apiserver, for sending request traces to an
    /// OpenTelemetry collector. The collector is reached from the caller's network namespace.
    #[arg(long, value_name = "FILE")]
    pub(crate) tracing_config_file: Option<PathBuf>,
}

impl Log {
    /// `service` is the name of the process in traces.
    pub(crate) fn init(&self, service: &'static str) -> Result<()> {
        let json = self.log_json;
        let filter = self.log.clone();
        let traces = self.tracing_config_file.clone();
        skep_telemetry::init(&skep_telemetry::Settings {
            json,
            filter,
            traces,
            service,
        })?;
        skep_supervisor::install_panic_hook();
        Ok(())
    }
}
