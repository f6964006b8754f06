//! One of the two clusters of a link.

use std::net::IpAddr;
use std::path::Path;

use anyhow::{Context as _, Result, bail, ensure};
use ipnet::IpNet;
use k8s_openapi::api::apps::v1::Deployment;
use k8s_openapi::api::core::v1::{Node, Secret};
use k8s_openapi::api::networking::v1::ServiceCIDR;
use kube::api::{Api, ListParams};
use kube::{Client, ResourceExt as _};
use skep_multicluster::{ClusterLink, NAME_KEY, Reserved, SECRET, SECRET_NAMESPACE};
use skep_netmodel::slice::Slice;

use crate::name::is_name;
use crate::query::context::Context;
use crate::transport::api::answered;

const NAME_LEN_MAX: usize = 63;
/// The prefix lengths for IPv4 and IPv6 to which the nodes' own ranges are widened, so that later
/// nodes are likely to be within.
const POD_PREFIX_LENS: [u8; 2] = [16, 48];
const NODE_PREFIX_LENS: [u8; 2] = [24, 64];

/// A flag's value for the cluster with a context.
#[derive(Clone, Debug)]
pub(super) struct PerContext<T> {
    pub(super) context: String,
    value: T,
}

/// A cluster whose API server answers.
pub(super) struct Member {
    pub(super) context: String,
    /// Its name in links, DNS and annotations.
    pub(super) name: String,
    /// Whether it has Skep's controller for imports.
    pub(super) imports: bool,
    pub(super) client: Client,
    /// For asking its nodes.
    pub(super) cx: Context,
    /// The URL in the kubeconfig.
    url: http::Uri,
}

/// The addresses of a cluster.
pub(super) struct Addressing {
    /// The ranges that its pods are probably in. Empty if its Nodes have no pod CIDRs.
    pub(super) pods: Vec<IpNet>,
    /// The same for its nodes.
    pub(super) nodes: Vec<IpNet>,
    services: Vec<IpNet>,
    objects: Vec<Node>,
}

impl<T: std::str::FromStr<Err: std::fmt::Display>> std::str::FromStr for PerContext<T> {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let (context, value) = text.split_once('=').ok_or("expected CONTEXT=VALUE")?;
        Ok(Self {
            context: context.to_owned(),
            value: value.parse().map_err(|error: T::Err| error.to_string())?,
        })
    }
}

/// The values of a flag for one context.
pub(super) fn values_of<T: Clone>(all: &[PerContext<T>], context: &str) -> Vec<T> {
    let own = all.iter().filter(|it| it.context == context);
    own.map(|it| it.value.clone()).collect()
}

impl Member {
    /// Connects to a context. Its name is that in `names`, its current one, or the context's.
    pub(super) async fn open(
        kubeconfig: Option<&Path>,
        context: &str,
        names: &[PerContext<String>],
    ) -> Result<Self> {
        let url = skep_kubeconfig::infer(kubeconfig, Some(context.to_owned()))?.cluster_url;
        let cx = Context::of_cluster(kubeconfig, Some(context));
        let client = cx.client()?;
        let imports = has_controller(&client).await;
        let imports = imports.with_context(|| format!("ask the cluster {context}"))?;

        let own = own_name(&client).await?;
        let name = values_of(names, context).pop().or_else(|| own.clone());
        let name = name.unwrap_or_else(|| context.to_owned());
        ensure!(
            is_name(&name) && !name.contains('.') && name.len() <= NAME_LEN_MAX && name != "local",
            "a cluster cannot be named {name:?}: pass --name {context}=NAME, with a DNS label \
             other than local"
        );
        if let Some(own) = own.filter(|own| *own != name) {
            ensure!(
                links(&client).await?.is_empty(),
                "the cluster {context} has links under the name {own}: omit --name for it"
            );
        }

        Ok(Self {
            context: context.to_owned(),
            name,
            imports,
            client,
            cx,
            url,
        })
    }

