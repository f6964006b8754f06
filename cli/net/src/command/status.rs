//! `skep net status` and `drops`: the nodes' counters.

use std::process::ExitCode;

use anyhow::Result;
use skep_inspect::v1;

use crate::query::context::Context;
use crate::table::status as table;
use crate::transport::source::Source;

pub(crate) async fn status(cx: &Context) -> Result<ExitCode> {
    if !cx.is_cluster() {
        return cx.one("status", &[], table::status).await;
    }
    let nodes = cx.each(async |source| source.status().await).await?;
    let rows: Vec<_> = nodes
        .into_iter()
        .map(|(node, status)| v1::Status { node, ..status })
        .collect();
    cx.out.rows(&rows, table::statuses)
}

pub(crate) async fn drops(cx: &Context) -> Result<ExitCode> {
    // Only a tenant gets the drops of a namespace.
    if let Some(namespace) = cx.namespace()
        && (!matches!(cx.chosen().await?, None | Some(Source::Remote(_)))
            || !matches!(cx.tenant("").await, Ok(Some(_))))
    {
        eprintln!(
            "skep: showing all namespaces: see skep net flows --since 1h --verdict dropped -n {namespace}"
        );
    }

    let read = async |source: &Source| {
        let mut rows: Vec<v1::Counter> = source.get("drops", &[]).await?;
        rows.sort_by_key(|row| std::cmp::Reverse(row.packets));
        anyhow::Ok(rows)
    };
    cx.rows(read, table::drops).await
}
