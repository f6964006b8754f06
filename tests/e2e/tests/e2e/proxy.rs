//! The service proxy alone, in a cluster with other nodes. The test has an API server, and plain
//! processes in network namespaces on a bridge as pods. Also tests the removal of kube-proxy's
//! leftover rules.

use std::fs::{self, File};
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use skep_e2e::{WITHIN, kubectl, skep};
use skep_netns::Server;
use skep_testkit::{Cgroup, Netns, Process, wait_until};

use crate::clients::tool;

const CHART: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../../deploy/skep-network");
/// The node's name and address, an external client, and a host with another backend.
const NODE: &str = "stock-1";
const NODE_IP: &str = "198.18.40.1";
const CLIENT_IP: &str = "198.18.40.2";
const OTHER_IP: &str = "198.18.40.3";
const PODS: [&str; 2] = ["10.244.0.2", "10.244.0.3"];
const VIP: &str = "10.96.0.80";
/// IPv6 addresses of the node, the client and the pods.
const NODE_IP6: &str = "fd00:40::1";
const CLIENT_IP6: &str = "fd00:40::2";
const PODS6: [&str; 2] = ["fd00:244::2", "fd00:244::3"];
const VIP6: &str = "fd00:96::80";
const GRACE: Duration = Duration::from_secs(20);
const PORT: u16 = 8080;

/// A cluster of which only the API server is Skep's. The fields are in the order in which they must
/// be dropped.
struct Stock {
    proxy: Option<Process>,
    _server: Process,
    _servers: Vec<Server>,
    pods: Vec<Netns>,
    client: Netns,
    _other: Netns,
    node: Netns,
    _switch: Netns,
    cgroup: Cgroup,
    dir: tempfile::TempDir,
}

