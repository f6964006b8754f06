//! API aggregation, with `kubectl` and the controllers. The extension API server is a separate
//! control plane outside the cluster, with a custom resource.

use std::fs;
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::Duration;

use anyhow::Result;
use k8s_openapi::ByteString;
use serde_json::json;
use skep_e2e::{TestCluster, WITHIN, kubectl, skep};
use skep_testkit::cluster::{read, state_dir};
use skep_testkit::shared::SINGLE;
use skep_testkit::{Process, wait_until};
use tempfile::TempDir;

use crate::custom::{DEFINITION, hive};

/// The host outside the cluster.
const OUTSIDE: &str = "198.18.0.2";
const API_SERVICE: &str = "apiservice/v1.bees.example.com";

/// The extension API server. Its CA is the cluster's front proxy CA, whose user has full access.
struct Extension {
    dir: TempDir,
    process: Process,
}

impl Extension {
    fn start(test: &TestCluster) -> Result<Self> {
        let dir = tempfile::tempdir()?;
        let from = state_dir(SINGLE).join("pki");
        let to = dir.path().join("pki");
        fs::create_dir(&to)?;
        for kind in ["crt", "key"] {
            fs::copy(
                from.join(format!("front-proxy-ca.{kind}")),
                to.join(format!("ca.{kind}")),
            )?;
        }
        let process = Self::spawn(test, dir.path())?;
        Ok(Self { dir, process })
    }

    fn spawn(test: &TestCluster, dir: &Path) -> Result<Process> {
        let kubeconfig = dir.join("admin.kubeconfig");
        let _missing = fs::remove_file(&kubeconfig);
        let mut command = Command::new(skep()?);
        command.args([
            "server",
            "--name",
            "hives",
            "--listen",
            "127.0.0.1:0",
            "--without",
            "scheduler,controllers",
        ]);
        command.args([
            "--advertise",
            &format!("{OUTSIDE}:6443"),
            "--tls-san",
            "hives.default.svc",
        ]);
        command
            .arg("--netns")
            .arg(test.cluster.outside.path())
            .arg("--state-dir")
            .arg(dir);
        command
            .stdin(Stdio::null())
            .stdout(Stdio::null())
            .stderr(fs::File::create(dir.join("log"))?);
        let process = Process::spawn(&mut command, Duration::from_secs(20))?;
        wait_until("the other server's kubeconfig", WITHIN, || {
            Ok(kubeconfig.exists())
        })?;
        Ok(process)
    }

    fn stop(&mut self) -> Result<()> {
        self.process.stop().map(drop)
    }

    fn restart(&mut self, test: &TestCluster) -> Result<()> {
        self.process = Self::spawn(test, self.dir.path())?;
        Ok(())
    }

    /// Runs kubectl against this server, past the cluster's.
    fn kubectl(&self, args: &[&str]) -> Result<String> {
        read(
            Command::new(kubectl()?)
                .arg("--kubeconfig")
                .arg(self.dir.path().join("admin.kubeconfig"))
                .args(args),
        )
    }

    /// The APIService, and a Service that leads to this server.
    fn manifest(&self) -> Result<String> {
        let ca_bundle =
            serde_json::to_value(ByteString(fs::read(self.dir.path().join("pki/ca.crt"))?))?;
        let service = json!({"apiVersion": "v1", "kind": "Service", "metadata": {"name": "hives"},
            "spec": {"ports": [{"name": "https", "port": 443}]}});
        let endpoints = json!({
            "apiVersion": "discovery.k8s.io/v1",
            "kind": "EndpointSlice",
            "metadata": {"name": "hives", "labels": {"kubernetes.io/service-name": "hives"}},
            "addressType": "IPv4",
            "ports": [{"name": "https", "port": 6443}],
            "endpoints": [{"addresses": [OUTSIDE]}],
        });
        let api_service = json!({
            "apiVersion": "apiregistration.k8s.io/v1",
            "kind": "APIService",
            "metadata": {"name": "v1.bees.example.com"},
            "spec": {
                "group": "bees.example.com",
                "version": "v1",
                "groupPriorityMinimum": 1000,
                "versionPriority": 10,
                "caBundle": ca_bundle,
                "service": {"namespace": "default", "name": "hives"},
            },
        });
        Ok(format!("{service}\n---\n{endpoints}\n---\n{api_service}\n"))
    }
}

/// A ConfigMap or a Hive in the namespace `orchard` that a ConfigMap there owns.
fn owned(test: &TestCluster, manifest: serde_json::Value, owner: &str) -> Result<String> {
    let uid = [
        "get",
        "configmap",
        owner,
        "--namespace=orchard",
        "--output=jsonpath={.metadata.uid}",
    ];
    let mut object = manifest;
    object["metadata"]["namespace"] = json!("orchard");
    object["metadata"]["ownerReferences"] = json!([{
        "apiVersion": "v1",
        "kind": "ConfigMap",
        "name": owner,
        "uid": test.cluster.kubectl(&uid)?,
    }]);
    Ok(object.to_string())
}

