//! Every way from a pod to another has the verdict of the reference, on three nodes (ADR 333).

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv6Addr, SocketAddr};

use k8s_openapi::api::core::v1::Pod;
use rand::SeedableRng as _;
use rand::rngs::StdRng;
use serde_json::{Value, json};
use skep_abi::Metric;
use skep_codec::from_value;
use skep_netmodel::reference::{self, Party, Target, allowed_in};
use skep_netmodel::{
    Direction, Frontend, FrontendAddress, HAS_POLICIES, PolicyModel, Protocol, RoutingMode, Scope,
};
use skep_netns::{Cluster, MemberPod, Server, Setup, Try, backend, node_port, service, try_all};

use super::random::Draw;
use super::{NAMESPACES, PODS};

/// Two on each node. The first one's packets are translated, and the second one's sockets.
const POD_COUNT: usize = 6;
const PORT: u16 = 80;

/// What the nodes know about a pod that already runs.
#[derive(Clone, Copy, Debug, PartialEq)]
enum Known {
    Nothing,
    Spec,
    Status,
}

struct Paths {
    _servers: Vec<Server>,
    cluster: Cluster,
    models: Vec<PolicyModel>,
    objects: reference::Cluster,
    policies: Vec<Value>,
    known: [Known; POD_COUNT],
}

#[test]
fn with_native_routing() {
    play(RoutingMode::Native, 0);
}

#[test]
fn with_vxlan() {
    play(RoutingMode::Vxlan, 100);
}

fn play(routing: RoutingMode, first_seed: u64) {
    let mut paths = Paths::new(routing);
    let deny = |direction: &str, peers: &str| {
        let rule = json!({"action": "Deny", peers: [{"namespaces": {"matchLabels": {"ns": "x"}}}]});
        vec![json!({
            "tier": "Admin",
            "priority": 0,
            "subject": {"namespaces": {}},
            direction: [rule],
        })]
    };
    let random = |seed| {
        let mut draw = Draw(StdRng::seed_from_u64(seed));
        (0..4).map(|_| draw.cluster_policy(false)).collect()
    };
    let sets = [deny("ingress", "from"), deny("egress", "to")]
        .into_iter()
        .chain((first_seed..).map(random));
    for (new_pod, policies) in [0, 3, 1, 2, 4, 5].into_iter().zip(sets) {
        paths.set_policies(policies);
        for known in [Known::Nothing, Known::Spec, Known::Status] {
            paths.set_known(new_pod, known);
            (0..POD_COUNT).for_each(|client| paths.check(client));
        }
    }
}

fn host_port(pod: usize) -> u16 {
    8_000 + pod as u16
}

/// The cluster IP, load balancer address and external IP of a pod's Service.
fn service_ips(pod: usize, family: usize) -> [IpAddr; 3] {
    let ip = |range: u8| match family {
        0 => IpAddr::from([10, range, 0, pod as u8 + 1]),
        _ => Ipv6Addr::new(0xfd00, range.into(), 0, 0, 0, 0, 0, pod as u16 + 1).into(),
    };
    [96, 97, 98].map(ip)
}

impl Paths {
    fn new(routing: RoutingMode) -> Self {
        let annotations = vec![(skep_netmodel::ServiceTranslation::ANNOTATION, "packet")];
        let cluster = Cluster::new(&Setup {
            nodes: 3,
            pods: 2,
            routing,
            annotations,
            ..Setup::default()
        });
        let pods = cluster.nodes.iter().flat_map(|node| &node.pods);
        let _servers = pods
            .map(|pod| Server::start_dual(&pod.netns, &pod.name, PORT))
            .collect();
        let namespace = |name| {
            let metadata =
                json!({"name": name, "labels": {"ns": name}, "annotations": {HAS_POLICIES: ""}});
            from_value(json!({"metadata": metadata})).unwrap()
        };
        let objects = reference::Cluster {
            namespaces: NAMESPACES.map(namespace).into(),
            ..Default::default()
        };
        let mut models: Vec<_> = cluster.nodes.iter().map(|_| PolicyModel::new([])).collect();
        for model in &mut models {
            model.set_complete();
            objects
                .namespaces
                .iter()
                .for_each(|namespace| model.upsert_namespace(namespace));
        }
        let mut paths = Self {
            _servers,
            cluster,
            models,
            objects,
            policies: Vec::new(),
            known: [Known::Status; _],
        };
        for pod in 0..POD_COUNT {
            paths.objects.pods.push(paths.object(pod));
            for (family, address) in paths.pod(pod).addresses.into_iter().enumerate() {
                paths.models[pod / 2].attach(address, NAMESPACES[pod % 3], &pod.to_string());
                paths.expose(pod, family);
            }
            paths.set_known(pod, Known::Status);
        }
        paths
    }

