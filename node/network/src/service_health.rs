//! The health check of a Service with `externalTrafficPolicy: Local` (`healthCheckNodePort`). It
//! tells load balancers whether this node has endpoints of the Service.
//!
//! Each port has one task and one listener. Both end when the Service is deleted.

use std::collections::HashMap;
use std::net::{Ipv6Addr, SocketAddr};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};

use axum::Router;
use axum::http::{HeaderName, StatusCode, header};
use axum::response::{IntoResponse, Response};
use skep_netmodel::{HealthCheck, ObjectName};
use tokio_util::sync::{CancellationToken, DropGuard};

use crate::proxy_health::{ProxyHealth, ServiceCheck};

const WEIGHT: HeaderName = HeaderName::from_static("x-load-balancing-endpoint-weight");

/// The open ports, by Service.
pub(crate) struct HealthPorts {
    served: HashMap<ObjectName, Served>,
    health: Arc<ProxyHealth>,
}

struct Served {
    port: u16,
    local: Arc<AtomicUsize>,
    _stop: DropGuard,
}

impl HealthPorts {
    pub(crate) fn new(health: Arc<ProxyHealth>) -> Self {
        // An earlier run of the loop may have left some.
        health.checks.lock().clear();
        Self {
            served: HashMap::new(),
            health,
        }
    }

    /// Updates a Service's answer, or closes its port if `None`. If a port cannot be opened, this
    /// is logged, and load balancers send the node no connections until a retry succeeds.
    pub(crate) fn set(&mut self, service: &ObjectName, check: Option<HealthCheck>) {
        self.publish(service, check);
        let Some(check) = check else {
            self.served.remove(service);
            return;
        };
        if let Some(served) = self
            .served
            .get(service)
            .filter(|served| served.port == check.port)
        {
            served.local.store(check.local, Ordering::Relaxed);
            return;
        }

        // The port is new, or has changed.
        self.served.remove(service);
        let address = SocketAddr::from((Ipv6Addr::UNSPECIFIED, check.port));
        let listener = (!self.health.yields_ports()).then(|| self.health.listen(address));
        if let Some(Err(error)) = &listener {
            tracing::error!(
                %service,
                port = check.port,
                %error,
                "failed to open the health check node port; retrying"
            );
        }

        let local = Arc::new(AtomicUsize::new(check.local));
        let stop = CancellationToken::new();
        let router = router(service.clone(), Arc::clone(&local));
        let health = Arc::clone(&self.health);
        // The port's former Service, or kube-proxy, may not have closed it yet.
        tokio::spawn(stop.clone().run_until_cancelled_owned(async move {
            health
                .hold_port(
                    address,
                    listener.and_then(Result::ok),
                    router,
                    &AtomicBool::default(),
                )
                .await;
        }));
        self.served.insert(
            service.clone(),
            Served {
                port: check.port,
                local,
                _stop: stop.drop_guard(),
            },
        );
    }

    /// Records a change for the stand-in.
    fn publish(&self, service: &ObjectName, check: Option<HealthCheck>) {
        let mut checks = self.health.checks.lock();
        let is_own = |it: &ServiceCheck| *service == ObjectName::new(&it.namespace, &it.name);
        // Another Service may have taken the port already.
        if let Some(former) = self.served.get(service)
            && checks.get(&former.port).is_some_and(is_own)
        {
            checks.remove(&former.port);
        }

        if let Some(HealthCheck { port, local }) = check {
            let answer = ServiceCheck {
                namespace: service.namespace.to_string(),
                name: service.name.to_string(),
                local,
            };
            checks.insert(port, answer);
        }
    }
}

fn router(service: ObjectName, local: Arc<AtomicUsize>) -> Router {
    let answer = move || {
        let service = service.clone();
        let local = Arc::clone(&local);
        async move { answer(&service, local.load(Ordering::Relaxed)) }
    };
    Router::new().fallback(answer)
}

/// The answer to every request. It has kube-proxy's format, which load balancers know.
fn answer(service: &ObjectName, local: usize) -> Response {
    let status = if local > 0 {
        StatusCode::OK
    } else {
        StatusCode::SERVICE_UNAVAILABLE
    };
    let headers = [
        (header::CONTENT_TYPE, "application/json".to_owned()),
        (header::X_CONTENT_TYPE_OPTIONS, "nosniff".to_owned()),
        (WEIGHT, local.to_string()),
    ];
    let ObjectName { namespace, name } = service;
    let body = format!(
        "{{\n\t\"service\": {{\n\t\t\"namespace\": {namespace:?},\n\t\t\"name\": {name:?}\n\t}},\n\t\"localEndpoints\": {local},\n\
         \t\"serviceProxyHealthy\": true\n}}"
    );
    (status, headers, body).into_response()
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
    use tokio::net::TcpStream;

    use super::*;

    async fn ask(port: u16) -> std::io::Result<String> {
        let mut stream = TcpStream::connect((Ipv6Addr::LOCALHOST, port)).await?;
        stream
            .write_all(b"GET / HTTP/1.1\r\nHost: node\r\nConnection: close\r\n\r\n")
            .await?;
        let mut text = String::new();
        stream.read_to_string(&mut text).await?;
        Ok(text)
    }

    #[tokio::test]
    async fn an_address_without_node_ports_gives_no_answer() {
        let free = std::net::TcpListener::bind("[::]:0").unwrap().local_addr();
        let port = free.unwrap().port();
        let health = Arc::<ProxyHealth>::default();
        health.limit_checks(|local| local.is_ipv4());
        let mut ports = HealthPorts::new(health);
        let check = HealthCheck { port, local: 1 };
        ports.set(&ObjectName::new("shop", "web"), Some(check));
        assert_eq!(ask(port).await.unwrap_or_default(), "");
    }

    #[tokio::test]
    async fn a_load_balancer_reads_how_many_backends_there_are() {
        let service = ObjectName::new("shop", "web");
        let free = std::net::TcpListener::bind("[::]:0").unwrap().local_addr();
        let port = free.unwrap().port();
        let mut ports = HealthPorts::new(Arc::default());
        for (local, status) in [(2, "200 OK"), (0, "503 Service Unavailable")] {
            ports.set(&service, Some(HealthCheck { port, local }));
            let answer = ask(port).await.unwrap();
            let (head, body) = answer.split_once("\r\n\r\n").unwrap();
            assert!(head.starts_with(&format!("HTTP/1.1 {status}")), "{head}");
            for line in [
                "content-type: application/json",
                "x-content-type-options: nosniff",
            ] {
                assert!(head.contains(line), "{head}");
            }
            assert!(
                head.contains(&format!("x-load-balancing-endpoint-weight: {local}")),
                "{head}"
            );
            let body: serde_json::Value = serde_json::from_str(body).unwrap();
            let expected = serde_json::json!({
                "service": {"namespace": "shop", "name": "web"},
                "localEndpoints": local,
                "serviceProxyHealthy": true,
            });
            assert_eq!(body, expected);
        }
        ports.set(&service, None);
        let gone = async {
            while ask(port).await.is_ok() {
                tokio::task::yield_now().await;
            }
        };
        tokio::time::timeout(Duration::from_secs(60), gone)
            .await
            .unwrap();
    }
}
