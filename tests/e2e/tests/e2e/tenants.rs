//! `skep net` for a user with the role `view` in one namespace, who tries to learn about another.

use std::path::PathBuf;
use std::process::Command;

use anyhow::Result;
use skep_e2e::TestCluster;
use skep_testkit::cluster::read;

const PATH: &str = "/api/v1/namespaces/e2e-own/pods/-/network";
/// A part of every name in the other namespace.
const SECRET: &str = "secret";

/// The kubeconfig of a user.
struct User(PathBuf);

impl User {
    fn net(&self, args: &str) -> Result<String> {
        read(
            Command::new(skep_e2e::skep()?)
                .args(["net", "--kubeconfig"])
                .arg(&self.0)
                .args(args.split(' ')),
        )
    }

    /// The response for a path, or the error.
    fn raw(&self, path: &str) -> String {
        let mut kubectl = Command::new(skep_e2e::kubectl().unwrap());
        let output = kubectl
            .args(["get", "--raw", path])
            .env("KUBECONFIG", &self.0)
            .output()
            .unwrap();
        String::from_utf8([output.stdout, output.stderr].concat()).unwrap()
    }
}

/// Runs kubectl in the namespace of a side: `own` or [`SECRET`].
fn kubectl(test: &TestCluster, side: &str, args: &str) -> Result<String> {
    test.cluster
        .kubectl(&Vec::from_iter(format!("-n e2e-{side} {args}").split(' ')))
}

/// Each client reaches its own server, and is dropped at the other's.
fn make_traffic(test: &TestCluster) -> Result<()> {
    test.cluster
        .kubectl(&["create", "namespace", "e2e-secret"])?;
    test.wait_until("a service account", || {
        kubectl(test, SECRET, "get sa default").is_ok()
    })?;
    for side in ["own", SECRET] {
        test.with_file(
            "apply",
            &include_str!("tenants.yaml").replace("NAME", side),
            &["-n", &format!("e2e-{side}")],
        )?;
    }
    let reaches = |side: &str, host: &str| {
        kubectl(
            test,
            side,
            &format!("exec {side}-client -- timeout 3 wget -qO- http://{host}/name"),
        )
        .is_ok()
    };
    for side in ["own", SECRET] {
        test.wait_until("the Service to answer", || {
            reaches(side, &format!("{side}-web"))
        })?;
    }
    for (side, other) in [("own", SECRET), (SECRET, "own")] {
        let address = kubectl(
            test,
            other,
            &format!("get service {other}-web -o jsonpath={{.spec.clusterIP}}"),
        )?;
        test.wait_until("the policy to drop", || !reaches(side, &address))?;
    }
    Ok(())
}

