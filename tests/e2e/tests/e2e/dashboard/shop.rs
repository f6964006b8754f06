//! A cluster with 50 workloads, three broken Services and one that sleeps.
//!
//! The README's picture is this test's screenshot `shop/map-desk-light.png`.

use std::collections::{BTreeMap, BTreeSet};

use anyhow::{Result, ensure};
use serde_json::{Value, json};
use skep_e2e::TestCluster;

use super::{look, sign_in};
use crate::browser::Browser;

/// Each client, and the Services that it calls. Those without a namespace are in the client's.
const CALLS: &str = "
    edge/gateway: shop/storefront shop/mobile-api accounts/login
    edge/partners: shop/mobile-api shipping/tracking
    edge/backoffice: billing/invoices shipping/tracking data/reports
    shop/storefront: cart checkout catalog recommender search/query
    shop/mobile-api: cart checkout catalog
    shop/cart: cart-cache pricing
    shop/checkout: orders pricing billing/payments shipping/quotes
    shop/catalog: catalog-db images
    shop/recommender: features search/index
    shop/pricing: coupons
    shop/orders: orders-db data/events
    shop/images: thumbnails
    search/query: index suggest
    search/indexer: index shop/catalog-db
    search/crawler: shop/catalog billing/ledger
    accounts/login: sessions users
    accounts/users: users-db
    accounts/signup: users mailer
    accounts/mailer: templates
    billing/payments: fraud ledger
    billing/invoices: ledger pdf taxes
    billing/refunds: payments
    shipping/tracking: carriers parcels-db
    shipping/quotes: carriers
    data/reports: warehouse
    data/etl: warehouse events
    ops/grafana: prometheus loki
    ops/backup: archive";

/// The call that a policy drops, and the two that get no backend.
const FAILING_CALLS: usize = 3;

const OTHER_OBJECTS: &str = "
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata: {name: billing-only, namespace: billing}
spec:
  podSelector: {matchLabels: {app: ledger}}
  ingress: [{from: [{podSelector: {}}]}]
---
apiVersion: v1
kind: Service
metadata: {name: reviews, namespace: shop}
spec: {type: ExternalName, externalName: reviews.community.svc.cluster.local}
";

const SLEEPER: &str = include_str!("../../../../../deploy/examples/scale-to-zero.yaml");
const ASLEEP: &str = "jsonpath={.status.conditions[?(@.type=='Asleep')].status}";

/// Finds texts that overlap or leave their box, lines through boxes, and a map that is too large.
const UNREADABLE: &str = "
    const all = (css) => [...document.querySelectorAll(css)];
    const texts = all('.map text').filter((e) => e.textContent).map((e) => [e, e.getBBox()]);
    const boxes = all('.map rect').map((e) => e.getBBox());
    const meet = (a, b) => a.x + 1 < b.x + b.width && b.x + 1 < a.x + a.width
        && a.y + 2 < b.y + b.height && b.y + 2 < a.y + a.height;
    const faults = [];
    for (const [text, area] of texts) {
        const box = text.parentNode.querySelector('rect').getBBox();
        const name = text.textContent;
        if (area.x + area.width > box.x + box.width) faults.push('too wide: ' + name);
        if (texts.some(([e, other]) => e !== text && meet(area, other))) faults.push('covered: ' + name);
    }
    for (const line of all('.map path')) {
        const length = line.getTotalLength();
        const points = Array.from({ length: 100 }, (_, n) => line.getPointAtLength(length * n / 100));
        const isHidden = ({ x, y }) => boxes.some((box) => meet({ x, y, width: 0, height: 0 }, box));
        if (points.some(isHidden)) faults.push('through a box: ' + line.textContent);
    }
    const map = document.querySelector('.map');
    if (map.parentNode.scrollWidth > map.parentNode.clientWidth) faults.push('the map is too wide');
    if (map.clientHeight > innerHeight) faults.push('the map is too high');
    return faults;";

