//! Measures the overhead of 10,000 revoked certificates on a get with a client certificate.

use std::path::Path;

use anyhow::Result;
use bytes::Bytes;
use http::Method;
use serde_json::json;
use skep_benchmark::Unit;

use crate::api::wait_until_idle;
use crate::load;
use crate::report::row;
use crate::server::Server;

const ROUNDS: usize = 31;
const GETS: usize = 5_000;
const SUBJECTS: [(&str, usize); 2] = [("none_revoked", 0), ("10000_revoked", 10_000)];

/// Reads a Namespace from two servers, in turns.
pub(crate) async fn run(skep: &Path, connections: usize) -> Result<()> {
    let mut subjects = Vec::new();
    for (name, revoked) in SUBJECTS {
        let server = Server::start(skep).await?;
        let mut connections = server.endpoint()?.connect_all(connections).await?;
        load::run(&server, &connections, (0, revoked), record).await?;
        wait_until_idle(&mut connections[0]).await?;
        subjects.push((name, server, Vec::new()));
    }
    // The first round finds cold caches.
    for round in 0..=ROUNDS {
        for (_, server, costs) in &mut subjects {
            // The server closes connections that send no request.
            let connections = server.endpoint()?.connect_all(connections).await?;
            let get = |_| (Method::GET, "/api/v1/namespaces/default".to_owned(), Bytes::new());
            let load = load::run(server, &connections, (0, GETS), get).await?;
            costs.extend((round > 0).then_some(load.cpu.as_secs_f64() * 1e6 / GETS as f64));
        }
        subjects.reverse();
    }
    for (name, _, costs) in &subjects {
        row(name, "get_cpu", Unit::Microseconds, costs);
    }
    Ok(())
}

fn record(number: usize) -> (Method, String, Bytes) {
    let record = json!({
        "apiVersion": "skep.io/v1alpha1", "kind": "IssuedCertificate", "metadata": {"name": format!("{number:032x}")},
        "spec": {"user": format!("user-{number}"), "notAfter": "2100-01-01T00:00:00Z", "revoked": true},
    });
    (Method::POST, "/apis/skep.io/v1alpha1/issuedcertificates".to_owned(), record.to_string().into())
}
