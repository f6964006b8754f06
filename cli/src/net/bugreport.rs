//! `skep net bugreport`: collects the output of all `skep net` commands in one archive.

use std::fs::File;
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result};
use skep_observe::v1;

use super::source::Source;

/// The tables and their query parameters. They contain names, labels and addresses, but no secrets.
const NOUNS: [(&str, &[(&str, &str)]); 20] = [
    ("status", &[]),
    ("service", &[]),
    ("endpoint", &[]),
    ("ipcache", &[]),
    ("route", &[]),
    ("neigh", &[]),
    ("bgp", &[]),
    ("policy", &[]),
    ("identity", &[]),
    ("fqdn", &[]),
    ("ct", &[]),
    ("ct-stats", &[]),
    ("affinity", &[]),
    ("maglev", &[]),
    ("map", &[]),
    ("prog", &[]),
    ("prog-stats", &[]),
    ("config", &[]),
    ("drops", &[]),
    ("verify", &[]),
];

/// Writes a tar archive with one JSON file per noun, and failed queries in `errors.txt`. Returns
/// the archive's path.
///
/// # Errors
/// The file cannot be written.
pub(super) async fn write(source: &mut Source, file: Option<&Path>) -> Result<PathBuf> {
    let node = source.get::<v1::Status>("status", &[]).await.map(|status| status.node).unwrap_or_default();
    let name = if node.is_empty() { "skep-net".to_owned() } else { format!("skep-net-{node}") };
    let path = file.map_or_else(|| PathBuf::from(format!("{name}.tar")), Path::to_owned);
    let what = || format!("write {}", path.display());
    let file = File::options().write(true).create(true).truncate(true).mode(0o600).open(&path);
    let mut archive = tar::Builder::new(file.with_context(what)?);
    let mut add = |file: &str, text: &str| {
        let mut header = tar::Header::new_gnu();
        header.set_size(text.len() as u64);
        header.set_mode(0o644);
        header.set_mtime(jiff::Timestamp::now().as_second().unsigned_abs());
        archive.append_data(&mut header, format!("{name}/{file}"), text.as_bytes()).with_context(what)
    };
    let mut errors = String::new();
    for (noun, query) in NOUNS {
        match source.json(noun, query).await {
            Ok(json) => add(&format!("{noun}.json"), &json)?,
            Err(error) => errors += &format!("{noun}: {error:#}\n"),
        }
    }
    let system = nix::sys::utsname::uname().context("read the kernel's release")?;
    let [release, version] = [system.release(), system.version()].map(|text| text.to_string_lossy().into_owned());
    add("about.txt", &format!("skep {}\nLinux {release} {version}\n", env!("CARGO_PKG_VERSION")))?;
    add("errors.txt", &errors)?;
    archive.finish().with_context(what)?;
    Ok(path)
}
