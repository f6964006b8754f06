//! `skep net bugreport`: collects the output of all `skep net` commands in one archive.

use std::fs::File;
use std::path::{Path, PathBuf};
use std::pin::pin;
use std::process::ExitCode;

use anyhow::{Context as _, Result};
use futures::StreamExt as _;
use skep_inspect::v1;

use crate::name::is_name;
use crate::query::context::{Context, ask};
use crate::transport::archive::{VERDICTS, table_name};
use crate::transport::flows::history;
use crate::transport::source::Source;

/// The tables without parameters. They contain names, labels and addresses, but no secrets.
const NOUNS: &str = "status service service-stats endpoint ipcache route neigh bgp encryption policy identity fqdn \
    ct ct-stats affinity maglev map map-dump prog prog-stats config drops verify \
    dns dns-names dns-queries dns-upstreams dns-cache";
const MAPS_MAX: usize = 128;
const TRAFFIC_BY: [&str; 5] = ["service", "workload", "zone", "pair", "connection"];

/// Writes a tar archive with a directory for each node, and prints its path.
///
/// # Errors
/// The file cannot be written.
pub(crate) async fn run(cx: &Context, file: Option<&Path>) -> Result<ExitCode> {
    let mut nodes = cx.sources().await?;
    anyhow::ensure!(
        !nodes.iter().any(|(_, source)| source.is_tenant()),
        "a bug report is about whole nodes, and requires the permission to get nodes/proxy"
    );
    let mut name = directory("cluster");
    if let ([(node, source)], false) = (nodes.as_mut_slice(), cx.is_cluster()) {
        *node = source
            .status()
            .await
            .map(|status| status.node)
            .unwrap_or_default();
        name = directory(node);
    }

    let path = file.map_or_else(|| PathBuf::from(format!("{name}.tar")), Path::to_owned);
    let what = || format!("write {}", path.display());
    let mut options = File::options();
    #[cfg(unix)]
    std::os::unix::fs::OpenOptionsExt::mode(&mut options, 0o600);
    let file = options.write(true).create(true).truncate(true).open(&path);
    let mut archive = tar::Builder::new(file.with_context(what)?);
    let read = async |source: &Source| {
        // A node that is down would time out once for each noun.
        if cx.is_cluster() {
            source.json("config", &[]).await?;
        }
        files(source, cx.is_remote()).await
    };

    let mut answers = pin!(ask(&nodes, &read));
    while let Some((node, files)) = answers.next().await {
        let files = files.unwrap_or_else(|error| {
            cx.report_missing(&node, &error);
            vec![("errors.txt".to_owned(), crate::describe(&error) + "\n")]
        });
        for (file, text) in files {
            let mut header = tar::Header::new_gnu();
            header.set_size(text.len() as u64);
            header.set_mode(0o644);
            header.set_mtime(jiff::Timestamp::now().as_second().unsigned_abs());
            archive
                .append_data(
                    &mut header,
                    format!("{}/{file}", directory(&node)),
                    text.as_bytes(),
                )
                .with_context(what)?;
        }
    }

    archive.finish().with_context(what)?;
    println!("{}", path.display());
    Ok(ExitCode::SUCCESS)
}

fn directory(node: &str) -> String {
    if is_name(node) {
        format!("skep-net-{node}")
    } else {
        "skep-net".to_owned()
    }
}

/// The names and contents of a node's files: JSON for each noun, and failures in `errors.txt`.
async fn files(source: &Source, is_remote: bool) -> Result<Vec<(String, String)>> {
    let mut files = Vec::new();
    let mut errors = String::new();
    let mut add = |name: &str, answer: Result<String>| match answer {
        Ok(json) => files.push((format!("{name}.json"), json)),
        Err(error) => errors += &format!("{name}: {}\n", crate::describe(&error)),
    };

    let maps: Vec<v1::Map> = source.get("map", &[]).await.unwrap_or_default();
    // These names come from the node, and become file names.
    let maps = maps
        .iter()
        .map(|map| map.name.as_str())
        .filter(|name| is_name(&name.replace('_', "-")))
        .take(MAPS_MAX);
    let plain = NOUNS.split(' ').map(|noun| (noun, None));
    let traffic = TRAFFIC_BY.map(|by| ("traffic", Some(("by", by))));

    for (noun, query) in plain
        .chain(traffic)
        .chain(maps.map(|map| ("entries", Some(("map", map)))))
    {
        add(
            &table_name(noun, query.as_slice()),
            source.json(noun, query.as_slice()).await,
        );
    }

    let wanted = v1::WatchFlowsRequest {
        since_s: u32::MAX,
        verdict: VERDICTS.join(","),
        ..Default::default()
    };

    let flows = async {
        let events = history(source.watch_flows(wanted).await?).await?;
        anyhow::Ok(serde_json::to_string(&events)?)
    };

    add("flows", flows.await);
    let mut about = format!("skep {}\n", env!("CARGO_PKG_VERSION"));
    // This machine's kernel is the node's only if the node is local.
    if !is_remote && matches!(source, Source::Daemon(_) | Source::Pins(_)) {
        let [release, version] = ["osrelease", "version"]
            .map(|name| std::fs::read_to_string(Path::new("/proc/sys/kernel").join(name)));
        let release = release.context("read the kernel's release")?;
        about += &format!("Linux {} {}", release.trim(), version.unwrap_or_default());
    }

    files.extend([
        ("about.txt".to_owned(), about),
        ("errors.txt".to_owned(), errors),
    ]);
    Ok(files)
}
