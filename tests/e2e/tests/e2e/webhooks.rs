//! Webhook servers in pods, as operators have them: their certificates change, and pods end.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use k8s_openapi::ByteString;
use k8s_openapi::api::core::v1::ConfigMap;
use kube::api::{Api, ObjectMeta, PostParams};
use serde_json::{Value, json};
use skep_e2e::TestCluster;
use skep_testkit::cluster::kubeconfig;
use skep_testkit::shared::SINGLE;

use crate::client;

/// The webhook's timeout.
const TIMEOUT: Duration = Duration::from_secs(5);
const CLIENTS: usize = 4;

/// Two webhook servers with the certificate in a Secret, and their Service.
const SERVERS: &str = "
apiVersion: apps/v1
kind: Deployment
metadata: {name: server, namespace: hooks}
spec:
  replicas: 2
  selector: {matchLabels: {app: hooks}}
  strategy: {rollingUpdate: {maxSurge: 1, maxUnavailable: 0}}
  template:
    metadata: {labels: {app: hooks}}
    spec:
      terminationGracePeriodSeconds: 10
      containers:
      - name: server
        image: skep-echo:v1
        args: [webhook]
        ports: [{name: https, containerPort: 8443}]
        readinessProbe: {httpGet: {path: /, port: https, scheme: HTTPS}, periodSeconds: 1, timeoutSeconds: 30}
        volumeMounts: [{name: certificate, mountPath: /certificate}]
      volumes: [{name: certificate, secret: {secretName: certificate}}]
---
apiVersion: v1
kind: Service
metadata: {name: server, namespace: hooks}
spec: {selector: {app: hooks}, ports: [{port: 443, targetPort: https}]}
";

/// A self-signed certificate and its key, as PEM.
pub(crate) struct Certificate {
    chain: String,
    key: String,
}

impl Certificate {
    pub(crate) fn new(names: Vec<String>) -> Result<Self> {
        let rcgen::CertifiedKey { cert, signing_key } = rcgen::generate_simple_self_signed(names)?;
        Ok(Self {
            chain: cert.pem(),
            key: signing_key.serialize_pem(),
        })
    }

    fn secret(&self) -> String {
        let data = json!({"tls.crt": self.chain, "tls.key": self.key});
        json!({
            "apiVersion": "v1",
            "kind": "Secret",
            "metadata": {"name": "certificate", "namespace": "hooks"},
            "type": "kubernetes.io/tls",
            "stringData": data,
        })
        .to_string()
    }
}

/// In the format of `caBundle`.
pub(crate) fn ca_bundle(certificates: &[&Certificate]) -> Result<Value> {
    let all: String = certificates
        .iter()
        .map(|certificate| certificate.chain.as_str())
        .collect();
    Ok(serde_json::to_value(ByteString(all.into_bytes()))?)
}

/// Starts the webhook servers, and waits until they are ready.
pub(crate) fn serve_hooks(test: &TestCluster, certificate: &Certificate) -> Result<()> {
    test.cluster.kubectl(&["create", "namespace", "hooks"])?;
    test.apply(&certificate.secret())?;
    test.apply(SERVERS)?;
    test.cluster.kubectl(&[
        "rollout",
        "status",
        "--namespace=hooks",
        "deployment/server",
        "--timeout=60s",
    ])?;
    Ok(())
}

/// A webhook for new ConfigMaps in the namespace `default`.
fn configuration(trusted: &[&Certificate], policy: &str) -> Result<String> {
    let service = json!({"namespace": "hooks", "name": "server", "path": "/allow"});
    let hook = json!({
        "name": "hooks.example.com",
        "clientConfig": {"service": service, "caBundle": ca_bundle(trusted)?},
        "rules": [{
            "apiGroups": [""],
            "apiVersions": ["v1"],
            "resources": ["configmaps"],
            "operations": ["CREATE"],
        }],
        "namespaceSelector": {"matchLabels": {"kubernetes.io/metadata.name": "default"}},
        "failurePolicy": policy,
        "timeoutSeconds": TIMEOUT.as_secs(),
        "sideEffects": "None",
        "admissionReviewVersions": ["v1"],
    });
    let configuration = json!({
        "apiVersion": "admissionregistration.k8s.io/v1",
        "kind": "ValidatingWebhookConfiguration",
        "metadata": {"name": "hooks"},
        "webhooks": [hook],
    });
    Ok(configuration.to_string())
}

/// Requests that pass the webhook, until [`Load::stop`].
struct Load {
    stop: Arc<AtomicBool>,
    thread: JoinHandle<Result<Sent>>,
}

#[derive(Default)]
struct Sent {
    count: usize,
    errors: Vec<String>,
    slowest: Duration,
}

