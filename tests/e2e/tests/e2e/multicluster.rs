//! Two linked clusters, `new` and `old`, by each path. Both run a Service `web` with one pod that
//! answers with its cluster's name.

use std::collections::BTreeMap;

use anyhow::{Context as _, Result};
use serde_json::Value;
use skep_e2e::{TestFleet, WITHIN, artifacts};
use skep_testkit::cluster::read;
use skep_testkit::fleet::{self, Options, PEER_INTERFACE, SERVER};
use skep_testkit::wait_until;

const EXPORT: &str =
    "{apiVersion: multicluster.x-k8s.io/v1beta1, kind: ServiceExport, metadata: {name: NAME}}";
const REQUESTS: u64 = 1_000;

/// The clusters' names begin with that of their test.
struct Pair {
    new: TestFleet,
    old: TestFleet,
    names: [String; 2],
}

impl Pair {
    fn start(test: &str, [new, old]: [Options; 2]) -> Result<Self> {
        let names = ["new", "old"].map(|role| format!("{test}-{role}"));
        let one_node = |options| Options {
            nodes: 1,
            ..options
        };
        let pair = Self {
            new: TestFleet::start(&names[0], one_node(new))?,
            old: TestFleet::start(
                &names[1],
                Options {
                    site: 1,
                    ..one_node(old)
                },
            )?,
            names,
        };
        for (cluster, role) in [(&pair.new, "new"), (&pair.old, "old")] {
            cluster.wait_for(&["serviceaccount/default", "-o=name"], |it| !it.is_empty())?;
            cluster.apply(&include_str!("multicluster.yaml").replace("ROLE", role))?;
        }
        for cluster in [&pair.new, &pair.old] {
            crate::fleet::wait_ready(cluster, &["web", "client"])?;
        }
        Ok(pair)
    }

    fn names(&self) -> [&str; 2] {
        self.names.each_ref().map(String::as_str)
    }

    fn connect(&self, pods: bool) -> Result<()> {
        fleet::connect(&artifacts()?, self.names(), pods)
    }

    fn skep_cluster(&self, verb: &str, more: &[&str]) -> Result<String> {
        read(fleet::cluster_command(&artifacts()?, verb, self.names())?.args(more))
    }

    fn link(&self, more: &[&str]) -> Result<String> {
        self.skep_cluster("link", &[&["--namespaces", "default"], more].concat())
    }

    /// Exports `web` from `old`, and waits until `new` reaches it by its clusterset name.
    fn export(&self) -> Result<()> {
        self.old.apply(&EXPORT.replace("NAME", "web"))?;
        eventually("the import to answer", || {
            Ok(get(&self.new, "web.default.svc.clusterset.local/name")? == "old")
        })
    }

    /// Annotates `web` in `new`. `OLD` stands for the other cluster's name.
    fn use_clusters(&self, value: &str) -> Result<()> {
        let value = value.replace("OLD", &self.names[1]);
        let annotation = format!("service.skep.io/clusters={value}");
        let fleet = &self.new.fleet;
        fleet.kubectl(&["annotate", "--overwrite", "service/web", &annotation])?;
        fleet.skep(&["net", "--cluster", "wait", "service", "default/web"])?;
        Ok(())
    }

    /// Of the connections to `web` in `new`, the percentage that `old` answers. None may fail.
    fn share_of_old(&self, protocol: &[&str]) -> Result<u64> {
        let target = format!("{}:80", field(&self.new, "service/web", ".spec.clusterIP")?);
        let count = REQUESTS.to_string();
        let load = [
            "exec",
            "web",
            "--",
            "/skep-echo",
            "load",
            "--target",
            &target,
            "--count",
            &count,
        ];
        let counts = self.new.fleet.kubectl(&[&load[..], protocol].concat())?;
        let counts: Value = serde_json::from_str(&counts)?;
        assert_eq!(counts["failed"], 0, "{counts}");
        Ok(counts["by_pod"]["old"].as_u64().unwrap_or(0) * 100 / REQUESTS)
    }

    /// Drops the packets between the clusters that match a condition of nftables, and no others.
    fn drop_between(&self, condition: Option<&str>) -> Result<()> {
        let rule = condition
            .map(|it| format!("{it} drop;"))
            .unwrap_or_default();
        let rules = format!(
            "flush ruleset; table inet cut {{ chain forward {{ type filter hook forward priority 0; {rule} }}; }}"
        );
        read(self.new.fleet.router().command("nft")?.arg(rules)).map(drop)
    }

    /// Waits until a field of the link in `skep cluster status` has a value.
    fn wait_for_status(&self, field: &str, value: impl Into<Value>) -> Result<()> {
        let value = value.into();
        eventually(&format!("{field} to be {value}"), || {
            let mut status = self
                .new
                .fleet
                .skep_command(&["cluster", "status", "-o", "json"]);
            let rows: Value = serde_json::from_slice(&status.output()?.stdout)?;
            Ok(rows[0][field] == value)
        })
    }