    fn pod(&self, pod: usize) -> &MemberPod {
        self.cluster.pod(pod / 2, pod % 2)
    }

    fn object(&self, pod: usize) -> Pod {
        let port = |protocol: &str| {
            let name = format!("serve-{PORT}-{}", protocol.to_lowercase());
            json!({
                "name": name,
                "containerPort": PORT,
                "hostPort": host_port(pod),
                "protocol": protocol,
            })
        };
        let ips = self.pod(pod).addresses.map(|ip| json!({"ip": ip}));
        from_value(json!({
            "metadata": {
                "namespace": NAMESPACES[pod % 3],
                "name": pod.to_string(),
                "labels": {"pod": PODS[pod / 2]},
            },
            "spec": {"containers": [{"name": "c", "ports": [port("TCP"), port("UDP")]}]},
            "status": {"podIPs": ips},
        }))
        .unwrap()
    }

    /// Gives a pod a Service of its own, and its host port.
    fn expose(&self, pod: usize, family: usize) {
        let at = |address, port| Frontend {
            address,
            port,
            scope: Scope::External,
        };
        let [internal, balancer, external] = service_ips(pod, family);
        let frontends = [
            at(FrontendAddress::Ip(internal), PORT),
            at(FrontendAddress::Balancer(balancer), PORT),
            at(FrontendAddress::External(external), PORT),
            node_port(30_000 + pod as u16),
        ];
        let backends = [backend(self.pod(pod).addresses[family], PORT)];
        let own = &self.cluster.nodes[pod / 2];
        for protocol in [Protocol::Tcp, Protocol::Udp] {
            let name = format!("{pod}-{protocol}");
            for node in &self.cluster.nodes {
                node.datapath()
                    .apply_services(&[service(&name, protocol, &frontends, &backends)])
                    .unwrap();
            }
            let host = at(
                FrontendAddress::External(own.spec.addresses[family]),
                host_port(pod),
            );
            own.datapath()
                .apply_services(&[service(
                    &format!("pod/{name}"),
                    protocol,
                    &[host],
                    &backends,
                )])
                .unwrap();
        }
    }

    fn set_policies(&mut self, specs: Vec<Value>) {
        let object = |(name, spec): (usize, Value)| {
            json!({
                "metadata": {"name": name.to_string()},
                "spec": spec,
            })
        };
        self.policies = specs.into_iter().enumerate().map(object).collect();
        self.objects.cluster_policies = self
            .policies
            .iter()
            .map(|it| from_value(it.clone()).unwrap())
            .collect();
        for model in &mut self.models {
            self.objects
                .cluster_policies
                .iter()
                .for_each(|policy| model.upsert_cluster_policy(policy));
        }
    }

    fn set_known(&mut self, pod: usize, known: Known) {
        self.known[pod] = known;
        let object = self.object(pod);
        for (node, model) in self.cluster.nodes.iter().zip(&mut self.models) {
            match known {
                Known::Nothing => model.remove_pod(NAMESPACES[pod % 3], &pod.to_string()),
                Known::Spec => model.upsert_pod(&Pod {
                    status: None,
                    ..object.clone()
                }),
                Known::Status => model.upsert_pod(&object),
            }
            let delta = model.take_delta();
            assert_eq!(delta.problems, []);
            node.datapath().apply_policy(&delta, model.state()).unwrap();
        }
    }

