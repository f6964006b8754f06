//! The nouns that the node's DNS server answers.

use std::path::PathBuf;

use skep_dns::{Request, Verb};
use tonic::Status;

use crate::Query;
use crate::status::blocking;

/// The request for a noun, if it is the DNS server's. All of these requests are read-only.
pub(crate) fn verb(noun: &str, query: &Query) -> Option<Verb> {
    Some(match noun {
        "dns" => Verb::Pods,
        "dns-names" => Verb::Names,
        "dns-queries" => Verb::Queries(
            query
                .get("after")
                .and_then(|text| text.parse().ok())
                .unwrap_or(0),
        ),
        "dns-upstreams" => Verb::Upstreams,
        "dns-cache" => Verb::Cache,
        _ => return None,
    })
}

/// Asks the server in `dir`, about the query's `namespace` or about all.
pub(crate) async fn ask(dir: Option<PathBuf>, verb: Verb, query: &Query) -> Result<String, Status> {
    let dir = dir.ok_or_else(|| Status::unimplemented("this node does not run a DNS server"))?;
    let request = Request {
        verb,
        namespace: query.get("namespace").cloned(),
    };
    let answer = blocking(move || skep_dns::ask(&dir, &request)).await?;
    answer.map_err(|error| {
        Status::unavailable(format!("the node's DNS server did not answer: {error}"))
    })
}
