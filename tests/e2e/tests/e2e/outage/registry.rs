//! A private registry on a node's loopback interface, with the busybox image.

use std::io::{BufRead as _, BufReader, Write as _};
use std::net::{TcpListener, TcpStream};
use std::process::Command;

use anyhow::{Context as _, Result};
use serde_json::{Value, json};
use skep_e2e::TestFleet;

/// `ann:example` in base64.
const AUTH: &str = "YW5uOmV4YW1wbGU=";

/// Starts the registry, and creates the Secret `pull` for it. Returns the name of the image.
pub(super) fn start(test: &TestFleet, node: &str) -> Result<String> {
    let listener = test
        .fleet
        .netns(node)
        .enter(|| TcpListener::bind("127.0.0.1:0"))??;
    let host = listener.local_addr()?.to_string();
    std::thread::spawn(move || {
        listener
            .incoming()
            .flatten()
            .for_each(|stream| drop(respond(&stream)));
    });
    let dir = test
        .fleet
        .node_dir(node)
        .join("containerd/certs.d")
        .join(&host);
    std::fs::create_dir_all(&dir)?;
    std::fs::write(
        dir.join("hosts.toml"),
        format!("server = \"http://{host}\"\n[host.\"http://{host}\"]\n"),
    )?;
    let config = format!(
        "--from-literal=.dockerconfigjson={}",
        json!({"auths": {&host: {"auth": AUTH}}})
    );
    test.fleet.kubectl(&[
        "create",
        "secret",
        "generic",
        "pull",
        "--type=kubernetes.io/dockerconfigjson",
        &config,
    ])?;
    let index: Value = serde_json::from_slice(&extract("index.json")?)?;
    Ok(format!(
        "{host}/app@{}",
        index["manifests"][0]["digest"]
            .as_str()
            .context("the image has no manifest")?
    ))
}

fn respond(mut stream: &TcpStream) -> Result<()> {
    let lines = BufReader::new(stream).lines().map_while(Result::ok);
    let head = lines
        .take_while(|line| !line.is_empty())
        .collect::<Vec<_>>()
        .join("\n");
    let digest = head
        .split_once("sha256:")
        .and_then(|(_, rest)| rest.get(..64));
    let (status, body) = match digest.filter(|_| head.contains(AUTH)) {
        Some(digest) => ("200 OK", extract(&format!("blobs/sha256/{digest}"))?),
        None => (
            "401 Unauthorized\r\nwww-authenticate: Basic realm=\"test\"",
            Vec::new(),
        ),
    };
    let headers = "connection: close\r\ncontent-type: application/vnd.oci.image.manifest.v1+json";
    write!(
        stream,
        "HTTP/1.1 {status}\r\n{headers}\r\ncontent-length: {}\r\n\r\n",
        body.len()
    )?;
    Ok(stream.write_all(if head.starts_with("HEAD") { &[] } else { &body })?)
}

fn extract(file: &str) -> Result<Vec<u8>> {
    let archive = format!("{}/busybox-1.tar", std::env::var("SKEP_IMAGES")?);
    Ok(Command::new("tar")
        .args(["-xOf", &archive, file])
        .output()?
        .stdout)
}
