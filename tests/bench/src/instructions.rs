//! Counts the server's instructions for each request with callgrind. Unlike rates, the counts
//! hardly depend on the machine. They include all threads, but not the kernel.

use std::path::Path;
use std::process::Command;

use anyhow::{Context, Result, ensure};
use bytes::Bytes;
use http::Method;
use serde_json::json;
use skep_benchmark::{Results, Row, Unit};

use crate::load;
use crate::objects::{config_maps, pods};
use crate::scheduler::running;
use crate::server::{Measured as _, Server};

const METHOD: &str = "Callgrind counts the instructions of the server's threads for a request, without the kernel, \
    the scheduler and most controllers.";
const CONNECTIONS: usize = 8;
/// Rounds are short, so that the server's periodic work misses most of them.
const ROUNDS: usize = 7;
const ROUND_LEN: usize = 16;

/// Each needs the objects of the earlier ones.
const REQUESTS: [(&str, &str, fn(usize) -> (Method, String, Bytes)); 5] = [
    ("configmaps", "create", |number| {
        config_maps().create(number)
    }),
    ("configmaps", "get", |number| {
        (Method::GET, config_maps().one(number), Bytes::new())
    }),
    ("pods", "create", |number| pods().create(number)),
    ("pods", "bind", bind),
    ("pods", "patch_status", |number| {
        (
            Method::PATCH,
            format!("{}/status", pods().one(number)),
            running(number),
        )
    }),
];

/// Leaves a profile of each round in `profiles`, for `callgrind_annotate`.
pub(crate) async fn run(skep: &Path, profiles: &Path, results: &mut Results) -> Result<()> {
    results.method = vec![METHOD.to_owned()];
    std::fs::create_dir_all(profiles)?;
    let file = profiles.join("callgrind.out").display().to_string();
    let mut valgrind = Command::new("valgrind");
    valgrind.args(["--tool=callgrind", "--instr-atstart=no", "--fair-sched=yes"]);
    valgrind
        .arg(format!("--callgrind-out-file={file}"))
        .arg(skep);
    // Under valgrind, they would lose their Leases and list everything again.
    let server = Server::start_as(valgrind, &["--without", "scheduler,controllers"]).await?;
    let mut connections = server.endpoint()?.connect_all(CONNECTIONS).await?;
    let account = json!({"metadata": {"name": "default"}});
    connections[0]
        .json(
            Method::POST,
            "/api/v1/namespaces/default/serviceaccounts",
            &account,
        )
        .await?;
    for (_, _, request) in REQUESTS {
        load::run(&server, &connections, (0, ROUND_LEN), request).await?;
    }
    control(&server, &["instrumentation", "on"])?;
    for (index, (subject, verb, request)) in REQUESTS.into_iter().enumerate() {
        let mut counts = Vec::new();
        for round in 1..=ROUNDS {
            control(&server, &["zero"])?;
            load::run(
                &server,
                &connections,
                (round * ROUND_LEN, (round + 1) * ROUND_LEN),
                request,
            )
            .await?;
            control(&server, &["dump"])?;
            let profile = profiles.join(format!("{subject}-{verb}.{round}"));
            std::fs::rename(format!("{file}.{}", index * ROUNDS + round), &profile)
                .context("find the profile")?;
            let text = std::fs::read_to_string(profile)?;
            let total = text
                .lines()
                .rev()
                .find_map(|line| line.strip_prefix("totals:"))
                .context("no totals")?;
            counts.push(total.trim().parse::<f64>()? / ROUND_LEN as f64);
        }
        results.rows.push(
            Row::new("skep", &format!("{verb}_instructions"), Unit::Count, counts)
                .with("resource", subject),
        );
    }
    control(&server, &["instrumentation", "off"])
}

fn bind(number: usize) -> (Method, String, Bytes) {
    let binding = json!({
        "metadata": {"name": format!("bench-{number}")},
        "target": {"kind": "Node", "name": "a"},
    });
    (
        Method::POST,
        format!("{}/binding", pods().one(number)),
        binding.to_string().into(),
    )
}

/// Sends a command to callgrind, and waits until it is done.
fn control(server: &Server, command: &[&str]) -> Result<()> {
    let process = format!("--pid={}", server.processes()[0].id());
    let output = Command::new("vgdb")
        .arg(process)
        .args(command)
        .output()
        .context("start vgdb")?;
    ensure!(
        output.status.success(),
        "vgdb {command:?}: {}",
        String::from_utf8_lossy(&output.stderr)
    );
    Ok(())
}