impl Stock {
    fn start() -> Result<Self> {
        let tag = format!("skx{}", std::process::id());
        let dir = tempfile::Builder::new().prefix(&tag).tempdir()?;
        let make = |name: &str| Netns::create(&format!("{tag}-{name}"));
        let switch = make("sw")?;
        let node = make("node")?;
        let client = make("client")?;
        let other = make("other")?;
        switch.ip(&["link", "add", "br0", "type", "bridge"])?;
        switch.ip(&["link", "set", "br0", "up"])?;
        for (netns, addresses) in [
            (&node, &[NODE_IP, NODE_IP6][..]),
            (&client, &[CLIENT_IP, CLIENT_IP6]),
            (&other, &[OTHER_IP]),
        ] {
            plug(&switch, "br0", netns, addresses)?;
        }
        // The pods' network, as a bridge plugin creates it. Other hosts have a route to it.
        other.ip(&["route", "add", "10.244.0.0/24", "via", NODE_IP])?;
        node.ip(&["link", "add", "cni0", "type", "bridge"])?;
        add_addresses(&node, "cni0", &["10.244.0.1", "fd00:244::1"])?;
        node.ip(&["link", "set", "cni0", "up"])?;
        for setting in ["ipv4/ip_forward", "ipv6/conf/all/forwarding"] {
            node.enter(|| fs::write(format!("/proc/sys/net/{setting}"), "1"))??;
        }
        let pods = [make("pod0")?, make("pod1")?];
        fs::create_dir(dir.path().join("netns"))?;
        for (pod, addresses) in pods.iter().zip([[PODS[0], PODS6[0]], [PODS[1], PODS6[1]]]) {
            plug(&node, "cni0", pod, &addresses)?;
            pod.ip(&["route", "add", "default", "via", "10.244.0.1"])?;
            pod.ip(&["-6", "route", "add", "default", "via", "fd00:244::1"])?;
            symlink(pod.path(), dir.path().join("netns").join(pod.name()))?;
        }
        let mut servers: Vec<Server> = (pods.iter().enumerate())
            .map(|(number, pod)| Server::start_dual(pod, &format!("pod{number}"), PORT))
            .collect();
        servers.push(Server::start(&other, "other", PORT));

        let mut command = Command::new(skep()?);
        command.args(["server", "--name", &tag, "--listen", "127.0.0.1:0"]);
        command.args([
            "--advertise",
            &format!("{NODE_IP}:6443"),
            "--cluster-cidr",
            "10.244.0.0/16",
        ]);
        command.args(["--service-cidr", "10.96.0.0/16,fd00:96::/108"]);
        command
            .arg("--netns")
            .arg(node.path())
            .arg("--state-dir")
            .arg(dir.path().join("server"));
        command.arg("--kubeconfig").arg(dir.path().join("admin"));
        let server = spawn(&mut command, dir.path().join("server.log"))?;
        let stock = Stock {
            proxy: None,
            _server: server,
            _servers: servers,
            pods: pods.into(),
            client,
            _other: other,
            node,
            _switch: switch,
            cgroup: Cgroup::create(&tag)?,
            dir,
        };
        let ready = || {
            Ok(stock.path("admin").exists() && stock.kubectl(&["get", "--raw", "/readyz"]).is_ok())
        };
        wait_until("the API server", WITHIN, ready).with_context(|| stock.log("server.log"))?;
        let mut helm = Command::new(tool("SKEP_HELM")?);
        helm.args([
            "install",
            "skep",
            CHART,
            "--namespace=kube-system",
            "--set=mode=service-proxy",
            &format!("--set=server=https://{NODE_IP}:6443"),
        ]);
        read(
            helm.arg("--kubeconfig")
                .arg(stock.path("admin"))
                .env("HOME", stock.dir.path()),
        )?;
        stock.apply(&format!(
            "apiVersion: v1\nkind: Node\nmetadata: {{name: {NODE}}}\n"
        ))?;
        // The proxy uses the service account of its DaemonSet, with that role's permissions.
        fs::copy(stock.path("admin"), stock.path("proxy"))?;
        let token = stock.kubectl(&[
            "-n",
            "kube-system",
            "create",
            "token",
            "skep-network",
            "--bound-object-kind=Node",
            "--bound-object-name",
            NODE,
        ])?;
        let config = |args: &[&str]| {
            let file = stock.path("proxy");
            read(
                Command::new(kubectl()?)
                    .arg("--kubeconfig")
                    .arg(file)
                    .arg("config")
                    .args(args),
            )
        };
        config(&["set-credentials", "proxy", &format!("--token={token}")])?;
        config(&["set-context", "--current", "--user=proxy"])?;
        Ok(stock)
    }

    fn start_proxy(&mut self, more: &[&str]) -> Result<()> {
        let mut command = Command::new(skep()?);
        command.args([
            "node",
            "--only",
            "service-proxy",
            "--name",
            NODE,
            "--interface",
            "eth0,eth1",
        ]);
        command.args(["--node-ip", &format!("{NODE_IP},{NODE_IP6}")]);
        command
            .args(["--server", &format!("https://{NODE_IP}:6443")])
            .args(more);
        command
            .arg("--kubeconfig")
            .arg(self.path("proxy"))
            .arg("--netns")
            .arg(self.node.path());
        command
            .arg("--cgroup-root")
            .arg(self.cgroup.path())
            .arg("--netns-dir")
            .arg(self.path("netns"));
        command.arg("--state-dir").arg(self.path("state"));
        let mut proxy = spawn(&mut command, self.path("proxy.log"))?;
        wait_until("the proxy", WITHIN, || {
            ensure!(proxy.try_wait()?.is_none(), "the proxy has ended");
            Ok(self.probe("/healthz")?.contains(" 200 OK"))
        })
        .with_context(|| self.log("proxy.log"))?;
        self.proxy = Some(proxy);
        Ok(())
    }

    fn path(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }

    fn log(&self, name: &str) -> String {
        fs::read_to_string(self.path(name)).unwrap_or_default()
    }

    fn kubectl(&self, args: &[&str]) -> Result<String> {
        read(
            Command::new(kubectl()?)
                .arg("--kubeconfig")
                .arg(self.path("admin"))
                .args(args),
        )
    }

