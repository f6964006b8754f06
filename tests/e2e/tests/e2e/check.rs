//! `skep net check`, and why a Service has no backend.

use std::process::Command;

use anyhow::Result;
use serde_json::json;
use skep_e2e::TestCluster;

const HEALTHY: &str = "
{apiVersion: v1, kind: Pod, metadata: {name: web, labels: {app: web}}, spec: {containers: [
  {name: main, image: 'skep-echo:v1', args: [serve], ports: [{name: http, containerPort: 8080}]}]}}
---
{apiVersion: v1, kind: Service, metadata: {name: web}, spec: {selector: {app: web}, ports: [{port: 80, targetPort: http}]}}
---
{apiVersion: v1, kind: Service, metadata: {name: idle}, spec: {selector: {app: idle}, ports: \
                       [{port: 80}]}}
";

const MISTAKES: &str = "
{apiVersion: v1, kind: Pod, metadata: {name: sick, labels: {app: sick}}, spec: {containers: [
  {name: main, image: 'skep-echo:v1', args: [serve], readinessProbe: {tcpSocket: {port: 1}, \
                        periodSeconds: 1}}]}}
---
{apiVersion: v1, kind: Service, metadata: {name: sick}, spec: {selector: {app: sick}, ports: [{port: 8080}]}}
---
{apiVersion: v1, kind: Service, metadata: {name: typo}, spec: {selector: {app: wbe}, ports: [{port: 8080}]}}
---
{apiVersion: v1, kind: Service, metadata: {name: port, labels: {team: a}}, spec: {selector: {app: web}, ports: [{port: 80}]}}
---
{apiVersion: networking.k8s.io/v1, kind: NetworkPolicy, metadata: {name: deny}, spec: {podSelector: {matchLabels: {app: webb}}}}
";

#[test]
fn a_viewer_of_one_namespace_learns_what_cannot_work() -> Result<()> {
    let test = TestCluster::shared("e2e-check")?;
    let kubectl = |line: &str| test.cluster.kubectl(&Vec::from_iter(line.split(' ')));
    kubectl("create rolebinding viewer --clusterrole=view --serviceaccount=e2e-check:default")?;
    let mut config: serde_json::Value =
        serde_json::from_str(&kubectl("config view --raw --minify -o json")?)?;
    config["users"][0]["user"] = json!({"token": kubectl("create token default")?.trim()});
    let file = tempfile::NamedTempFile::new()?;
    std::fs::write(&file, config.to_string())?;
    let run = |command: &mut Command| {
        let output = command
            .env("KUBECONFIG", file.path())
            .args(["-n", "e2e-check"])
            .output()
            .unwrap();
        (
            output.status.code(),
            String::from_utf8(output.stdout).unwrap(),
            String::from_utf8(output.stderr).unwrap(),
        )
    };
    let skep = skep_e2e::skep()?;
    let reasons = "jsonpath={range [*]}{.name}:{.reason} {end}";
    let check = |args: &[&str]| {
        run(Command::new(&skep)
            .args(["net", "check", "-o", reasons])
            .args(args))
    };

    kubectl("create deployment idle --image=skep-echo:v1 --replicas=0")?;
    test.apply(&format!("---{HEALTHY}"))?;
    kubectl("wait --for=condition=Ready pod/web --timeout=60s")?;
    let (code, found, warnings) = check(&[]);
    assert_eq!((code, found.trim()), (Some(0), ""), "{warnings}");
    assert!(
        warnings.contains("checked without clusternetworkpolicies"),
        "{warnings}"
    );
    assert_eq!(check(&["svc/idle"]).1.trim(), "idle:ScaledToZero");
    assert!(check(&["-A"]).2.contains("with -n"));

    test.apply(&format!("---{MISTAKES}"))?;
    test.wait_until("the probe to fail", || check(&[]).1.contains("ProbeFails"))?;
    let (code, found, _) = check(&[]);
    let expected = "sick:ProbeFails typo:SelectorMatchesNothing deny:SelectorMatchesNothing port:TargetPortNotDeclared";
    assert_eq!((code, found.trim()), (Some(1), expected));
    assert_eq!(
        check(&["-l", "team=a"]).1.trim(),
        "port:TargetPortNotDeclared"
    );
    let why = || {
        run(&mut test
            .cluster
            .skep_net_command(&["service", "get", "svc/typo"]))
        .2
    };
    test.wait_until("the cause", || {
        why().contains("no pod matches app=wbe; the nearest, pod web, has app=web")
    })
}
