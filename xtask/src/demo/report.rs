//! The demo's report.

use anyhow::{Result, bail};
use skep_testkit::cluster::Cluster;

use super::total;
use super::traffic::Counts;
use crate::shell::read;
use crate::{steps, up};

/// The observations of a run.
#[derive(Default)]
pub(crate) struct Report {
    /// Time from process start until the node is Ready.
    pub(crate) ready_ms: u128,
    counts: Vec<(String, Counts)>,
    backends: usize,
    rss_mib: u64,
    /// The netfilter rules in the node's namespace, one per line. There must be none.
    rules: Vec<String>,
}

impl Report {
    /// Runs a step, unless interrupted.
    pub(crate) fn step<T>(&self, name: &str, f: impl FnOnce() -> Result<T>) -> Result<T> {
        if up::stopping() {
            bail!("interrupted before: {name}");
        }
        steps::step(name, f)
    }

    /// Records a client's counts.
    pub(crate) fn count(&mut self, name: &str, counts: Counts) {
        self.counts.push((name.to_owned(), counts));
    }

    /// Prints the maps, programs, netfilter rules and memory usage of the running cluster.
    pub(crate) fn observe(&mut self, cluster: &Cluster) -> Result<()> {
        println!("\nPods\n{}", cluster.kubectl(&["get", "pods", "-o", "wide"])?);
        println!("Services\n{}", cluster.kubectl(&["get", "services", "-o", "wide"])?);
        println!("The Service in the kernel (skep net service get default/echo)");
        println!("{}", cluster.skep_net(&["service", "get", "default/echo"])?);
        println!("Programs (skep net prog list)\n{}", cluster.skep_net(&["prog", "list"])?);
        let backends: serde_json::Value =
            serde_json::from_str(&cluster.skep_net(&["service", "get", "default/echo:http", "-o", "json"])?)?;
        self.backends = count_backends(&backends);
        self.rss_mib = cluster.rss_mib()?;
        for (program, args) in
            [("iptables-save", &[][..]), ("iptables-legacy-save", &[]), ("nft", &["list", "ruleset"])]
        {
            let text = read(cluster.node.command(program)?.args(args))?;
            self.rules
                .extend(text.lines().filter(|line| !line.starts_with('#')).map(|line| format!("{program}: {line}")));
        }
        Ok(())
    }

    /// Prints the counts and the summary line.
    pub(crate) fn close(&self) -> Result<()> {
        println!("Responses by pod");
        for (name, counts) in &self.counts {
            println!("  {name}: {} requests, {} failed", counts.requests, counts.failed);
            for (pod, number) in &counts.by_pod {
                println!("    {number:>6}  {pod}");
            }
            for (error, number) in &counts.errors {
                println!("    {number:>6}  failed: {error}");
            }
        }
        steps::print();
        println!("\niptables and nftables rules in the node's namespace: {}", self.rules.len());
        for rule in &self.rules {
            println!("  {rule}");
        }
        let (requests, failed) = total(self.counts.iter().map(|(_, counts)| counts));
        let verdict = if failed == 0 && self.rules.is_empty() { "ok" } else { "failed" };
        println!(
            "\ndemo: {verdict} requests={requests} failed={failed} backends={} ready_ms={} rss_mib={}",
            self.backends, self.ready_ms, self.rss_mib
        );
        if failed > 0 {
            bail!("{failed} of {requests} requests failed");
        }
        if !self.rules.is_empty() {
            bail!("the node's namespace holds {} rules", self.rules.len());
        }
        Ok(())
    }
}

/// Backends of the first frontend in `skep net service get -o json`.
fn count_backends(service: &serde_json::Value) -> usize {
    let first = service.as_array().and_then(|rows| rows.first()).unwrap_or(service);
    first["backends"].as_array().map_or(0, Vec::len)
}