    fn apply(&self, manifest: &str) -> Result<()> {
        let file = self.path("manifest.yaml");
        fs::write(&file, manifest)?;
        self.kubectl(&["apply", "-f", &file.to_string_lossy()])
            .map(drop)
    }

    fn net(&self, args: &[&str]) -> Result<String> {
        let socket = self.path("state/run/skep.sock");
        read(
            Command::new(skep()?)
                .arg("net")
                .arg("--socket")
                .arg(socket)
                .args(args),
        )
    }

    /// A shell script in a network namespace, whose sockets the proxy translates.
    fn served(&self, netns: &Netns, script: &str) -> Result<Command> {
        let mut command = netns.command("bash")?;
        let join = format!("echo 0 > {} && {script}", self.cgroup.procs().display());
        command.args(["-c", &join]).stdin(Stdio::null());
        Ok(command)
    }

    /// The name of the server that answers on an address over TCP, and the client address that it
    /// sees.
    fn call(&self, netns: &Netns, address: &str, port: u16) -> Result<(String, String)> {
        let ask = format!("exec 3<>/dev/tcp/{address}/{port} && timeout 10 head -n 1 <&3");
        split(&read(&mut self.served(netns, &ask)?)?)
    }

    /// The same from outside, where the proxy has no program on the client's socket.
    fn call_from_outside(&self, port: u16) -> Result<(String, String)> {
        call_unserved(&self.client, NODE_IP, port)
    }

    fn probe(&self, path: &str) -> Result<String> {
        let ask = format!(
            "exec 3<>/dev/tcp/127.0.0.1/10256 && printf 'GET {path} HTTP/1.0\\r\\n\\r\\n' >&3 && timeout 10 cat <&3"
        );
        let output = self.node.command("bash")?.args(["-c", &ask]).output()?;
        Ok(String::from_utf8_lossy(&output.stdout).into_owned())
    }

    fn wait_for_answer_of(&self, name: &str) -> Result<()> {
        wait_until(&format!("an answer of {name}"), WITHIN, || {
            Ok(self
                .call(&self.node, VIP, 80)
                .is_ok_and(|(answer, _)| answer == name))
        })
        .with_context(|| self.log("proxy.log"))
    }

    /// Sets the Service's endpoints: addresses, and whether each is on the node.
    fn set_endpoints(&self, endpoints: &[(&str, bool)]) -> Result<()> {
        let endpoint = |(address, here): &(&str, bool)| {
            let node = if *here { NODE } else { "stock-2" };
            format!("{{addresses: [{address}], nodeName: {node}, conditions: {{ready: true}}}}")
        };
        let all: Vec<String> = endpoints.iter().map(endpoint).collect();
        self.apply(&format!(
            "apiVersion: discovery.k8s.io/v1\nkind: EndpointSlice\nmetadata: {{name: web-1, \
             labels: {{kubernetes.io/service-name: web}}}}\naddressType: IPv4\nports: [{{name: \
             http, port: {PORT}, protocol: TCP}}, {{name: dns, port: {PORT}, protocol: \
             UDP}}]\nendpoints: [{}]\n",
            all.join(", ")
        ))
    }
}

impl Drop for Stock {
    fn drop(&mut self) {
        drop(self.proxy.take());
        let mut command = Command::new(skep().expect("it was there at the start"));
        command
            .args(["clean", "--name", NODE])
            .arg("--state-dir")
            .arg(self.path("state"));
        if let Err(error) = read(&mut command) {
            eprintln!("left behind: {error:#}");
        }
    }
}

/// Connects a bridge with `eth0` in a namespace.
fn plug(at: &Netns, bridge: &str, netns: &Netns, addresses: &[&str]) -> Result<()> {
    let port = netns.name().rsplit('-').next().unwrap_or_default();
    at.ip(&[
        "link",
        "add",
        port,
        "type",
        "veth",
        "peer",
        "name",
        "eth0",
        "netns",
        netns.name(),
    ])?;
    at.ip(&["link", "set", port, "master", bridge, "up"])?;
    add_addresses(netns, "eth0", addresses)?;
    netns.ip(&["link", "set", "eth0", "up"])
}