    /// The state and the cluster of each TCP backend of `web` in `new`.
    fn backends(&self) -> Result<BTreeMap<String, String>> {
        let get = [
            "net",
            "--cluster",
            "service",
            "get",
            "default/web:tcp",
            "-o",
            "json",
        ];
        let rows: Value = serde_json::from_str(&self.new.fleet.skep(&get)?)?;
        let text = |value: &Value| value.as_str().unwrap_or_default().to_owned();
        let backends = rows[0]["backends"]
            .as_array()
            .context("no backends")?
            .iter();
        Ok(backends
            .map(|it| (text(&it["cluster"]), text(&it["state"])))
            .collect())
    }

    fn assert_old_sees_the_clients_address(&self) -> Result<()> {
        let answer = get(&self.new, "web.default.svc.clusterset.local/")?;
        let client = field(&self.new, "pod/client", ".status.podIP")?;
        assert!(answer.contains(&client), "{answer}");
        Ok(())
    }
}

fn eventually(what: &str, mut holds: impl FnMut() -> Result<bool>) -> Result<()> {
    let mut last = None;
    let waited = wait_until(what, WITHIN, || {
        Ok(holds().map_err(|error| last = Some(error)).unwrap_or(false))
    });
    waited.with_context(|| format!("the last error: {last:#?}"))
}

fn field(cluster: &TestFleet, object: &str, path: &str) -> Result<String> {
    cluster
        .fleet
        .kubectl(&["get", object, "-o", &format!("jsonpath={{{path}}}")])
}

fn get(cluster: &TestFleet, url: &str) -> Result<String> {
    let wget = ["exec", "client", "--", "timeout", "10", "wget", "-qO-", url];
    Ok(cluster.fleet.kubectl(&wget)?.trim().to_owned())
}

#[track_caller]
fn assert_fails(result: Result<String>, text: &str) {
    let error = format!("{:#}", result.unwrap_err());
    assert!(error.contains(text), "{error}");
}

#[test]
fn a_service_moves_between_routed_clusters_and_survives_the_loss_of_one() -> Result<()> {
    let mut pair = Pair::start("routed", Default::default())?;
    a_broken_network_is_not_linked(&pair)?;
    pair.link(&[])?;
    pair.export()?;
    pair.assert_old_sees_the_clients_address()?;

    for (value, percents) in [
        ("backup", 0..=0),
        ("local=0,OLD=1", 100..=100),
        ("local=80,OLD=20", 13..=27),
    ] {
        pair.use_clusters(value)?;
        for protocol in [&[][..], &["--udp"]] {
            let share = pair.share_of_old(protocol)?;
            assert!(percents.contains(&share), "{value} {protocol:?}: {share} %");
        }
    }

    pair.use_clusters("local=0,OLD=1")?;
    the_tools_name_the_cluster(&pair)?;
    the_other_cluster_is_not_trusted(&pair)?;
    failures_take_only_what_has_failed(&mut pair)?;

    pair.skep_cluster("unlink", &[])?;
    pair.new
        .wait_for(&["serviceimports,clusterlinks", "-o=name"], str::is_empty)?;
    let accounts = pair
        .old
        .fleet
        .kubectl(&["get", "serviceaccounts", "-A", "-o=name"])?;
    assert!(!accounts.contains("skep-link"), "{accounts}");
    Ok(())
}

fn a_broken_network_is_not_linked(pair: &Pair) -> Result<()> {
    pair.connect(false)?;
    assert_fails(pair.link(&[]), "add routes between the pod ranges");
    assert_eq!(
        pair.new
            .fleet
            .kubectl(&["get", "clusterlinks", "-o=name"])?,
        ""
    );

    pair.connect(true)?;
    pair.drop_between(Some("meta l4proto icmp meta length > 1400"))?;
    assert_fails(pair.link(&[]), "those of 1500 bytes are lost");
    pair.drop_between(None)?;

    // A smaller MTU is fine if the routers report it.
    for cluster in [&pair.new, &pair.old] {
        cluster
            .fleet
            .router()
            .ip(&["link", "set", PEER_INTERFACE, "mtu", "1400"])?;
    }
    let report = pair.link(&[])?;
    assert!(report.contains("the path MTU is 1400"), "{report}");
    Ok(())
}

