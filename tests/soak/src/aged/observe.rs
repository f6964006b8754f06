//! Observes the ends of resources, in the daemons' metrics and in the node's maps.

use std::net::{IpAddr, Ipv6Addr, SocketAddr};
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use skep_bpf::{EndpointRow, HasWrapped, Inspector, Wrapping};

use super::Node;
use crate::workload::kubectl;

const TIMEOUT: Duration = Duration::from_mins(1);
const INTERVAL: Duration = Duration::from_millis(300);

impl Node<'_> {
    /// Counts an end of a resource, if `is_seen` reports one in time.
    pub(super) fn observe(
        &self,
        resource: &str,
        mut is_seen: impl FnMut() -> Result<bool>,
    ) -> Result<()> {
        let began = Instant::now();
        let mut seen = is_seen();
        while !matches!(seen, Ok(true)) && began.elapsed() < TIMEOUT {
            self.run.check_interrupt()?;
            std::thread::sleep(INTERVAL);
            seen = is_seen();
        }
        let seen = seen.with_context(|| resource.to_owned())?;
        let outcome = if seen { "reached" } else { "did NOT reach" };
        eprintln!(
            "soak: {} s: {resource} {outcome} its end",
            self.run.started.elapsed().as_secs()
        );
        *self
            .run
            .tally()
            .ends
            .entry(resource.to_owned())
            .or_default() += u8::from(seen);
        Ok(())
    }

    /// Expects resources to have room, and then to fill while `load` is repeated.
    pub(super) fn fills(
        &self,
        resources: &[&str],
        mut load: impl FnMut() -> Result<()>,
    ) -> Result<()> {
        for resource in resources {
            self.run.eventually(resource, || {
                ensure!(self.pressure(resource)? < 1.0, "it is still full");
                Ok(())
            })?;
        }
        load()?;
        let mut is_full = |resource| {
            if self.pressure(resource)? >= 1.0 {
                Ok(true)
            } else {
                load().map(|()| false)
            }
        };
        resources
            .iter()
            .try_for_each(|resource| self.observe(resource, || is_full(*resource)))
    }

    /// Expects a map to lose keys and to gain others during `load`, which deletes nothing.
    pub(super) fn evicts(&self, map: &str, mut load: impl FnMut() -> Result<()>) -> Result<()> {
        self.observe(map, || {
            let before = self.kernel()?.keys(map)?;
            load()?;
            let after = self.kernel()?.keys(map)?;
            Ok(!before.is_subset(&after) && !after.is_subset(&before) && self.pressure(map)? > 0.0)
        })
    }

    pub(super) fn age(&self, counter: Wrapping) -> Result<(Wrapping, HasWrapped)> {
        Ok((counter, self.kernel()?.age(counter)?))
    }

    pub(super) fn wraps(&self, (counter, has_wrapped): &(Wrapping, HasWrapped)) -> Result<()> {
        self.observe(&format!("{counter:?}"), || {
            Ok(has_wrapped(&self.kernel()?)?)
        })
    }

    /// The metric for the pressure of a resource.
    pub(super) fn pressure(&self, resource: &str) -> Result<f64> {
        let of_node = format!("/api/v1/nodes/{}/proxy/metrics", self.name);
        let path = if matches!(
            resource,
            "cluster_ipv4" | "cluster_ipv6" | "node_ports" | "pool"
        ) {
            "/metrics"
        } else {
            &of_node
        };
        let text = kubectl(self.run, &["get", "--raw", path])?;
        let label = format!("=\"{resource}\"}} ");
        let sample = text
            .lines()
            .filter(|line| line.contains("_pressure{"))
            .find_map(|line| line.split_once(&label));
        Ok(sample
            .with_context(|| format!("no metric for {resource}"))?
            .1
            .parse()?)
    }

    /// The current maps. Those that grow are replaced.
    pub(super) fn kernel(&self) -> Result<Inspector> {
        Ok(Inspector::open(&skep_bpf::pin_dir(self.name))?)
    }

    pub(super) fn size(&self, map: &str) -> Result<u32> {
        Ok(self
            .kernel()?
            .maps()?
            .iter()
            .find(|row| row.name == map)
            .context("no such map")?
            .max_entries)
    }

    pub(super) fn maps_kib(&self) -> Result<f64> {
        Ok(self
            .kernel()?
            .maps()?
            .iter()
            .map(|row| row.memory_bytes as f64 / 1024.0)
            .sum())
    }

    pub(super) fn drops(&self, reason: &str) -> Result<u64> {
        Ok(self
            .kernel()?
            .counters()?
            .iter()
            .filter(|row| row.metric.name() == reason)
            .map(|row| row.packets)
            .sum())
    }

    pub(super) fn endpoint(&self, pod: &str) -> Result<EndpointRow> {
        let found = self
            .kernel()?
            .endpoints()?
            .into_iter()
            .find(|row| row.pod.ends_with(pod));
        found.with_context(|| format!("no endpoint of {pod}"))
    }

    pub(super) fn pod_ip(&self, pod: &str) -> Result<IpAddr> {
        Ok(self.endpoint(pod)?.address)
    }

    pub(super) fn pod_ipv6(&self, pod: &str) -> Result<Ipv6Addr> {
        let mut rows = self
            .kernel()?
            .endpoints()?
            .into_iter()
            .filter(|row| row.pod.ends_with(pod));
        let found = rows.find_map(|row| {
            if let IpAddr::V6(address) = row.address {
                Some(address)
            } else {
                None
            }
        });
        found.with_context(|| format!("no IPv6 address of {pod}"))
    }

    /// The addresses and ports of a Service that have backends. Node ports come last.
    pub(super) fn frontends(&self, service: &str) -> Result<Vec<SocketAddr>> {
        let rows = self
            .kernel()?
            .services()?
            .into_iter()
            .filter(|row| row.name.starts_with(service) && row.active > 0);
        let address = |ip: IpAddr| {
            if ip.is_unspecified() {
                self.address
            } else {
                ip
            }
        };
        let mut all: Vec<_> = rows
            .map(|row| SocketAddr::new(address(row.address), row.port))
            .collect();
        all.sort_by_key(SocketAddr::port);
        Ok(all)
    }
}
