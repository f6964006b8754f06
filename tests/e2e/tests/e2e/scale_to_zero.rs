//! Idle Services go to sleep, and a connection wakes them.

use std::collections::HashMap;
use std::hash::{BuildHasher as _, RandomState};
use std::io::{BufRead as _, BufReader};
use std::process::Stdio;
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use serde_json::{Value, json};
use skep_e2e::{Lines, TestFleet};
use skep_testkit::fleet::Options;
use skep_testkit::wait_until;

use crate::fleet::echo;
use crate::services::{script, shell};

const EXAMPLE: &str = include_str!("../../../../deploy/examples/scale-to-zero.yaml");

/// Selects a label that only the template has, and a port by its name.
const POLICY: &str = "{apiVersion: networking.k8s.io/v1, kind: NetworkPolicy, metadata: {name: web}, spec: \
    {podSelector: {matchLabels: {tier: web}}, \
    ingress: [{from: [{podSelector: {matchLabels: {reader: 'yes'}}}], ports: [{port: http}]}]}}";

/// Policies that each keep one client from the pods: 0 is a pod, and 2 is its node.
const DENIALS: [(usize, &str, &str); 4] = [
    (
        0,
        "networking.k8s.io/v1 NetworkPolicy",
        "podSelector: {}, policyTypes: [Egress]",
    ),
    (
        0,
        "policy.networking.k8s.io/v1alpha2 ClusterNetworkPolicy",
        "tier: Admin, priority: 1, subject: {pods: {podSelector: {matchLabels: {tier: web}}}}, \
        ingress: [{action: Deny, from: [{namespaces: {}}]}]",
    ),
    (2, "networking.k8s.io/v1 NetworkPolicy", "podSelector: {}"),
    (
        2,
        "skep.io/v1alpha1 NodeNetworkPolicy",
        "tier: Admin, priority: 1, subject: {nodes: {}}, \
        egress: [{action: Deny, to: [{pods: {podSelector: {matchLabels: {tier: web}}}}]}]",
    ),
];

const GATEWAY: &str = "
apiVersion: skep.io/v1alpha1
kind: LoadBalancerIPPool
metadata: {name: wiki}
spec: {addresses: [203.0.113.0/24]}
---
apiVersion: gateway.networking.k8s.io/v1
kind: Gateway
metadata: {name: wiki}
spec: {gatewayClassName: skep, addresses: [{value: 203.0.113.9}], listeners: [{name: http, port: 80, protocol: HTTP}]}
---
apiVersion: gateway.networking.k8s.io/v1
kind: HTTPRoute
metadata: {name: wiki}
spec: {parentRefs: [{name: wiki}], rules: [{backendRefs: [{name: wiki, port: 80}]}]}
";

const TIMEOUT: Duration = Duration::from_secs(90);

/// A cluster with the pods `client-0` and `client-1` on its two nodes.
struct Stage(TestFleet);

impl Stage {
    fn new(test: TestFleet) -> Result<Self> {
        for (index, node) in test.fleet.nodes().iter().enumerate() {
            test.apply(&echo(&format!("client-{index}"), node, ""))?;
        }
        let stage = Self(test);
        stage
            .kubectl("wait --for=condition=Ready pods --all --timeout=60s")
            .map(|_| stage)
    }

    fn kubectl(&self, line: &str) -> Result<String> {
        self.0.fleet.kubectl(&Vec::from_iter(line.split(' ')))
    }

    /// Applies the example with pods that end at SIGTERM. Returns the cluster IP.
    fn add(&self, name: &str) -> Result<String> {
        let manifest = EXAMPLE.replace("wiki", name).replace("\"60\"", "\"1\"");
        self.0
            .apply(&manifest.replace("[serve]", "[serve, --drain-ms=0]"))?;
        self.kubectl(&format!(
            "get service {name} -o jsonpath={{.spec.clusterIP}}"
        ))
    }

    /// Runs a script in a client pod for 0 and 1, and on a node for 2 and 3.
    fn run(&self, client: usize, text: &str) -> Result<String> {
        script(
            &self.0,
            &self.0.fleet.nodes()[client % 2],
            ["client-0", "client-1"].get(client).copied(),
            text,
        )
    }

    /// One attempt. The error has the client's message.
    fn get(&self, client: usize, host: &str) -> Result<Value> {
        let text = self.run(
            client,
            &format!("timeout 90 busybox wget -q -O - http://{host}/ 2>&1; true"),
        )?;
        serde_json::from_str(&text)
            .with_context(|| format!("client {client} got {text:?} from {host}"))
    }