fn the_tools_name_the_cluster(pair: &Pair) -> Result<()> {
    let net = |args: &[&str]| pair.new.fleet.skep(&[&["net", "--cluster"], args].concat());
    let cluster = format!("cluster {}", pair.names[1]);
    get(&pair.new, "web/name")?;
    for args in [
        &["service", "get", "default/web"][..],
        &["explain", "default/client", "default/web:tcp"],
        &["flows", "--since", "1m", "--pod", "default/client"],
    ] {
        let shown = net(args)?;
        assert!(shown.contains(&cluster), "{shown}");
    }
    net(&["verify"])?;
    net(&["check", "-A"])?;
    Ok(())
}

fn the_other_cluster_is_not_trusted(pair: &Pair) -> Result<()> {
    // Its client has the labels of the local one, which this policy admits.
    pair.old.apply(
        "{apiVersion: networking.k8s.io/v1, kind: NetworkPolicy, metadata: {name: web}, spec: {
          podSelector: {}, ingress: [{from: [{podSelector: {}, namespaceSelector: {}}]}]}}",
    )?;
    let url = format!(
        "{}:8080/name",
        field(&pair.old, "pod/web", ".status.podIP")?
    );
    eventually("the policy to deny", || Ok(get(&pair.new, &url).is_err()))?;
    assert_eq!(get(&pair.old, &url)?, "old");
    pair.old
        .fleet
        .kubectl(&["delete", "networkpolicy", "web"])?;

    let local = field(&pair.new, "pod/web", ".status.podIP")?;
    let claim = format!(
        "{{apiVersion: discovery.k8s.io/v1, kind: EndpointSlice, addressType: IPv4,
          metadata: {{name: claim, labels: {{kubernetes.io/service-name: web}}}},
          ports: [{{name: tcp, port: 9}}], endpoints: [{{addresses: [{local}]}}]}}"
    );
    pair.old.apply(&claim)?;
    let messages = ["events", "-A", "-o", "jsonpath={..message}"];
    let skipped = format!("{local}, which belongs to this cluster's pods");
    pair.new.wait_for(&messages, |it| it.contains(&skipped))?;
    pair.old
        .fleet
        .kubectl(&["delete", "endpointslice", "claim"])?;

    let fleet = &pair.new.fleet;
    fleet.kubectl(&[
        "create",
        "rolebinding",
        "tenant",
        "--clusterrole=admin",
        "--user=tenant",
    ])?;
    let can_create = |kind| fleet.kubectl(&["auth", "can-i", "--as=tenant", "create", kind]);
    eventually("a tenant to export", || {
        Ok(can_create("serviceexports").is_ok())
    })?;
    assert!(can_create("serviceimports").is_err());

    pair.link(&["--max-services", "1"])?;
    pair.old.apply(&EXPORT.replace("NAME", "headless"))?;
    pair.new
        .wait_for(&messages, |it| it.contains("spec.maxServices"))?;
    pair.link(&[])?;
    let link = format!("clusterlink/{}", pair.names[1]);
    assert_eq!(field(&pair.new, &link, ".spec.maxServices")?, "1");
    pair.link(&["--max-services", "2"])?;
    let name = format!(
        "web.{}.headless.default.svc.clusterset.local:8080/name",
        pair.names[1]
    );
    eventually("a headless name", || Ok(get(&pair.new, &name)? == "old"))?;

    // Its slices get these labels, and its pod would answer the probes for the other cluster.
    let labels = format!(
        "--labels=network.skep.io/remote=true,multicluster.kubernetes.io/source-cluster={}",
        pair.names[1]
    );
    let expose = ["expose", "pod/web", "--name=forged", "--port=8080", &labels];
    fleet.kubectl(&[&["--as=tenant"], &expose[..]].concat())?;

    // Imported slices do not stay behind a Service that the controller no longer owns.
    fleet.kubectl(&[
        "label",
        "service/headless-clusterset",
        "app.kubernetes.io/managed-by-",
    ])?;
    let slices = ["endpointslices", "-o=name"];
    pair.new
        .wait_for(&slices, |it| !it.contains("headless-clusterset"))?;

    pair.skep_cluster("link", &["--namespaces", "other"])?;
    pair.new
        .wait_for(&["serviceimports", "-o=name"], str::is_empty)?;
    pair.link(&[])?;
    pair.export()
}

