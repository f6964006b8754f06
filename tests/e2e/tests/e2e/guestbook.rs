//! Small applications from tutorials: replicated pods, and a guestbook with three tiers.

use anyhow::{Context as _, Result, ensure};
use skep_e2e::TestCluster;

/// Pods that answer with their name, created by a ReplicationController or a ReplicaSet.
fn echo(kind: &str) -> String {
    let (version, selector) = if kind == "ReplicaSet" {
        ("apps/v1", "{matchLabels: {app: demo}}")
    } else {
        ("v1", "{app: demo}")
    };
    format!(
        "apiVersion: {version}\nkind: {kind}\nmetadata: {{name: demo}}\nspec:\n  replicas: 2\n  selector: {selector}\n  template:\n    \
         metadata: {{labels: {{app: demo}}}}\n    spec:\n      terminationGracePeriodSeconds: 1\n      containers:\n      \
         - name: c\n        image: skep-echo:v1\n        args: [serve, --drain-ms, '0']\n        ports: [{{containerPort: 8080}}]\n        \
         env: [{{name: POD_NAME, valueFrom: {{fieldRef: {{fieldPath: metadata.name}}}}}}]\n        \
         readinessProbe: {{httpGet: {{path: /healthz, port: 8080}}, periodSeconds: 1, timeoutSeconds: 30}}\n"
    )
}

/// Waits for this number of ready demo pods, and checks that each one answers.
fn serving(test: &TestCluster, replicas: usize) -> Result<Vec<String>> {
    let ready = "jsonpath={range .items[*]}{.metadata.name} {.status.conditions[?(@.type=='Ready')].status}{'\\n'}{end}";
    let listed = test.wait_for(&["pods", "-l", "app=demo", "-o", ready], |pods| {
        pods.lines().count() == replicas && pods.lines().all(|pod| pod.ends_with(" True"))
    })?;
    let names: Vec<String> = listed
        .lines()
        .filter_map(|line| line.split(' ').next())
        .map(str::to_owned)
        .collect();
    for name in &names {
        let said = test.cluster.kubectl(&[
            "get",
            "--raw",
            &format!("/api/v1/namespaces/e2e-guestbook/pods/{name}/proxy/name"),
        ])?;
        ensure!(said.trim() == name, "{name} says {said}");
    }
    Ok(names)
}

/// `[sig-apps] ReplicaSet should serve a basic image on each replica with a public image`,
/// `[sig-apps] ReplicationController should serve a basic image on each replica with a public
/// image`, `[sig-cli] Kubectl client Guestbook application should create and stop a working
/// application`, `[sig-cli] Kubectl client Kubectl describe should check if kubectl describe prints
/// relevant information for rc and pods`, `[sig-cli] Kubectl client Kubectl expose should create
/// services for rc`, `[sig-cli] Kubectl client Kubectl patch should add annotations for pods in
/// rc`, `[sig-cli] Kubectl client Update Demo should create and stop a replication controller`,
/// `[sig-cli] Kubectl client Update Demo should scale a replication controller`.
#[test]
fn applications_are_created_used_and_stopped() -> Result<()> {
    let test = TestCluster::shared("e2e-guestbook")?;
    let kubectl = |args: &[&str]| test.cluster.kubectl(args);
    for kind in ["ReplicaSet", "ReplicationController"] {
        test.with_file("create", &echo(kind), &[])?;
        serving(&test, 2)?;
        kubectl(&["scale", kind, "demo", "--replicas=1"])?;
        serving(&test, 1)?;
        kubectl(&["scale", kind, "demo", "--replicas=2", "--timeout=60s"])?;
        let pods = serving(&test, 2)?;
        if kind == "ReplicationController" {
            replication_controller(&test, &pods)?;
        }
        kubectl(&["delete", kind, "demo", "--timeout=60s"])?;
        test.wait_for(&["pods", "-l", "app=demo", "-o", "name"], str::is_empty)?;
    }
    guestbook(&test)
}

fn replication_controller(test: &TestCluster, pods: &[String]) -> Result<()> {
    let kubectl = |args: &[&str]| test.cluster.kubectl(args);
    let words = |text: String| text.split_whitespace().collect::<Vec<_>>().join(" ");
    let described = words(kubectl(&["describe", "rc", "demo"])?);
    for line in [
        "Name: demo",
        "Selector: app=demo",
        "Replicas: 2 current / 2 desired",
        "Pods Status: 2 Running / 0 Waiting / 0 Succeeded / 0 Failed",
        "Image: skep-echo:v1",
        "SuccessfulCreate",
    ] {
        ensure!(described.contains(line), "no {line:?} in {described}");
    }
    let described = words(kubectl(&["describe", "pod", &pods[0]])?);
    for line in [
        "Status: Running",
        "Controlled By: ReplicationController/demo",
        "Labels: app=demo",
    ] {
        ensure!(described.contains(line), "no {line:?} in {described}");
    }

    kubectl(&[
        "expose",
        "rc",
        "demo",
        "--name=first",
        "--port=1234",
        "--target-port=8080",
    ])?;
    kubectl(&[
        "expose",
        "service",
        "first",
        "--name=second",
        "--port=2345",
        "--target-port=8080",
    ])?;
    for service in ["first:1234", "second:2345"] {
        let path = format!("/api/v1/namespaces/e2e-guestbook/services/{service}/proxy/name");
        test.wait_until("the service to answer", || {
            kubectl(&["get", "--raw", &path])
                .is_ok_and(|said| pods.iter().any(|pod| said.trim() == pod))
        })?;
    }
    for pod in pods {
        kubectl(&[
            "patch",
            "pod",
            pod,
            "-p",
            r#"{"metadata":{"annotations":{"x":"y"}}}"#,
        ])?;
        assert_eq!(
            kubectl(&[
                "get",
                "pod",
                pod,
                "-o",
                "jsonpath={.metadata.annotations.x}"
            ])?,
            "y"
        );
    }
    Ok(())
}

fn guestbook(test: &TestCluster) -> Result<()> {
    let kubectl = |args: &[&str]| test.cluster.kubectl(args);
    let (book, tier) = include_str!("guestbook.yaml")
        .rsplit_once("---\n")
        .context("no tier")?;
    test.apply(book)?;
    let tiers = [("primary", "1"), ("replica", "2"), ("frontend", "3")];
    for (name, size) in tiers {
        test.apply(&tier.replace("TIER", name).replace("SIZE", size))?;
    }
    for (name, _) in tiers {
        kubectl(&[
            "rollout",
            "status",
            &format!("deployment/{name}"),
            "--timeout=60s",
        ])?;
    }
    let ask = |path: &str| {
        kubectl(&[
            "get",
            "--raw",
            &format!("/api/v1/namespaces/e2e-guestbook/services/frontend:80/proxy/cgi-bin/{path}"),
        ])
    };
    test.wait_until("the guestbook to take an entry", || {
        ask("set?entry=was-here").is_ok()
    })?;
    test.wait_until("the entry to be read", || {
        ask("get").is_ok_and(|book| book.contains("entry=was-here"))
    })?;
    kubectl(&["delete", "deployments", "--all", "--timeout=60s"])?;
    test.wait_for(&["pods", "-o", "name"], str::is_empty)?;
    Ok(())
}
