//! The targets, endpoints and metrics that kube-prometheus expects of the control plane.

use std::net::{Ipv4Addr, TcpListener};

use serde_json::{Value, json};
use skep_apiserver::{ComponentPort, Options};

use crate::harness::{Server, options};
use crate::listening::Listening;

const SCHEDULER: ComponentPort = ComponentPort::ALL[0];

/// The text of a response, or its error code.
async fn get(client: &kube::Client, path: &str) -> Result<String, u16> {
    let answer = client
        .request_text(http::Request::get(path).body(Vec::new()).unwrap())
        .await;
    answer.map_err(|error| match error {
        kube::Error::Api(status) => status.code,
        other => panic!("{other}"),
    })
}

#[tokio::test]
async fn a_server_is_a_target_only_while_it_has_the_port() {
    let server = Server::start_with(Options {
        component_ports: vec![SCHEDULER],
        ..options(&[])
    })
    .await;
    let get = async |path: &str| server.json("GET", path, &Value::Null).await.1;
    let services =
        get("/api/v1/namespaces/kube-system/services?labelSelector=app.kubernetes.io/name").await;
    let [service] = services["items"].as_array().unwrap().as_slice() else {
        panic!("{services}")
    };
    assert_eq!(
        service["metadata"]["labels"]["app.kubernetes.io/name"],
        "kube-scheduler"
    );
    let slices = "/apis/discovery.k8s.io/v1/namespaces/kube-system/endpointslices";
    let slice = get(&format!("{slices}/skep-scheduler")).await;
    assert_eq!(
        slice["metadata"]["labels"]["kubernetes.io/service-name"],
        service["metadata"]["name"]
    );
    assert_eq!(
        slice["ports"],
        json!([{"name": "https-metrics", "port": 10259, "protocol": "TCP"}])
    );
    assert_eq!(slice["endpoints"][0]["addresses"], json!(["192.0.2.1"]));
    assert_eq!(
        server
            .code("GET", &format!("{slices}/skep-controller-manager"))
            .await,
        404
    );

    server.api.shutdown();
    let restarted = server.restarted_with(options(&[])).await;
    let client = restarted.client("admin", &["system:masters"]);
    for path in [slices, "/api/v1/namespaces/kube-system/endpoints"] {
        let listed = self::get(&client, &format!("{path}/skep-scheduler"))
            .await
            .unwrap();
        assert!(!listed.contains("192.0.2.1"), "{listed}");
    }
}

#[tokio::test]
async fn a_component_port_serves_only_its_metrics_and_only_with_permission() {
    let mut listening = Listening::start().await;
    let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).unwrap();
    listening.url = format!("https://{}", listener.local_addr().unwrap());
    let api = listening.server.api.clone();
    let tls = listening.pki.server_tls().unwrap();
    let stop = listening.stop.clone();
    tokio::spawn(async move {
        api.serve_component(SCHEDULER, listener, tls, stop)
            .await
            .unwrap();
    });
    get(
        &listening.server.api.client("system:kube-scheduler", &[]),
        "/version",
    )
    .await
    .unwrap();

    let admin = listening
        .client(&listening.pki, Some(("admin", Some("system:masters"))))
        .await;
    let text = get(&admin, "/metrics").await.unwrap();
    assert!(
        text.contains("rest_client_requests_total{code=\"200\",method=\"GET\","),
        "{text}"
    );
    assert!(
        text.contains("\nkubernetes_build_info{") && !text.contains("apiserver_"),
        "{text}"
    );
    let slis = get(&admin, "/metrics/slis").await.unwrap();
    assert!(
        slis.contains("kubernetes_healthcheck{name=\"ping\",type=\"healthz\"} 1\n"),
        "{slis}"
    );
    assert_eq!(get(&admin, "/api/v1/secrets").await, Err(404));
    let tenant = listening.client(&listening.pki, Some(("jane", None))).await;
    assert_eq!(
        [
            get(&tenant, "/metrics").await,
            get(&tenant, "/metrics/slis").await
        ],
        [Err(403), Err(403)]
    );
}

#[tokio::test]
async fn the_metrics_of_the_availability_rules_are_served() {
    let listening = Listening::start().await;
    let admin = listening
        .client(&listening.pki, Some(("admin", Some("system:masters"))))
        .await;
    get(&admin, "/api/v1/namespaces/default/limitranges")
        .await
        .unwrap();
    assert_eq!(
        get(&admin, "/api/v1/namespaces/default/pods/none/log").await,
        Err(404)
    );
    let text =
        get(&admin, "/metrics").await.unwrap() + &get(&admin, "/metrics/slis").await.unwrap();
    let list = "verb=\"LIST\",group=\"\",version=\"v1\",resource=\"limitranges\",subresource=\"\",\
                scope=\"namespace\",component=\"apiserver\"";
    let buckets = ["1", "5", "30"]
        .map(|le| format!("apiserver_request_sli_duration_seconds_bucket{{le=\"{le}\",{list}}}"));
    let others = [
        "apiserver_request_total{verb=\"CONNECT\",dry_run=\"\",group=\"\",version=\"v1\",resource=\"pods\",",
        "apiserver_client_certificate_expiration_seconds_bucket{le=\"604800\"}",
        "aggregator_unavailable_apiservice{name=\"v1.apps\"} 0\n",
        "kubernetes_healthcheck{name=\"store\",type=\"readyz\"} 1\n",
    ];
    for row in buckets.iter().map(String::as_str).chain(others) {
        assert!(text.contains(row), "{row}\n{text}");
    }
    for verb in ["GET", "POST"] {
        let start = format!("apiserver_request_total{{verb=\"{verb}\",");
        assert!(
            text.lines()
                .any(|line| line.starts_with(&start) && line.contains("code=\"500\"")),
            "{verb}\n{text}"
        );
    }
}
