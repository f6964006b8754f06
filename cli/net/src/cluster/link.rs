//! `skep cluster link`.
//!
//! A new link begins without namespaces. It then imports nothing, but nodes already route by it, so
//! the probes take the path that connections will.

use std::path::Path;
use std::process::ExitCode;

use anyhow::{Result, bail, ensure};
use clap::ValueEnum;
use ipnet::IpNet;
use kube::{Api, ResourceExt as _};
use serde_json::json;
use skep_multicluster::{ALL_NAMESPACES, CONNECTED, ClusterLink, LinkPath, LinkSpec, overlap};

use super::member::{Addressing, Member, PerContext, link_to, links, values_of};
use super::{access, probe, unlink};
use crate::name::is_name;
use crate::output::printer::warn;

/// As in the CRD.
const SERVICES_DEFAULT: usize = 10_000;
const ENDPOINTS_DEFAULT: usize = 100_000;

/// Arguments of `skep cluster link`.
#[derive(clap::Args)]
pub(super) struct Args {
    /// An administrator's kubeconfig context for one cluster.
    first: String,
    /// The same for the other. It can be any Kubernetes cluster.
    second: String,
    /// The namespaces that import Services, or `*` for all but kube-*. A new link needs it.
    #[arg(long, value_delimiter = ',', value_parser = namespace)]
    namespaces: Vec<String>,
    /// How connections reach the other cluster [default: routed].
    #[arg(long, value_enum)]
    path: Option<PathFlag>,
    /// A cluster's name in annotations and DNS [default: its current one, or its context's].
    #[arg(long, value_name = "CONTEXT=NAME")]
    name: Vec<PerContext<String>>,
    /// The URL at which the other cluster reaches a cluster's API server [default: the context's].
    #[arg(long, value_name = "CONTEXT=URL")]
    server: Vec<PerContext<String>>,
    /// A range of a cluster's pods, or with --path load-balancer of its load balancers. May be
    /// repeated [default: the /16 or /48 around each node's pod CIDR].
    #[arg(long, value_name = "CONTEXT=CIDR")]
    addresses: Vec<PerContext<IpNet>>,
    /// With --path tunnel, a range of a cluster's nodes. May be repeated [default: the /24 or /64
    /// around each node's address].
    #[arg(long, value_name = "CONTEXT=CIDR")]
    node_addresses: Vec<PerContext<IpNet>>,
    /// The most Services that one cluster imports from the other [default: 10000].
    #[arg(long, value_name = "N")]
    max_services: Option<usize>,
    /// The most endpoints that one cluster imports from the other [default: 100000].
    #[arg(long, value_name = "N")]
    max_endpoints: Option<usize>,
    /// Link the clusters even if the probes fail, e.g. because a firewall drops ICMP.
    #[arg(long)]
    force: bool,
    /// Check only the address ranges, and change nothing.
    #[arg(long)]
    dry_run: bool,
}

#[derive(Clone, Copy, ValueEnum)]
enum PathFlag {
    /// Straight to pods. The pod ranges must be distinct, and routed both ways.
    Routed,
    /// To pods, through the tunnel of two Skep clusters, which encrypts if they do.
    Tunnel,
    /// To the load balancer address of each Service. The pod ranges may overlap.
    LoadBalancer,
}

/// One direction of a link.
struct Import<'a> {
    importer: &'a Member,
    exporter: &'a Member,
    spec: LinkSpec,
    /// The spec before this command.
    former: Option<LinkSpec>,
}

pub(super) async fn run(kubeconfig: Option<&Path>, args: &Args) -> Result<ExitCode> {
    args.check_contexts()?;
    let first = Member::open(kubeconfig, &args.first, &args.name).await?;
    let second = Member::open(kubeconfig, &args.second, &args.name).await?;
    let imports = plan(args, [&first, &second]).await?;
    if args.dry_run {
        return Ok(ExitCode::SUCCESS);
    }

    access::ensure_definitions(&first).await?;
    access::ensure_definitions(&second).await?;
    if let Err(error) = try_out(args, &imports).await {
        if let Err(error) = restore(&imports).await {
            warn(&format!("failed to undo the link: {error:#}"));
        }
        return Err(error);
    }

    for import in &imports {
        import.apply(&import.spec).await?;
        import.wait_connected().await?;
        let namespaces = import.spec.namespaces.join(", ");
        println!("{import}: linked, for the namespaces {namespaces}");
    }
    Ok(ExitCode::SUCCESS)
}

