//! What no fault of the store or of a clock may destroy: an announced address, and a revocation.

use std::net::{SocketAddr, TcpStream};
use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use serde_json::json;
use skep_testkit::cluster::read;

use crate::report::Check;
use crate::run::Run;
use crate::workload::{PORT, apply, kubectl, server};

const ADDRESS: [u8; 4] = [198, 18, 0, 200];
/// Several of these must fail in a row, because the machine may be busy.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(1);
const CONNECT_ATTEMPTS: usize = 4;
const REVOKED_USER: &str = "revoked";

/// Announces a load balancer's address, and revokes a user's certificate.
pub(crate) fn establish(run: &Run) -> Result<()> {
    let custom = |kind: &str, spec| {
        let metadata = json!({"name": "soak"});
        json!({"apiVersion": "skep.io/v1alpha1", "kind": kind, "metadata": metadata, "spec": spec})
    };
    let pool = format!("{}/32", std::net::Ipv4Addr::from(ADDRESS));
    let service = json!({
        "apiVersion": "v1", "kind": "Service", "metadata": {"name": "announced"},
        "spec": {"type": "LoadBalancer", "selector": {"app": server(0)}, "ports": [{"port": PORT}]},
    });
    let objects = [
        custom("LoadBalancerIPPool", json!({"addresses": [pool]})),
        custom("L2Announcement", json!({})),
        service,
    ];
    apply(run, &objects)?;
    wait_for_address(run)?;

    let file = kubeconfig(run).display().to_string();
    let create = ["kubeconfig", "create", REVOKED_USER, "--ttl=168h", "--file"];
    run.fleet().skep(&[&create[..], &[&file]].concat())?;
    ensure!(!is_refused(run, 0)?, "a new certificate is refused");
    run.fleet()
        .skep(&["certificate", "revoke", "--user", REVOKED_USER])?;
    Ok(())
}

/// Waits until the address has recovered from earlier faults.
pub(crate) fn wait_for_address(run: &Run) -> Result<()> {
    run.eventually("the announced address", || connect(run))
}

/// Checks that a node answers for the address.
pub(crate) fn check_address(run: &Run, fault: &str) {
    run.tally().address_probes += 1;
    if (0..CONNECT_ATTEMPTS).all(|_| connect(run).is_err()) {
        run.violation(Check::Addresses, format!("no answer during {fault}"));
    }
}

/// Checks that the store has the revocation, and that each server refuses the certificate.
pub(crate) fn check_revocation(run: &Run, fault: &str) -> Result<()> {
    let path = format!("jsonpath={{.items[?(@.spec.user=='{REVOKED_USER}')].spec.revoked}}");
    let get = ["get", "issuedcertificates", "-o", &path];
    let mut holds = run.eventually("the revocations", || kubectl(run, &get))? == "true";
    for host in 0..run.servers.len() {
        holds &= run.eventually("a server's answer", || is_refused(run, host))?;
    }

    run.tally().revocation_probes += 1;
    if !holds {
        run.violation(Check::Revocations, format!("undone after {fault}"));
    }
    Ok(())
}

/// Connects from the router, which has to resolve the address first.
fn connect(run: &Run) -> Result<()> {
    let router = run.fleet().router();
    let to = SocketAddr::from((ADDRESS, PORT));
    let flush = ["neighbor", "flush", "to", &to.ip().to_string()];
    read(router.command("ip")?.args(flush))?;
    router.enter(|| TcpStream::connect_timeout(&to, CONNECT_TIMEOUT))??;
    Ok(())
}

fn is_refused(run: &Run, host: usize) -> Result<bool> {
    let view = ["config", "view", "-o", "jsonpath={..server}"];
    let url = run.fleet().kubectl_at(&run.servers[host], &view)?;
    let mut command = run.fleet().kubectl_command(&["get", "--raw", "/api"]);
    command.args(["--request-timeout=10s", "--server", &url, "--kubeconfig"]);
    match read(command.arg(kubeconfig(run))) {
        Err(error) if format!("{error:#}").contains("You must be logged in") => Ok(true),
        answer => answer.map(|_| false).context("use the revoked certificate"),
    }
}

fn kubeconfig(run: &Run) -> PathBuf {
    let log = run.fleet().log_path(REVOKED_USER);
    log.with_extension("kubeconfig")
}
