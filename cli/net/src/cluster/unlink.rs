//! `skep cluster unlink`.

use std::collections::BTreeSet;
use std::path::Path;
use std::process::ExitCode;
use std::time::Duration;

use anyhow::{Context as _, Result, bail, ensure};
use k8s_openapi::api::core::v1::Service;
use kube::api::{Patch, PatchParams};
use kube::{Api, ResourceExt as _};
use serde_json::json;
use skep_multicluster::ClusterLink;
use skep_netmodel::slice::{SOURCE_CLUSTER, Slice};
use skep_netmodel::{ObjectName, Options, derived_name};

use super::access;
use super::member::{Member, PerContext, link_to, values_of};
use crate::output::printer::warn;
use crate::transport::api::{self, answered};

/// The time that nodes get to drop the backends whose slices are gone.
const NODES_FOLLOW_WITHIN: Duration = Duration::from_secs(2);

/// Arguments of `skep cluster unlink`.
#[derive(clap::Args)]
pub(super) struct Args {
    /// An administrator's kubeconfig context for one cluster.
    first: String,
    /// The same for the other. If that cluster is gone, its name in `skep cluster status`.
    second: String,
    /// A cluster's name, if it was linked with --name and does not run Skep.
    #[arg(long, value_name = "CONTEXT=NAME")]
    name: Vec<PerContext<String>>,
    /// Unlink even if a Service has all of its backends in the other cluster.
    #[arg(long)]
    force: bool,
}

pub(super) async fn run(kubeconfig: Option<&Path>, args: &Args) -> Result<ExitCode> {
    let first = Member::open(kubeconfig, &args.first, &args.name).await?;
    let second = Member::open(kubeconfig, &args.second, &args.name).await;
    let sides = match &second {
        Ok(second) => vec![(&first, second.name.clone()), (second, first.name.clone())],
        Err(error) => {
            warn(&format!("only {} is changed: {error:#}", args.first));
            let name = values_of(&args.name, &args.second).pop();
            vec![(&first, name.unwrap_or_else(|| args.second.clone()))]
        }
    };

    let mut is_linked = false;
    for (member, peer) in &sides {
        if link_to(&member.client, peer).await?.is_some() {
            is_linked = true;
            if !args.force {
                ensure_unused(member, peer).await?;
            }
        }
    }
    ensure!(
        is_linked || args.force,
        "{} and {} are not linked: see skep cluster status, and pass --name if the names differ",
        first.name,
        sides[0].1
    );

    for (member, peer) in &sides {
        drain(member, peer).await?;
    }
    for (member, peer) in &sides {
        remove(member, peer).await?;
        println!(
            "{}: removed the link and the account for {peer}",
            member.name
        );
    }
    Ok(ExitCode::SUCCESS)
}

/// Removes all that a cluster has for a peer. Its own exports stay imported.
pub(super) async fn remove(member: &Member, peer: &str) -> Result<()> {
    access::delete(&Api::<ClusterLink>::all(member.client.clone()), peer).await?;
    access::revoke(member, peer).await
}

/// Ends the imports from a peer while its routes remain. Otherwise, the last packets for its
/// backends would take the default route, without the tunnel's encryption.
async fn drain(member: &Member, peer: &str) -> Result<()> {
    if link_to(&member.client, peer).await?.is_none() {
        return Ok(());
    }
    let links = Api::<ClusterLink>::all(member.client.clone());
    let patch = Patch::Merge(json!({"spec": {"namespaces": []}}));
    let patched = answered(links.patch(peer, &PatchParams::default(), &patch)).await;
    patched.with_context(|| format!("change the ClusterLink {peer} in {}", member.name))?;

    let selector = format!("{SOURCE_CLUSTER}={peer}");
    let drained = access::poll(async || {
        let slices = api::list::<Slice>(&member.client, None, &selector).await?;
        let has_imports = slices.iter().any(|it| it.linked_cluster() == Some(peer));
        Ok((!has_imports).then_some(()))
    });
    if drained.await?.is_none() {
        let name = &member.name;
        warn(&format!(
            "{name} still has backends in {peer}; unlinking anyway"
        ));
    }
    tokio::time::sleep(NODES_FOLLOW_WITHIN).await;
    Ok(())
}

/// Fails if a Service that uses linked clusters has ready backends only in `peer`.
async fn ensure_unused(member: &Member, peer: &str) -> Result<()> {
    let slices = api::list::<Slice>(&member.client, None, "").await?;
    let served_by = |is_peer: bool| {
        let own = slices
            .iter()
            .filter(|it| (it.linked_cluster() == Some(peer)) == is_peer);
        let ready = own.filter(|it| it.ready().next().is_some());
        BTreeSet::from_iter(ready.filter_map(Slice::service_name))
    };
    let [by_peer, by_others] = [true, false].map(served_by);

    for service in api::list::<Service>(&member.client, None, "").await? {
        let name = ObjectName::of(&service.metadata);
        let derived = ObjectName::new(&name.namespace, derived_name(&name.name));
        if Options::parse(service.annotations()).0.has_clusters
            && by_peer.contains(&derived)
            && !by_others.contains(&derived)
            && !by_others.contains(&name)
        {
            bail!(
                "the Service {name} in {} has backends only in {peer}: start its pods here, or \
                 pass --force",
                member.name
            );
        }
    }
    Ok(())
}