    /// The URL of its API server for another cluster. A loopback address leads to a tunnel or a
    /// local listener, and is replaced by the address that the server advertises.
    pub(super) async fn server(&self) -> Result<String> {
        let host = self.url.host().unwrap_or_default().trim_matches(['[', ']']);
        if host != "localhost" && !host.parse().is_ok_and(|it: IpAddr| it.is_loopback()) {
            return Ok(self.url.to_string().trim_end_matches('/').to_owned());
        }

        let slices = Api::<Slice>::namespaced(self.client.clone(), "default");
        let slice = answered(slices.get("kubernetes")).await;
        let slice = slice.context("get the EndpointSlice default/kubernetes")?;
        match slice.servers().next() {
            Some(address) => Ok(format!("https://{address}")),
            None => bail!("pass --server {}=URL", self.context),
        }
    }

    pub(super) async fn addressing(&self) -> Result<Addressing> {
        let all = ListParams::default();
        let objects = answered(Api::<Node>::all(self.client.clone()).list(&all)).await;
        let objects = objects.with_context(|| format!("list the nodes of {}", self.context))?;
        let specs = objects.iter().flat_map(|it| &it.spec);
        let pods = specs.flat_map(|it| it.pod_cidrs.iter().flatten());
        let statuses = objects.iter().flat_map(|it| &it.status);
        let nodes = statuses.flat_map(|it| it.addresses.iter().flatten());
        let nodes = nodes.filter(|it| it.type_ == "InternalIP");
        let nodes = nodes.flat_map(|it| it.address.parse::<IpAddr>());

        // Kubernetes before 1.33 has none.
        let cidrs = answered(Api::<ServiceCIDR>::all(self.client.clone()).list(&all)).await;
        let cidrs = cidrs.into_iter().flatten().filter_map(|it| it.spec?.cidrs);
        Ok(Addressing {
            pods: widen(pods.flat_map(|it| it.parse()), POD_PREFIX_LENS),
            nodes: widen(nodes.map(IpNet::from), NODE_PREFIX_LENS),
            services: cidrs.flatten().flat_map(|it| it.parse()).collect(),
            objects: objects.items,
        })
    }
}

impl Addressing {
    pub(super) fn reserved(&self) -> Reserved {
        Reserved::new(&self.objects, self.pods.clone(), self.services.clone())
    }
}

/// The links of a cluster. None without the CRD.
pub(super) async fn links(client: &Client) -> Result<Vec<ClusterLink>> {
    let api = Api::<ClusterLink>::all(client.clone());
    let listed = async {
        match api.list(&ListParams::default()).await {
            Err(kube::Error::Api(status)) if status.code == 404 => Ok(Vec::new()),
            listed => listed.map(|list| list.items),
        }
    };
    answered(listed).await.context("list the ClusterLinks")
}

pub(super) async fn link_to(client: &Client, name: &str) -> Result<Option<ClusterLink>> {
    let mut all = links(client).await?.into_iter();
    Ok(all.find(|link| link.name_any() == name))
}

async fn own_name(client: &Client) -> Result<Option<String>> {
    let secrets = Api::<Secret>::namespaced(client.clone(), SECRET_NAMESPACE);
    let secret = answered(secrets.get_opt(SECRET)).await;
    let secret = secret.context("get a Secret; linking needs an administrator's context")?;
    let name = secret.and_then(|it| it.data?.remove(NAME_KEY));
    Ok(name.map(|it| String::from_utf8_lossy(&it.0).into_owned()))
}

/// Whether a cluster has Skep's server, or the chart with `multicluster.enabled`.
async fn has_controller(client: &Client) -> Result<bool> {
    let version = answered(client.apiserver_version()).await?;
    if version.git_version.contains("+skep") {
        return Ok(true);
    }
    let named = ListParams::default().fields("metadata.name=skep-network-controller");
    let found = answered(Api::<Deployment>::all(client.clone()).list(&named)).await?;
    let pods = found.into_iter().filter_map(|it| it.spec.template.spec);
    let containers = pods.flat_map(|it| it.containers);
    let mut args = containers.flat_map(|it| it.args.unwrap_or_default());
    Ok(args.any(|arg| arg == "--multicluster"))
}

fn widen(prefixes: impl Iterator<Item = IpNet>, lens: [u8; 2]) -> Vec<IpNet> {
    let wide = prefixes.filter_map(|prefix| {
        let len = lens[usize::from(prefix.addr().is_ipv6())].min(prefix.prefix_len());
        Some(IpNet::new(prefix.addr(), len).ok()?.trunc())
    });
    IpNet::aggregate(&wide.collect())
}
