//! Answers for nodes from the archive of `skep net bugreport`. The archive is untrusted, and is
//! never unpacked.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::io::{Read as _, Seek as _, SeekFrom};
use std::net::{IpAddr, SocketAddr};
use std::path::Path;
use std::sync::Arc;

use anyhow::{Context as _, Result, bail, ensure};
use serde::de::DeserializeOwned;
use serde_json::Value;
use skep_inspect::{backends, v1};

use crate::name::{is_name, is_service};

/// The files in an archive that `skep net --from` reads. One with more is refused.
#[doc(alias = "limit")]
const ARCHIVE_FILES_MAX: usize = 500_000;
/// The size of one table in an archive that `skep net --from` reads. A larger one is refused.
#[doc(alias = "limit")]
const ARCHIVE_TABLE_BYTES_MAX: u64 = 256 << 20;
const PATH_LEN_MAX: u64 = 512;
/// No real table has smaller objects on average. `{}` would grow a hundredfold when decoded.
const OBJECT_BYTES_MIN: usize = 20;
/// The verdicts in the flow history. All but the last are shown by default.
pub(crate) const VERDICTS: [&str; 5] = ["forwarded", "refused", "dropped", "waiting", "audited"];

/// One node's directory in an archive.
pub(crate) struct Archive {
    file: Arc<File>,
    /// The offset and size of each file.
    index: BTreeMap<String, (u64, u64)>,
    /// When it was written, in seconds since the Unix epoch.
    written_s: u64,
}

/// The nodes of an archive, by name. There is at least one.
///
/// # Errors
/// The file is not such an archive.
pub(crate) fn open(path: &Path) -> Result<BTreeMap<String, Archive>> {
    let file = File::open(path).with_context(|| format!("open {}", path.display()))?;
    index(&Arc::new(file)).with_context(|| {
        format!(
            "{} is not an uncompressed archive of `skep net bugreport`",
            path.display()
        )
    })
}

/// The name of the file that holds an answer, without `.json`.
pub(crate) fn table_name(noun: &str, query: &[(&str, &str)]) -> String {
    match noun {
        "entries" => format!(
            "entries-{}",
            parameter(query, "map")
                .unwrap_or_default()
                .to_ascii_uppercase()
        ),
        "traffic" => format!("traffic-{}", parameter(query, "by").unwrap_or("service")),
        _ => noun.to_owned(),
    }
}

impl Archive {
    /// The JSON for a noun, filtered as the node would have.
    pub(crate) fn json(&self, noun: &str, query: &[(&str, &str)]) -> Result<String> {
        let name = table_name(noun, query);
        let namespace = parameter(query, "namespace");
        Ok(match noun {
            "backend" => serde_json::to_string(&backends(self.rows("service")?))?,
            "ct" | "nat" => {
                let mut rows: Vec<v1::Connection> = self.rows("ct")?;
                rows.retain(|row| is_connection(row, noun == "nat", parameter(query, "target")));
                serde_json::to_string(&rows)?
            }
            "traffic" | "dns" | "dns-names" | "dns-queries" | "dns-cache" => {
                let mut rows = self.rows::<Value>(&name)?;
                let service = parameter(query, "service");
                let lacks_field = match name.as_str() {
                    "traffic-zone" => namespace.or(service).is_some(),
                    name => name == "traffic-workload" && service.is_some(),
                };
                ensure!(
                    !lacks_field,
                    "the archive has only the unfiltered sums: omit the filter, or use --by pair"
                );
                rows.retain(|row| {
                    namespace.is_none_or(|namespace| is_in_namespace(row, namespace))
                });
                rows.retain(|row| {
                    service.is_none_or(|it| {
                        is_service(row["service"].as_str().unwrap_or_default(), it)
                    })
                });
                rows.truncate(
                    parameter(query, "limit")
                        .and_then(|text| text.parse().ok())
                        .unwrap_or(usize::MAX),
                );
                serde_json::to_string(&rows)?
            }
            _ => self.table(&name)?,
        })
    }

