//! A cluster with three control planes, of which one dies or is upgraded at a time.

use std::collections::BTreeSet;
use std::fs;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use k8s_openapi::api::core::v1::ConfigMap;
use kube::Api;
use kube::api::{ObjectMeta, PostParams};
use skep_e2e::{TestFleet, WITHIN};
use skep_testkit::cluster::state_dir;
use skep_testkit::fleet::{Options, SERVER};
use skep_testkit::wait_until;

use crate::client;
use crate::fleet::{echo, wait_ready};

const NAME: &str = "e2e-servers";

/// Creates ConfigMaps through one server, one after another, until [`Load::stop`].
struct Load {
    done: Arc<AtomicBool>,
    thread: JoinHandle<Result<(BTreeSet<String>, Duration)>>,
}

impl Load {
    fn start(kubeconfig: PathBuf, prefix: String) -> Self {
        let done = Arc::new(AtomicBool::new(false));
        let stopped = Arc::clone(&done);
        let thread = std::thread::spawn(move || {
            let runtime = tokio::runtime::Builder::new_current_thread()
                .enable_all()
                .build()?;
            runtime.block_on(async {
                let maps: Api<ConfigMap> = Api::default_namespaced(client(&kubeconfig).await?);
                let mut created = BTreeSet::new();
                let mut last = Instant::now();
                let mut gap = Duration::ZERO;
                for number in 0.. {
                    let name = format!("{prefix}-{number}");
                    let metadata = ObjectMeta {
                        name: Some(name.clone()),
                        ..ObjectMeta::default()
                    };
                    let map = ConfigMap {
                        metadata,
                        ..ConfigMap::default()
                    };
                    let is_last = stopped.load(Ordering::Relaxed);
                    if maps.create(&PostParams::default(), &map).await.is_ok() {
                        created.insert(name);
                        gap = gap.max(last.elapsed());
                        last = Instant::now();
                        if is_last {
                            break;
                        }
                    } else {
                        ensure!(last.elapsed() < WITHIN, "{prefix}: writes did not resume");
                        tokio::time::sleep(Duration::from_millis(50)).await;
                    }
                }
                Ok((created, gap))
            })
        });
        Self { done, thread }
    }

    /// Waits for one more write. Returns the names of the acknowledged objects, and the longest
    /// time between two of them.
    fn stop(self) -> Result<(BTreeSet<String>, Duration)> {
        self.done.store(true, Ordering::Relaxed);
        self.thread.join().ok().context("the load panicked")?
    }
}

fn names(test: &TestFleet, server: &str) -> Result<BTreeSet<String>> {
    let names = test.fleet.kubectl_at(
        server,
        &[
            "get",
            "configmaps",
            "-o",
            "jsonpath={.items[*].metadata.name}",
        ],
    )?;
    Ok(names.split(' ').map(str::to_owned).collect())
}

fn wait_for_endpoints(test: &TestFleet, server: &str, count: usize) -> Result<()> {
    let get = [
        "get",
        "endpointslice",
        "kubernetes",
        "-o",
        "jsonpath={.endpoints[*].addresses[0]}",
    ];
    wait_until(
        &format!("{count} API servers in the Service kubernetes"),
        WITHIN,
        || {
            Ok(test
                .fleet
                .kubectl_at(server, &get)
                .is_ok_and(|text| text.split(' ').count() == count))
        },
    )
}

/// The server that holds a Lease.
fn holder(test: &TestFleet, ask: &str, lease: &str) -> Result<String> {
    let get = [
        "-n",
        "kube-system",
        "get",
        "lease",
        lease,
        "-o",
        "jsonpath={.spec.holderIdentity}",
    ];
    let identity = test.fleet.kubectl_at(ask, &get)?;
    let id = |server: &str| {
        fs::read_to_string(state_dir(NAME).join(server).join("server-id")).unwrap_or_default()
    };
    let found = test
        .fleet
        .servers()
        .into_iter()
        .find(|server| id(server).trim() == identity);
    found.with_context(|| format!("{lease} is held by {identity:?}"))
}

