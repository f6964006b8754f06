//! The CNI plugin binary, which the container runtime runs for each pod. Forwards the call to the
//! daemon and prints the result.

mod loopback;

use std::ffi::OsStr;
use std::io::{Read as _, Write as _};
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::Duration;

use tonic::Code;
use tonic::transport::Endpoint;

use crate::cni::{self, Config, Error, Request, VERSIONS};
use crate::v1::CallRequest;
use crate::v1::cni_client::CniClient;

/// The plugin's name in the network configuration, and its file name.
pub const PLUGIN: &str = "skep-cni";
/// The name of the plugin with which runtimes set up loopback. It does not need the daemon.
pub const LOOPBACK: &str = "loopback";

const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
/// Runtimes time out after some minutes. A pod may have to wait for other pods before it, but not
/// longer than this.
const CALL_TIMEOUT: Duration = Duration::from_secs(60);
const CONFIG_BYTES_MAX: u64 = 1 << 20;

/// Whether the binary was invoked under the plugin's name, according to `argv0`.
#[must_use]
pub fn is_plugin(argv0: &OsStr) -> bool {
    Path::new(argv0)
        .file_name()
        .is_some_and(|name| name == PLUGIN)
}

/// Runs the plugin and returns its exit code.
pub fn plugin_main() -> ExitCode {
    let (code, output) = match run() {
        Ok(output) => (ExitCode::SUCCESS, output),
        Err(error) => (ExitCode::FAILURE, error.to_json()),
    };
    // If the runtime has closed our output, nobody reads the result.
    let _ = std::io::stdout().write_all(output.as_bytes());
    code
}

fn run() -> Result<String, Error> {
    let mut input = Vec::new();
    let read = std::io::stdin()
        .take(CONFIG_BYTES_MAX)
        .read_to_end(&mut input);
    read.map_err(|error| Error::io("standard input", &error))?;

    let variable = |name: &str| std::env::var(name).unwrap_or_default();
    let request = Request {
        command: variable("CNI_COMMAND"),
        container_id: variable("CNI_CONTAINERID"),
        netns: PathBuf::from(std::env::var_os("CNI_NETNS").unwrap_or_default()),
        ifname: variable("CNI_IFNAME"),
        args: variable("CNI_ARGS"),
        config: input,
    };

    // A runtime asks for the versions before it knows which one to use in the configuration.
    if request.command == "VERSION" {
        return Ok(cni::version_json(VERSIONS[VERSIONS.len() - 1]));
    }

    let config = Config::decode(&request.config)?;
    // A chained plugin owns nothing, and its daemon notices the end of a pod by itself.
    if config.chained && request.command != "ADD" {
        return Ok(String::new());
    }
    // Skep was removed, but a list or a copy of it still has the plugin.
    if config.chained && config.socket.parent().is_some_and(|dir| !dir.exists()) {
        return Ok(config.unchanged_result());
    }
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .map_err(|error| Error::io("runtime of the plugin", &error))?;
    let answer = runtime.block_on(async {
        if config.kind == LOOPBACK {
            loopback::answer(&request, &config).await
        } else {
            call_daemon(request, &config).await
        }
    });
    answer.map_err(|error| Error {
        cni_version: config.cni_version,
        ..error
    })
}

/// Forwards the call to the daemon. The daemon's errors are passed on unchanged.
async fn call_daemon(request: Request, config: &Config) -> Result<String, Error> {
    if !config.socket.is_absolute() {
        let details = format!("socket is {:?}, not an absolute path", config.socket);
        return Err(Error::new(
            Error::INVALID_CONFIG,
            "network configuration",
            details,
        ));
    }

    let unreachable = |details: String| {
        // The specification has a code of its own for a STATUS that fails.
        let code = if request.command == "STATUS" {
            Error::NOT_AVAILABLE
        } else {
            Error::TRY_AGAIN
        };
        Error::new(
            code,
            format!(
                "cannot reach the node daemon on {}",
                config.socket.display()
            ),
            details,
        )
    };

    let endpoint = Endpoint::from_shared(format!("unix:{}", config.socket.display()))
        .map_err(|error| unreachable(error.to_string()))?;
    let endpoint = endpoint
        .connect_timeout(CONNECT_TIMEOUT)
        .timeout(CALL_TIMEOUT);
    let channel = endpoint
        .connect()
        .await
        .map_err(|error| unreachable(format!("{:#}", anyhow::Error::from(error))))?;

    let call = CallRequest {
        command: request.command.clone(),
        container_id: request.container_id.clone(),
        netns: request.netns.to_string_lossy().into_owned(),
        ifname: request.ifname.clone(),
        args: request.args.clone(),
        config: request.config.clone(),
    };
    let reply = match CniClient::new(channel).call(call).await {
        Ok(reply) => reply.into_inner(),
        // The daemon was rolled back to a mode without policies.
        Err(status) if config.chained && status.code() == Code::Unimplemented => {
            return Ok(config.unchanged_result());
        }
        Err(status) => return Err(unreachable(status.message().to_owned())),
    };
    if reply.ok {
        return Ok(reply.output);
    }
    Err(decode_error(&reply.output))
}

fn decode_error(output: &str) -> Error {
    let value: serde_json::Value = serde_json::from_str(output).unwrap_or_default();
    let text = |name: &str| {
        value
            .get(name)
            .and_then(serde_json::Value::as_str)
            .unwrap_or_default()
            .to_owned()
    };
    let code = value
        .get("code")
        .and_then(serde_json::Value::as_u64)
        .and_then(|code| u32::try_from(code).ok());
    Error::new(code.unwrap_or(Error::DECODE), text("msg"), text("details"))
}