    /// The flow history. Its duration counts back from the time of the archive.
    pub(crate) fn flows(&self, wanted: &v1::WatchFlowsRequest) -> Result<Vec<v1::FlowEvent>> {
        ensure!(
            wanted.since_s != 0,
            "an archive has no live flows: add --since 10m"
        );
        let mut verdicts: Vec<&str> = wanted.verdict.split_terminator(',').collect();
        ensure!(
            verdicts.iter().all(|it| VERDICTS.contains(it)),
            "--verdict: expected {}",
            VERDICTS.join(", ")
        );
        if verdicts.is_empty() {
            verdicts.extend(&VERDICTS[..4]);
        }

        // A flow that was seen after its translation has no Service.
        let services = if wanted.service.is_empty() {
            Vec::new()
        } else {
            self.rows::<v1::Service>("service")?
        };

        let backends = services
            .iter()
            .filter(|it| is_service(&it.name, &wanted.service))
            .flat_map(|it| &it.backends);
        let backends: BTreeSet<_> = backends.map(|it| (it.address.as_str(), it.port)).collect();
        let has_service = |event: &v1::FlowEvent| match &event.service {
            Some(service) => is_service(service, &wanted.service),
            None => event
                .destination
                .as_ref()
                .is_some_and(|to| backends.contains(&(to.ip(), to.port()))),
        };

        let oldest_s = self.written_s.saturating_sub(wanted.since_s.into());
        let is_within = |time: &str| {
            let time = time.parse::<jiff::Timestamp>();
            time.is_ok_and(|at| at.as_second().unsigned_abs() >= oldest_s)
        };

        let mut events: Vec<v1::FlowEvent> = self.rows("flows")?;
        events.retain(|event| {
            let mut ends = event.source.iter().chain(&event.destination);
            verdicts.contains(&event.verdict())
                && is_within(event.time())
                && (wanted.service.is_empty() || has_service(event))
                && (wanted.port == 0
                    || event
                        .destination
                        .as_ref()
                        .is_some_and(|end| end.port() == wanted.port))
                && (wanted.pod.is_empty()
                    || ends.any(|end| end.pod() == wanted.pod || end.ip() == wanted.pod))
        });

        // An archive has only totals. Of an older entry, only the last flow is surely recent.
        for event in &mut events {
            if oldest_s != 0 && event.count() > 1 && !is_within(event.not_before()) {
                event.count_max = event.count_max.or(event.count);
                event.count = Some(1);
            }
        }
        Ok(events)
    }

    fn rows<T: DeserializeOwned>(&self, name: &str) -> Result<Vec<T>> {
        serde_json::from_str(&self.table(name)?)
            .with_context(|| format!("decode {name}.json in the archive"))
    }

    fn table(&self, name: &str) -> Result<String> {
        let Some(text) = self.read(&format!("{name}.json"))? else {
            let errors = self.read("errors.txt")?.unwrap_or_default();
            let own = errors
                .lines()
                .find_map(|line| line.strip_prefix(name)?.strip_prefix(": "));
            // A node that did not answer at all has no other file.
            match own.or_else(|| errors.lines().next().filter(|_| self.index.len() == 1)) {
                Some(error) => {
                    bail!("{name} could not be read when the archive was written: {error:.500}")
                }
                None => bail!("the archive has no {name}.json: see its files with `tar -tf`"),
            }
        };

        let objects = text.matches('{').count();
        ensure!(
            objects <= 1_000 + text.len() / OBJECT_BYTES_MIN,
            "{name}.json in the archive has empty rows"
        );
        Ok(text)
    }

    fn read(&self, name: &str) -> Result<Option<String>> {
        let Some(&(offset, size)) = self.index.get(name) else {
            return Ok(None);
        };
        ensure!(
            size <= ARCHIVE_TABLE_BYTES_MAX,
            "{name} in the archive exceeds {} MiB",
            ARCHIVE_TABLE_BYTES_MAX >> 20
        );
        let mut bytes = vec![0; size as usize];
        // The nodes share the file's position, but only one thread reads them.
        let mut file = &*self.file;
        file.seek(SeekFrom::Start(offset))
            .and_then(|_| file.read_exact(&mut bytes))
            .with_context(|| format!("the archive is truncated in {name}"))?;
        String::from_utf8(bytes)
            .map(Some)
            .with_context(|| format!("decode {name} in the archive"))
    }
}

fn index(file: &Arc<File>) -> Result<BTreeMap<String, Archive>> {
    let mut tar = tar::Archive::new(&**file);
    let mut nodes = BTreeMap::new();
    let mut long_path = None;
    // Raw entries, because the library would read extension headers of any size into memory.
    for (number, entry) in tar.entries_with_seek()?.raw(true).enumerate() {
        ensure!(
            number < ARCHIVE_FILES_MAX,
            "it has more than {ARCHIVE_FILES_MAX} files"
        );
        let entry = entry.ok().context("invalid tar header")?;
        let kind = entry.header().entry_type();
        // This entry holds the path of the next one.
        if kind.is_gnu_longname() {
            long_path = Some(std::io::read_to_string(entry.take(PATH_LEN_MAX))?);
            continue;
        }
        let path = long_path
            .take()
            .unwrap_or_else(|| String::from_utf8_lossy(&entry.path_bytes()).into_owned());
        let path = path.trim_end_matches('\0').trim_start_matches("./");
        let Some((node, name)) = path
            .strip_prefix("skep-net")
            .and_then(|rest| rest.split_once('/'))
        else {
            continue;
        };
        let node = node.trim_start_matches('-');
        if kind.is_file() && (node.is_empty() || is_name(node)) {
            let written_s = entry.header().mtime().unwrap_or(0);
            let new = || Archive {
                file: Arc::clone(file),
                index: BTreeMap::new(),
                written_s,
            };
            let archive: &mut Archive = nodes.entry(node.to_owned()).or_insert_with(new);
            archive
                .index
                .insert(name.to_owned(), (entry.raw_file_position(), entry.size()));
        }
    }

    ensure!(!nodes.is_empty(), "it has no directory skep-net-NODE");
    Ok(nodes)
}

