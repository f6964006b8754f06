//! Distributed tracing with OpenTelemetry.
//!
//! Code creates spans with `tracing`. Spans that only traces need have the level TRACE, so that
//! they cost one comparison while tracing is off. Processes propagate spans in the `traceparent`
//! header (W3C Trace Context).

use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use http::{HeaderMap, HeaderName, HeaderValue};
use opentelemetry::propagation::{Extractor, Injector, TextMapPropagator as _};
use opentelemetry::trace::{TraceContextExt as _, TracerProvider as _};
use opentelemetry_otlp::WithTonicConfig as _;
use opentelemetry_sdk::Resource;
use opentelemetry_sdk::error::OTelSdkResult;
use opentelemetry_sdk::propagation::TraceContextPropagator;
use opentelemetry_sdk::trace::{Sampler, SdkTracerProvider, SpanData, SpanExporter};
use parking_lot::Mutex;
use serde::Deserialize;
use tokio::runtime::Runtime;
use tracing::{Metadata, Span, Subscriber};
use tracing_opentelemetry::OpenTelemetrySpanExt as _;
use tracing_subscriber::Layer;
use tracing_subscriber::filter::filter_fn;
use tracing_subscriber::registry::LookupSpan;

/// The default collector endpoint.
const ENDPOINT: &str = "localhost:4317";
const MILLION: u32 = 1_000_000;
const EXPORT_TIMEOUT: Duration = Duration::from_secs(10);
/// The timeout for flushing the last spans on exit.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(2);

/// Whether tracing is on.
static IS_ON: AtomicBool = AtomicBool::new(false);
static EXPORT: OnceLock<Export> = OnceLock::new();

/// The connection to the collector.
struct Export {
    spans: SdkTracerProvider,
    /// The connection's tasks. They must not depend on the runtime that they observe.
    _tasks: Runtime,
}

/// Why traces could not be set up.
#[derive(Debug, thiserror::Error)]
pub enum TracesError {
    /// The file cannot be read, or is not a valid `TracingConfiguration`.
    #[error("{}: {reason}", path.display())]
    Config {
        /// The file.
        path: PathBuf,
        /// The reason.
        reason: String,
    },
    /// The exporter cannot be started.
    #[error("cannot export traces")]
    Export(#[source] Box<dyn std::error::Error + Send + Sync>),
}

/// Upstream's `TracingConfiguration` of `apiserver.config.k8s.io` (KEP-647).
#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields, rename_all = "camelCase")]
struct Config {
    api_version: String,
    kind: String,
    endpoint: Option<String>,
    sampling_rate_per_million: Option<u32>,
}

impl Config {
    fn parse(text: &str) -> Result<Self, String> {
        let config: Self = serde_saphyr::from_str(text).map_err(|error| error.to_string())?;
        let version = config
            .api_version
            .strip_prefix("apiserver.config.k8s.io/")
            .unwrap_or_default();
        if config.kind != "TracingConfiguration"
            || !["v1", "v1beta1", "v1alpha1"].contains(&version)
        {
            let Self {
                api_version, kind, ..
            } = config;
            return Err(format!(
                "no kind {kind:?} is registered for version {api_version:?}"
            ));
        }
        if config
            .sampling_rate_per_million
            .is_some_and(|rate| rate > MILLION)
        {
            return Err(
                "samplingRatePerMillion: sampling rate per million must be less than or equal to \
                 one million"
                    .to_owned(),
            );
        }
        Ok(config)
    }