    fn wait_asleep(&self) -> Result<()> {
        self.0
            .wait_for(&["pods", "-l", "app=wiki", "-o", "name"], str::is_empty)?;
        self.kubectl("wait --for=condition=Asleep service/wiki --timeout=60s")
            .map(drop)
    }

    /// Waits until it is awake, and fails unless it stays so for three idle times of 8 seconds.
    fn stays_awake(&self) -> Result<()> {
        let condition = "jsonpath={.status.conditions[?(@.type=='Asleep')]}";
        let is_awake = |text: &str| text.contains("Awake");
        self.0
            .wait_for(&["service", "wiki", "-o", condition], is_awake)?;
        // A node that lacks the endpoint asks for a wake again, which renews the condition.
        self.wait_for_nodes()?;
        let awake = self
            .0
            .wait_for(&["service", "wiki", "-o", condition], is_awake)?;

        let clock = EXAMPLE.replace("wiki", "clock").replace("\"60\"", "\"24\"");
        self.0
            .apply(&clock.replace("[serve]", "[serve, --drain-ms=0]"))?;
        self.kubectl("wait --for=condition=Asleep service/clock --timeout=120s")?;
        assert_eq!(
            self.kubectl(&format!("get service wiki -o {condition}"))?,
            awake
        );
        Ok(())
    }

    /// Changes whenever the workload is scaled.
    fn generation(&self) -> Result<String> {
        self.kubectl("get deployment wiki -o jsonpath={.metadata.generation}")
    }

    /// Restricts the workload to one node.
    fn pin(&self, node: usize) -> Result<String> {
        let pod = json!({"nodeSelector": {"kubernetes.io/hostname": self.0.fleet.nodes()[node]}});
        self.kubectl(&format!(
            "patch deployment wiki -p {}",
            json!({"spec": {"template": {"spec": pod}}})
        ))
    }

    /// Puts the policy `test` in force. `kind` begins with the API version.
    fn enforce(&self, kind: &str, spec: &str) -> Result<()> {
        let (version, kind) = kind.split_once(' ').context("no version")?;
        self.0.apply(&format!(
            "apiVersion: {version}\nkind: {kind}\nmetadata: {{name: test}}\nspec: {{{spec}}}"
        ))?;
        self.wait_for_nodes()
    }

    /// Waits until the nodes have applied all changes so far, of any object.
    fn wait_for_nodes(&self) -> Result<()> {
        self.0
            .fleet
            .skep(&["net", "wait", "service", "default/wiki"])
            .map(drop)
    }

    fn wait_for_event(&self, reason: &str) -> Result<String> {
        self.0.wait_for(
            &["events", "--field-selector", &format!("reason={reason}")],
            |text| text.contains(reason),
        )
    }
}