#[test]
fn a_tenant_inspects_its_namespace_and_learns_nothing_of_others() -> Result<()> {
    let test = TestCluster::shared("e2e-own")?;
    let dir = tempfile::tempdir()?;
    let admin = User(dir.path().join("admin"));
    let jane = User(dir.path().join("jane"));
    let config =
        test.cluster
            .kubectl(&["config", "view", "--flatten", "--minify", "-o", "json"])?;
    std::fs::write(&admin.0, &config)?;
    let mut config: serde_json::Value = serde_json::from_str(&config)?;
    let token = test.cluster.kubectl(&["create", "token", "default"])?;
    config["users"][0]["user"] = serde_json::json!({"token": token.trim()});
    std::fs::write(&jane.0, config.to_string())?;
    assert!(jane.raw(PATH).contains("Forbidden"));
    test.cluster.kubectl(&[
        "create",
        "rolebinding",
        "view",
        "--clusterrole=view",
        "--serviceaccount=e2e-own:default",
    ])?;
    make_traffic(&test)?;
    let node = kubectl(&test, "own", "get pod own-web -o jsonpath={.spec.nodeName}")?;
    let victim = kubectl(
        &test,
        SECRET,
        "get pod secret-web -o jsonpath={.status.podIP}",
    )?;
    test.apply(&format!(
        "---\n{{apiVersion: v1, kind: Service, metadata: {{name: spy}}, spec: {{ports: [{{port: \
         80}}]}}}}\n---\n{{apiVersion: v1, kind: Endpoints, metadata: {{name: spy}}, subsets: \
         [{{addresses: [{{ip: '{victim}'}}], ports: [{{port: 8080}}]}}]}}"
    ))?;

    let client = kubectl(
        &test,
        "own",
        "get pod own-client -o jsonpath={.status.podIP}",
    )?;
    for (command, expected) in [
        ("ct list", &*client),
        ("service list", "e2e-own/own-web"),
        ("backend list", &*victim),
        ("endpoint list", "e2e-own/own-client"),
        ("policy get own-web", "e2e-own/own-policy"),
        ("flows --since 10m", "e2e-own/own-policy"),
        ("drops", "ingress_policy"),
        ("traffic", "e2e-own/own-web"),
        (
            "explain own-client svc/own-web",
            "allowed by e2e-own/own-policy",
        ),
    ] {
        let mut text = String::new();
        let seen = test.wait_until(command, || {
            text = jane
                .net(command)
                .unwrap_or_else(|error| format!("failed: {error:#}"));
            text.contains(expected) && !text.starts_with("failed")
        });
        assert!(seen.is_ok() && !text.contains(SECRET), "{command}: {text}");
    }
    attack(&admin, &jane, &node, &victim);
    Ok(())
}

/// Sends requests that the CLI would not.
fn attack(admin: &User, jane: &User, node: &str, victim: &str) {
    let ask = |query: &str| jane.raw(&format!("{PATH}?node={node}&noun={query}"));
    let proxy = format!("/api/v1/nodes/{node}/proxy/skep/net");
    let nouns = "service service-stats backend endpoint policy identity flows traffic dns dns-names explain";
    for noun in nouns.split(' ') {
        let query = "since_s=600&by=pair&source=e2e-own/own-client&destination=e2e-own/spy&namespace=e2e-secret";
        let whole = admin.raw(&format!("{proxy}/{noun}?{query}"));
        let shown = ask(&format!("{noun}&{query}"));
        assert!(
            whole.contains(SECRET),
            "{noun} has nothing to hide: {whole}"
        );
        assert!(
            shown.starts_with(['[', '{']) && shown.contains("e2e-own") && !shown.contains(SECRET),
            "{noun}: {shown}"
        );
    }
    for noun in [
        "status",
        "entries&map=SVC",
        "map-dump",
        "connections&since=60",
        "dns-upstreams",
        "resolve",
    ] {
        assert!(
            ask(noun).contains("requires the permission to get nodes/proxy"),
            "{noun}"
        );
    }
    assert!(ask("..%2F..%2F..%2Fnet%2Fservice").contains("expected the name of a table"));
    for path in [
        format!("{proxy}/service"),
        PATH.replace("own", SECRET),
        "/api/v1/pods/-/network".to_owned(),
    ] {
        assert!(jane.raw(&path).contains("Forbidden"), "{path}");
    }
    let explain = "explain&source=e2e-own/own-client&destination=";
    let from = "explain&destination=e2e-own/own-web&source=";
    for query in [
        "flows&since_s=600&pod=",
        "flows&since_s=600&service=",
        "ct&target=",
        explain,
        from,
    ] {
        let [existing, missing] =
            ["secret-web", "missing"].map(|name| ask(&format!("{query}e2e-secret/{name}")));
        assert!(
            existing == missing && existing.contains("BadRequest"),
            "{query}: {existing} {missing}"
        );
    }
    let unused = format!("{}.254", victim.rsplit_once('.').unwrap().0);
    for query in [explain, from] {
        let [existing, missing] =
            [victim, &unused].map(|it| ask(&format!("{query}{it}")).replace(it, "ADDRESS"));
        assert_eq!(existing, missing);
    }
}
