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
    let bytes: Vec<u8> = answer.stdout.iter().chain(&answer.stderr).copied().take(PROBE_OUTPUT_BYTES_MAX).collect();
    String::from_utf8_lossy(&bytes).into_owned()
}

/// Runs a probe once. A success can have a warning. Warning and error are messages of events.
pub(super) async fn run(
    context: &Context,
    container: &Container,
    container_id: &str,
    ip: Option<IpAddr>,
    probe: &Probe,
    timeout: Duration,
) -> Result<Option<String>, String> {
    if let Some(exec) = &probe.exec {
        let cmd = expand_command(exec.command.as_deref().unwrap_or_default(), container)?;
        return run_exec(context, container_id, cmd, timeout).await.map(|()| None);
    }
    if let Some(get) = &probe.http_get {
        let target = HttpTarget::of(get, container, ip)?;
        return match target.get(timeout).await? {
            Answer { redirect: Some(body), .. } => {
                Ok(Some(format!("Probe terminated redirects, Response body: {body}")))
            }
            Answer { code: 200..400, .. } => Ok(None),
            Answer { code, .. } => Err(format!("HTTP probe failed with statuscode: {code}")),
        };
    }
    if let Some(tcp) = &probe.tcp_socket {
        let port = port_of(&tcp.port, container)?;
        let host = tcp.host.clone().filter(|host| !host.is_empty()).or_else(|| ip.map(|ip| ip.to_string()));
        let host = host.ok_or("the pod has no address")?;
        let connect = TcpStream::connect((host.as_str(), port));
        return match tokio::time::timeout(timeout, connect).await {
            Ok(Ok(_)) => Ok(None),
            Ok(Err(error)) => Err(dial_error(&host, port, &error)),
            Err(_) => Err(format!("dial tcp {host}:{port}: i/o timeout")),
        };
    }
    if let Some(grpc) = &probe.grpc {
        let port = u16::try_from(grpc.port).map_err(|_| format!("invalid port number: {}", grpc.port))?;
        let ip = ip.ok_or("the pod has no address")?;
        let service = grpc.service.as_deref().unwrap_or_default();
        return super::grpc::check(ip, port, service, timeout).await.map(|()| None);
    }
    Err("missing probe handler".to_owned())
}

/// Replaces `$(VAR)` by the `value` in the container's `env`. As upstream, it ignores `valueFrom`.
fn expand_command(command: &[String], container: &Container) -> Result<Vec<String>, String> {
    let vars = container.env.iter().flatten();
    let env: HashMap<&str, &str> = vars.map(|var| (&*var.name, var.value.as_deref().unwrap_or_default())).collect();
    let mut budget = Budget::new(PROBE_COMMAND_BYTES_MAX, "a probe's command");
    let words = command.iter().map(|word| expand(word, |name| env.get(name).copied(), &mut budget));
    words.collect::<Result<_, _>>().map_err(|exceeded| format!("exec.command: {exceeded}"))
}

async fn run_exec(context: &Context, id: &str, cmd: Vec<String>, timeout: Duration) -> Result<(), String> {
    let seconds = i64::try_from(timeout.as_secs()).unwrap_or(i64::MAX);
    let request = v1::ExecSyncRequest { container_id: id.to_owned(), cmd: cmd.clone(), timeout: seconds };
    match context.cri.exec_sync(request).await {
        Ok(answer) if answer.exit_code == 0 => Ok(()),
        Ok(answer) => Err(output(&answer)),
        Err(error) if error.is_timeout() => Err(format!("command timed out: {cmd:?} timed out after {seconds}s")),
        Err(error) => Err(error.to_string()),
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_command_gets_the_variables_of_the_spec() {
        let container = serde_json::from_value(json!({"name": "c", "env": [{"name": "PORT", "value": "80"}]})).unwrap();
        let command = ["localhost:$(PORT)", "$(hostname)"].map(str::to_owned);
        assert_eq!(expand_command(&command, &container).unwrap(), ["localhost:80", "$(hostname)"]);
    }
}