#[test]
fn a_connection_wakes_a_service_unless_a_policy_denies_it() -> Result<()> {
    let stage = Stage::new(TestFleet::in_turn()?)?;
    let ip = stage.add("wiki")?;
    let fleet = &stage.0.fleet;
    stage.kubectl("create ingress wiki --class=skep --rule=/*=wiki:80")?;
    stage.kubectl("label pod client-1 reader=yes")?;
    stage.0.apply(POLICY)?;
    only_who_may_scale_may_change_it(&stage)?;
    stage.wait_asleep()?;

    let before = stage.generation()?;
    assert_eq!(
        stage.run(0, &format!("timeout 2 busybox wget -q -O - http://{ip}/"))?,
        ""
    );
    assert_eq!(stage.generation()?, before);
    let answer = stage.get(1, &ip)?;
    let own = stage.kubectl("get pod client-1 -o jsonpath={.status.podIP}")?;
    assert!(answer["client"].to_string().contains(&own), "{answer}");
    stage.kubectl("delete networkpolicy web")?;

    stage.kubectl(r#"patch service wiki -p {"spec":{"type":"NodePort"}}"#)?;
    let node_port = stage.kubectl("get service wiki -o jsonpath={.spec.ports[0].nodePort}")?;
    stage.wait_for_nodes()?;
    for port in [node_port.as_str(), "80"] {
        stage.wait_asleep()?;
        let url = format!("http://{}:{port}/name", fleet.address(&fleet.nodes()[0])?);
        let output = fleet
            .router()
            .command("timeout")?
            .args(["60", "busybox", "wget", "-qO-", &url])
            .output()?;
        assert!(output.stdout.starts_with(b"wiki-"), "{url}: {output:?}");
    }

    stage.wait_asleep()?;
    // With this strategy, the previous release does not step in.
    stage.kubectl(concat!(
        "patch deployment wiki -p ",
        r#"{"spec":{"replicas":2,"strategy":{"type":"Recreate","rollingUpdate":null},"#,
        r#""template":{"spec":{"schedulerName":"none"}}}}"#
    ))?;
    stage.kubectl("annotate service wiki service.skep.io/wake-timeout-seconds=2")?;
    stage.wait_for_nodes()?;
    let error = stage.get(2, &ip).unwrap_err().to_string();
    assert!(error.contains("refused"), "{error}");
    stage.wait_for_event("WakeTimedOut")?;
    stage.wait_for_event("WorkloadNotReady")?;
    stage.kubectl("rollout undo deployment wiki")?;

    stage.wait_asleep()?;
    let keys = ["idle-seconds", "scale-target", "wake-timeout-seconds"]
        .map(|key| format!("service.skep.io/{key}-"));
    stage.kubectl(&format!("annotate service wiki {}", keys.join(" ")))?;
    stage.0.wait_for(
        &["service", "wiki", "-o", "jsonpath={.status.conditions}"],
        str::is_empty,
    )?;
    assert_eq!(
        stage.kubectl("get deployment wiki -o jsonpath={.spec.replicas}")?,
        "2"
    );
    Ok(())
}

#[test]
fn a_stuck_rollout_and_a_pause_stop_the_scaling() -> Result<()> {
    let stage = Stage::new(TestFleet::in_turn()?)?;
    let ip = stage.add("wiki")?;
    stage.wait_asleep()?;
    stage.kubectl("annotate service wiki service.skep.io/scale-paused=true")?;
    stage.wait_for_nodes()?;
    let before = stage.generation()?;
    let error = stage.get(2, &ip).unwrap_err().to_string();
    assert!(error.contains("refused"), "{error}");
    assert_eq!(stage.generation()?, before);

    stage.kubectl("scale deployment wiki --replicas=1")?;
    stage.kubectl("rollout status deployment wiki --timeout=60s")?;
    stage.kubectl(concat!(
        "patch deployment wiki -p ",
        r#"{"spec":{"template":{"spec":{"schedulerName":"none"}}}}"#
    ))?;
    stage.kubectl("annotate service wiki service.skep.io/scale-paused-")?;
    stage.0.wait_for(&["events"], |text| {
        text.contains("rollout has not finished")
    })?;
    stage.get(0, &ip)?;

    stage.kubectl("rollout undo deployment wiki")?;
    stage.wait_asleep()
}

#[test]
fn a_connection_that_any_kind_of_policy_denies_is_reported_and_wakes_nothing() -> Result<()> {
    let stage = Stage::new(TestFleet::in_turn()?)?;
    let ip = stage.add("wiki")?;
    let fleet = &stage.0.fleet;
    let nodes = fleet.nodes();
    stage.0.apply(GATEWAY)?;
    stage.wait_asleep()?;
    for (client, kind, spec) in DENIALS {
        stage.enforce(kind, spec)?;
        // The previous round's last SYN may have come between the two policies.
        stage.wait_asleep()?;
        let before = stage.generation()?;
        let flows = Lines::of(fleet.on_node(&nodes[0], "skep")?.args([
            "net",
            "flows",
            "--service",
            "default/wiki",
        ]))?;
        wait_until(&format!("a denial by {spec}"), TIMEOUT, || {
            stage.run(
                client,
                &format!("timeout 0.9 busybox wget -q -O - http://{ip}/"),
            )?;
            Ok(flows.any(|line| line.contains("wake_denied")))
        })?;
        assert_eq!(stage.generation()?, before, "{spec}");
        stage.kubectl(
            "delete networkpolicy,clusternetworkpolicy,nodenetworkpolicy test --ignore-not-found",
        )?;
    }
    let history = fleet.net(
        &nodes[0],
        &["flows", "--since", "10m", "--verdict", "waiting"],
    )?;
    assert!(history.contains("default/wiki"), "{history}");

    // The proxies connect from their nodes' addresses.
    let block = |node: &String| {
        anyhow::Ok(json!({"ipBlock": {"cidr": format!("{}/32", fleet.address(node)?)}}))
    };
    let blocks = nodes.iter().map(block).collect::<Result<Value>>()?;
    stage.enforce(
        DENIALS[2].1,
        &format!("podSelector: {{matchLabels: {{app: wiki}}}}, ingress: [{{from: {blocks}}}]"),
    )?;
    stage.kubectl("wait --for=condition=Programmed gateway/wiki --timeout=60s")?;
    wait_until("the Gateway", TIMEOUT, || {
        Ok(stage.run(0, ": </dev/tcp/203.0.113.9/80 && echo open")? == "open")
    })?;
    stage.get(0, "203.0.113.9")?;

    // No policy keeps a node from its own pods.
    stage.wait_asleep()?;
    stage.pin(0)?;
    stage.enforce(DENIALS[2].1, DENIALS[2].2)?;
    stage.get(2, &ip).map(drop)
}

#[test]
fn datagrams_keep_a_service_awake_unless_a_policy_drops_them() -> Result<()> {
    let stage = Stage::new(TestFleet::in_turn()?)?;
    let ip = stage.add("wiki")?;
    stage.wait_asleep()?;
    stage.pin(1)?;
    // Nothing answers at this port.
    stage.kubectl(
        r#"patch service wiki -p {"spec":{"ports":[{"name":"log","port":514,"protocol":"UDP"}]}}"#,
    )?;
    stage.kubectl("annotate --overwrite service wiki service.skep.io/idle-seconds=8")?;
    let send = format!("while :; do echo >/dev/udp/{ip}/514; sleep 0.2; done 2>/dev/null");
    let mut sender = shell(&stage.0, &stage.0.fleet.nodes()[0], Some("client-0"))?;
    let _sender = Lines::of(sender.args(["-c", &send]))?;
    stage.stays_awake()?;
    stage.0.apply(POLICY)?;
    stage.wait_asleep()
}

#[test]
fn data_for_a_pod_is_use_unless_it_is_a_probe_or_ignored() -> Result<()> {
    let stage = Stage::new(TestFleet::in_turn()?)?;
    let probed = EXAMPLE.replace("tcpSocket: {port", "httpGet: {path: /, port");
    let manifest = probed.replace("[serve]", "[serve, --drain-ms=0]");
    stage.0.apply(&manifest.replace("\"60\"", "\"1\""))?;
    stage.wait_asleep()?;

    stage.kubectl("annotate --overwrite service wiki service.skep.io/idle-seconds=8")?;
    stage.get(
        0,
        &stage.kubectl("get service wiki -o jsonpath={.spec.clusterIP}")?,
    )?;
    let pod = stage.kubectl("get pods -l app=wiki -o jsonpath={.items[0].status.podIP}")?;
    let scrape = format!(
        "while :; do busybox wget -qO- http://{pod}:8080/; sleep 0.2; done >/dev/null 2>&1"
    );
    let mut scraper = shell(&stage.0, &stage.0.fleet.nodes()[0], Some("client-0"))?;
    let _scraper = Lines::of(scraper.args(["-c", &scrape]))?;
    stage.stays_awake()?;

    let client = stage.kubectl("get pod client-0 -o jsonpath={.status.podIP}")?;
    stage.kubectl(&format!(
        "annotate service wiki service.skep.io/ignored-sources={client}"
    ))?;
    stage.wait_asleep()?;
    let ip = stage.kubectl("get service wiki -o jsonpath={.spec.clusterIP}")?;
    let error = stage.get(0, &ip).unwrap_err().to_string();
    assert!(error.contains("refused"), "{error}");
    Ok(())
}

#[test]
fn a_bad_release_that_arrives_during_sleep_leaves_the_previous_one_serving() -> Result<()> {
    let stage = Stage::new(TestFleet::in_turn()?)?;
    let directory = tempfile::tempdir()?;
    let file = directory.path().join("wiki.yaml");
    let chart = EXAMPLE
        .replace("\"60\"", "\"1\"")
        .replace("[serve]", "[serve, --drain-ms=0]");
    let chart = chart.replace(
        "spec:\n  selector: {match",
        "spec:\n  replicas: 2\n  selector: {match",
    );
    let apply = |manifest: &str| {
        std::fs::write(&file, manifest)?;
        stage.kubectl(&format!(
            "apply --server-side --field-manager=helm -f {}",
            file.display()
        ))
    };
    let replicas = || stage.kubectl("get deployment wiki -o jsonpath={.spec.replicas}");
    apply(&chart)?;
    stage.wait_asleep()?;

    // The Service knew the replicas, and is replaced.
    stage.kubectl("delete service wiki")?;
    let (_, service) = chart.split_once("---").context("no Service")?;
    apply(&service.replace("\"1\"", "\"600\""))?;
    stage.wait_asleep()?;
    let ip = stage.kubectl("get service wiki -o jsonpath={.spec.clusterIP}")?;
    stage.get(0, &ip)?;
    assert_eq!(replicas()?, "2");
    apply(&chart)?;
    stage.wait_asleep()?;

    apply(&chart.replace(
        "      containers:",
        "      schedulerName: none\n      containers:",
    ))?;
    stage.get(0, &ip)?;
    stage.wait_for_event("PreviousReleaseStarted")?;
    assert!(
        stage
            .kubectl("rollout status deployment wiki --timeout=1s")
            .is_err()
    );

    apply(&chart)?;
    stage.wait_asleep()?;
    stage.kubectl("set env deployment/wiki RELEASE=2")?;
    stage.0.wait_for(&["events"], |text| {
        text.contains("to start its new release")
    })?;
    stage.wait_asleep()
}

#[test]
fn a_connection_waits_for_a_pod_without_a_probe_that_first_calls_its_own_service() -> Result<()> {
    let stage = Stage::new(TestFleet::in_turn()?)?;
    let ip = stage.add("wiki")?;
    stage.wait_asleep()?;
    stage.kubectl("annotate --overwrite service wiki service.skep.io/scale-paused=true")?;
    let start = format!(
        "wget -qO- http://{ip}/; sleep 2; echo '{{}}' >/tmp/index.html; exec httpd -f -p 8080 -h /tmp"
    );
    let container = json!({
        "name": "server",
        "image": "busybox:1",
        "command": ["sh", "-c", start],
        "ports": [{"name": "http", "containerPort": 8080}],
    });
    let pod = json!({"terminationGracePeriodSeconds": 0, "containers": [container]});
    let patch = json!({"spec": {"template": {"spec": pod}}}).to_string();
    stage
        .0
        .fleet
        .kubectl(&["patch", "deployment", "wiki", "--type=merge", "-p", &patch])?;
    stage.kubectl("annotate service wiki service.skep.io/scale-paused-")?;
    stage.wait_for_event("ScaledFromZero")?;

    stage.wait_asleep()?;
    stage.wait_for_nodes()?;
    assert_eq!(stage.get(0, &ip)?, json!({}));
    Ok(())
}

fn only_who_may_scale_may_change_it(stage: &Stage) -> Result<()> {
    stage.kubectl("create role editor --verb=get,patch --resource=services,services/status")?;
    stage.kubectl("create rolebinding editor --role=editor --user=editor")?;
    stage
        .0
        .wait_for(&["--as=editor", "service", "wiki", "-o", "name"], |name| {
            name.trim() == "service/wiki"
        })?;
    stage.kubectl("--as=editor label service wiki team=a")?;
    let forged =
        r#"{"status":{"conditions":[{"type":"Asleep","message":"deployments.apps/other"}]}}"#;
    for change in [
        "annotate --overwrite service wiki service.skep.io/scale-target=deployment/other",
        "annotate service wiki service.skep.io/port-ranges=http=all",
        "annotate service wiki service.skep.io/load-balancer-ips=192.0.2.9",
        "annotate --overwrite service wiki service.skep.io/idle-seconds=2",
        r#"patch service wiki -p {"spec":{"selector":{"app":"other"}}}"#,
        &format!("patch service wiki --subresource=status -p {forged}"),
    ] {
        let error = format!(
            "{:#}",
            stage.kubectl(&format!("--as=editor {change}")).unwrap_err()
        );
        assert!(
            error.contains("cannot update deployments/scale"),
            "{change}: {error}"
        );
    }
    Ok(())
}

#[test]
fn restarts_lose_no_state_and_a_dead_node_keeps_nothing_awake() -> Result<()> {
    let mut stage = Stage::new(TestFleet::start("e2e-sleep", Options::default())?)?;
    let ip = stage.add("wiki")?;
    let node = stage.0.fleet.nodes().remove(1);
    let server = stage.0.fleet.servers().remove(0);
    stage.kubectl(&format!("cordon {node}"))?;
    stage.wait_asleep()?;
    stage.0.fleet.kill_node(&node)?;
    stage.0.fleet.stop_server(&server)?;
    stage.0.fleet.start_server(&server)?;
    stage.get(0, &ip)?;
    stage.wait_asleep()?;
    stage.0.fleet.start_node(&node, &[])?;
    connections_wait_across_a_restart(&mut stage, &ip)
}

/// One SYN is in the daemon when that is killed, and one arrives while none runs.
fn connections_wait_across_a_restart(stage: &mut Stage, ip: &str) -> Result<()> {
    let nodes = stage.0.fleet.nodes();
    stage.kubectl(&format!("cordon {}", nodes[0]))?;
    let connect = |stage: &Stage, pod| {
        Lines::of(
            shell(&stage.0, &nodes[1], pod)?
                .args(["-c", &format!("exec busybox wget -qO- http://{ip}/name")]),
        )
    };
    let before = connect(stage, Some("client-1"))?;
    stage
        .0
        .wait_for(&["pods", "-l", "app=wiki"], |text| text.contains("Pending"))?;
    stage.0.fleet.kill_node(&nodes[1])?;
    let during = connect(stage, None)?;
    wait_until("the host's SYN", TIMEOUT, || {
        Ok(stage
            .run(3, "ss -nt state syn-sent")?
            .contains("169.254.2.1"))
    })?;
    stage.0.fleet.start_node(&nodes[1], &[])?;
    stage.kubectl(&format!("uncordon {}", nodes[0]))?;
    let is_answered = |client: &Lines| client.any(|line| line.starts_with("wiki-"));
    [before, during]
        .iter()
        .try_for_each(|client| wait_until("the response", TIMEOUT, || Ok(is_answered(client))))
}

/// Also prints the time from a pod's readiness, as a watch sees it, to its first response.
#[test]
fn two_hundred_cycles_lose_no_connection() -> Result<()> {
    let stage = &Stage::new(TestFleet::start("e2e-cycles", Options::default())?)?;
    let ips = (0..5)
        .map(|index| stage.add(&format!("wiki{index}")))
        .collect::<Result<Vec<_>>>()?;
    stage.kubectl(
        "wait --for=condition=Asleep --timeout=90s service wiki0 wiki1 wiki2 wiki3 wiki4",
    )?;
    let format = "jsonpath={.metadata.name} {.status.containerStatuses[0].ready}{'\\n'}";
    let mut watch = stage
        .0
        .fleet
        .kubectl_command(&["get", "pods", "-w", "-o", format])
        .stdout(Stdio::piped())
        .spawn()?;
    let lines = BufReader::new(watch.stdout.take().context("no output")?)
        .lines()
        .map_while(Result::ok);
    let seen = thread::spawn(move || Vec::from_iter(lines.map(|line| (line, Instant::now()))));
    let answered: Vec<_> = thread::scope(|scope| {
        let clients = Vec::from_iter(
            ips.iter()
                .map(|ip| scope.spawn(move || cycles(stage, ip, 40))),
        );
        clients
            .into_iter()
            .map(|client| client.join().expect("clients return their errors"))
            .collect()
    });
    watch.kill().and_then(|()| watch.wait())?;
    let ready: HashMap<_, _> = seen
        .join()
        .expect("reading does not panic")
        .into_iter()
        .rev()
        .collect();
    let answered = answered
        .into_iter()
        .collect::<Result<Vec<_>>>()?
        .into_iter()
        .flatten();
    let delay = |(pod, time): (String, Instant)| {
        Some(time.duration_since(*ready.get(&format!("{pod} true"))?))
    };
    let mut delays: Vec<Duration> = answered.filter_map(delay).collect();
    delays.sort_unstable();
    let percentiles = [50, 90, 99].map(|percent| delays.get(delays.len() * percent / 100));
    eprintln!(
        "from ready to answered, p50, p90 and p99 of {}: {percentiles:?}",
        delays.len()
    );
    Ok(())
}

/// Sends requests until `count` pods have answered. Returns when each first did.
fn cycles(stage: &Stage, ip: &str, count: usize) -> Result<HashMap<String, Instant>> {
    let mut pods = HashMap::new();
    let mut misses = 0_u64;
    while pods.len() < count {
        // Around the end of the idle time, so that requests arrive in each phase.
        let random = RandomState::new().hash_one(());
        thread::sleep(Duration::from_millis(1_000 + random % 2_000 + 500 * misses));
        let answer = stage.get(usize::try_from(random >> 62)?, ip)?;
        let before = pods.len();
        pods.entry(answer["pod"].as_str().context("no pod")?.to_owned())
            .or_insert_with(Instant::now);
        misses = if pods.len() == before { misses + 1 } else { 0 };
        ensure!(misses < 30, "{ip} does not go to sleep");
    }
    Ok(pods)
}
