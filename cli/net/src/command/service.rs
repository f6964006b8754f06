//! `skep net service`: frontends, stats, Maglev tables, session affinity and history.

mod activity;

use std::process::ExitCode;

use anyhow::Result;
use clap::Subcommand;

use super::{check, propagation};
use crate::query::context::Context;
use crate::query::lookup::{Lookup, lookup, show_found};
use crate::table::conntrack::{affinity, find_clients};
use crate::table::maglev::{find_maglev, maglev, maglev_details};
use crate::table::service::{
    find_services, is_service_name, service_details, service_stats, services,
};
use crate::transport::source::Source;

#[derive(Subcommand)]
pub(crate) enum Service {
    /// List all Services.
    List,
    /// Show Services by `[NAMESPACE/]NAME[:PORT]`, svc/NAME, deploy/NAME, ADDRESS, ADDRESS:PORT or
    /// ADDRESS:PORT/PROTOCOL.
    Get {
        /// The name or address to look up.
        target: String,
    },
    /// Show stats of the Services with clients on this node: connections, refusals for lack of a
    /// backend, failures at a backend, retransmits, and connect latency in microseconds.
    Stats,
    /// Maglev tables: the number of slots per backend of a Service.
    #[command(subcommand)]
    Maglev(Lookup),
    /// Session affinity: the last backend of each client.
    #[command(subcommand)]
    Affinity(Lookup),
    /// Show the last changes of a Service and its EndpointSlices: revision, time and field manager.
    History {
        /// NAMESPACE/NAME, or NAME in the kubeconfig's namespace.
        target: String,
    },
}

pub(crate) async fn run(cx: &Context, verb: &Service) -> Result<ExitCode> {
    match verb {
        Service::List => {
            // Nodes may differ only in the backends.
            let brief = cx.out.is_table() && !cx.is_cluster();
            cx.rows(async |source| source.services(brief).await, services)
                .await
        }
        Service::Get { target } => {
            let read = async |source: &Source| {
                // Saves bandwidth. An older node ignores it.
                let name = cx.target().filter(|target| is_service_name(target));
                let rows = source
                    .get(
                        "service",
                        name.as_deref().map(|name| ("prefix", name)).as_slice(),
                    )
                    .await?;
                match cx.target() {
                    Some(target) => find_services(rows, &target),
                    None => Ok(rows),
                }
            };
            let found = cx.collect(read).await?;
            let reports = Box::pin(activity::observe(cx, &found.rows)).await;
            let code = if reports.is_empty() {
                show_found(cx, "service", Some(target), &found, service_details)?
            } else {
                activity::show(cx, &found, &reports)?
            };
            if found.rows.is_empty() {
                eprintln!(
                    "skep: check the namespace (-n); headless and ExternalName Services exist only in DNS"
                );
            } else if cx.out.allows_notes() {
                check::diagnose(cx, &found.rows).await;
            }
            Ok(code)
        }
        Service::Stats => cx.list("service-stats", &[], service_stats).await,
        Service::History { target } => propagation::history(cx, target).await,
        Service::Maglev(Lookup::List) => cx.list("maglev", &[], maglev).await,
        Service::Maglev(verb) => {
            lookup(
                cx,
                "service maglev",
                verb.target(),
                find_maglev,
                maglev_details,
            )
            .await
        }
        Service::Affinity(verb) => {
            lookup(
                cx,
                "service affinity",
                verb.target(),
                find_clients,
                affinity,
            )
            .await
        }
    }
}
