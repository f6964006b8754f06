//! `GET /logs/?query=…`: the log of a service of the node, from systemd's journal (KEP-2258).

use std::process::Stdio;

use axum::body::Body;
use futures::StreamExt as _;
use jiff::Timestamp;
use tokio::process::Command;
use tokio_util::io::ReaderStream;

/// The parameters of a request, as options of `journalctl`.
#[derive(Debug, Default, PartialEq)]
pub(super) struct LogQuery {
    /// Services, or the path of a file.
    pub(super) names: Vec<String>,
    pub(super) filters: Vec<String>,
}

impl LogQuery {
    /// Parses a query. The error names the invalid parameter.
    pub(super) fn parse(parameters: Vec<(String, String)>) -> Result<Self, String> {
        let mut query = Self::default();
        for (name, value) in parameters {
            let time = || {
                value
                    .parse::<Timestamp>()
                    .ok()
                    .map(|time| time.as_second().max(0))
            };
            let (filter, expected) = match name.as_str() {
                "query" if !value.is_empty() => {
                    query.names.push(value);
                    continue;
                }
                "query" => (None, "a service or a file"),
                "sinceTime" => (
                    time().map(|time| format!("--since=@{time}")),
                    "a time as in RFC 3339",
                ),
                "untilTime" => (
                    time().map(|time| format!("--until=@{time}")),
                    "a time as in RFC 3339",
                ),
                "tailLines" => (
                    value
                        .parse::<u32>()
                        .ok()
                        .map(|lines| format!("--lines={lines}")),
                    "a number",
                ),
                "boot" => {
                    let boot = value.parse::<i32>().ok().filter(|boot| *boot <= 0);
                    (
                        boot.map(|boot| format!("--boot={boot}")),
                        "0 for this boot, -1 for the one before, and so on",
                    )
                }
                "pattern" => (
                    crate::log::pattern(&value)
                        .ok()
                        .map(|_| format!("--grep={value}")),
                    "a regular expression",
                ),
                _ => continue,
            };
            query.filters.push(
                filter.ok_or_else(|| format!("{name} is {value:?}, but must be {expected}"))?,
            );
        }
        Ok(query)
    }

    /// `None` if the node has no journal, or the journal does not know all the services.
    pub(super) async fn read(&self) -> Option<Body> {
        let journal = || {
            let mut command = Command::new("journalctl");
            command
                .arg("--no-pager")
                .stdin(Stdio::null())
                .stderr(Stdio::null())
                .kill_on_drop(true);
            command
        };
        let units = journal()
            .arg("--field=_SYSTEMD_UNIT")
            .output()
            .await
            .ok()?
            .stdout;
        let units = String::from_utf8_lossy(&units);
        let is_known = |name: &String| {
            units.lines().any(|unit| {
                unit.strip_suffix(".service") == Some(name.trim_end_matches(".service"))
            })
        };
        self.names.iter().all(is_known).then_some(())?;
        let mut command = journal();
        command
            .args(["--utc", "--output=short-precise"])
            .args(&self.filters);
        // `--unit` misses the lines of a daemon that has left its unit's cgroup, as this one has.
        let matches = self
            .names
            .iter()
            .map(|name| name.trim_end_matches(".service"))
            .flat_map(|name| {
                [
                    format!("_SYSTEMD_UNIT={name}.service"),
                    format!("UNIT={name}.service"),
                    format!("SYSLOG_IDENTIFIER={name}"),
                ]
            });
        command.args(matches.flat_map(|one| ["+".to_owned(), one]).skip(1));
        let mut child = command.stdout(Stdio::piped()).spawn().ok()?;
        let lines = ReaderStream::new(child.stdout.take()?);
        // The body owns the child process, so both end together.
        Some(Body::from_stream(lines.inspect(move |_| _ = &child)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parameters_are_checked() {
        let parse = |text: &str| {
            let pairs = text.split('&').filter_map(|pair| pair.split_once('='));
            LogQuery::parse(
                pairs
                    .map(|(name, value)| (name.to_owned(), value.to_owned()))
                    .collect(),
            )
        };
        let query =
            parse("query=a&query=b&sinceTime=1970-01-01T00:01:00Z&tailLines=2&boot=-1&pattern=x.y")
                .unwrap();
        assert_eq!(query.names, ["a", "b"]);
        assert_eq!(
            query.filters,
            ["--since=@60", "--lines=2", "--boot=-1", "--grep=x.y"]
        );
        for wrong in [
            "query=",
            "untilTime=today",
            "tailLines=-1",
            "boot=1",
            "pattern=(",
        ] {
            assert!(
                parse(wrong)
                    .unwrap_err()
                    .starts_with(wrong.split('=').next().unwrap()),
                "{wrong}"
            );
        }
    }
}
