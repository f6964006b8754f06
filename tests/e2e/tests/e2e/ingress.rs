//! Ingresses and Gateways, with real pods, and clients on a host outside the cluster.

mod peers;
mod published;

use anyhow::Result;
use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use skep_e2e::{TestFleet, WITHIN};
use skep_testkit::fleet::Options;
use skep_testkit::shared::PAIR_NODES;
use skep_testkit::wait_until;

use self::peers::{Client, Mirrors};
use crate::fleet::{echo, wait_ready};

const GATEWAY_IP: &str = "203.0.113.7";

/// The class and the addresses of [`INGRESS`].
const SHOWN: &[&str] = &[
    "ingress",
    "shop",
    "-o",
    "jsonpath={.spec.ingressClassName} {.status.loadBalancer.ingress[*].ip}",
];

const INGRESS: &str = "
apiVersion: v1
kind: Service
metadata: {name: echo}
spec: {selector: {app: echo}, ports: [{name: web, port: 80, targetPort: 8080}]}
---
apiVersion: networking.k8s.io/v1
kind: Ingress
metadata: {name: shop, annotations: {nginx.ingress.kubernetes.io/ssl-redirect: 'false'}}
spec:
  tls: [{hosts: [shop.test], secretName: shop}]
  defaultBackend: {service: {name: mirror, port: {number: 80}}}
  rules:
  - host: shop.test
    http: {paths: [{path: /name, pathType: Prefix, backend: {service: {name: echo, port: {name: \
                       web}}}}]}
";

const GATEWAY: &str = "
apiVersion: skep.io/v1alpha1
kind: LoadBalancerIPPool
metadata: {name: public}
spec: {addresses: [203.0.113.0/24]}
---
apiVersion: gateway.networking.k8s.io/v1
kind: Gateway
metadata: {name: front}
spec:
  gatewayClassName: skep
  addresses: [{value: 203.0.113.7}]
  listeners:
  - {name: http, port: 8080, protocol: HTTP, allowedRoutes: {namespaces: {from: All}}}
  - {name: https, port: 443, protocol: HTTPS, hostname: shop.test, tls: {certificateRefs: [{name: shop}]}}
---
apiVersion: gateway.networking.k8s.io/v1
kind: HTTPRoute
metadata: {name: guest, namespace: kube-public}
spec:
  parentRefs: [{name: front, namespace: default}]
  hostnames: [guest.test]
  rules: [{backendRefs: [{name: echo, namespace: default, port: 80}]}]
---
apiVersion: gateway.networking.k8s.io/v1
kind: HTTPRoute
metadata: {name: shop}
spec:
  parentRefs: [{name: front}]
  rules:
  - backendRefs: [{name: mirror, port: 80}]
    filters:
    - {type: URLRewrite, urlRewrite: {hostname: inside, path: {type: ReplacePrefixMatch, replacePrefixMatch: /v2}}}
    - {type: ResponseHeaderModifier, responseHeaderModifier: {set: [{name: served-by, value: front}]}}
  - matches: [{path: {value: /old}}]
    filters: [{type: RequestRedirect, requestRedirect: {scheme: https, statusCode: 301}}]
  - {matches: [{path: {value: /grpc}}], backendRefs: [{name: mirror, port: 81}]}
  - {matches: [{path: {value: /never}}], backendRefs: [{name: mirror, port: 80}], timeouts: {request: 50ms}}
  - {matches: [{path: {value: /name}}], backendRefs: [{name: echo, port: 80}]}
";

/// The password of `a` is `b`.
const PROTECTED: &str = "
apiVersion: v1
kind: Secret
metadata: {name: users}
stringData: {auth: 'a:{SHA}6dcfXufJLW3J6S/9rRe4vUlBj5g='}
---
apiVersion: networking.k8s.io/v1
kind: Ingress
metadata:
  name: admin
  annotations:
    nginx.ingress.kubernetes.io/auth-type: basic
    nginx.ingress.kubernetes.io/auth-secret: users
    nginx.ingress.kubernetes.io/rewrite-target: /$1
spec:
  rules:
  - host: shop.test
    http: {paths: [{path: '/admin/(.*)', pathType: ImplementationSpecific, backend: {service: \
                         {name: mirror, port: {number: 80}}}}]}
