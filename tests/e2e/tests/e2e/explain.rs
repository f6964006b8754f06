//! `skep net explain` with only a kubeconfig, and as a kubectl plugin.

use std::os::unix::fs::symlink;

use anyhow::{Context as _, Result, ensure};
use skep_e2e::{TestFleet, WITHIN};
use skep_testkit::shared::PAIR_NODES;
use skep_testkit::wait_until;

use crate::fleet::wait_ready;

const ARRIVES: &str = "forwarded to default/web-";

/// Waits for an explanation with an exit code and all of `parts`.
pub(crate) fn explains(test: &TestFleet, question: &str, code: i32, parts: &[&str]) -> Result<()> {
    let mut text = String::new();
    let waited = wait_until(question, WITHIN, || {
        let output = test
            .fleet
            .skep_command(&["net", "--cluster", "explain"])
            .args(question.split(' '))
            .output()?;
        text = String::from_utf8([output.stdout, output.stderr].concat())?;
        Ok(output.status.code() == Some(code) && parts.iter().all(|part| text.contains(part)))
    });
    waited.context(text)
}

#[test]
fn names_and_urls_are_followed_to_the_backend() -> Result<()> {
    let test = TestFleet::in_turn()?;
    let [one, two] = PAIR_NODES;
    test.apply(
        &include_str!("explain.yaml")
            .replace("NODE_ONE", one)
            .replace("NODE_TWO", two),
    )?;
    wait_ready(&test, &["client", "custom"])?;
    for (question, code, parts) in [
        ("default/client default/web", 0, &[one, two, ARRIVES][..]),
        (
            "client http://alias.default/",
            0,
            &[
                "alias.default.svc.cluster.local -> web.default.svc",
                ARRIVES,
            ],
        ),
        ("client svc/peers", 0, &["headless", ARRIVES]),
        (
            "client sidecar.test:8080",
            0,
            &["/etc/hosts", "forwarded to default/client"],
        ),
        (
            "custom web.default.svc",
            0,
            &["dnsPolicy None", "ndots 3, search cluster.local", ARRIVES],
        ),
        (
            "client none.default.svc.cluster.local.:80",
            1,
            &["no_such_name"],
        ),
        ("deploy/web svc/typo", 1, &["no_backend", "cause: ", "wbe"]),
    ] {
        explains(&test, question, code, parts)?;
    }
    let published = [
        "ingress",
        "shop",
        "-o",
        "jsonpath={.status.loadBalancer.ingress[0].ip}",
    ];
    let address = test.wait_for(&published, |address| !address.is_empty())?;
    for (path, code, parts) in [
        (
            "cart/1",
            0,
            &["Ingress default/shop", "rule for /cart", ARRIVES][..],
        ),
        ("typo", 1, &["no_backend", "wbe"]),
        ("carts", 1, &["http_404"]),
    ] {
        explains(
            &test,
            &format!("client http://shop.test/{path} --resolve {address}"),
            code,
            parts,
        )?;
    }
    test.apply(
        "{apiVersion: networking.k8s.io/v1, kind: NetworkPolicy, metadata: {name: inside}, \
         spec: {podSelector: {matchLabels: {role: client}}, egress: [{to: [{podSelector: {}}]}]}}",
    )?;
    explains(
        &test,
        "client web:80",
        1,
        &["by default/inside", "a policy blocks DNS"],
    )?;
    explains(&test, "client deploy/web:http", 0, &[ARRIVES])?;
    kubectl_runs_and_completes_it(&test, "skep")?;
    kubectl_runs_and_completes_it(&test, "kubectl-skep")
}

fn kubectl_runs_and_completes_it(test: &TestFleet, binary: &str) -> Result<()> {
    let dir = tempfile::tempdir()?;
    let skep = test.fleet.skep_command(&[]);
    let binary = std::path::Path::new(skep.get_program()).with_file_name(binary);
    for link in ["kubectl-skep", "kubectl_complete-skep"] {
        symlink(&binary, dir.path().join(link))?;
    }
    for (line, part) in [
        ("skep explain --cluster client svc/web", ARRIVES),
        ("__complete skep explain cl", "client\n:4"),
        ("__complete skep net explain client deploy/", "deploy/web\n"),
        (
            "__complete skep -n kube-system service get kube-",
            "kube-dns\n",
        ),
        ("__complete skep status --node ", PAIR_NODES[1]),
    ] {
        let mut kubectl = std::process::Command::new(skep_e2e::kubectl()?);
        kubectl
            .envs(
                skep.get_envs()
                    .filter_map(|(name, value)| Some((name, value?))),
            )
            .env("PATH", dir.path());
        let output = kubectl.args(line.split(' ')).output()?;
        ensure!(
            String::from_utf8_lossy(&output.stdout).contains(part),
            "{line}: {output:?}"
        );
    }
    Ok(())
}
