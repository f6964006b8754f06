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
        read(Command::new(skep_e2e::skep()?).args(["net", "--kubeconfig"]).arg(&self.0).args(args.split(' ')))
    }

    /// The response for a path, or the error.
    fn raw(&self, path: &str) -> String {
        let mut kubectl = Command::new(skep_e2e::kubectl().unwrap());
        let output = kubectl.args(["get", "--raw", path]).env("KUBECONFIG", &self.0).output().unwrap();
        String::from_utf8([output.stdout, output.stderr].concat()).unwrap()
    }
}

fn field(test: &TestCluster, object: &str, path: &str) -> Result<String> {
    test.cluster.kubectl(&["get", object, "-o", &format!("jsonpath={{{path}}}")])
}

/// Each client reaches its own server, and is dropped at the other's.
fn make_traffic(own: &TestCluster, other: &TestCluster) -> Result<()> {
    let sides = [(own, "own"), (other, SECRET)];
    for (test, name) in sides {
        test.apply(&include_str!("tenants.yaml").replace("NAME", name))?;
    }
    let reaches = |(test, name): (&TestCluster, &str), host: &str| {
        let (pod, url) = (format!("{name}-client"), format!("http://{host}/name"));
        test.cluster.kubectl(&["exec", &pod, "--", "timeout", "2", "wget", "-qO-", &url]).is_ok()
    };
    for side in sides {
        own.wait_until("the Service to answer", || reaches(side, &format!("{}-web", side.1)))?;
    }
    for (side, (test, name)) in [(sides[0], sides[1]), (sides[1], sides[0])] {
        let address = field(test, &format!("service/{name}-web"), ".spec.clusterIP")?;
        own.wait_until("the policy to drop", || !reaches(side, &address))?;
    }
    Ok(())
}

#[test]
fn a_tenant_inspects_its_namespace_and_learns_nothing_of_others() -> Result<()> {
    let (own, other) = (TestCluster::shared("e2e-own")?, TestCluster::shared("e2e-secret")?);
    let dir = tempfile::tempdir()?;
    let (admin, jane) = (User(dir.path().join("admin")), User(dir.path().join("jane")));
    let config = own.cluster.kubectl(&["config", "view", "--flatten", "--minify", "-o", "json"])?;
    std::fs::write(&admin.0, &config)?;
    let mut config: serde_json::Value = serde_json::from_str(&config)?;
    let token = own.cluster.kubectl(&["create", "token", "default"])?;
    config["users"][0]["user"] = serde_json::json!({"token": token.trim()});
    std::fs::write(&jane.0, config.to_string())?;
    assert!(jane.raw(PATH).contains("Forbidden"));
    own.cluster.kubectl(&[
        "create",
        "rolebinding",
        "view",
        "--clusterrole=view",
        "--serviceaccount=e2e-own:default",
    ])?;
    make_traffic(&own, &other)?;
    let (node, victim) =
        (field(&own, "pod/own-web", ".spec.nodeName")?, field(&other, "pod/secret-web", ".status.podIP")?);
    own.apply(&format!(
        "---\n{{apiVersion: v1, kind: Service, metadata: {{name: spy}}, spec: {{ports: [{{port: 80}}]}}}}\n---\n\
         {{apiVersion: v1, kind: Endpoints, metadata: {{name: spy}}, \
         subsets: [{{addresses: [{{ip: '{victim}'}}], ports: [{{port: 8080}}]}}]}}"
    ))?;

    let client = field(&own, "pod/own-client", ".status.podIP")?;
    for (command, expected) in [
        ("ct list", &*client),
        ("service list", "e2e-own/own-web"),
        ("backend list", &*victim),
        ("endpoint list", "e2e-own/own-client"),
        ("policy get own-web", "e2e-own/own-policy"),
        ("flows --since 10m", "e2e-own/own-policy"),
        ("drops", "ingress_policy"),
        ("traffic", "e2e-own/own-web"),
        ("explain own-client svc/own-web", "allowed by e2e-own/own-policy"),
    ] {
        let mut text = String::new();
        let seen = own.wait_until(command, || {
            text = jane.net(command).unwrap_or_else(|error| format!("failed: {error:#}"));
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
        let (whole, shown) = (admin.raw(&format!("{proxy}/{noun}?{query}")), ask(&format!("{noun}&{query}")));
        assert!(whole.contains(SECRET), "{noun} has nothing to hide: {whole}");
        assert!(
            shown.starts_with(['[', '{']) && shown.contains("e2e-own") && !shown.contains(SECRET),
            "{noun}: {shown}"
        );
    }
    for noun in ["status", "entries&map=SVC", "map-dump", "connections&since=60", "dns-upstreams", "resolve"] {
        assert!(ask(noun).contains("requires the permission to get nodes/proxy"), "{noun}");
    }
    assert!(ask("..%2F..%2F..%2Fnet%2Fservice").contains("expected the name of a table"));
    for path in [format!("{proxy}/service"), PATH.replace("own", SECRET), "/api/v1/pods/-/network".to_owned()] {
        assert!(jane.raw(&path).contains("Forbidden"), "{path}");
    }
    let explain = "explain&source=e2e-own/own-client&destination=";
    let from = "explain&destination=e2e-own/own-web&source=";
    for query in ["flows&since_s=600&pod=", "flows&since_s=600&service=", "ct&target=", explain, from] {
        let [existing, missing] = ["secret-web", "missing"].map(|name| ask(&format!("{query}e2e-secret/{name}")));
        assert!(existing == missing && existing.contains("BadRequest"), "{query}: {existing} {missing}");
    }
    let unused = format!("{}.254", victim.rsplit_once('.').unwrap().0);
    for query in [explain, from] {
        let [existing, missing] = [victim, &unused].map(|it| ask(&format!("{query}{it}")).replace(it, "ADDRESS"));
        assert_eq!(existing, missing);
    }
}
