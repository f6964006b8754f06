//! Runs the scripts in `tests/clients` with the client libraries of other languages.

use std::ffi::OsStr;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context as _, Result, ensure};
use clap::ValueEnum as _;

use crate::build::{self, Profile};
use crate::shell::{self, say};
use crate::{cluster, debian, kubectl, paths, tools, up};

const NODE: &str = "26.10.0";
const CLIENT_NODE: &str = "@kubernetes/client-node@2.0.3";
/// Apache Spark's package has fabric8 7.4.1 with all that it needs.
const PYSPARK: &str = "pyspark==4.1.4";
/// How long a script may run, in seconds.
const TIMEOUT: &str = "600";
/// The command of the pod `talker`, which each script finds in its namespace.
const TALKER: &str = "busybox httpd -p 8080 -h /etc; while :; do echo tick; sleep 1; done";

#[derive(clap::Args)]
pub(crate) struct Args {
    /// The clients to run. By default, all.
    clients: Vec<Client>,
    /// Use this cluster instead of a new one. It needs the image busybox:1.
    #[arg(long)]
    kubeconfig: Option<PathBuf>,
}

#[derive(Clone, Copy, clap::ValueEnum)]
enum Client {
    /// Python's kubernetes 24.
    PythonOld,
    /// Python's kubernetes 37.
    Python,
    /// The tests of the dynamic client in Python's kubernetes 35.
    PythonDynamic,
    /// Ansible's kubernetes.core 6.2.
    Ansible,
    /// Ruby's kubeclient, from Debian.
    Ruby,
    /// JavaScript's @kubernetes/client-node 2.
    Javascript,
    /// Java's fabric8 7.4.
    Java,
}

pub(super) fn run(args: &Args) -> Result<()> {
    let (_cluster, kubeconfig) = match &args.kubeconfig {
        Some(path) => (None, std::path::absolute(path)?),
        None => {
            build::run(Profile::Dev)?;
            up::stop_on_signals()?;
            let cluster = cluster::start("clients", ([127, 0, 0, 1], 0).into(), Profile::Dev)?;
            (Some(cluster), skep_testkit::cluster::kubeconfig("clients"))
        }
    };
    let clients = if args.clients.is_empty() {
        Client::value_variants()
    } else {
        &args.clients
    };
    let mut failed = Vec::new();
    for client in clients.iter().take_while(|_| !up::stopping()) {
        let name = client
            .to_possible_value()
            .context("a client without a name")?
            .get_name()
            .to_owned();
        say(&name);
        if let Err(error) = tour(
            *client,
            &format!("{name}-{}", std::process::id()),
            &kubeconfig,
        ) {
            say(&format!("{name}: {error:#}"));
            failed.push(name);
        }
    }
    ensure!(!up::stopping(), "interrupted");
    ensure!(failed.is_empty(), "failed: {}", failed.join(", "));
    Ok(())
}

/// Runs a client's script in a new namespace.
fn tour(client: Client, namespace: &str, kubeconfig: &Path) -> Result<()> {
    let binary = kubectl::path()?;
    let kubectl = |args: &[&str]| {
        shell::read(
            Command::new(&binary)
                .env("KUBECONFIG", kubeconfig)
                .args(["--namespace", namespace])
                .args(args),
        )
    };
    let mut script = Command::new("timeout");
    script
        .args(["--foreground", TIMEOUT])
        .current_dir(scripts());
    script
        .env("NAMESPACE", namespace)
        .env("KUBECONFIG", kubeconfig);
    let _files = prepare(
        client,
        &mut script,
        &kubectl(&["config", "view", "--flatten"])?,
    )?;
    kubectl(&["create", "namespace", namespace])?;
    let result = (|| {
        kubectl(&["wait", "--for=create", "serviceaccount/default"])?;
        let spec = r#"--overrides={"spec": {"terminationGracePeriodSeconds": 0}}"#;
        kubectl(&[
            "run",
            "talker",
            "--image=busybox:1",
            spec,
            "--command",
            "--",
            "sh",
            "-c",
            TALKER,
        ])?;
        kubectl(&[
            "wait",
            "--for=condition=Ready",
            "pod/talker",
            "--timeout=120s",
        ])?;
        shell::run(&mut script)
    })();
    kubectl(&["delete", "namespace", namespace, "--wait=false"])?;
    result
}

fn scripts() -> PathBuf {
    paths::root().join("tests/clients")
}