fn add_addresses(netns: &Netns, device: &str, addresses: &[&str]) -> Result<()> {
    for address in addresses {
        if address.contains(':') {
            netns.ip(&[
                "addr",
                "add",
                &format!("{address}/64"),
                "dev",
                device,
                "nodad",
            ])?;
        } else {
            netns.ip(&["addr", "add", &format!("{address}/24"), "dev", device])?;
        }
    }
    Ok(())
}

/// The name of the server that answers a process outside the node over TCP, and the client address
/// that it sees.
fn call_unserved(from: &Netns, address: &str, port: u16) -> Result<(String, String)> {
    let ask = format!("exec 3<>/dev/tcp/{address}/{port} && timeout 10 head -n 1 <&3");
    split(&read(from.command("bash")?.args(["-c", &ask]))?)
}

fn spawn(command: &mut Command, log: PathBuf) -> Result<Process> {
    let log = File::options().create(true).append(true).open(log)?;
    Process::spawn(
        command
            .stdin(Stdio::null())
            .stdout(log.try_clone()?)
            .stderr(log),
        GRACE,
    )
}

fn read(command: &mut Command) -> Result<String> {
    Ok(skep_testkit::cluster::read(command)?.trim().to_owned())
}

fn split(line: &str) -> Result<(String, String)> {
    let (name, peer) = line
        .split_once(' ')
        .with_context(|| format!("unexpected answer {line:?}"))?;
    Ok((
        name.to_owned(),
        peer.rsplit_once(':')
            .map_or(peer, |(address, _)| address)
            .to_owned(),
    ))
}

const SERVICE: &str = "apiVersion: v1\nkind: Service\nmetadata: {name: web}\nspec:\n  type: NodePort\n  clusterIP: 10.96.0.80\n  ports:\n  \
                       - {name: http, port: 80, targetPort: 8080, nodePort: 30080}\n  \
                       - {name: dns, port: 53, targetPort: 8080, protocol: UDP, nodePort: 30053}\n";

/// A Service with only IPv6 and a health check node port.
const SERVICE6: &str = "apiVersion: v1\nkind: Service\nmetadata: {name: six}\nspec:\n  type: LoadBalancer\n  clusterIP: \"fd00:96::80\"\n  \
                        ipFamilies: [IPv6]\n  externalTrafficPolicy: Local\n  healthCheckNodePort: 30999\n  ports:\n  \
                        - {name: http, port: 80, targetPort: 8080, nodePort: 30081}\n---\n\
                        apiVersion: discovery.k8s.io/v1\nkind: EndpointSlice\n\
                        metadata: {name: six-1, labels: {kubernetes.io/service-name: six}}\naddressType: IPv6\n\
                        ports: [{name: http, port: 8080, protocol: TCP}]\n\
                        endpoints: [{addresses: [\"fd00:244::2\"], nodeName: stock-1, conditions: {ready: true}}]\n";

