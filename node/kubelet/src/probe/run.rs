use std::collections::HashMap;
use std::net::IpAddr;
use std::time::Duration;

use k8s_openapi::api::core::v1::{Container, Probe};
use skep_cri::v1;
use tokio::net::TcpStream;

use super::http::{Answer, HttpTarget, dial_error, port_of};
use crate::budget::Budget;
use crate::context::Context;
use crate::env::expand;

/// The output kept from a probe or a lifecycle hook, as upstream.
#[doc(alias = "limit")]
pub(super) const PROBE_OUTPUT_BYTES_MAX: usize = 10 * 1024;

/// The command of a probe after expansion. Beyond the limit, the probe fails.
#[doc(alias = "limit")]
const PROBE_COMMAND_BYTES_MAX: usize = 2 << 20;

/// The beginning of a command's output.
pub(crate) fn output(answer: &v1::ExecSyncResponse) -> String {
    let bytes: Vec<u8> = answer
        .stdout
        .iter()
        .chain(&answer.stderr)
        .copied()
        .take(PROBE_OUTPUT_BYTES_MAX)
        .collect();
    String::from_utf8_lossy(&bytes).into_owned()
}

/// A probe's result. The texts are for events.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Outcome {
    Success,
    /// A success with a warning.
    Warning(String),
    Failure(String),
}

impl Outcome {
    fn of(checked: Result<(), String>) -> Self {
        checked.map_or_else(Self::Failure, |()| Self::Success)
    }
}

/// Runs a probe once (`pkg/kubelet/prober`).
///
/// # Errors
/// The probe could not be run, which says nothing about the container's health.
pub(super) async fn run(
    context: &Context,
    container: &Container,
    container_id: &str,
    ip: Option<IpAddr>,
    probe: &Probe,
    timeout: Duration,
) -> Result<Outcome, String> {
    if let Some(exec) = &probe.exec {
        return match expand_command(exec.command.as_deref().unwrap_or_default(), container) {
            Ok(cmd) => run_exec(context, container_id, cmd, timeout).await,
            Err(exceeded) => Ok(Outcome::Failure(exceeded)),
        };
    }
    if let Some(get) = &probe.http_get {
        return Ok(
            match HttpTarget::of(get, container, ip)?.get(timeout).await {
                Ok(Answer {
                    redirect: Some(body),
                    ..
                }) => {
                    Outcome::Warning(format!("Probe terminated redirects, Response body: {body}"))
                }
                Ok(Answer { code: 200..400, .. }) => Outcome::Success,
                Ok(Answer { code, .. }) => {
                    Outcome::Failure(format!("HTTP probe failed with statuscode: {code}"))
                }
                Err(error) => Outcome::Failure(error),
            },
        );
    }
    if let Some(tcp) = &probe.tcp_socket {
        let port = port_of(&tcp.port, container)?;
        let host = tcp
            .host
            .clone()
            .filter(|host| !host.is_empty())
            .or_else(|| ip.map(|ip| ip.to_string()));
        let host = host.ok_or("the pod has no address")?;
        let connect = TcpStream::connect((host.as_str(), port));
        return Ok(match tokio::time::timeout(timeout, connect).await {
            Ok(Ok(_)) => Outcome::Success,
            Ok(Err(error)) => Outcome::Failure(dial_error(&host, port, &error)),
            Err(_) => Outcome::Failure(format!("dial tcp {host}:{port}: i/o timeout")),
        });
    }
    if let Some(grpc) = &probe.grpc {
        let port =
            u16::try_from(grpc.port).map_err(|_| format!("invalid port number: {}", grpc.port))?;
        let ip = ip.ok_or("the pod has no address")?;
        let service = grpc.service.as_deref().unwrap_or_default();
        return Ok(Outcome::of(
            super::grpc::check(ip, port, service, timeout).await,
        ));
    }
    Err("missing probe handler".to_owned())
}

/// Replaces `$(VAR)` by the `value` in the container's `env`. As upstream, it ignores `valueFrom`.
fn expand_command(command: &[String], container: &Container) -> Result<Vec<String>, String> {
    let vars = container.env.iter().flatten();
    let env: HashMap<&str, &str> = vars
        .map(|var| (&*var.name, var.value.as_deref().unwrap_or_default()))
        .collect();
    let mut budget = Budget::new(PROBE_COMMAND_BYTES_MAX, "a probe's command");
    let words = command
        .iter()
        .map(|word| expand(word, |name| env.get(name).copied(), &mut budget));
    words
        .collect::<Result<_, _>>()
        .map_err(|exceeded| format!("exec.command: {exceeded}"))
}

async fn run_exec(
    context: &Context,
    id: &str,
    cmd: Vec<String>,
    timeout: Duration,
) -> Result<Outcome, String> {
    let seconds = i64::try_from(timeout.as_secs()).unwrap_or(i64::MAX);
    let request = v1::ExecSyncRequest {
        container_id: id.to_owned(),
        cmd: cmd.clone(),
        timeout: seconds,
    };
    match context.cri.exec_sync(request).await {
        Ok(answer) if answer.exit_code == 0 => Ok(Outcome::Success),
        Ok(answer) => Ok(Outcome::Failure(output(&answer))),
        Err(error) if error.is_timeout() => Ok(Outcome::Failure(format!(
            "command timed out: {:?} timed out after {seconds}s",
            cmd.join(" ")
        ))),
        Err(error) => Err(error.to_string()),
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_command_gets_the_variables_of_the_spec() {
        let container =
            skep_codec::from_value(json!({"name": "c", "env": [{"name": "PORT", "value": "80"}]}))
                .unwrap();
        let command = ["localhost:$(PORT)", "$(hostname)"].map(str::to_owned);
        assert_eq!(
            expand_command(&command, &container).unwrap(),
            ["localhost:80", "$(hostname)"]
        );
    }
}