    /// The objects as they apply to an unknown pod, which is a peer in all Deny rules and in no
    /// others, and whose named ports may have any number.
    fn for_unknown_pod(&self) -> reference::Cluster {
        let widen = |mut policy: Value| {
            for (direction, peers) in [("ingress", "from"), ("egress", "to")] {
                let rules = policy["spec"]
                    .get_mut(direction)
                    .and_then(Value::as_array_mut)
                    .into_iter()
                    .flatten();
                for rule in rules.filter(|rule| rule["action"] == "Deny") {
                    rule[peers] = json!([{"networks": ["0.0.0.0/0"]}]);
                    if peers == "to" && rule.to_string().contains("NamedPort") {
                        rule["protocols"] = json!([]);
                    }
                }
            }
            from_value(policy).unwrap()
        };
        let cluster_policies = self.policies.iter().cloned().map(widen).collect();
        reference::Cluster {
            cluster_policies,
            ..self.objects.clone()
        }
    }

    /// The verdict on a connection. A host port is known from its pod's spec.
    fn allows(&self, client: usize, server: usize, udp: bool, is_host_port: bool) -> bool {
        if client != server && [self.known[client], self.known[server]].contains(&Known::Nothing) {
            return false;
        }
        let target = Target {
            protocol: if udp { "UDP" } else { "TCP" },
            port: PORT,
        };
        let verdict = |direction, unknown: Option<usize>| {
            let [from, to] = [client, server].map(|pod| Party {
                address: self.pod(pod).addresses[0],
                pod: (unknown != Some(pod)).then(|| &self.objects.pods[pod]),
            });
            let widened = unknown.map(|_| self.for_unknown_pod());
            allowed_in(
                widened.as_ref().unwrap_or(&self.objects),
                direction,
                from,
                to,
                target,
            )
        };
        let unknown = |pod: usize| {
            (client / 2 != server / 2 && self.known[pod] != Known::Status).then_some(pod)
        };
        let allows = verdict(Direction::Egress, unknown(server).filter(|_| !is_host_port))
            && verdict(Direction::Ingress, unknown(client));
        assert!(
            !allows || (verdict(Direction::Egress, None) && verdict(Direction::Ingress, None)),
            "a Deny holds"
        );
        allows
    }

    /// Connects from a pod to all pods, in all ways.
    fn check(&self, client: usize) {
        let nodes = &self.cluster.nodes;
        let mut expected = BTreeMap::new();
        let IpAddr::V4(from) = self.pod(client).addresses[0] else {
            panic!("IPv4 comes first")
        };
        for (server, udp) in (0..POD_COUNT).flat_map(|server| [(server, false), (server, true)]) {
            let [allows, allows_host_port] =
                [false, true].map(|it| self.allows(client, server, udp, it));
            for family in 0..2 {
                let mut add = |ip, port, allows| {
                    expected.insert(
                        Try {
                            from,
                            to: SocketAddr::new(ip, port),
                            udp,
                        },
                        allows,
                    )
                };
                for ip in service_ips(server, family)
                    .into_iter()
                    .chain([self.pod(server).addresses[family]])
                {
                    add(ip, PORT, allows);
                }
                for node in nodes {
                    add(node.spec.addresses[family], 30_000 + server as u16, allows);
                }
                add(
                    nodes[server / 2].spec.addresses[family],
                    host_port(server),
                    allows_host_port,
                );
            }
        }
        let reasons = [Metric::DropIngressPolicy, Metric::DropEgressPolicy];
        let drops = || {
            nodes
                .iter()
                .flat_map(|node| reasons.map(|reason| node.counter(reason)))
                .sum()
        };
        let parties = [(from, &self.pod(client).netns)].into();
        let tries = Vec::from_iter(expected.keys().copied());
        let reached =
            nodes[client / 2].inside(|| try_all(&parties, &tries, |one| expected[one], drops));
        let wrong: Vec<_> = reached
            .iter()
            .filter(|(one, reached)| expected[*one] != **reached)
            .collect();
        assert!(
            wrong.is_empty(),
            "{wrong:?} with {:?} and {}",
            self.known,
            json!(self.policies)
        );
    }
}