";

const FORWARDED: &str = "
apiVersion: gateway.networking.k8s.io/v1
kind: Gateway
metadata: {name: plain}
spec: {gatewayClassName: skep, addresses: [{value: 203.0.113.8}], listeners: [{name: tcp, port: 9000, protocol: TCP}]}
---
apiVersion: gateway.networking.k8s.io/v1
kind: TCPRoute
metadata: {name: echo}
spec: {parentRefs: [{name: plain}], rules: [{backendRefs: [{name: echo, port: 80}]}]}
";

const GRANT: &str = "
apiVersion: gateway.networking.k8s.io/v1
kind: ReferenceGrant
metadata: {name: guests}
spec: {from: [{group: gateway.networking.k8s.io, kind: HTTPRoute, namespace: kube-public}], to: [{group: '', kind: Service}]}
";

/// Puts a new certificate into the Secret, and returns it.
fn renew(test: &TestFleet) -> Result<rcgen::Certificate> {
    let made = rcgen::generate_simple_self_signed(["shop.test".to_owned()])?;
    let [chain, key] =
        [made.cert.pem(), made.signing_key.serialize_pem()].map(|pem| BASE64_STANDARD.encode(pem));
    let head = "apiVersion: v1\nkind: Secret\nmetadata: {name: shop}\ntype: kubernetes.io/tls";
    test.apply(&format!(
        "{head}\ndata: {{tls.crt: {chain}, tls.key: {key}}}"
    ))?;
    Ok(made.cert)
}

/// Waits for an answer that has all of these texts.
fn answers(parts: &[&str], mut ask: impl FnMut() -> Result<String>) -> Result<()> {
    let mut last = String::new();
    let waited = wait_until(&format!("an answer with {parts:?}"), WITHIN, || {
        last = ask().unwrap_or_else(|error| format!("{error:#}"));
        Ok(parts.iter().all(|part| last.contains(part)))
    });
    waited.map_err(|error| error.context(last))
}

/// Whether the first node may read the Secrets of a namespace.
fn may_read(test: &TestFleet, namespace: &str) -> bool {
    let node = [
        "--as",
        &format!("system:node:{}", test.fleet.nodes()[0]),
        "--as-group",
        "system:nodes",
    ];
    test.fleet
        .kubectl(&[&["get", "secrets", "-n", namespace], &node[..]].concat())
        .is_ok()
}