/// The directions of the link. Fails if the clusters' addresses do not allow its path.
async fn plan<'a>(args: &Args, members: [&'a Member; 2]) -> Result<Vec<Import<'a>>> {
    let [first, second] = members;
    ensure!(
        first.name != second.name,
        "both clusters are named {}: pass --name {}=NAME",
        first.name,
        second.context
    );

    // By the cluster that they lead to.
    let former = [
        link_to(&second.client, &first.name)
            .await?
            .map(|it| it.spec),
        link_to(&first.client, &second.name)
            .await?
            .map(|it| it.spec),
    ];
    let shared = args.shared(former.iter().flatten().next())?;
    let is_tunnel = shared.path == LinkPath::Tunnel;
    ensure!(
        members.iter().filter(|it| it.imports).count() > usize::from(is_tunnel),
        "{} must run Skep, or its chart with --set multicluster.enabled=true",
        if is_tunnel {
            "both clusters"
        } else {
            "one of the clusters"
        }
    );

    let mut addressing = [first.addressing().await?, second.addressing().await?];
    let mut specs = Vec::new();
    for ((member, addressing), former) in members.iter().zip(&mut addressing).zip(&former) {
        let spec = args
            .spec(member, addressing, &shared, former.as_ref())
            .await?;
        if spec.path != LinkPath::LoadBalancer {
            addressing.pods = spec.ranges();
        }
        specs.push(spec);
    }

    let mut imports = Vec::new();
    for (own, other) in [(0, 1), (1, 0)] {
        let [importer, exporter] = [members[own], members[other]];
        if !importer.imports {
            println!(
                "{} has no controller of Skep, and only exports",
                importer.name
            );
            continue;
        }
        let import = Import {
            importer,
            exporter,
            spec: specs[other].clone(),
            former: former[other].clone(),
        };
        import
            .check_ranges([&addressing[own], &addressing[other]])
            .await?;
        println!(
            "{import}: backends may be in {}",
            import.spec.addresses.join(", ")
        );
        imports.push(import);
    }
    Ok(imports)
}

