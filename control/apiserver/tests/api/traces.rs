//! One request, followed from its client through the API server to a webhook.

use std::sync::Arc;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use http::{Request, Response};
use http_body_util::BodyExt;
use hyper::body::Incoming;
use opentelemetry_sdk::trace::{SdkTracerProvider, SpanData};
use parking_lot::Mutex;
use serde_json::{Value, json};
use skep_telemetry::RecordedSpans;
use tracing_subscriber::layer::SubscriberExt;

use crate::extension::{Extension, body};
use crate::harness::Server;

const TRACE: &str = "0af7651916cd43dd8448eb211c80319c";

/// Allows everything, and keeps the header with its span.
async fn allow(
    request: Request<Incoming>,
    seen: Arc<Mutex<String>>,
) -> Response<crate::extension::Body> {
    *seen.lock() = request.headers()["traceparent"]
        .to_str()
        .unwrap()
        .to_owned();
    let review: Value =
        serde_json::from_slice(&request.into_body().collect().await.unwrap().to_bytes()).unwrap();
    let response = json!({"uid": review["request"]["uid"], "allowed": true});
    let answer = json!({
        "apiVersion": "admission.k8s.io/v1",
        "kind": "AdmissionReview",
        "response": response,
    });
    Response::new(body(answer.to_string()))
}

#[tokio::test]
async fn a_webhook_belongs_to_the_trace_of_its_request() {
    let exporter = RecordedSpans::default();
    let provider = SdkTracerProvider::builder()
        .with_simple_exporter(exporter.clone())
        .build();
    let subscriber = tracing_subscriber::registry().with(skep_telemetry::traces_layer(&provider));
    // For all tests of this process: while there is one subscriber, `tracing` asks the thread that
    // first comes to a span whether anybody wants it, and keeps the answer for all threads.
    tracing::subscriber::set_global_default(subscriber).unwrap();
    let server = Server::start().await;
    let seen = Arc::new(Mutex::new(String::new()));
    let kept = Arc::clone(&seen);
    let extension = Extension::start("localhost", None, move |request| {
        allow(request, Arc::clone(&kept))
    })
    .await;
    let url = format!("https://localhost:{}/", extension.address.port());
    let hook = json!({
        "name": "a.example.com",
        "sideEffects": "None",
        "admissionReviewVersions": ["v1"],
        "clientConfig": {"url": url, "caBundle": STANDARD.encode(&extension.ca_bundle)},
        "rules": [{
            "apiGroups": [""],
            "apiVersions": ["v1"],
            "resources": ["configmaps"],
            "operations": ["*"],
        }],
    });
    let path = "/apis/admissionregistration.k8s.io/v1/validatingwebhookconfigurations";
    server
        .create(
            path,
            &json!({"metadata": {"name": "a"}, "webhooks": [hook]}),
        )
        .await;

    let parent = format!("00-{TRACE}-b7ad6b7169203331-01");
    let headers = [
        ("content-type", "application/json"),
        ("traceparent", parent.as_str()),
    ];
    let path = "/api/v1/namespaces/default/configmaps";
    assert_eq!(
        server
            .raw("POST", path, &headers, r#"{"metadata": {"name": "a"}}"#)
            .await
            .0,
        201
    );
    let spans = exporter.take();
    let of_request = |span: &&SpanData| span.span_context.trace_id().to_string() == TRACE;
    let of_request: Vec<&SpanData> = spans.iter().filter(of_request).collect();
    let find = |name: &str| {
        *of_request
            .iter()
            .find(|span| span.name == name)
            .unwrap_or_else(|| panic!("{spans:#?}"))
    };
    let request = find("POST /api/v1/namespaces/{:namespace}/configmaps");
    assert_eq!(request.parent_span_id.to_string(), "b7ad6b7169203331");
    let hook = find("POST localhost");
    let store = find("store Txn");
    for part in [hook, store] {
        assert_eq!(part.parent_span_id, request.span_context.span_id());
    }
    assert_eq!(
        *seen.lock(),
        format!("00-{TRACE}-{}-01", hook.span_context.span_id())
    );

    // Somebody else's trace is only linked.
    let request = Request::get("/version")
        .header("traceparent", parent)
        .body(Vec::new())
        .unwrap();
    server
        .api
        .client("jane", &[])
        .request_text(request)
        .await
        .unwrap();
    let spans = exporter.take();
    let span = spans
        .iter()
        .find(|span| span.name == "GET /version" && !span.links.is_empty())
        .unwrap();
    assert_ne!(span.span_context.trace_id().to_string(), TRACE);
    assert_eq!(span.links[0].span_context.trace_id().to_string(), TRACE);
}