#[test]
fn ingresses_and_gateways_lead_clients_outside_to_pods() -> Result<()> {
    let test = TestFleet::in_turn()?;
    let [one, two] = PAIR_NODES.map(str::to_owned);
    let router = test.fleet.router();
    let [first, second] = [
        test.fleet.address(&one)?.to_string(),
        test.fleet.address(&two)?.to_string(),
    ];
    let client = Client::new(&router)?;
    let mirrors = Mirrors::start(&router)?;
    wait_until("nothing to be served", WITHIN, || {
        Ok(client.connect(&first, 80).is_err() && !may_read(&test, "skep-ingress"))
    })?;

    // Without a pool, an Ingress is served at the addresses of the nodes.
    let certificate = renew(&test)?;
    test.apply(&[&echo("echo-two", &two, ""), &mirrors.manifest(), INGRESS].concat())?;
    wait_ready(&test, &["echo-two"])?;
    test.wait_for(SHOWN, |text| text == format!("skep {first} {second}"))?;
    for node in [&first, &second] {
        answers(&["200 OK", "echo-two"], || {
            client.connect(node, 80)?.get("shop.test", "/name")
        })?;
    }
    let forwarded = [
        "GET /names ",
        "host: shop.test",
        "x-forwarded-for: 198.18.0.254",
        "x-forwarded-proto: http\r",
    ];
    answers(&forwarded, || {
        client.connect(&first, 80)?.get("shop.test", "/names")
    })?;
    answers(&["404"], || {
        client.connect(&first, 80)?.get("other.test", "/name")
    })?;
    answers(&["200 OK", "echo-two"], || {
        client.get_h2(&first, &certificate, "/name")
    })?;
    assert!(may_read(&test, "skep-ingress") && !may_read(&test, "default"));

    // Annotations of ingress-nginx. Without its users, an Ingress stays closed.
    test.apply(PROTECTED)?;
    let admin = |credentials: &str| {
        client.connect(&first, 80)?.get(
            &format!("shop.test\r\nAuthorization: Basic {credentials}"),
            "/admin/x",
        )
    };
    answers(&["308", "location: https://shop.test/admin/x"], || {
        admin("YTpi")
    })?;
    test.fleet.kubectl(&[
        "annotate",
        "ingress",
        "admin",
        "nginx.ingress.kubernetes.io/ssl-redirect=false",
    ])?;
    answers(&["401"], || admin("YTpj"))?;
    answers(&["200 OK", "GET /x "], || admin("YTpi"))?;
    test.fleet.kubectl(&["delete", "secret", "users"])?;
    answers(&["500"], || admin("YTpi"))?;
    test.wait_for(
        &["events", "--field-selector", "reason=IngressRefused"],
        |text| text.contains("Secret default/users"),
    )?;
    let metrics = format!("/api/v1/nodes/{one}/proxy/metrics");
    let counted = r#"skep_ingress_requests_total{kind="Ingress",namespace="default",name="admin",code="4xx"}"#;
    test.wait_for(&["--raw", &metrics], |text| text.contains(counted))?;

    test.apply(&[GATEWAY, "---", FORWARDED].concat())?;
    router.ip(&["route", "add", "203.0.113.0/24", "via", &first])?;
    let status = "jsonpath={.status.addresses[*].value} {.status.conditions[*].reason} {.status.listeners[*].attachedRoutes}";
    test.wait_for(&["gateway", "front", "-o", status], |text| {
        text == "203.0.113.7 Accepted Programmed ResolvedRefs 2 1"
    })?;
    test.wait_for(SHOWN, |text| text.starts_with("skep 203.0.113."))?;
    let get = |host: &str, path: &str| client.connect(GATEWAY_IP, 8080)?.get(host, path);
    answers(
        &[
            "served-by: front",
            "GET /v2/b?c ",
            "host: inside",
            "x-forwarded-port: 8080",
        ],
        || get("h", "/a/../b?c"),
    )?;
    answers(&["301", "location: https://h/old/x"], || {
        get("h:8080", "/old/x")
    })?;
    answers(&["504"], || get("h", "/never"))?;
    answers(&["HTTP/2.0 http://shop.test/grpc"], || {
        client.get_h2(GATEWAY_IP, &certificate, "/grpc")
    })?;

    // The pod is on another node than the one that the router uses.
    answers(&["echo-two"], || {
        client.connect("203.0.113.8", 9000)?.get("h", "/name")
    })?;

    // A Service of another namespace needs a grant.
    let guest = [
        "httproute",
        "guest",
        "-n",
        "kube-public",
        "-o",
        "jsonpath={.status.parents[0].conditions[*].reason}",
    ];
    test.wait_for(&guest, |text| text == "Accepted RefNotPermitted")?;
    answers(&["500"], || get("guest.test", "/name"))?;

    // Routes, certificates and endpoints change under open connections.
    let mut kept = client.connect(GATEWAY_IP, 8080)?;
    let mut socket = client.connect(GATEWAY_IP, 8080)?;
    assert!(socket.upgrade("h", "/chat")?.contains("101"));
    test.apply(GRANT)?;
    answers(&["echo-two"], || kept.get("guest.test", "/name"))?;
    let certificate = renew(&test)?;
    answers(&["echo-two"], || {
        client.get_h2(GATEWAY_IP, &certificate, "/name")
    })?;
    test.apply(&echo("echo-one", &one, ""))?;
    answers(&["echo-one"], || kept.get("h", "/name"))?;
    test.fleet
        .kubectl(&["delete", "pod", "echo-two", "--wait=false"])?;
    wait_until("the pod to be gone", WITHIN, || {
        let answer = kept.get("h", "/name")?;
        assert!(answer.contains("200 OK"), "{answer}");
        Ok(test.fleet.kubectl(&["get", "pod", "echo-two"]).is_err())
    })?;
    assert_eq!(socket.echo("still here\n")?, "still here\n");
    answers(&["echo-one"], || {
        client.connect("203.0.113.8", 9000)?.get("h", "/name")
    })?;
    router.ip(&["route", "delete", "203.0.113.0/24"]).map(drop)
}

