//! `skep uninstall`: removes everything that `skep install` and the daemons created.

use std::fs;
use std::path::Path;
use std::process::{Command, ExitCode};

use anyhow::{Context as _, Result};
use k8s_openapi::api::core::v1 as core;
use kube::Api;
use kube::api::DeleteParams;

use super::daemon::{LOG_DIR, RUN_DIR};
use super::machine::{Node, Server, in_time};
use super::plan::{Confirmation, Plan};
use super::{DIR, Record, USER, firewall, if_found, interfaces, lock, output, remove, user_exists};
use crate::settings::block_on;

/// Directories shared with other software. They are removed only if empty.
const SHARED_DIRS: [&str; 3] = ["/var/lib/skep", CNI_RESULTS, "/var/lib/cni"];
/// The runtime's cache of CNI results, with files named `NETWORK-SANDBOX-INTERFACE`.
const CNI_RESULTS: &str = "/var/lib/cni/results";

#[derive(clap::Args)]
#[command(after_help = "Example: skep uninstall --dry-run

Drain a node first. A server leaves its cluster; uninstalling the last one deletes the cluster's data.")]
pub(crate) struct Args {
    #[command(flatten)]
    confirmation: Confirmation,
}

pub(crate) fn run(args: &Args) -> Result<ExitCode> {
    let record = Record::read()?;
    let machine = record.machine()?;
    let members = machine
        .server
        .as_ref()
        .map(|server| (server, block_on(server.members())));
    let mut plan = Plan::default();
    let mut afterwards = Vec::new();
    let daemons: Vec<_> = machine.daemons().collect();
    for (index, daemon) in daemons.into_iter().enumerate().rev() {
        // At this point the node is stopped, and the server is still running.
        if let (0, Some((server, Ok((Some(own), others))))) = (index, &members)
            && !others.is_empty()
        {
            let what = format!(
                "leave the cluster, which continues with {} of its servers",
                others.len()
            );
            plan.add_async(what, leave(server, machine.node.as_ref(), &own.id));
        }
        plan.add(format!("stop and disable {daemon}"), move || {
            daemon.disable()
        });
    }
    match (&members, &machine.node) {
        (Some((_, Err(_))), _) => {
            afterwards
                .push("If the cluster has other servers, run on one: skep server remove ID".into());
        }
        (None, Some(node)) => afterwards.push(format!(
            "On a server: kubectl delete node {}",
            node.options.name
        )),
        _ => {}
    }
    if let Some(node) = &machine.node {
        let what = "stop all pods, remove their logs, eBPF programs, routes and addresses, and restore IP forwarding";
        plan.add_async(what, clean(node, &record));
        if node.options.outside_runtime.is_some() {
            afterwards.push(
                "The external container runtime keeps its pods. To remove them: crictl rmp --all \
                 --force"
                    .into(),
            );
        }
    }
    super::plugin::plan_uninstall(&mut plan);
    interfaces::plan_uninstall(&mut plan);
    firewall::plan_close(&mut plan)?;
    for dir in machine.state_dirs() {
        let is_server = machine
            .server
            .as_ref()
            .is_some_and(|server| server.options.state_dir == dir);
        let what = if is_server {
            "the cluster's store and keys"
        } else {
            "images, logs and local volumes"
        };
        plan.add(format!("DELETE {} with {what}", dir.display()), move || {
            remove_state(dir)
        });
    }
    if record.owns_user && user_exists()? {
        plan.add(format!("delete the user {USER}"), || {
            output(Command::new("userdel").arg(USER)).map(drop)
        });
    }
    plan.add(format!("delete /etc/skep, {DIR} and {LOG_DIR}"), || {
        for dir in SHARED_DIRS {
            let _ = fs::remove_dir(dir);
        }
        [LOG_DIR, RUN_DIR, "/etc/skep", DIR]
            .into_iter()
            .try_for_each(remove)
    });
    if plan.propose(&args.confirmation)? {
        let _lock = lock()?;
        plan.apply()?;
        println!("\nSkep is uninstalled.");
        afterwards
            .iter()
            .for_each(|line: &String| println!("{line}"));
    }
    Ok(ExitCode::SUCCESS)
}

/// Leaves the cluster, so that this server no longer counts towards quorum.
async fn leave(server: &Server, node: Option<&Node>, id: &str) -> Result<()> {
    let client = server.client().await?;
    if let Some(node) = node {
        let nodes = Api::<core::Node>::all(client.clone());
        match nodes
            .delete(&node.options.name, &DeleteParams::default())
            .await
        {
            Err(kube::Error::Api(status)) if status.code == 404 => {}
            deleted => drop(deleted.context("delete the Node")?),
        }
    }
    in_time(skep_server::remove_server(&client, id)).await
}

async fn clean(node: &Node, record: &Record) -> Result<()> {
    let options = &node.options;
    skep_noded::clean(&options.state_dir, &options.name)?;
    remove_cni_results(Path::new(CNI_RESULTS))?;
    // A pod's network namespace can outlive its processes, for example while a socket is closing.
    skep_cni::remove_pod_interfaces()
        .await
        .context("remove the pods' interfaces")?;
    skep_cni::remove_routes().await.context("remove routes")?;
    skep_noded::remove_wait_device()?;
    skep_cni::remove_overlay(None)
        .await
        .context("remove the tunnel device")?;
    skep_cni::remove_wireguard()
        .await
        .context("remove the WireGuard devices")?;
    for address in options
        .dns
        .cluster_dns
        .iter()
        .filter(|_| options.dns.serve_dns)
    {
        skep_cni::remove_loopback_address(*address)
            .await
            .with_context(|| format!("remove the address {address}"))?;
    }
    if options.outside_runtime.is_some() {
        options.cni().uninstall().context("remove the CNI plugin")?;
    }
    record.sysctls.restore().context("restore the sysctls")
}

/// Keeps the results of other networks' sandboxes.
fn remove_cni_results(dir: &Path) -> Result<()> {
    for entry in if_found(fs::read_dir(dir))?.into_iter().flatten() {
        let name = entry?.file_name();
        if let Some((sandbox, _)) = name
            .to_str()
            .and_then(|name| name.strip_prefix("skep-")?.split_once('-'))
        {
            remove(dir.join(format!("cni-loopback-{sandbox}-lo")))?;
            remove(dir.join(&name))?;
        }
    }
    Ok(())
}

/// Keeps the directory itself if it is a mount point.
fn remove_state(dir: &Path) -> Result<()> {
    for entry in if_found(fs::read_dir(dir))?.into_iter().flatten() {
        remove(entry?.path())?;
    }
    let _ = fs::remove_dir(dir);
    Ok(())
}