#[test]
fn a_cluster_with_fifty_workloads_is_readable() -> Result<()> {
    let test = TestCluster::start("e2e-dashboard-shop")?;
    let workloads = workloads();
    ensure!(workloads.len() == 50, "{} workloads", workloads.len());

    test.apply(&SLEEPER.replace(r#"idle-seconds: "60""#, r#"idle-seconds: "5""#))?;
    test.wait_for(&["service", "wiki", "-o", ASLEEP], |status| {
        status == "True"
    })?;
    test.wait_for(&["pods", "-o", "name"], str::is_empty)?;

    test.apply(&manifest(&workloads).to_string())?;
    test.apply(OTHER_OBJECTS)?;
    for (namespace, _) in workloads.keys() {
        let phases = ["pods", "-n", namespace, "-o", "jsonpath={..phase}"];
        test.wait_for(&phases, |phases| !phases.contains("Pending"))?;
    }

    tokio::runtime::Runtime::new()?.block_on(async {
        let (browser, server) = sign_in(&test, "shop").await?;
        services_are_marked(&browser, &server).await?;
        let calls = workloads.values().map(Vec::len).sum();
        map_is_readable(&browser, &server, calls).await?;

        let errors = browser.errors().await?;
        ensure!(errors.is_empty(), "{errors:?}");
        Ok(())
    })
}

async fn services_are_marked(browser: &Browser, server: &str) -> Result<()> {
    browser.wait_for(".tiles", "1 asleep").await?;
    browser.wait_for(".tiles", "3 broken").await?;
    let first = browser.text("#live > section").await?;
    ensure!(!first.contains("wiki"), "sleep is no finding: {first}");
    look(browser, "overview").await?;

    browser.page.goto(&format!("{server}/ui/services")).await?;
    look(browser, "services").await?;
    for (service, status, backends) in [
        ("shop/coupons", "SelectorMatchesNothing", "0 ready"),
        ("billing/taxes", "NamedPortNotFound", "0 ready"),
        ("shop/reviews", "ServiceNotFound", ""),
        ("default/wiki", "Asleep", "0 ready"),
        ("shop/cart", "Ready", "1 ready"),
    ] {
        let row = format!("tbody tr:has(a[href='/ui/services/{service}'])");
        let row = browser.wait_for(&row, status).await?;
        ensure!(row.contains(backends), "{row}");
        let is_broken = !["Asleep", "Ready"].contains(&status);
        ensure!(first.contains(status) == is_broken, "{status}: {first}");
    }

    browser.click(".findings a[href$='/coupons']").await?;
    browser.wait_for("h1", "coupons").await?;
    browser.wait_for(".findings", "Remedy").await?;
    look(browser, "service").await
}

async fn map_is_readable(browser: &Browser, server: &str, calls: usize) -> Result<()> {
    browser.page.goto(&format!("{server}/ui/network")).await?;
    browser
        .text(&format!("tbody tr:nth-child({calls})"))
        .await?;
    browser.wait_for(".map", "billing-only").await?;
    browser.wait_for("[data-name='shop/cart']", "B/s").await?;
    look(browser, "map").await?;

    let count = async |css: &str| {
        let script = format!("return document.querySelectorAll('{css}').length");
        browser.run(&script).await
    };
    let workloads = count(".workload").await?;
    ensure!(workloads == 50, "{workloads} workloads");
    let refused = count("path.refused").await?;
    ensure!(refused == FAILING_CALLS, "{refused} refused lines");
    let faults = browser.run(UNREADABLE).await?;
    ensure!(faults == json!([]), "{faults}");

    // Two clients and four servers remain.
    browser.click("[data-name='shop/checkout']").await?;
    browser.screenshot("map-highlight").await?;
    let near = count(".workload:not(.faded)").await?;
    ensure!(near == 7, "{near} workloads are highlighted");
    Ok(())
}

/// A namespace and a name.
type Name = (&'static str, &'static str);

/// Each workload, and those that it calls.
fn workloads() -> BTreeMap<Name, Vec<Name>> {
    let mut workloads = BTreeMap::<Name, Vec<Name>>::new();
    for (client, servers) in CALLS
        .lines()
        .filter_map(|line| line.trim().split_once(": "))
    {
        let client = client.split_once('/').expect("clients have a namespace");
        for server in servers.split(' ') {
            let server = server.split_once('/').unwrap_or((client.0, server));
            workloads.entry(server).or_default();
            workloads.entry(client).or_default().push(server);
        }
    }
    workloads
}

fn manifest(workloads: &BTreeMap<Name, Vec<Name>>) -> Value {
    let namespaces = BTreeSet::from_iter(workloads.keys().map(|(namespace, _)| namespace));
    let namespaces = namespaces
        .into_iter()
        .map(|name| json!({"apiVersion": "v1", "kind": "Namespace", "metadata": {"name": name}}));
    let servers = BTreeSet::from_iter(workloads.values().flatten());
    let services = servers.into_iter().map(|name| service(*name));
    let pods = workloads.iter().map(|(name, calls)| pod(*name, calls));

    let items = Vec::from_iter(namespaces.chain(services).chain(pods));
    json!({"apiVersion": "v1", "kind": "List", "items": items})
}

fn service((namespace, name): Name) -> Value {
    let (app, port) = match name {
        "coupons" => ("coupon", "http"),
        "taxes" => (name, "web"),
        _ => (name, "http"),
    };
    json!({
        "apiVersion": "v1",
        "kind": "Service",
        "metadata": {"namespace": namespace, "name": name},
        "spec": {"selector": {"app": app}, "ports": [{"port": 80, "targetPort": port}]},
    })
}

fn pod((namespace, name): Name, calls: &[Name]) -> Value {
    let requests = calls.iter().map(|(namespace, name)| {
        format!("timeout 2 wget -q -O /dev/null http://{name}.{namespace}/page; ")
    });
    let script = format!(
        "mkdir -p /www; seq {} > /www/page; httpd -p 8080 -h /www; while :; do {}sleep 4; done",
        name.len().pow(4),
        String::from_iter(requests)
    );
    json!({
        "apiVersion": "v1",
        "kind": "Pod",
        "metadata": {"namespace": namespace, "name": name, "labels": {"app": name}},
        "spec": {
            "terminationGracePeriodSeconds": 0,
            "containers": [{
                "name": "main",
                "image": "busybox:1",
                "command": ["sh", "-c", script],
                "ports": [{"name": "http", "containerPort": 8080}],
            }],
        },
    })
}
