//! One round: pods, Services and policies fill the node's tables and ranges, and are deleted.

use std::collections::BTreeSet;

use anyhow::{Context as _, Result, ensure};
use serde_json::json;
use skep_bpf::Wrapping;

use super::{Node, objects};
use crate::workload::{apply, kubectl, try_apply};

const NODE_PORTS: u16 = 2_768;
const CLUSTER_IPS: u16 = 30;
const PORTS_PER_SERVICE: u16 = 200;

impl Node<'_> {
    pub(super) fn round(&self, round: u8) -> Result<()> {
        let counters = [
            Wrapping::PolicyGeneration,
            Wrapping::Writes,
            Wrapping::RowSerials,
        ]
        .map(|it| self.age(it));
        let clocks = [Wrapping::OutlierClock, Wrapping::HistoryClock].map(|it| self.age(it));
        apply(self.run, &objects::for_traffic())?;
        let pods = ["pod-1", "pod-2", "pod-3"].map(|name| objects::pod(name, self.name));
        self.fills(&["pod_ipv4", "ENDPOINTS", "POD_NETNS"], || {
            apply(self.run, &pods)
        })?;
        self.wait_for_pods()?;
        self.fill_stats()?;
        self.fill_caches(round)?;
        self.fill_connections()?;
        self.fill_dns(round)?;
        self.fill_buffers()?;
        self.reuse_node_id(round)?;
        self.reuse_pod_address(round)?;
        self.fills(&["EGRESS"], || {
            apply(self.run, &[objects::egress_address()])
        })?;
        self.delete("egressaddresses")?;
        self.fills(&["ANNOUNCED", "pool"], || {
            apply(self.run, &objects::announced())
        })?;
        self.observe("load balancer addresses", || {
            let listed = kubectl(self.run, &["get", "services", "--namespace=churn"])?;
            Ok(["198.18.0.1", "<pending>"].map(|text| listed.matches(text).count()) == [4, 1])
        })?;
        self.fill_from_host("NODE_ADDRS", |verb, n| {
            format!("address {verb} 192.0.2.{n}/32 dev eth0")
        })?;
        self.fill_from_host("ROUTE_MTU", |verb, n| {
            format!("route {verb} 2001:db8:{n}::/48 dev eth0 mtu 1300")
        })?;
        self.fill_from_host("INTERFACES", |verb, n| {
            format!("link {verb} extra{n} up type bridge")
        })?;
        counters
            .into_iter()
            .chain(clocks)
            .try_for_each(|counter| self.wraps(&counter?))?;
        self.check_isolation()?;
        let ids = self
            .kernel()?
            .services()?
            .iter()
            .map(|row| row.id)
            .collect();
        self.delete("pods,services,networkpolicies,clusternetworkpolicies,l2announcements")?;
        self.reuse_rows(&ids)?;
        self.fill_rings()?;
        self.fill_service_ranges()?;
        self.delete("services,endpointslices")
    }

    fn wait_for_pods(&self) -> Result<()> {
        let wait = [
            "wait",
            "--for=condition=Ready",
            "pods",
            "--namespace=churn",
            "--all",
            "--timeout=20s",
        ];
        self.run
            .eventually("the pods", || kubectl(self.run, &wait))
            .map(drop)
    }

    /// A pod finds no address, and then gets the address and the id of a deleted one.
    fn reuse_pod_address(&self, round: u8) -> Result<()> {
        let name = format!("late-{round}");
        let former = self.endpoint("pod-3")?;
        let earlier = [
            self.pod_ipv6("pod-1")?,
            self.pod_ipv6("pod-2")?,
            self.pod_ipv6("pod-3")?,
        ];
        apply(self.run, &[objects::pod(&name, self.name)])?;
        self.run
            .eventually("an Event about the full pod CIDR", || {
                let events = kubectl(
                    self.run,
                    &["events", "--namespace=churn", &format!("--for=pod/{name}")],
                )?;
                ensure!(events.contains("no address for the pod"), "{events}");
                Ok(())
            })?;
        kubectl(self.run, &["delete", "pod", "--namespace=churn", "pod-3"])?;
        self.wait_for_pods()?;
        // The IPv6 range has one more address, so it cannot fill. Each round passes its last one.
        let has_last = earlier
            .into_iter()
            .chain([self.pod_ipv6(&name)?])
            .any(|ip| ip.to_bits() % 8 == 7);
        self.observe("pod_ipv6", || {
            Ok(has_last && self.pressure("pod_ipv6")? >= 6.0 / 7.0)
        })?;
        self.observe("endpoint ids", || {
            self.endpoint(&name)
                .map(|it| (it.id, it.address) == (former.id, former.address))
        })
    }

    /// A new node gets the second id, which others have had.
    fn reuse_node_id(&self, round: u8) -> Result<()> {
        apply(
            self.run,
            &objects::nodes(90 + round..91 + round).collect::<Vec<_>>(),
        )?;
        let key = [skep_abi::NAME_NODE, 2].map(u32::to_ne_bytes).concat();
        self.observe("node ids", || {
            Ok(self.kernel()?.keys("NAMES")?.contains(&key))
        })?;
        self.delete("nodes")
    }

    /// Fills a map with `ip` commands on the node, and undoes them.
    fn fill_from_host(&self, map: &str, command: fn(&str, u32) -> String) -> Result<()> {
        let host = self.host();
        let size = self.size(map)?;
        let all = |verb| {
            (1..size + 2)
                .try_for_each(|n| host.ip(&command(verb, n).split(' ').collect::<Vec<_>>()))
        };
        let mut once = Some("add");
        self.fills(&[map], || once.take().map_or(Ok(()), all))?;
        all("delete")
    }

    /// Checks that a new Service gets none of the `former` ids, and changes its backends until they
    /// have been written to more rows than `BACKENDS` and `MAGLEV` have.
    fn reuse_rows(&self, former: &BTreeSet<u32>) -> Result<()> {
        let sizes = || anyhow::Ok([self.size("BACKENDS")?, self.size("MAGLEV")?]);
        let before = sizes()?;
        let mut written = [0, 0];
        let mut host = 0;
        let rows = || {
            anyhow::Ok(
                self.kernel()?
                    .services()?
                    .into_iter()
                    .filter(|row| row.name.contains("/rows")),
            )
        };
        apply(
            self.run,
            &[objects::balanced(
                objects::service("rows", "NodePort", "TCP", 1..33),
                "maglev",
            )],
        )?;
        self.observe("service ids", || {
            let ids: BTreeSet<u32> = rows()?.map(|row| row.id).collect();
            Ok(!ids.is_empty() && ids.is_disjoint(former))
        })?;
        self.observe("backend rows", || {
            host += 1;
            apply(self.run, &[objects::slice("rows", 1..33, host..host + 2)])?;
            let newest = std::net::IpAddr::from([198, 19, 0, host + 1]);
            let has_newest = || {
                rows()?
                    .flat_map(|row| row.backends)
                    .find(|it| it.address == newest)
                    .context("absent")
            };
            self.run.eventually("the new backend", has_newest)?;
            let lists = rows()?.filter(|row| row.maglev_slots > 0);
            written = lists.fold(written, |[rows, table], row| {
                [rows + row.active, table + row.maglev_slots / 4]
            });
            Ok(written[0] > before[0] && written[1] > before[1] && sizes()? == before)
        })
    }

    /// Takes all node ports, and then all cluster IPs. One more Service must be refused.
    fn fill_service_ranges(&self) -> Result<()> {
        for (range, size, kind, family, each) in [
            (
                "node_ports",
                NODE_PORTS,
                "NodePort",
                "IPv4",
                PORTS_PER_SERVICE,
            ),
            ("cluster_ipv4", CLUSTER_IPS, "ClusterIP", "IPv4", 1),
            ("cluster_ipv6", CLUSTER_IPS + 1, "ClusterIP", "IPv6", 1),
        ] {
            let free = ((1.0 - self.pressure(range)?) * f64::from(size)).round() as u16;
            let service = |at: u16| {
                let name = format!("{kind}-{family}-{at}").to_lowercase();
                let mut service =
                    objects::service(&name, kind, "TCP", 1..(free - at).clamp(1, each) + 1);
                // Nodes ignore the Service, so that their maps do not grow.
                service["metadata"]["labels"]["service.kubernetes.io/service-proxy-name"] =
                    json!("other");
                service["spec"]["ipFamilies"] = json!([family]);
                if (family, at) == ("IPv6", 0) {
                    // The first address is only given on request.
                    service["spec"]["clusterIP"] = json!("fd00:96::1");
                }
                service
            };
            let services: Vec<_> = (0..free).step_by(each.into()).map(service).collect();
            self.fills(&[range], || apply(self.run, &services))?;
            let answer = format!("{:?}", try_apply(self.run, &[service(free)], &[]));
            ensure!(
                answer.contains("is full"),
                "a Service beyond the last of {range}: {answer}"
            );
        }
        Ok(())
    }
}