fn parameter<'a>(query: &[(&str, &'a str)], wanted: &str) -> Option<&'a str> {
    query
        .iter()
        .find(|(name, value)| *name == wanted && !value.is_empty())
        .map(|(_, value)| *value)
}

fn is_in_namespace(row: &Value, namespace: &str) -> bool {
    let owner = |field: &str| row[field].as_str()?.split_once('/').map(|(owner, _)| owner);
    row["namespace"] == namespace
        || ["service", "workload", "client", "server"]
            .map(owner)
            .contains(&Some(namespace))
}

fn is_connection(row: &v1::Connection, only_translated: bool, target: Option<&str>) -> bool {
    let end = |ip: &str, port: u32| Some(SocketAddr::new(ip.parse().ok()?, port.try_into().ok()?));
    let before = [
        end(&row.source, row.source_port),
        end(&row.destination, row.destination_port),
    ];
    let after = [
        end(&row.new_source, row.new_source_port),
        end(&row.new_destination, row.new_destination_port),
    ];
    let is_target = |target: &str| {
        let is_end =
            |end: SocketAddr| target.parse() == Ok(end) || target.parse::<IpAddr>() == Ok(end.ip());
        before.into_iter().chain(after).flatten().any(is_end) || is_service(&row.service, target)
    };
    (!only_translated || before != after) && target.is_none_or(is_target)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    /// Each file has a path, a content, and a size to claim.
    fn archive(files: &[(&str, &str, Option<u64>)]) -> Result<BTreeMap<String, Archive>> {
        let file = tempfile::NamedTempFile::new()?;
        let mut tar = tar::Builder::new(file.as_file());
        for (path, text, size) in files {
            let mut header = tar::Header::new_gnu();
            header.set_size(size.unwrap_or(text.len() as u64));
            header.set_mtime(600);
            tar.append_data(&mut header, path, text.as_bytes())?;
        }
        tar.finish()?;
        index(&Arc::new(file.reopen()?))
    }

    #[test]
    fn hostile_and_incomplete_archives_are_errors() {
        let error = archive(&[
            ("etc/passwd", "", None),
            ("skep-net-\x1b/ct.json", "[]", None),
        ])
        .map(drop)
        .unwrap_err()
        .to_string();
        assert!(error.contains("no directory skep-net-NODE"), "{error}");
        for (file, expected) in [
            (("skep-net-a/ct.json", "", Some(1 << 32)), "exceeds 256 MiB"),
            (("skep-net-a/ct.json", "", Some(9_999)), "truncated"),
            (
                ("skep-net-a/ct.json", &"{},".repeat(9_999), None),
                "empty rows",
            ),
            (
                ("skep-net-a/errors.txt", "ct-stats: no\nct: busy\n", None),
                "written: busy",
            ),
        ] {
            let error = archive(&[file]).unwrap()["a"]
                .json("ct", &[])
                .unwrap_err()
                .to_string();
            assert!(error.contains(expected), "{error}");
        }
    }

    #[test]
    fn flows_are_filtered_back_from_the_time_of_the_archive() {
        let flow = |minute: u8, verdict: &str| {
            json!({
                "time": format!("1970-01-01T00:0{minute}:00Z"),
                "verdict": verdict,
            })
        };
        let flows = json!([flow(1, "dropped"), flow(9, "refused"), flow(9, "audited")]);
        let node = "n".repeat(200);
        let nodes = archive(&[(
            &format!("skep-net-{node}/flows.json"),
            &flows.to_string(),
            None,
        )])
        .unwrap();
        for (since_s, verdict, count) in [
            (600, "", Some(2)),
            (90, "", Some(1)),
            (90, "dropped", Some(0)),
            (0, "", None),
        ] {
            let wanted = v1::WatchFlowsRequest {
                since_s,
                verdict: verdict.to_owned(),
                ..Default::default()
            };
            assert_eq!(
                nodes[&node].flows(&wanted).ok().map(|events| events.len()),
                count
            );
        }
    }

    #[test]
    fn a_total_is_not_passed_off_as_the_count_of_a_shorter_time() {
        let flows = json!([{
            "time": "1970-01-01T00:09:00Z",
            "not_before": "1970-01-01T00:05:00Z",
            "verdict": "refused",
            "count": 111,
        }]);
        let nodes = archive(&[("skep-net-a/flows.json", &flows.to_string(), None)]).unwrap();
        let bounds = |since_s| {
            let wanted = v1::WatchFlowsRequest {
                since_s,
                ..Default::default()
            };
            let event = nodes["a"].flows(&wanted).unwrap().remove(0);
            (event.count(), event.count_max)
        };
        assert_eq!([90, 400].map(bounds), [(1, Some(111)), (111, None)]);
    }
}