impl Load {
    fn start() -> Self {
        let stop = Arc::new(AtomicBool::new(false));
        let stopped = Arc::clone(&stop);
        let thread = std::thread::spawn(move || {
            tokio::runtime::Builder::new_current_thread()
                .enable_all()
                .build()?
                .block_on(async {
                    let maps: Api<ConfigMap> =
                        Api::default_namespaced(client(&kubeconfig(SINGLE)).await?);
                    let clients = (0..CLIENTS).map(|_| send(&maps, &stopped));
                    let mut sent = Sent::default();
                    for one in futures::future::join_all(clients).await {
                        sent.count += one.count;
                        sent.errors.extend(one.errors);
                        sent.slowest = sent.slowest.max(one.slowest);
                    }
                    Ok(sent)
                })
        });
        Self { stop, thread }
    }

    fn stop(self) -> Result<Sent> {
        self.stop.store(true, Ordering::Relaxed);
        self.thread.join().ok().context("the load panicked")?
    }
}

async fn send(maps: &Api<ConfigMap>, stop: &AtomicBool) -> Sent {
    let metadata = ObjectMeta {
        generate_name: Some("load-".to_owned()),
        ..ObjectMeta::default()
    };
    let map = ConfigMap {
        metadata,
        ..ConfigMap::default()
    };
    let dry_run = PostParams {
        dry_run: true,
        ..PostParams::default()
    };
    let mut sent = Sent::default();
    while !stop.load(Ordering::Relaxed) {
        let began = Instant::now();
        sent.errors.extend(
            maps.create(&dry_run, &map)
                .await
                .err()
                .map(|error| error.to_string()),
        );
        sent.slowest = sent.slowest.max(began.elapsed());
        sent.count += 1;
    }
    sent
}

#[test]
fn a_webhooks_certificate_and_pods_are_replaced_under_load() -> Result<()> {
    let test = TestCluster::in_turn()?;
    let kubectl = |args: &[&str]| {
        test.cluster
            .kubectl(&[&["--namespace=hooks"], args].concat())
    };
    let certificate = || Certificate::new(vec!["server.hooks.svc".to_owned()]);
    let first = certificate()?;
    let second = certificate()?;
    serve_hooks(&test, &first)?;
    test.apply(&configuration(&[&first], "Fail")?)?;
    let load = Load::start();

    // Both are trusted while the servers change from one to the other.
    test.apply(&configuration(&[&first, &second], "Fail")?)?;
    test.apply(&second.secret())?;
    // Volumes follow within a minute, and at once if their pod changes.
    kubectl(&["annotate", "pods", "--all", "certificate=second"])?;
    let pods = || kubectl(&["get", "pods", "--output=jsonpath={.items[*].metadata.name}"]);
    for pod in pods()?.split_whitespace() {
        let path = format!("/api/v1/namespaces/hooks/pods/https:{pod}:8443/proxy/");
        let serves = || kubectl(&["get", "--raw", &path]).is_ok_and(|chain| chain == second.chain);
        test.wait_until("the new certificate", serves)?;
    }
    test.apply(&configuration(&[&second], "Fail")?)?;
    kubectl(&["rollout", "restart", "deployment/server"])?;
    kubectl(&["rollout", "status", "deployment/server", "--timeout=60s"])?;
    // The rollout is complete while the old pods are still terminating.
    test.wait_until("the end of the old servers", || {
        pods().is_ok_and(|pods| pods.split_whitespace().count() == 2)
    })?;
    let killed = pods()?
        .split_whitespace()
        .next()
        .context("no pod")?
        .to_owned();
    kubectl(&["delete", "pod", &killed, "--grace-period=0", "--force"])?;
    kubectl(&["rollout", "status", "deployment/server", "--timeout=60s"])?;
    let sent = load.stop()?;
    println!(
        "{} requests, the slowest took {:?}",
        sent.count, sent.slowest
    );
    assert_eq!(sent.errors, Vec::<String>::new());
    assert!(
        sent.count > CLIENTS && sent.slowest < 2 * TIMEOUT,
        "{} requests, {:?}",
        sent.count,
        sent.slowest
    );

    kubectl(&["scale", "deployment/server", "--replicas=0"])?;
    test.wait_until("the end of the servers", || {
        pods().is_ok_and(|pods| pods.is_empty())
    })?;
    let refused = test
        .cluster
        .kubectl(&["create", "configmap", "refused"])
        .unwrap_err()
        .to_string();
    let words = "Internal error occurred: failed calling webhook \"hooks.example.com\": failed to call webhook: Post \
                 \"https://server.hooks.svc:443/allow?timeout=5s\": no endpoints available for service \"server\"";
    assert!(refused.contains(words), "{refused}");
    test.apply(&configuration(&[&second], "Ignore")?)?;
    test.wait_until("the new failure policy", || {
        test.cluster
            .kubectl(&["create", "configmap", "accepted"])
            .is_ok()
    })
}