/// Services with manual EndpointSlices lead to plain processes in a foreign network, from the host,
/// from pods and from outside. Killing and replacing the proxy interrupts nothing. Services of
/// another proxy (`service.kubernetes.io/service-proxy-name`) and headless ones
/// (`service.kubernetes.io/headless`) are ignored.
#[test]
fn the_service_proxy_serves_a_cluster_of_others() -> Result<()> {
    let mut stock = Stock::start()?;
    stock.start_proxy(&["--keep"])?;
    stock.apply(SERVICE)?;
    stock.set_endpoints(&[(PODS[0], true)])?;
    stock.wait_for_answer_of("pod0")?;
    let answer = |name: &str, peer: &str| (name.to_owned(), peer.to_owned());
    assert_eq!(
        stock.call(&stock.pods[1], VIP, 80)?,
        answer("pod0", PODS[1])
    );
    assert_eq!(stock.call(&stock.node, "127.0.0.1", 30_080)?.0, "pod0");
    assert_eq!(
        stock.call(&stock.pods[1], NODE_IP, 30_080)?,
        answer("pod0", PODS[1])
    );
    // The pod is on this node. It sees the client's address, and the kernel's stack delivers the
    // packets.
    assert_eq!(stock.call_from_outside(30_080)?, answer("pod0", CLIENT_IP));
    // The backend is on another host. It sees the node's address, so that its answers return
    // through the node.
    stock.set_endpoints(&[(OTHER_IP, false)])?;
    stock.wait_for_answer_of("other")?;
    assert_eq!(stock.call_from_outside(30_080)?, answer("other", NODE_IP));

    stock.proxy.as_mut().context("no proxy")?.child().kill()?;
    drop(stock.proxy.take());
    assert_eq!(
        stock.call(&stock.pods[1], VIP, 80)?.0,
        "other",
        "without its daemon"
    );
    assert_eq!(
        stock.call_from_outside(30_080)?.0,
        "other",
        "without its daemon"
    );
    stock.set_endpoints(&[(PODS[0], true)])?;
    stock.start_proxy(&["--keep"])?;
    stock.wait_for_answer_of("pod0")?;
    assert_eq!(stock.call_from_outside(30_080)?, answer("pod0", CLIENT_IP));
    wait_until("the kernel tables to converge", WITHIN, || {
        Ok(stock.net(&["verify"]).is_ok())
    })?;

    both_families_are_served_at_a_interface_that_comes_later(&stock)?;
    let listed = |stock: &Stock| {
        Ok::<_, anyhow::Error>(stock.net(&["service", "list"])?.contains("default/web"))
    };
    for label in [
        "service.kubernetes.io/service-proxy-name",
        "service.kubernetes.io/headless",
    ] {
        stock.kubectl(&["label", "service", "web", &format!("{label}=other")])?;
        wait_until("the Service to belong to another proxy", WITHIN, || {
            Ok(!listed(&stock)?)
        })?;
        let error = format!("{:#}", stock.call_from_outside(30_080).unwrap_err());
        assert!(error.contains("Connection refused"), "{error}");
        stock.kubectl(&["label", "service", "web", &format!("{label}-")])?;
        stock.wait_for_answer_of("pod0")?;
    }

    a_udp_socket_follows_its_service(&stock)?;
    let pins = Path::new("/sys/fs/bpf/skep").join(NODE);
    drop(stock.proxy.take());
    assert!(pins.exists(), "it was told to keep them");
    stock.start_proxy(&[])?;
    assert!(stock.probe("/livez")?.contains("\"nodeEligible\": true"));
    stock.kubectl(&[
        "taint",
        "node",
        NODE,
        "ToBeDeletedByClusterAutoscaler=now:NoSchedule",
    ])?;
    wait_until("the node to be on its way out", WITHIN, || {
        Ok(stock.probe("/healthz")?.contains(" 503 "))
    })?;
    assert!(stock.probe("/livez")?.contains(" 200 OK"));
    let ended = stock.proxy.take().context("no proxy")?.stop()?;
    assert!(
        ended.success() && !pins.exists(),
        "something is left: {}",
        stock.log("proxy.log")
    );
    Ok(())
}

