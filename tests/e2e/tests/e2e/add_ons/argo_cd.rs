//! Argo CD compares the JSON of live objects with their manifests.

use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use anyhow::{Context as _, Result};
use serde_json::{Value, json};
use skep_e2e::TestCluster;
use skep_testkit::cluster::{kubeconfig, read};
use skep_testkit::{Process, free_ports, wait_until};

use crate::clients::tool;

const NAME: &str = "e2e-argo";
const MANIFESTS: &str = include_str!("argo_cd.yaml");
const SYNCED_WITHIN: Duration = Duration::from_mins(4);

/// The applications, with their options for syncing and for comparing.
const APPLICATIONS: [(&str, &str, &str); 3] = [
    ("client-side", "ServerSideApply=false", ""),
    ("server-side", "ServerSideApply=true", ""),
    ("dry-run", "ServerSideApply=true", "ServerSideDiff=true"),
];

const SETTINGS: &str = "
apiVersion: v1
kind: ConfigMap
metadata: {name: argocd-cm, labels: {app.kubernetes.io/part-of: argocd}}
---
apiVersion: v1
kind: Secret
metadata: {name: argocd-secret, labels: {app.kubernetes.io/part-of: argocd}}
stringData: {server.secretkey: test}
---
apiVersion: argoproj.io/v1alpha1
kind: AppProject
metadata: {name: default}
spec:
  sourceRepos: ['*']
  destinations: [{server: '*', namespace: '*'}]
  clusterResourceWhitelist: [{group: '*', kind: '*'}]
";

/// The package has no CRDs. These accept any field.
fn definition(kind: &str) -> Value {
    let plural = format!("{}s", kind.to_lowercase());
    let schema = json!({"type": "object", "x-kubernetes-preserve-unknown-fields": true});
    json!({
        "apiVersion": "apiextensions.k8s.io/v1", "kind": "CustomResourceDefinition",
        "metadata": {"name": format!("{plural}.argoproj.io")},
        "spec": {
            "group": "argoproj.io", "scope": "Namespaced",
            "names": {"kind": kind, "plural": plural},
            "versions": [{
                "name": "v1alpha1", "served": true, "storage": true,
                "schema": {"openAPIV3Schema": schema},
            }],
        },
    })
}

/// Commits the manifests, in a directory for each application.
fn write_repository(repository: &Path) -> Result<()> {
    for (name, ..) in APPLICATIONS {
        let directory = repository.join(name);
        fs::create_dir_all(&directory)?;
        fs::write(directory.join("all.yaml"), MANIFESTS.replace("NAME", name))?;
    }

    let identity = ["-c", "user.name=test", "-c", "user.email=test@example.com"];
    for command in [&["init"][..], &["add", "."], &["commit", "--message=all"]] {
        read(
            Command::new("git")
                .current_dir(repository)
                .args(identity)
                .args(command),
        )?;
    }
    Ok(())
}

/// Starts Redis, the repository server and the controller on this machine. They log to one file.
fn start_argo(work: &Path, log: &File) -> Result<Vec<Process>> {
    let programs = PathBuf::from(tool("SKEP_ARGO_CD")?);
    let [redis, repository] = free_ports()?;
    let commands = [
        (
            "redis-server",
            "",
            format!("--bind 127.0.0.1 --port {redis}"),
        ),
        (
            "argocd",
            "argocd-repo-server",
            format!(
                "--redis 127.0.0.1:{redis} --address 127.0.0.1 --port {repository} \
                 --metrics-port 0 --loglevel warn"
            ),
        ),
        (
            "argocd",
            "argocd-application-controller",
            format!(
                "--redis 127.0.0.1:{redis} --repo-server 127.0.0.1:{repository} --metrics-port 0 \
                 --namespace default --app-resync 10 --app-resync-jitter 0 --loglevel warn"
            ),
        ),
    ];

    let start = |(program, role, args): (&str, &str, String)| {
        let mut command = Command::new(programs.join(program));
        command
            .args(args.split(' '))
            .current_dir(work)
            .envs([("TMPDIR", work), ("ARGOCD_PLUGINSOCKFILEPATH", work)])
            .env("KUBECONFIG", kubeconfig(NAME))
            .env("ARGOCD_BINARY_NAME", role)
            .env("ARGOCD_FAKE_IN_CLUSTER", "true")
            .env("ARGOCD_GPG_ENABLED", "false")
            .stdout(log.try_clone()?)
            .stderr(log.try_clone()?);
        Process::spawn(&mut command, Duration::from_secs(5))
    };
    commands.into_iter().map(start).collect()
}

#[test]
fn argo_cd_finds_what_it_has_applied_in_sync() -> Result<()> {
    let test = TestCluster::start(NAME)?;
    let work = tempfile::tempdir()?;
    let repository = work.path().join("repository");
    write_repository(&repository)?;

    for kind in ["Application", "AppProject"] {
        test.apply(&definition(kind).to_string())?;
    }
    (test.cluster).kubectl(&["wait", "--for=condition=Established", "crd", "--all"])?;
    test.apply(SETTINGS)?;
    let log = work.path().join("log");
    let _argo = start_argo(work.path(), &File::create(&log)?)?;

    for (name, sync, compare) in APPLICATIONS {
        let application = json!({
            "apiVersion": "argoproj.io/v1alpha1", "kind": "Application",
            "metadata": {
                "name": name,
                "annotations": {"argocd.argoproj.io/compare-options": compare},
            },
            "spec": {
                "project": "default",
                "source": {"repoURL": format!("file://{}", repository.display()), "path": name},
                "destination": {"server": "https://kubernetes.default.svc", "namespace": "default"},
                "syncPolicy": {"automated": {}, "syncOptions": [sync]},
            },
        });
        test.apply(&application.to_string())?;
    }

    let columns = "jsonpath={range .items[*]}{.status.sync.status} {.status.health.status} \
                   {.status.resources[?(@.status!='Synced')].kind};{end}";
    let mut states = String::new();
    let synced = wait_until("all applications to be in sync", SYNCED_WITHIN, || {
        states = test
            .cluster
            .kubectl(&["get", "applications", "-o", columns])?;
        Ok(states == "Synced Healthy ;".repeat(APPLICATIONS.len()))
    });
    synced.with_context(|| format!("{}\n{states}", fs::read_to_string(log).unwrap_or_default()))
}
