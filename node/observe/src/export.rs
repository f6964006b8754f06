//! Exports flow events as JSON lines, or as the log records of OTLP.

use std::path::PathBuf;
use std::time::Duration;

use opentelemetry_proto::tonic::collector::logs::v1::ExportLogsServiceRequest;
use opentelemetry_proto::tonic::collector::logs::v1::logs_service_client::LogsServiceClient;
use opentelemetry_proto::tonic::common::v1::{AnyValue, KeyValue, any_value};
use opentelemetry_proto::tonic::logs::v1::{LogRecord, ResourceLogs, ScopeLogs, SeverityNumber};
use opentelemetry_proto::tonic::resource::v1::Resource;
use skep_inspect::full_name;
use skep_telemetry::{LogFile, LogFileOptions};
use tokio_util::sync::CancellationToken;
use tonic::transport::{Channel, Endpoint};

use crate::flows::{UnknownVerdict, verdicts};
use crate::{InspectService, v1};

/// The size at which the file of exported flows is rotated, in MiB. Three old files are kept.
#[doc(alias = "limit")]
const FLOW_FILE_MIB_MAX: u64 = 100;
const BACKUPS_MAX: usize = 3;
/// Records in one request, which collectors limit to 4 MiB.
const RECORDS_MAX: usize = 2_048;
const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);
/// The pause after a failure. Events that overflow meanwhile are reported as lost.
const RETRY_INTERVAL: Duration = Duration::from_secs(5);