fn both_families_are_served_at_a_interface_that_comes_later(stock: &Stock) -> Result<()> {
    let answer = |name: &str, peer: &str| (name.to_owned(), peer.to_owned());
    stock.apply(SERVICE6)?;
    wait_until("an answer over IPv6", WITHIN, || {
        Ok(stock.call(&stock.node, VIP6, 80).is_ok())
    })?;
    assert_eq!(
        stock.call(&stock.pods[1], VIP6, 80)?,
        answer("pod0", &format!("[{}]", PODS6[1]))
    );
    assert_eq!(
        call_unserved(&stock.client, NODE_IP6, 30_081)?,
        answer("pod0", &format!("[{CLIENT_IP6}]"))
    );

    let late = Netns::create(&format!("skx{}-late", std::process::id()))?;
    stock.node.ip(&[
        "link",
        "add",
        "eth1",
        "type",
        "veth",
        "peer",
        "name",
        "eth0",
        "netns",
        late.name(),
    ])?;
    add_addresses(&late, "eth0", &["198.18.41.2", "fd00:41::2"])?;
    add_addresses(&stock.node, "eth1", &["198.18.41.1", "fd00:41::1"])?;
    late.ip(&["link", "set", "eth0", "up"])?;
    stock.node.ip(&["link", "set", "eth1", "up"])?;
    for (own, port, peer) in [
        ("198.18.41.1", 30_080, "198.18.41.2"),
        ("fd00:41::1", 30_081, "[fd00:41::2]"),
    ] {
        wait_until("an answer on the interface added later", WITHIN, || {
            Ok(call_unserved(&late, own, port).is_ok())
        })
        .with_context(|| stock.log("proxy.log"))?;
        assert_eq!(call_unserved(&late, own, port)?, answer("pod0", peer));
        let ask = format!(
            "exec 3<>/dev/tcp/{own}/30999 && printf 'GET / HTTP/1.0\\r\\n\\r\\n' >&3 && timeout 10 cat <&3"
        );
        wait_until(
            "the health check on the interface added later",
            WITHIN,
            || {
                let health = read(late.command("bash")?.args(["-c", &ask])).unwrap_or_default();
                Ok(health.contains(" 200 OK") && health.contains("\"localEndpoints\": 1"))
            },
        )?;
    }
    // A backend on another host sees the node's address on the link between them.
    stock.set_endpoints(&[(OTHER_IP, false)])?;
    stock.wait_for_answer_of("other")?;
    assert_eq!(
        call_unserved(&late, "198.18.41.1", 30_080)?,
        answer("other", NODE_IP)
    );
    stock.set_endpoints(&[(PODS[0], true)])?;
    stock.wait_for_answer_of("pod0")
}

/// Connected UDP sockets of a pod and of the node move to the new backend.
fn a_udp_socket_follows_its_service(stock: &Stock) -> Result<()> {
    let talks = format!(
        "exec 3<>/dev/udp/{VIP}/53; \
         while sleep 0.05; do echo -n who >&3; timeout 1 dd bs=99 count=1 <&3; done 2>/dev/null"
    );
    let logs = ["pod-udp.log", "node-udp.log"].map(|name| stock.path(name));
    let _pod = spawn_piped(stock.served(&stock.pods[1], &talks)?, &logs[0])?;
    let _node = spawn_piped(stock.served(&stock.node, &talks)?, &logs[1])?;
    let wait_for = |name: &str| {
        logs.iter().try_for_each(|log| {
            wait_until("an answer over UDP", WITHIN, || {
                Ok(fs::read_to_string(log)?.contains(name))
            })
            .with_context(|| format!("{name} in {}: {}", log.display(), stock.log("proxy.log")))
        })
    };
    wait_for("pod0")?;
    stock.set_endpoints(&[(OTHER_IP, false)])?;
    wait_for("other")
}

fn spawn_piped(mut command: Command, log: &PathBuf) -> Result<Process> {
    Process::spawn(
        command.stdout(File::create(log)?).stderr(Stdio::null()),
        GRACE,
    )
}

/// Removes what kube-proxy left in every mode, and keeps what the kubelet and network plugins
/// created.
#[test]
fn the_chart_explains_a_value_that_an_upgrade_has_left_out() -> Result<()> {
    // A null removes the default, as `--reuse-values` does for a value that is new.
    for value in ["chained", "multicluster", "scaleToZero"] {
        let output = Command::new(tool("SKEP_HELM")?)
            .args(["template", "skep", CHART, "--namespace=kube-system"])
            .arg(format!("--set=server=https://{NODE_IP}:6443,{value}=null"))
            .output()?;
        let error = String::from_utf8_lossy(&output.stderr);
        let advice = format!("{value} is missing: upgrade with --reset-then-reuse-values");
        assert!(error.contains(&advice), "{error}");
    }
    Ok(())
}