    /// Samples a share of the traces that start here; others follow their parent's decision.
    fn sampler(&self) -> Sampler {
        let rate = f64::from(self.sampling_rate_per_million.unwrap_or(0)) / f64::from(MILLION);
        Sampler::ParentBased(Box::new(Sampler::TraceIdRatioBased(rate)))
    }
}

/// Starts exporting spans to the collector that a file names.
///
/// # Errors
/// [`TracesError`] if the file is invalid, or the exporter cannot be started.
pub(crate) fn start<S>(
    path: &Path,
    service: &'static str,
) -> Result<impl Layer<S> + use<S>, TracesError>
where
    S: Subscriber + for<'a> LookupSpan<'a> + Send + Sync,
{
    let invalid = |reason| TracesError::Config {
        path: path.to_owned(),
        reason,
    };
    let text = std::fs::read_to_string(path).map_err(|error| invalid(error.to_string()))?;
    let config = Config::parse(&text).map_err(invalid)?;
    let failed = |error: Box<dyn std::error::Error + Send + Sync>| TracesError::Export(error);
    let tasks = tokio::runtime::Builder::new_multi_thread()
        .worker_threads(1)
        .thread_name("skep:traces")
        .enable_all()
        .build()
        .map_err(|error| failed(error.into()))?;
    let endpoint = config
        .endpoint
        .as_deref()
        .unwrap_or(ENDPOINT)
        .trim_start_matches("dns:///");
    let endpoint = if endpoint.contains("//") {
        endpoint.to_owned()
    } else {
        format!("http://{endpoint}")
    };
    if endpoint.starts_with("https:") {
        return Err(invalid(
            "endpoint: expected HOST:PORT; TLS is not supported".to_owned(),
        ));
    }
    let endpoint =
        tonic::transport::Endpoint::from_shared(endpoint).map_err(|error| failed(error.into()))?;
    let exporter = {
        let _tasks = tasks.enter();
        opentelemetry_otlp::SpanExporter::builder()
            .with_tonic()
            .with_channel(skep_outbound::channel(
                &endpoint
                    .connect_timeout(EXPORT_TIMEOUT)
                    .timeout(EXPORT_TIMEOUT),
            ))
            .build()
            .map_err(|error| failed(error.into()))?
    };
    let spans = SdkTracerProvider::builder()
        .with_batch_exporter(exporter)
        .with_sampler(config.sampler())
        .with_resource(Resource::builder().with_service_name(service).build())
        .build();
    let layer = layer(&spans);
    // A second call fails later, because a subscriber is already installed.
    let _ = EXPORT.set(Export {
        spans,
        _tasks: tasks,
    });
    Ok(layer)
}

/// Flushes the last spans. Call it on exit.
pub fn finish_traces() {
    if let Some(export) = EXPORT.get()
        && let Err(error) = export.spans.shutdown_with_timeout(FLUSH_TIMEOUT)
    {
        tracing::debug!(%error, "failed to flush the last spans");
    }
}

/// The layer that turns this project's spans into traces, for tests and for [`crate::init`].
pub fn layer<S>(spans: &SdkTracerProvider) -> impl Layer<S> + use<S>
where
    S: Subscriber + for<'a> LookupSpan<'a> + Send + Sync,
{
    IS_ON.store(true, Ordering::Relaxed);
    let is_own =
        |metadata: &Metadata<'_>| metadata.is_span() && metadata.target().starts_with("skep");
    // Source locations mean nothing to users, and would double the size of a span.
    tracing_opentelemetry::layer()
        .with_tracer(spans.tracer("skep"))
        .with_location(false)
        .with_target(false)
        .with_threads(false)
        .with_tracked_inactivity(false)
        .with_filter(filter_fn(is_own))
}

/// Keeps the spans that have ended, for tests.
#[derive(Clone, Debug, Default)]
pub struct RecordedSpans(Arc<Mutex<Vec<SpanData>>>);

impl SpanExporter for RecordedSpans {
    fn export(&self, batch: Vec<SpanData>) -> impl Future<Output = OTelSdkResult> + Send {
        self.0.lock().extend(batch);
        std::future::ready(Ok(()))
    }
}

impl RecordedSpans {
    /// The spans since the last call.
    #[must_use]
    pub fn take(&self) -> Vec<SpanData> {
        std::mem::take(&mut *self.0.lock())
    }
}

/// Adds the span's context to a request's headers, replacing that of an earlier sender. Does
/// nothing while tracing is off.
pub fn send_span(span: &Span, headers: &mut HeaderMap) {
    if IS_ON.load(Ordering::Relaxed) {
        TraceContextPropagator::new().inject_context(&span.context(), &mut Headers(headers));
    }
}

/// Makes a span part of its sender's trace. An untrusted sender's span is only linked, because it
/// could otherwise flood the collector.
pub fn receive_span(span: &Span, headers: &HeaderMap, is_trusted: bool) {
    if !IS_ON.load(Ordering::Relaxed) {
        return;
    }
    let sender = TraceContextPropagator::new().extract(&HeadersOf(headers));
    let context = sender.span().span_context().clone();
    if !context.is_valid() {
        return;
    }
    if is_trusted {
        // It fails only if the span has already begun.
        let _ = span.set_parent(sender);
    } else {
        span.add_link(context);
    }
}

struct Headers<'a>(&'a mut HeaderMap);