/// Starts a client that asks a Service all the time, and writes down each failure.
fn start_client(test: &TestFleet) -> Result<()> {
    let nodes = test.fleet.nodes();
    let service = "apiVersion: v1\nkind: Service\nmetadata: {name: echo}\nspec: {selector: {app: echo}, ports: [{port: 80, targetPort: 8080}]}\n---\n";
    test.apply(
        &[
            echo("echo-one", &nodes[0], ""),
            echo("echo-two", &nodes[1], ""),
            service.to_owned(),
        ]
        .concat(),
    )?;
    wait_ready(test, &["echo-one", "echo-two"])?;
    let address =
        test.fleet
            .kubectl(&["get", "service", "echo", "-o", "jsonpath={.spec.clusterIP}"])?;
    let ask = format!(
        "until wget -q -O /dev/null http://{address}/name; do sleep 0.1; done; echo begins; \
         while :; do timeout 10 wget -q -O /dev/null http://{address}/name || echo failed; sleep 0.05; done"
    );
    test.apply(&format!(
        "apiVersion: v1\nkind: Pod\nmetadata: {{name: client}}\nspec:\n  \
         terminationGracePeriodSeconds: 1\n  nodeSelector: {{kubernetes.io/hostname: {}}}\n  \
         containers:\n  - {{name: client, image: 'busybox:1', command: [sh, -c, '{ask}']}}\n",
        nodes[1]
    ))?;
    wait_until("the client's first answer", WITHIN, || {
        Ok(test
            .fleet
            .kubectl(&["logs", "client"])
            .is_ok_and(|log| log.contains("begins")))
    })
}

/// Checks that neither that client nor any other pod has noticed anything.
fn check_client(test: &TestFleet, server: &str) -> Result<()> {
    let log = test.fleet.kubectl_at(server, &["logs", "client"])?;
    assert!(
        !log.contains("failed"),
        "the Service did not always answer:\n{log}"
    );
    let restarts = "jsonpath={.items[*].status.containerStatuses[*].restartCount}";
    let restarts = test
        .fleet
        .kubectl_at(server, &["get", "pods", "-o", restarts])?;
    assert!(restarts.split(' ').all(|count| count == "0"), "{restarts}");
    Ok(())
}

#[test]
fn any_server_can_die() -> Result<()> {
    let mut test = TestFleet::start(
        NAME,
        Options {
            servers: 3,
            ..Options::default()
        },
    )?;
    let nodes = test.fleet.nodes();
    let servers = test.fleet.servers();
    for server in &servers {
        wait_for_endpoints(&test, server, 3)?;
    }
    let listed = test.fleet.skep(&["server", "list"])?;
    wait_until("three voters", WITHIN, || {
        Ok(!test.fleet.skep(&["server", "list"])?.contains("learner"))
    })
    .with_context(|| listed)?;

    start_client(&test)?;

    // The server that the nodes joined dies. They move to another one.
    let [second, third] = [&servers[1], &servers[2]];
    let loads = [(second, "b"), (third, "c")]
        .map(|(server, prefix)| Load::start(test.fleet.kubeconfig(server), prefix.to_owned()));
    let mut created = names(&test, second)?;
    test.fleet.kill_server(SERVER)?;
    wait_for_endpoints(&test, second, 2)?;
    let create = |server: &str, pod: &str, node: &str| -> Result<()> {
        let ready = [
            "get",
            "pod",
            pod,
            "-o",
            "jsonpath={.status.conditions[?(@.type=='Ready')].status}",
        ];
        let manifest = tempfile::NamedTempFile::new()?;
        fs::write(manifest.path(), echo(pod, node, ""))?;
        test.fleet
            .kubectl_at(server, &["apply", "-f", &manifest.path().to_string_lossy()])?;
        wait_until(&format!("{pod} on {node}"), 2 * WITHIN, || {
            Ok(test
                .fleet
                .kubectl_at(server, &ready)
                .is_ok_and(|ready| ready == "True"))
        })
    };
    create(second, "later-one", &nodes[0])?;
    create(third, "later-two", &nodes[1])?;
    for load in loads {
        let (acknowledged, _gap) = load.stop()?;
        created.extend(acknowledged);
    }

    // The server returns, and has every write that was acknowledged while it was down.
    test.fleet.start_server(SERVER)?;
    wait_for_endpoints(&test, SERVER, 3)?;
    let found = names(&test, SERVER)?;
    assert!(
        created.is_subset(&found),
        "lost: {:?}",
        created.difference(&found).collect::<Vec<_>>()
    );

    // The server with the controllers dies. Another one continues their work.
    let leader = holder(&test, SERVER, "kube-controller-manager")?;
    test.fleet.kill_server(&leader)?;
    let other = servers
        .iter()
        .find(|server| **server != leader)
        .context("no other server")?;
    let create = [
        "create",
        "deployment",
        "late",
        "--image=busybox:1",
        "--replicas=2",
        "--",
        "sleep",
        "3600",
    ];
    test.fleet.kubectl_at(other, &create)?;
    test.fleet.kubectl_at(
        other,
        &["rollout", "status", "deployment/late", "--timeout=120s"],
    )?;
    assert_ne!(holder(&test, other, "kube-controller-manager")?, leader);

    check_client(&test, other)
}