#[test]
fn auth_urls_reach_other_namespaces_only_with_a_grant() -> Result<()> {
    let test = TestFleet::start("e2e-auth-url", Options::default())?;
    let nodes = test.fleet.nodes();
    let router = test.fleet.router();
    let [first, second] = [
        test.fleet.address(&nodes[0])?.to_string(),
        test.fleet.address(&nodes[1])?.to_string(),
    ];
    let client = Client::new(&router)?;
    let mirrors = Mirrors::start(&router)?;
    let routes = INGRESS
        .replace("spec: {selector", "spec: {type: NodePort, selector")
        .replace("- host: shop.test\n   ", "-");
    test.apply(&[echo("echo", &nodes[1], ""), mirrors.manifest(), routes].concat())?;
    answers(&["200 OK"], || {
        client.connect(&first, 80)?.get("h", "/name")
    })?;

    // Without endpoints, an authenticated request gets 503.
    let guest = |args: &str| {
        test.fleet.kubectl(&Vec::from_iter(
            args.split(' ').chain(["-n", "kube-public"]),
        ))
    };
    guest("create service clusterip empty --tcp 80")?;
    let field = |kind, path: &str| {
        test.fleet
            .kubectl(&["get", kind, "echo", "-o", &format!("jsonpath={{{path}}}")])
    };
    for (name, server, status) in [
        ("outside", mirrors.authority(), "503 Service"),
        ("ingress", first.clone(), "503 Service"),
        (
            "pod",
            field("pod", ".status.podIP")? + ":8080",
            "500 Internal",
        ),
        (
            "cluster-ip",
            field("service", ".spec.clusterIP")?,
            "500 Internal",
        ),
        (
            "node-port",
            format!("{second}:{}", field("service", ".spec.ports[0].nodePort")?),
            "500 Internal",
        ),
        ("service", "echo.default.svc".to_owned(), "500 Internal"),
    ] {
        let url = format!("nginx.ingress.kubernetes.io/auth-url=http://{server}/name");
        guest(&format!(
            "create ingress {name} --rule {name}.test/=empty:80 --annotation {url}"
        ))?;
        answers(&[status], || {
            client
                .connect(&first, 80)?
                .get(&format!("{name}.test"), "/")
        })?;
    }
    let metrics = format!("/api/v1/nodes/{}/proxy/metrics", nodes[0]);
    test.wait_for(&["--raw", &metrics], |text| {
        text.contains("{limit=\"lookups\",reason=\"internal\"} 3")
    })?;
    test.apply(&GRANT.replace(
        "gateway.networking.k8s.io, kind: HTTPRoute",
        "networking.k8s.io, kind: Ingress",
    ))?;
    answers(&["503 Service"], || {
        client.connect(&first, 80)?.get("service.test", "/")
    })
}

/// Keeps a node's proxy from starting, until the node has been seen to be behind.
fn break_proxy(test: &TestFleet, node: &str) -> Result<()> {
    let hosts = test.fleet.node_dir(node).join("proxy/root/etc/hosts");
    std::fs::remove_file(&hosts)?;
    std::fs::create_dir(&hosts)?;
    let parent = test.fleet.node_pid(node)?.to_string();
    for process in std::fs::read_dir("/proc")? {
        let stat = std::fs::read_to_string(process?.path().join("stat")).unwrap_or_default();
        if let [id, "(skep-proxy)", _, own_parent, ..] = Vec::from_iter(stat.split(' '))[..]
            && own_parent == parent
        {
            nix::sys::signal::kill(
                nix::unistd::Pid::from_raw(id.parse()?),
                nix::sys::signal::SIGKILL,
            )?;
        }
    }
    let failures = || {
        anyhow::Ok(
            std::fs::read_to_string(test.fleet.log_path(node))?
                .matches("restarting it")
                .count(),
        )
    };
    test.fleet
        .kubectl(&["create", "service", "clusterip", "late", "--tcp", "80"])?;
    let before = failures()?;
    wait_until("further starts to fail", WITHIN, || {
        Ok(failures()? >= before + 2)
    })?;
    let lag = || {
        test.fleet
            .skep(&["net", "lag", "-o", "jsonpath={[0].name} {[0].state}"])
    };
    answers(&[&format!("{node} Behind")], lag)?;
    std::fs::remove_dir(&hosts)?;
    answers(&["Current"], lag)
}

