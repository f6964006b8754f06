//! The verbs `list` and `get`, which most tables share.

use std::process::ExitCode;

use anyhow::Result;
use clap::Subcommand;

use super::context::{Context, Rows};
use crate::output::merge::Row;
use crate::output::text::Text;

#[derive(Subcommand)]
pub(crate) enum Lookup {
    /// List all entries.
    List,
    /// Show entries by `[NAMESPACE/]NAME[:PORT]`, svc/NAME, deploy/NAME, ADDRESS, ADDRESS:PORT,
    /// ADDRESS:PORT/PROTOCOL, or identity ID.
    Get {
        /// The name, address or ID to look up.
        target: String,
    },
}

impl Lookup {
    pub(crate) fn target(&self) -> Option<&str> {
        match self {
            Lookup::List => None,
            Lookup::Get { target } => Some(target),
        }
    }
}

/// Runs `list`, or `get` if there is a target. The command's last word is its noun.
pub(crate) async fn lookup<T: Row>(
    cx: &Context,
    command: &str,
    target: Option<&str>,
    find: fn(Vec<T>, &str) -> Vec<T>,
    table: fn(&[T]) -> Text,
) -> Result<ExitCode> {
    let noun = command.rsplit(' ').next().unwrap_or(command);
    let found = cx
        .collect(async |source| Ok(matching(cx, source.get(noun, &[]).await?, find)))
        .await?;
    show_found(cx, command, target, &found, table)
}

/// Prints rows, or fails if a target has none.
pub(crate) fn show_found<T: Row>(
    cx: &Context,
    command: &str,
    target: Option<&str>,
    found: &Rows<T>,
    table: fn(&[T]) -> Text,
) -> Result<ExitCode> {
    if let Some(target) = target.filter(|_| found.rows.is_empty()) {
        let noun = command.rsplit(' ').next().unwrap_or(command);
        eprintln!("skep: no {noun} {target} in the kernel's tables: see skep net {command} list");
        return Ok(ExitCode::FAILURE);
    }
    cx.show(found, table)
}

/// The rows of the target. A bare word is first tried as the name of an object, and then as it is,
/// because it may also be an ID, an interface or a domain.
pub(crate) fn matching<T: Clone>(
    cx: &Context,
    rows: Vec<T>,
    find: impl Fn(Vec<T>, &str) -> Vec<T>,
) -> Vec<T> {
    let Some(target) = &cx.target else {
        return rows;
    };
    let named = cx
        .target()
        .filter(|name| name != target)
        .map(|name| find(rows.clone(), &name));
    named
        .filter(|found| !found.is_empty())
        .unwrap_or_else(|| find(rows, target))
}