/// Installs a client, and adds its command line. Returns the temporary files that it needs.
fn prepare(
    client: Client,
    script: &mut Command,
    kubeconfig: &str,
) -> Result<Option<tempfile::TempDir>> {
    let mut python = |packages: PathBuf, args: &[&str]| {
        script.env("PYTHONPATH", packages).arg("python3").args(args);
    };
    match client {
        Client::PythonOld => python(pip("python-old")?, &["typed.py"]),
        Client::Python => python(tools::PYTHON.directory()?, &["typed.py"]),
        Client::PythonDynamic => python(pip("ansible")?, &["packaged.py"]),
        Client::Ansible => {
            let interpreter = r#"{"ansible_python_interpreter": "{{ ansible_playbook_python }}"}"#;
            python(
                pip("ansible")?,
                &[
                    "-m",
                    "ansible",
                    "playbook",
                    "--extra-vars",
                    interpreter,
                    "playbook.yaml",
                ],
            );
        }
        Client::Ruby => {
            let root = debian::root("ruby-kubeclient")?;
            let files = tempfile::tempdir_in(&root)?;
            fs::write(files.path().join("kubeconfig"), kubeconfig)?;
            fs::copy(scripts().join("tour.rb"), files.path().join("tour.rb"))?;
            let inside = Path::new("/").join(files.path().strip_prefix(&root)?);
            script.env("KUBECONFIG", inside.join("kubeconfig"));
            script
                .arg("chroot")
                .arg(root)
                .arg("/usr/bin/ruby")
                .arg(inside.join("tour.rb"));
            return Ok(Some(files));
        }
        Client::Javascript => {
            let node = super::install("nodejs", NODE, "bin/node")?;
            let packages = cached("client-node", CLIENT_NODE, |to| {
                let mut npm = Command::new(&node);
                npm.arg(node.with_file_name("npm")).args([
                    "install",
                    "--silent",
                    "--ignore-scripts",
                    CLIENT_NODE,
                ]);
                shell::run(npm.arg("--prefix").arg(to))
            })?;
            script
                .env("NODE_PATH", packages.join("node_modules"))
                .arg(node)
                .arg("tour.mjs");
        }
        Client::Java => {
            script
                .args(["java", "--class-path"])
                .arg(cached("fabric8", PYSPARK, fabric8)?.join("*"))
                .arg("Tour.java");
        }
    }
    Ok(None)
}

/// A directory for Python's path with the packages in `tests/clients/{name}.txt`.
fn pip(name: &str) -> Result<PathBuf> {
    let requirements = scripts().join(format!("{name}.txt"));
    cached(name, &fs::read_to_string(&requirements)?, |to| {
        let mut pip = Command::new("python3");
        pip.args([
            "-m",
            "pip",
            "install",
            "--quiet",
            "--no-deps",
            "--no-compile",
            "--requirement",
        ])
        .arg(&requirements);
        shell::run(pip.arg("--target").arg(to))
    })
}

/// Takes the jars of fabric8 and its dependencies out of Spark.
fn fabric8(to: &Path) -> Result<()> {
    let download = tempfile::tempdir_in(paths::cache())?;
    let mut pip = Command::new("python3");
    shell::run(
        pip.args([
            "-m",
            "pip",
            "download",
            "--quiet",
            "--no-deps",
            PYSPARK,
            "--dest",
        ])
        .arg(download.path()),
    )?;
    let archive = fs::read_dir(download.path())?
        .next()
        .context("pip downloaded nothing")??
        .path();
    let jars = [
        "kubernetes",
        "zjsonpatch",
        "vertx",
        "netty",
        "jackson",
        "snakeyaml",
        "slf4j-api",
        "commons",
    ];
    let mut tar = Command::new("tar");
    tar.args([
        "--extract",
        "--strip-components=3",
        "--exclude=*scala*",
        "--wildcards",
    ]);
    tar.args([
        OsStr::new("--file"),
        archive.as_os_str(),
        OsStr::new("--directory"),
        to.as_os_str(),
    ]);
    shell::run(tar.args(jars.map(|jar| format!("*/deps/jars/{jar}-*"))))
}

/// A directory in the cache. `install` fills it, unless it was filled for the same `versions`.
fn cached(
    name: &str,
    versions: &str,
    install: impl FnOnce(&Path) -> Result<()>,
) -> Result<PathBuf> {
    let directory = paths::cache().join("tools/clients").join(name);
    let stamp = directory.join("versions.txt");
    if !fs::read_to_string(&stamp).is_ok_and(|text| text == versions) {
        say(&format!("fetching {name}"));
        let _absent = fs::remove_dir_all(&directory);
        fs::create_dir_all(&directory)?;
        install(&directory).with_context(|| format!("install {name}"))?;
        fs::write(stamp, versions)?;
    }
    Ok(directory)
}