impl Injector for Headers<'_> {
    fn set(&mut self, key: &str, value: String) {
        if let (Ok(name), Ok(value)) = (
            HeaderName::from_bytes(key.as_bytes()),
            HeaderValue::from_str(&value),
        ) {
            self.0.insert(name, value);
        }
    }
}

struct HeadersOf<'a>(&'a HeaderMap);

impl Extractor for HeadersOf<'_> {
    fn get(&self, key: &str) -> Option<&str> {
        self.0.get(key)?.to_str().ok()
    }

    fn keys(&self) -> Vec<&str> {
        self.0.keys().map(HeaderName::as_str).collect()
    }
}

#[cfg(test)]
mod tests {
    use opentelemetry::trace::SpanId;
    use tracing::trace_span;
    use tracing_subscriber::layer::SubscriberExt as _;

    use super::*;

    /// The spans that `work` makes.
    fn record(sampler: Sampler, work: impl FnOnce()) -> Vec<SpanData> {
        let spans = RecordedSpans::default();
        let provider = SdkTracerProvider::builder()
            .with_simple_exporter(spans.clone())
            .with_sampler(sampler)
            .build();
        let subscriber = tracing_subscriber::registry().with(layer(&provider));
        tracing::subscriber::with_default(subscriber, work);
        spans.take()
    }

    #[test]
    fn a_request_continues_the_trace_of_a_trusted_sender() {
        let mut headers = HeaderMap::new();
        let sent = record(Sampler::AlwaysOn, || {
            let call = trace_span!("call");
            send_span(&call, &mut headers);
        });
        assert!(
            headers["traceparent"].to_str().unwrap().ends_with("-01"),
            "{headers:?}"
        );
        // The receiver's own rate is 0.
        let never = || {
            Config::parse("{apiVersion: apiserver.config.k8s.io/v1, kind: TracingConfiguration}")
                .unwrap()
        };
        let trusted = record(never().sampler(), || {
            receive_span(&trace_span!("request"), &headers, true);
        });
        assert_eq!(
            trusted[0].span_context.trace_id(),
            sent[0].span_context.trace_id()
        );
        assert_eq!(trusted[0].parent_span_id, sent[0].span_context.span_id());
        assert!(
            record(never().sampler(), || receive_span(
                &trace_span!("request"),
                &headers,
                false
            ))
            .is_empty()
        );
        let linked = record(Sampler::AlwaysOn, || {
            receive_span(&trace_span!("request"), &headers, false);
        });
        assert_eq!(
            (linked[0].parent_span_id, linked[0].links.len()),
            (SpanId::INVALID, 1)
        );
    }

    #[test]
    fn the_configuration_matches_upstream() {
        let parse =
            |text: &str| Config::parse(&format!("kind: TracingConfiguration\napiVersion: {text}"));
        let config = parse(
            "apiserver.config.k8s.io/v1beta1\nendpoint: collector:4317\nsamplingRatePerMillion: 100",
        );
        let config = config.unwrap();
        assert_eq!(
            (config.endpoint.as_deref(), config.sampling_rate_per_million),
            (Some("collector:4317"), Some(100))
        );
        for bad in [
            "v1",
            "apiserver.config.k8s.io/v2",
            "apiserver.config.k8s.io/v1\nsamplingRatePerMillion: 1000001",
            "apiserver.config.k8s.io/v1\nsamplingRatePerMillion: -1",
            "apiserver.config.k8s.io/v1\nendpiont: a",
        ] {
            parse(bad).unwrap_err();
        }
    }
}