#[test]
fn a_group_of_another_server_is_like_any_other() -> Result<()> {
    let test = TestCluster::in_turn()?;
    let kubectl = |args: &[&str]| test.cluster.kubectl(args);
    let mut hives = Extension::start(&test)?;
    hives.kubectl(&[
        "create",
        "clusterrolebinding",
        "proxy",
        "--clusterrole=cluster-admin",
        "--user=front-proxy-client",
    ])?;
    fs::write(hives.dir.path().join("hives.yaml"), DEFINITION)?;
    hives.kubectl(&[
        "create",
        "--filename",
        &hives.dir.path().join("hives.yaml").to_string_lossy(),
    ])?;
    test.apply(&hives.manifest()?)?;
    kubectl(&[
        "wait",
        "--for=condition=Available",
        API_SERVICE,
        "--timeout=60s",
    ])?;

    let resources = kubectl(&[
        "api-resources",
        "--api-group=bees.example.com",
        "--no-headers",
    ])?;
    assert_eq!(
        resources.split_whitespace().collect::<Vec<_>>(),
        ["hives", "hv", "bees.example.com/v1", "true", "Hive"]
    );
    assert!(kubectl(&["explain", "hive.spec.frames"])?.contains("How many frames it holds."));
    assert!(
        test.apply(&hive("a", 8))?
            .contains("hive.bees.example.com/a created")
    );
    assert!(
        test.apply(&hive("a", 8))?
            .contains("hive.bees.example.com/a unchanged")
    );
    assert!(
        test.with_file(
            "apply",
            &hive("a", 10),
            &["--server-side", "--force-conflicts"]
        )?
        .contains("applied")
    );
    let refused = test.apply(&hive("b", 7)).unwrap_err().to_string();
    assert!(refused.contains("frames come in pairs"), "{refused}");
    let table = kubectl(&["get", "hv"])?;
    assert_eq!(
        table.split_whitespace().collect::<Vec<_>>(),
        ["NAME", "FRAMES", "QUEEN", "a", "10", "nobody"]
    );
    assert!(kubectl(&["describe", "hive", "a"])?.contains("Frames:  10"));

    // Owners and their objects may be in different servers.
    kubectl(&["create", "namespace", "orchard"])?;
    hives.kubectl(&["create", "namespace", "orchard"])?;
    let hive_of_map = json!({
        "apiVersion": "bees.example.com/v1",
        "kind": "Hive",
        "metadata": {"name": "owned"},
        "spec": {"frames": 2},
    });
    let map_of_map =
        json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": "owned"}});
    kubectl(&["create", "configmap", "owner", "--namespace=orchard"])?;
    test.apply(&owned(&test, hive_of_map, "owner")?)?;
    kubectl(&["delete", "configmap", "owner", "--namespace=orchard"])?;
    test.wait_for(
        &["hives", "--namespace=orchard", "--output=name"],
        str::is_empty,
    )?;

    // Without the other server, everything else goes on, but its objects may be in the namespace.
    test.apply(&hive("left", 2).replace("{name: left}", "{name: left, namespace: orchard}"))?;
    hives.stop()?;
    let gone = kubectl(&["get", "hives"]).unwrap_err().to_string();
    assert!(
        gone.contains("the server is currently unable to handle the request"),
        "{gone}"
    );
    kubectl(&["create", "configmap", "owner", "--namespace=orchard"])?;
    test.apply(&owned(&test, map_of_map, "owner")?)?;
    kubectl(&["delete", "configmap", "owner", "--namespace=orchard"])?;
    let maps = [
        "configmaps",
        "--namespace=orchard",
        "--output=jsonpath={.items[*].metadata.name}",
    ];
    test.wait_for(&maps, |names| names == "kube-root-ca.crt")?;
    kubectl(&[
        "wait",
        "--for=condition=Available=false",
        API_SERVICE,
        "--timeout=60s",
    ])?;
    kubectl(&["delete", "namespace", "orchard", "--wait=false"])?;
    let condition = "--output=jsonpath={.status.conditions[?(@.type=='NamespaceDeletionDiscoveryFailure')].message}";
    let words = "Discovery failed for some groups, 1 failing: unable to retrieve the complete list of server APIs: \
                 bees.example.com/v1: stale GroupVersion discovery: bees.example.com/v1";
    test.wait_for(&["namespace", "orchard", condition], |message| {
        message == words
    })?;

    hives.restart(&test)?;
    // A change of its endpoints makes the API server look at once.
    kubectl(&[
        "annotate",
        "endpointslice",
        "hives",
        "example.com/restarted=yes",
    ])?;
    kubectl(&[
        "wait",
        "--for=delete",
        "namespace/orchard",
        "--timeout=120s",
    ])?;
    assert_eq!(
        hives.kubectl(&["get", "hives", "--all-namespaces", "--output=name"])?,
        "hive.bees.example.com/a\n"
    );
    kubectl(&["delete", API_SERVICE]).map(drop)
}
