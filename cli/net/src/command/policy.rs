//! `skep net policy`: rules, identities and domain names.

use std::process::ExitCode;

use anyhow::Result;
use clap::Subcommand;
use skep_inspect::v1;

use super::preview;
use crate::query::context::Context;
use crate::query::lookup::{Lookup, lookup, matching, show_found};
use crate::table::policy::{
    find_identities, find_resolved, find_rows, identities, resolved, rules,
};
use crate::transport::source::Source;

#[derive(Subcommand)]
pub(crate) enum Policy {
    #[command(flatten)]
    Rules(Lookup),
    /// Identities: the IDs that policies use for pods and address blocks.
    #[command(subcommand, visible_alias = "id")]
    Identity(Lookup),
    /// Domain names: the addresses that pods have resolved for the names in their policies.
    #[command(subcommand)]
    Fqdn(Lookup),
    /// List the open and recent connections that the policies in files would deny. Changes nothing.
    /// Exits with 1 if there are any.
    Preview(preview::PreviewArgs),
    /// Print the least NetworkPolicies that allow the open and recent connections of a namespace.
    Suggest(preview::SuggestArgs),
}

pub(crate) async fn run(cx: &Context, verb: &Policy) -> Result<ExitCode> {
    match verb {
        Policy::Rules(verb) => {
            let read = async |source: &Source| {
                let rows = source.get("policy", &[]).await?;
                if cx.target.is_none() {
                    return Ok(rows);
                }

                let identities: Vec<v1::Identity> = source.get("identity", &[]).await?;
                let pods: Vec<v1::Endpoint> = source.get("endpoint", &[]).await?;
                anyhow::Ok(matching(cx, rows, |rows, target| {
                    find_rows(rows, &identities, &pods, target)
                }))
            };
            show_found(cx, "policy", verb.target(), &cx.collect(read).await?, rules)
        }
        Policy::Identity(verb) => {
            lookup(
                cx,
                "policy identity",
                verb.target(),
                find_identities,
                identities,
            )
            .await
        }
        Policy::Fqdn(verb) => {
            lookup(cx, "policy fqdn", verb.target(), find_resolved, resolved).await
        }
        Policy::Preview(args) => preview::preview(cx, args).await,
        Policy::Suggest(args) => preview::suggest(cx, args).await,
    }
}