/// An invalid setting of a [`FlowExport`].
#[derive(Debug, thiserror::Error)]
pub enum FlowExportError {
    /// The filter has an unknown key.
    #[error("{0} is not a filter: expected verdict, pod, service or port")]
    UnknownKey(String),
    /// The filter has an unknown verdict.
    #[error(transparent)]
    Verdict(#[from] UnknownVerdict),
    /// The filter's port is not a number up to 65535.
    #[error("{0} is not a port")]
    Port(String),
    /// The collector's address has no port, or has a path or another scheme.
    #[error("expected HOST:PORT; TLS is not supported")]
    Collector,
}

/// Why a batch of events was not exported.
#[derive(Debug, thiserror::Error)]
enum SendError {
    #[error(transparent)]
    File(#[from] std::io::Error),
    #[error(transparent)]
    Task(#[from] tokio::task::JoinError),
    #[error(transparent)]
    Collector(#[from] tonic::Status),
}

/// Where a node's flows are exported.
#[derive(Clone, Debug, Default)]
pub struct FlowExport {
    /// A file of JSON lines.
    pub file: Option<PathBuf>,
    /// A collector of OTLP over gRPC.
    pub otlp: Option<Endpoint>,
    /// The events to export.
    pub filter: v1::WatchFlowsRequest,
}

impl FlowExport {
    /// Parses `KEY=VALUE&…`, with the keys `verdict`, `pod`, `service` and `port`.
    ///
    /// # Errors
    /// The first invalid pair.
    pub fn parse_filter(text: &str) -> Result<v1::WatchFlowsRequest, FlowExportError> {
        let mut filter = v1::WatchFlowsRequest::default();
        for (key, value) in form_urlencoded::parse(text.as_bytes()) {
            match &*key {
                "verdict" => {
                    verdicts(&value)?;
                    filter.verdict = value.into();
                }
                "pod" if value.parse::<std::net::IpAddr>().is_ok() => filter.pod = value.into(),
                "pod" => filter.pod = full_name(&value),
                "service" => filter.service = full_name(&value),
                "port" => {
                    let port = value.parse::<u16>();
                    filter.port = port
                        .map_err(|_| FlowExportError::Port(value.into()))?
                        .into();
                }
                _ => return Err(FlowExportError::UnknownKey(key.into())),
            }
        }
        Ok(filter)
    }

    /// Parses `HOST:PORT` or `http://HOST:PORT`.
    ///
    /// # Errors
    /// The text has neither form.
    pub fn parse_collector(text: &str) -> Result<Endpoint, FlowExportError> {
        let url = format!("http://{}", text.trim_start_matches("http://"));
        let endpoint = Endpoint::from_shared(url)
            .ok()
            .filter(|it| it.uri().port().is_some() && it.uri().path() == "/")
            .ok_or(FlowExportError::Collector)?;
        Ok(endpoint
            .connect_timeout(REQUEST_TIMEOUT)
            .timeout(REQUEST_TIMEOUT))
    }

    /// Whether there is a destination.
    pub fn is_on(&self) -> bool {
        self.file.is_some() || self.otlp.is_some()
    }

    /// Exports until `stop`. Each destination has its own watcher, so that one does not delay the
    /// other.
    pub async fn run(self, inspect: InspectService, stop: CancellationToken) {
        let file = self.file.map(|path| {
            let options = LogFileOptions {
                path,
                size_max_mb: FLOW_FILE_MIB_MAX,
                backups_max: BACKUPS_MAX,
                age_max_days: 0,
            };
            Sink::File(options, None)
        });
        let otlp = self
            .otlp
            .map(|endpoint| Sink::Otlp(LogsServiceClient::new(skep_outbound::channel(&endpoint))));
        let exports = file
            .into_iter()
            .chain(otlp)
            .map(|sink| sink.follow(&inspect, &self.filter));
        stop.run_until_cancelled(futures::future::join_all(exports))
            .await;
    }
}

enum Sink {
    /// The file is opened again after a failure.
    File(LogFileOptions, Option<LogFile>),
    Otlp(LogsServiceClient<Channel>),
}

impl Sink {
    async fn follow(mut self, inspect: &InspectService, filter: &v1::WatchFlowsRequest) {
        let mut lost = 0;
        let mut is_failing = false;
        // Only the first of consecutive failures is logged.
        let mut report = |error: Option<&dyn std::fmt::Display>| {
            if let Some(error) = error
                && !is_failing
            {
                tracing::warn!(%error, "failed to export flows; retrying");
            }
            is_failing = error.is_some();
        };

        loop {
            // The filter's pod or Service may not exist yet.
            let mut batches = match inspect.flows(filter.clone()).await {
                Ok(batches) => batches,
                Err(status) => {
                    report(Some(&status.message()));
                    tokio::time::sleep(RETRY_INTERVAL).await;
                    continue;
                }
            };
            while let Some(mut batch) = batches.recv().await {
                // A batch that could not be sent is not repeated, but counted in the next one.
                if lost > 0 {
                    batch.push(v1::FlowEvent {
                        node: Some(inspect.node().to_owned()),
                        lost: Some(lost),
                        ..v1::FlowEvent::default()
                    });
                }

                let count = batch.iter().map(|event| event.lost.unwrap_or(1)).sum();
                let sent = self.send(inspect.node(), batch).await;
                report(sent.as_ref().err().map(|error| error as _));
                lost = if sent.is_ok() { 0 } else { count };
                if sent.is_err() {
                    tokio::time::sleep(RETRY_INTERVAL).await;
                }
            }
        }
    }

    async fn send(&mut self, node: &str, events: Vec<v1::FlowEvent>) -> Result<(), SendError> {
        match self {
            Self::File(options, open) => {
                let options = options.clone();
                let current = open.take();
                let write = move || {
                    let lines: Vec<_> = events
                        .iter()
                        .map(serde_json::to_vec)
                        .collect::<Result<_, _>>()?;
                    let mut file = current.map_or_else(|| LogFile::open(&options), Ok)?;
                    file.write(&lines).map(|()| file)
                };
                *open = Some(tokio::task::spawn_blocking(write).await??);
            }
            Self::Otlp(client) => {
                for events in events.chunks(RECORDS_MAX) {
                    client.export(request(node, events)).await?;
                }
            }
        }
        Ok(())
    }
}

fn request(node: &str, events: &[v1::FlowEvent]) -> ExportLogsServiceRequest {
    let attributes = attributes([
        ("service.name", text("skep-node")),
        ("k8s.node.name", text(node)),
    ]);
    let scope_logs = vec![ScopeLogs {
        log_records: events.iter().map(record).collect(),
        ..ScopeLogs::default()
    }];
    let resource = Some(Resource {
        attributes,
        ..Resource::default()
    });
    ExportLogsServiceRequest {
        resource_logs: vec![ResourceLogs {
            resource,
            scope_logs,
            ..ResourceLogs::default()
        }],
    }
}

/// The body is the JSON line. Attributes have the names of OpenTelemetry's semantic conventions.
fn record(event: &v1::FlowEvent) -> LogRecord {
    let time = event
        .time
        .as_ref()
        .and_then(|time| time.parse().ok())
        .unwrap_or_else(jiff::Timestamp::now);
    let some = |field: Option<&String>| field.and_then(|it| text(it));
    let port = |end: Option<&v1::FlowEnd>| Some(any_value::Value::IntValue(end?.port?.into()));
    let from = event.source.as_ref();
    let to = event.destination.as_ref();
    LogRecord {
        time_unix_nano: time.as_nanosecond().try_into().unwrap_or(0),
        severity_number: SeverityNumber::Info.into(),
        event_name: "skep.flow".to_owned(),
        body: Some(AnyValue {
            value: serde_json::to_string(event)
                .ok()
                .map(any_value::Value::StringValue),
        }),
        attributes: attributes([
            (
                "network.transport",
                some(event.protocol.as_ref().map(|it| it.to_lowercase()).as_ref()),
            ),
            ("source.address", some(from.and_then(|end| end.ip.as_ref()))),
            ("source.port", port(from)),
            (
                "destination.address",
                some(to.and_then(|end| end.ip.as_ref())),
            ),
            ("destination.port", port(to)),
            ("skep.flow.verdict", some(event.verdict.as_ref())),
            ("skep.flow.reason", some(event.reason.as_ref())),
        ]),
        ..LogRecord::default()
    }
}

fn text(text: &str) -> Option<any_value::Value> {
    Some(any_value::Value::StringValue(text.to_owned()))
}

fn attributes<const N: usize>(all: [(&str, Option<any_value::Value>); N]) -> Vec<KeyValue> {
    let attribute = |(key, value): (&str, _)| KeyValue {
        key: key.to_owned(),
        value: Some(AnyValue { value }),
        ..KeyValue::default()
    };
    all.into_iter()
        .filter(|(_, value)| value.is_some())
        .map(attribute)
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn invalid_filters_and_collectors_are_refused() {
        let filter =
            FlowExport::parse_filter("verdict=dropped,refused&service=web&port=80&pod=fd00::1")
                .unwrap();
        let expected = ("dropped,refused", "default/web", 80, "fd00::1");
        assert_eq!(
            (
                &*filter.verdict,
                &*filter.service,
                filter.port,
                &*filter.pod
            ),
            expected
        );
        for bad in ["verdict=lost", "port=65536", "namespace=a", "dropped"] {
            FlowExport::parse_filter(bad).unwrap_err();
        }
        assert!(
            ["otel:4317", "http://[::1]:4317"]
                .iter()
                .all(|text| FlowExport::parse_collector(text).is_ok())
        );
        for bad in ["otel", "https://otel:4317", "otel:4318/v1/logs"] {
            assert!(
                FlowExport::parse_collector(bad)
                    .unwrap_err()
                    .to_string()
                    .starts_with("expected HOST:PORT"),
                "{bad}"
            );
        }
    }
}