fn failures_take_only_what_has_failed(pair: &mut Pair) -> Result<()> {
    let old = pair.names[1].clone();
    let node = pair.new.fleet.nodes().remove(0);
    pair.wait_for_status("reachable", 1)?;

    pair.drop_between(Some("tcp dport 6443"))?;
    pair.new.fleet.kill_server(SERVER)?;
    pair.new.fleet.start_server(SERVER)?;
    pair.wait_for_status("connected", false)?;
    eventually("the node to reconnect", || {
        Ok(get(&pair.new, "web/name")? == "old")
    })?;
    assert_eq!(pair.share_of_old(&[])?, 100);

    pair.drop_between(Some(""))?;
    pair.wait_for_status("unreachable", 1)?;
    eventually("the ejection", || Ok(pair.backends()?[&old] == "ejected"))?;
    assert_eq!(
        [pair.share_of_old(&[])?, pair.share_of_old(&["--udp"])?],
        [0, 0]
    );

    pair.new.fleet.kill_node(&node)?;
    pair.new.fleet.start_node(&node, &[])?;
    pair.wait_for_status("unreachable", 1)?;
    assert_eq!(pair.share_of_old(&[])?, 0);

    // What was deleted meanwhile must not come back.
    pair.old
        .fleet
        .kubectl(&["delete", "serviceexport", "headless"])?;
    pair.drop_between(None)?;
    pair.wait_for_status("reachable", 1)?;
    pair.wait_for_status("services", 1)?;
    eventually("the whole share", || Ok(pair.share_of_old(&[])? == 100))
}

#[test]
fn the_tunnel_carries_connections_without_routes_to_pods() -> Result<()> {
    let options = || Options {
        node_args: vec!["--routing".to_owned(), "vxlan".to_owned()],
        ..Options::default()
    };
    let pair = Pair::start("tunnel", [options(), options()])?;
    pair.connect(false)?;
    pair.link(&["--path", "tunnel"])?;
    pair.export()?;
    pair.assert_old_sees_the_clients_address()?;

    pair.use_clusters("local=0,OLD=1")?;
    pair.wait_for_status("reachable", 1)?;
    assert_eq!(pair.share_of_old(&[])?, 100);
    the_tools_name_the_cluster(&pair)?;
    the_policies_of_new_do_not_know_old(&pair)?;

    pair.skep_cluster("unlink", &[])?;
    eventually("the other nodes to be forgotten", || {
        let prefixes = pair
            .new
            .fleet
            .skep(&["net", "--cluster", "node", "ipcache", "list"])?;
        Ok(!prefixes.contains(&pair.names[1]))
    })
}

fn the_policies_of_new_do_not_know_old(pair: &Pair) -> Result<()> {
    let url = format!(
        "{}:8080/name",
        field(&pair.new, "pod/web", ".status.podIP")?
    );
    let allow = |peer: &str| {
        pair.new.apply(&format!(
            "{{apiVersion: networking.k8s.io/v1, kind: NetworkPolicy, metadata: {{name: web}},
              spec: {{podSelector: {{}}, ingress: [{{from: [{peer}]}}]}}}}"
        ))
    };
    allow("{podSelector: {}, namespaceSelector: {}}")?;
    eventually("the policy to deny", || Ok(get(&pair.old, &url).is_err()))?;
    allow("{ipBlock: {cidr: 10.43.0.0/16}}")?;
    eventually("the policy to allow", || Ok(get(&pair.old, &url)? == "new"))
}

#[test]
fn clusters_with_the_same_pod_range_use_load_balancers() -> Result<()> {
    let same_range = Options {
        server_args: vec!["--cluster-cidr".to_owned(), "10.42.0.0/16".to_owned()],
        ..Options::default()
    };
    let pair = Pair::start("same", [Options::default(), same_range])?;
    pair.connect(false)?;
    assert_fails(pair.link(&[]), "or use --path load-balancer");

    let old = &pair.old.fleet;
    pair.old.apply(
        "{apiVersion: skep.io/v1alpha1, kind: LoadBalancerIPPool, metadata: {name: pool},
          spec: {addresses: [203.0.113.1/32]}}",
    )?;
    old.kubectl(&[
        "patch",
        "service/web",
        "-p",
        r#"{"spec": {"type": "LoadBalancer"}}"#,
    ])?;
    pair.old
        .wait_for(&["service/web"], |it| it.contains("203.0.113.1"))?;
    let node = old.address(&old.nodes()[0])?.to_string();
    old.router()
        .ip(&["route", "add", "203.0.113.1", "via", &node])?;
    pair.new
        .fleet
        .router()
        .ip(&["route", "add", "203.0.113.1", "via", "198.18.255.2"])?;

    let mut flags = vec!["--path=load-balancer".to_owned()];
    for (cluster, range) in [
        (&pair.new, "203.0.113.16/28"),
        (&pair.old, "203.0.113.0/28"),
    ] {
        let context = cluster.fleet.kubectl(&["config", "current-context"])?;
        flags.push(format!("--addresses={}={range}", context.trim()));
    }
    pair.link(&Vec::from_iter(flags.iter().map(String::as_str)))?;
    pair.export()?;

    pair.use_clusters("backup")?;
    pair.new.fleet.kubectl(&["label", "pod/web", "app-"])?;
    eventually("the failover", || Ok(get(&pair.new, "web/name")? == "old"))?;
    assert_fails(pair.skep_cluster("unlink", &[]), "default/web");
    Ok(())
}