/// Needs the binary of an earlier release in `SKEP_FORMER`.
#[test]
fn servers_of_two_versions_work_together() -> Result<()> {
    let mut test = TestFleet::start_former(
        "e2e-versions",
        Options {
            servers: 3,
            ..Options::default()
        },
    )?;
    let servers = test.fleet.servers();
    wait_until("three voters", WITHIN, || {
        Ok(!test.fleet.skep(&["server", "list"])?.contains("learner"))
    })?;
    start_client(&test)?;
    test.fleet.kubectl(&[
        "create",
        "deployment",
        "grows",
        "--image=busybox:1",
        "--",
        "sleep",
        "3600",
    ])?;
    let mut created = BTreeSet::new();
    // Each restart moves store and controller leadership, if that server had it.
    for (step, upgraded) in servers.iter().enumerate() {
        let load = |test: &TestFleet, server: &String, when: &str| {
            Load::start(
                test.fleet.kubeconfig(server),
                format!("{when}-{step}-{server}"),
            )
        };
        let others = servers.iter().filter(|server| *server != upgraded);
        let mut loads: Vec<Load> = others.map(|server| load(&test, server, "during")).collect();
        test.fleet.stop_server(upgraded)?;
        test.fleet.start_server(upgraded)?;
        loads.push(load(&test, upgraded, "after"));

        // Every server reads the others' writes, including an encrypted Secret.
        for writer in &servers {
            let name = format!("{writer}-{step}");
            test.fleet.kubectl_at(
                writer,
                &["create", "secret", "generic", &name, "--from-literal=key=v"],
            )?;
            for reader in &servers {
                assert_eq!(
                    test.fleet.kubectl_at(
                        reader,
                        &["get", "secret", &name, "-o", "jsonpath={.data.key}"]
                    )?,
                    "dg=="
                );
            }
        }
        test.fleet.kubectl_at(
            upgraded,
            &[
                "scale",
                "deployment/grows",
                &format!("--replicas={}", step + 2),
            ],
        )?;
        test.fleet.kubectl_at(
            upgraded,
            &["rollout", "status", "deployment/grows", "--timeout=120s"],
        )?;
        for load in loads {
            let (acknowledged, gap) = load.stop()?;
            eprintln!(
                "{upgraded} is upgraded: {} writes, at most {gap:?} between two",
                acknowledged.len()
            );
            created.extend(acknowledged);
        }
        for server in &servers {
            wait_for_endpoints(&test, server, 3)?;
            let found = names(&test, server)?;
            assert!(
                created.is_subset(&found),
                "{server} lacks {:?}",
                created.difference(&found).collect::<Vec<_>>()
            );
        }
    }
    for node in test.fleet.nodes() {
        test.fleet.kill_node(&node)?;
        test.fleet.start_node(&node, &[])?;
    }
    test.fleet
        .kubectl(&["scale", "deployment/grows", "--replicas=6"])?;
    test.fleet
        .kubectl(&["rollout", "status", "deployment/grows", "--timeout=120s"])?;
    wait_until("the client's log", WITHIN, || {
        Ok(test.fleet.kubectl(&["logs", "client"]).is_ok())
    })?;
    check_client(&test, SERVER)
}
