//! Bytes and RTT, with their names.

use anyhow::Result;
use serde_json::Value;
use skep_e2e::{TestFleet, WITHIN};
use skep_testkit::shared::PAIR_NODES;
use skep_testkit::wait_until;

const SERVICE: &str = "apiVersion: v1\nkind: Service\nmetadata: {name: sink}\nspec: {selector: {app: sink-0}, ports: [{port: 90}]}\n";

fn pod(name: &str, node: &str, script: &str) -> String {
    format!(
        "apiVersion: v1\nkind: Pod\nmetadata: {{name: {name}, labels: {{app: {name}}}}}\nspec:\n  \
         terminationGracePeriodSeconds: 1\n  nodeName: {node}\n  \
         containers: [{{name: main, image: 'busybox:1', command: [sh, -c, '{script}']}}]\n---\n"
    )
}

#[test]
fn bytes_are_shown_by_connection_service_workload_and_zone() -> Result<()> {
    let test = TestFleet::in_turn()?;
    let [near, far] = PAIR_NODES;
    let label = |node, suffix: &str| {
        test.fleet.kubectl(&[
            "label",
            "--overwrite",
            "node",
            node,
            &format!("topology.kubernetes.io/zone{suffix}"),
        ])
    };
    label(near, "=near")?;
    label(far, "=far")?;
    let send =
        r#"until nc sink 90 -e sh -c "head -c 100000 /dev/zero; sleep 600"; do sleep 0.2; done"#;
    test.apply(
        &[
            &pod("sink-0", far, "nc -l -p 90 -e wc"),
            &pod("source-0", near, send),
            SERVICE,
        ]
        .concat(),
    )?;
    for (by, name, suffix, counter) in [
        ("connection", "server", "/sink-0", "sent_bytes"),
        ("service", "service", "/sink", "sent_bytes"),
        ("workload", "workload", "/sink", "received_bytes"),
        ("pair", "client", "/source", "sent_bytes"),
    ] {
        wait_until(&format!("the bytes by {by}"), WITHIN, || {
            let rows: Vec<Value> = serde_json::from_str(
                &test
                    .fleet
                    .net(near, &["traffic", "--by", by, "-o", "json"])?,
            )?;
            let is_named =
                |row: &&Value| row[name].as_str().is_some_and(|name| name.contains(suffix));
            Ok(rows
                .iter()
                .filter(is_named)
                .any(|row| row[counter] == 100_000 && row["rtt_us"].is_u64()))
        })?;
    }
    let metrics = test.fleet.kubectl(&[
        "get",
        "--raw",
        &format!("/api/v1/nodes/{near}/proxy/metrics"),
    ])?;
    label(near, "-")?;
    label(far, "-")?;
    let sample = r#"skep_zone_bytes_total{client_zone="near",server_zone="far",direction="sent"} "#;
    let sent = metrics
        .lines()
        .find_map(|line| line.strip_prefix(sample)?.parse::<u64>().ok());
    assert!(sent >= Some(100_000), "{metrics}");
    Ok(())
}