#[test]
fn a_former_kube_proxy_is_cleaned_up() -> Result<()> {
    let netns = Netns::create(&format!("skx{}-old", std::process::id()))?;
    let run = |program: &str, line: &str| -> Result<String> {
        read(netns.command(program)?.args(line.split(' '))).with_context(|| line.to_owned())
    };
    let chains = [
        "-t nat -N KUBE-SERVICES",
        "-t nat -N KUBE-SVC-TCOU7JCQXEZGVUNU",
        "-t nat -N KUBE-SEP-AAAAAAAAAAAAAAAA",
        "-t nat -N CNI-HOSTPORT-DNAT",
        "-t nat -A PREROUTING -m comment --comment kubernetes_service_portals -j KUBE-SERVICES",
        "-t nat -A PREROUTING -j CNI-HOSTPORT-DNAT",
        "-t nat -A KUBE-SERVICES -p udp -j KUBE-SVC-TCOU7JCQXEZGVUNU",
        "-t nat -A KUBE-SVC-TCOU7JCQXEZGVUNU -j KUBE-SEP-AAAAAAAAAAAAAAAA",
        "-t filter -N KUBE-FORWARD",
        "-t filter -N KUBE-FIREWALL",
        "-t filter -A FORWARD -j KUBE-FORWARD",
        "-t filter -A INPUT -j KUBE-FIREWALL",
    ];
    let programs = [
        "iptables-nft",
        "iptables-legacy",
        "ip6tables-nft",
        "ip6tables-legacy",
    ];
    for program in programs {
        chains
            .iter()
            .try_for_each(|line| run(program, line).map(drop))?;
    }
    for family in ["ip", "ip6"] {
        run("nft", &format!("add table {family} kube-proxy"))?;
        run("nft", &format!("add chain {family} kube-proxy services"))?;
    }
    run("nft", "add table ip somebody-elses")?;
    run("ip", "link add kube-ipvs0 type veth peer name other-end")?;

    let clean = || -> Result<String> {
        let mut command = Command::new(skep()?);
        read(
            command
                .args(["node", "--cleanup-kube-proxy", "--netns"])
                .arg(netns.path()),
        )
    };
    let told = clean()?;
    for program in programs {
        assert!(
            told.contains(&format!(
                "removed {program}: 3 chains and 1 rules that jump to them, table nat"
            )),
            "{told}"
        );
        assert!(
            told.contains(&format!(
                "removed {program}: 1 chains and 1 rules that jump to them, table filter"
            )),
            "{told}"
        );
        let left = run(&format!("{program}-save"), "-t nat")?
            + &run(&format!("{program}-save"), "-t filter")?;
        assert!(
            !left.contains("KUBE-S") && !left.contains("KUBE-FORWARD"),
            "{left}"
        );
        assert!(
            left.contains("-A PREROUTING -j CNI-HOSTPORT-DNAT"),
            "{left}"
        );
        assert!(left.contains("-A INPUT -j KUBE-FIREWALL"), "{left}");
    }
    for line in [
        "nftables: table ip kube-proxy",
        "nftables: table ip6 kube-proxy",
        "IPVS: interface kube-ipvs0",
    ] {
        assert!(told.contains(&format!("removed {line}")), "{told}");
    }
    let tables = run("nft", "list tables")?;
    assert!(
        !tables.contains("kube-proxy") && tables.contains("table ip somebody-elses"),
        "{tables}"
    );
    let error = format!("{:#}", run("ip", "link show dev kube-ipvs0").unwrap_err());
    assert!(error.contains("does not exist"), "{error}");
    assert_eq!(clean()?, "no kube-proxy state found");
    Ok(())
}
