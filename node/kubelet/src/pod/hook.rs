//! Lifecycle hooks.

use k8s_openapi::api::core::v1::{Container, LifecycleHandler, Pod};
use skep_cri::v1;

use crate::context::Context;
use crate::probe;

/// Runs a hook to completion. The caller sets the timeout.
pub(crate) async fn run(
    context: &Context,
    pod: &Pod,
    container: &Container,
    container_id: &str,
    pod_ip: Option<std::net::IpAddr>,
    hook: &LifecycleHandler,
) -> Result<(), String> {
    if let Some(exec) = &hook.exec {
        let cmd = exec.command.clone().unwrap_or_default();
        let shown = cmd.join(" ");
        let request = v1::ExecSyncRequest {
            container_id: container_id.to_owned(),
            cmd,
            timeout: 0,
        };
        let answer = context
            .cri
            .exec_sync(request)
            .await
            .map_err(|error| error.to_string())?;
        return match answer.exit_code {
            0 => Ok(()),
            code => {
                let output = probe::output(&answer);
                Err(format!("command '{shown}' exited with {code}: {output}"))
            }
        };
    }
    if let Some(get) = &hook.http_get {
        let ip = if super::host_network(pod) {
            Some(context.options.node_ip)
        } else {
            pod_ip
        };
        if let Some(warning) = probe::HttpTarget::of(get, container, ip)?
            .call_hook()
            .await?
        {
            context
                .recorder
                .warning(pod, None, "LifecycleHTTPFallback", warning);
        }
        return Ok(());
    }
    if let Some(sleep) = &hook.sleep {
        tokio::time::sleep(skep_clock::seconds(sleep.seconds)).await;
    }
    Ok(())
}