#[test]
fn proxies_outlive_definitions_and_daemons_and_end_with_their_class() -> Result<()> {
    let mut test = TestFleet::start("e2e-ingress", Options::default())?;
    let [one, two] = [1, 2].map(|number| format!("e2e-ingress-{number}"));
    let router = test.fleet.router();
    let client = Client::new(&router)?;
    let mirrors = Mirrors::start(&router)?;
    renew(&test)?;
    let routes = [INGRESS, GATEWAY, FORWARDED, GRANT].join("---");
    test.apply(&[echo("echo-one", &one, ""), mirrors.manifest(), routes].concat())?;
    router.ip(&[
        "route",
        "add",
        "203.0.113.0/24",
        "via",
        &test.fleet.address(&one)?.to_string(),
    ])?;
    let get = |host: &str, path: &str| client.connect(GATEWAY_IP, 8080)?.get(host, path);
    answers(&["served-by: front"], || get("h", "/"))?;
    answers(&["echo-one"], || get("guest.test", "/name"))?;
    test.wait_for(SHOWN, |text| text.starts_with("skep 203.0.113."))?;
    assert!(may_read(&test, "skep-ingress"));
    let mut kept = client.connect(GATEWAY_IP, 8080)?;
    let mut socket = client.connect(GATEWAY_IP, 8080)?;
    assert!(socket.upgrade("h", "/chat")?.contains("101"));

    // Another definition, such as upstream's, can be applied over Skep's.
    let definition = "apiVersion: apiextensions.k8s.io/v1\nkind: CustomResourceDefinition\nmetadata:\n  \
        name: referencegrants.gateway.networking.k8s.io\n  annotations: {api-approved.kubernetes.io: unapproved}\n\
        spec:\n  group: gateway.networking.k8s.io\n  scope: Namespaced\n  \
        names: {kind: ReferenceGrant, plural: referencegrants}\n  versions:\n  - {name: v1beta1, served: true, \
        storage: true, schema: {openAPIV3Schema: {type: object, x-kubernetes-preserve-unknown-fields: true}}}";
    let file = tempfile::NamedTempFile::new()?;
    std::fs::write(&file, definition)?;
    test.fleet.kubectl(&[
        "apply",
        "--server-side",
        "-f",
        &file.path().to_string_lossy(),
    ])?;
    test.fleet.kubectl(&[
        "delete",
        "referencegrants.v1beta1.gateway.networking.k8s.io",
        "guests",
    ])?;
    answers(&["500"], || kept.get("guest.test", "/name"))?;

    // The proxy outlives the daemon, and its connections outlive the next proxy's start.
    test.fleet.kill_node(&one)?;
    assert!(get("h", "/name")?.contains("echo-one"));
    test.fleet.start_node(&one, &[])?;
    test.fleet
        .kubectl(&["delete", "httproute", "guest", "-n", "kube-public"])?;
    answers(&["echo-one"], || get("guest.test", "/name"))?;
    assert_eq!(socket.echo("still here\n")?, "still here\n");

    break_proxy(&test, &one)?;
    answers(&["echo-one"], || get("guest.test", "/name"))?;

    // A node that is no longer a proxy loses its permission. In the end, nothing is left.
    test.fleet
        .kubectl(&["label", "node", &two, "node-role.kubernetes.io/ingress="])?;
    wait_until("the permission to end", WITHIN, || {
        Ok(!may_read(&test, "skep-ingress"))
    })?;
    test.fleet
        .kubectl(&["delete", "ingressclass,gatewayclass", "skep"])?;
    test.wait_for(
        &[
            "secrets,services,endpointslices,rolebindings",
            "-n",
            "skep-ingress",
            "-o",
            "name",
        ],
        str::is_empty,
    )?;
    test.wait_for(
        &["nodes", "-o", "jsonpath={.items[*].metadata.annotations}"],
        |text| !text.contains("ingress.skep"),
    )?;
    test.wait_for(SHOWN, |text| text.trim() == "skep").map(drop)
}