/// Connects the clusters without importing more, and probes the network.
async fn try_out(args: &Args, imports: &[Import<'_>]) -> Result<()> {
    for import in imports {
        access::grant(import.importer, import.exporter, import.spec.path).await?;
        let former = import.former.as_ref().map(|it| it.namespaces.clone());
        let trial = LinkSpec {
            namespaces: former.unwrap_or_default(),
            ..import.spec.clone()
        };
        import.apply(&trial).await?;
    }
    for import in imports {
        import.wait_connected().await?;
        println!("{import}: the API server answers at {}", import.spec.server);
    }

    for import in imports {
        match probe::run(import.importer, import.exporter, &import.spec).await {
            Ok(summary) => println!("{import}: {summary}"),
            Err(error) if args.force => warn(&format!("{import}: {error:#}")),
            Err(error) => bail!("{import}: {error:#}. Nothing is linked, unless you pass --force"),
        }
    }
    Ok(())
}

async fn restore(imports: &[Import<'_>]) -> Result<()> {
    let is_new = imports.iter().all(|it| it.former.is_none());
    for import in imports {
        let Import {
            importer, exporter, ..
        } = import;
        match &import.former {
            Some(former) => {
                access::grant(importer, exporter, former.path).await?;
                import.apply(former).await?;
            }
            None if is_new => {
                unlink::remove(importer, &exporter.name).await?;
                unlink::remove(exporter, &importer.name).await?;
            }
            None => access::delete(&import.api(), &exporter.name).await?,
        }
    }
    Ok(())
}

impl Args {
    fn check_contexts(&self) -> Result<()> {
        let texts = self.name.iter().chain(&self.server).map(|it| &it.context);
        let ranges = self.addresses.iter().chain(&self.node_addresses);
        for context in texts.chain(ranges.map(|it| &it.context)) {
            ensure!(
                [&self.first, &self.second].contains(&context),
                "a flag names the context {context:?}: expected {} or {}",
                self.first,
                self.second
            );
        }
        Ok(())
    }

    /// The settings that are the same in both directions. Those without a flag stay.
    fn shared(&self, former: Option<&LinkSpec>) -> Result<LinkSpec> {
        let mut spec = former.cloned().unwrap_or_else(|| LinkSpec {
            max_services: SERVICES_DEFAULT,
            max_endpoints: ENDPOINTS_DEFAULT,
            ..LinkSpec::default()
        });
        spec.path = match self.path {
            None => spec.path,
            Some(PathFlag::Routed) => LinkPath::Routed,
            Some(PathFlag::Tunnel) => LinkPath::Tunnel,
            Some(PathFlag::LoadBalancer) => LinkPath::LoadBalancer,
        };
        spec.max_services = self.max_services.unwrap_or(spec.max_services);
        spec.max_endpoints = self.max_endpoints.unwrap_or(spec.max_endpoints);
        if !self.namespaces.is_empty() {
            spec.namespaces = self.namespaces.clone();
        }
        ensure!(
            !spec.namespaces.is_empty(),
            "pass --namespaces NAME,... or --namespaces '*'"
        );
        Ok(spec)
    }

    /// The link to a cluster. A value comes from its flag, the former link, or the cluster.
    async fn spec(
        &self,
        exporter: &Member,
        found: &Addressing,
        shared: &LinkSpec,
        former: Option<&LinkSpec>,
    ) -> Result<LinkSpec> {
        let context = &exporter.context;
        let is_direct = |spec: &LinkSpec| spec.path != LinkPath::LoadBalancer;
        let alike = former.filter(|it| is_direct(it) == is_direct(shared));
        let first = |choices: [Vec<IpNet>; 3]| {
            let chosen = choices
                .into_iter()
                .find(|it| !it.is_empty())
                .unwrap_or_default();
            Vec::from_iter(chosen.iter().map(|it| it.trunc().to_string()))
        };
        let addresses = first([
            values_of(&self.addresses, context),
            alike.map(LinkSpec::ranges).unwrap_or_default(),
            if is_direct(shared) {
                found.pods.clone()
            } else {
                Vec::new()
            },
        ]);
        let mut node_addresses = first([
            values_of(&self.node_addresses, context),
            alike.map(LinkSpec::node_ranges).unwrap_or_default(),
            found.nodes.clone(),
        ]);
        node_addresses.retain(|_| shared.path == LinkPath::Tunnel);

        let server = values_of(&self.server, context).pop();
        let server = match server.or_else(|| former.map(|it| it.server.clone())) {
            Some(server) => server,
            None => exporter.server().await?,
        };
        Ok(LinkSpec {
            server,
            addresses,
            node_addresses,
            ..shared.clone()
        })
    }
}

impl Import<'_> {
    async fn check_ranges(&self, [own, other]: [&Addressing; 2]) -> Result<()> {
        let [importer, exporter] = [&self.importer.name, &self.exporter.name];
        let is_direct = self.spec.path != LinkPath::LoadBalancer;
        ensure!(
            !self.spec.addresses.is_empty(),
            "pass --addresses {}=CIDR with the range of its {}",
            self.exporter.context,
            if is_direct { "pods" } else { "load balancers" }
        );
        let remedy = if is_direct {
            "pass the exact ranges with --addresses, or use --path load-balancer"
        } else {
            "pass a range without these with --addresses"
        };

        // The clients' addresses must lead back from there too.
        let forth = self
            .spec
            .ranges()
            .into_iter()
            .map(|it| (it, exporter, own, importer));
        let back = own.pods.iter().filter(|_| is_direct);
        for (range, of, addressing, at) in
            forth.chain(back.map(|it| (*it, importer, other, exporter)))
        {
            if let Some(owner) = addressing.reserved().conflict(range) {
                let owner = owner.replace("this cluster's", &format!("{at}'s"));
                bail!("{range} of {of} overlaps {owner}: {remedy}");
            }
        }

        let others = links(&self.importer.client).await?;
        for link in others.iter().filter(|it| it.name_any() != *exporter) {
            let is_shared =
                |range: &IpNet| link.spec.ranges().iter().any(|it| overlap(*it, *range));
            if let Some(range) = self.spec.ranges().into_iter().find(is_shared) {
                let third = link.name_any();
                bail!("{range} of {exporter} overlaps {third}, which {importer} links: {remedy}");
            }
        }
        Ok(())
    }

    fn api(&self) -> Api<ClusterLink> {
        Api::all(self.importer.client.clone())
    }

    async fn apply(&self, spec: &LinkSpec) -> Result<()> {
        let fields = json!({"spec": spec});
        access::apply(&self.api(), &self.exporter.name, fields)
            .await
            .map(drop)
    }

    async fn wait_connected(&self) -> Result<()> {
        let mut cause = "its controller does not report".to_owned();
        let connected = access::poll(async || {
            let link = link_to(&self.importer.client, &self.exporter.name).await?;
            let link = link.unwrap_or_default();
            let condition = link.status.condition(CONNECTED);
            let current = condition.filter(|it| it.observed_generation == link.metadata.generation);
            match current {
                None => {}
                Some(it) if it.status != "True" => cause = it.message.clone(),
                Some(_) if link.spec.path == LinkPath::Tunnel && link.status.nodes.is_empty() => {
                    cause = "it accepts none of the nodes; check --node-addresses".to_owned();
                }
                Some(_) => return Ok(Some(())),
            }
            Ok(None)
        });
        let is_connected = connected.await?.is_some();
        ensure!(
            is_connected,
            "{} cannot read {} at {}: {cause}. Pass --server {}=URL if it has another address",
            self.importer.name,
            self.exporter.name,
            self.spec.server,
            self.exporter.context
        );
        Ok(())
    }
}

impl std::fmt::Display for Import<'_> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{} -> {}", self.importer.name, self.exporter.name)
    }
}

fn namespace(text: &str) -> Result<String, &'static str> {
    let is_valid = text == ALL_NAMESPACES || (is_name(text) && !text.contains('.'));
    is_valid
        .then(|| text.to_owned())
        .ok_or("expected the name of a namespace, or *")
}
