//! The environment of the end-to-end tests: a cluster from the binaries that `./x test` built.

#![forbid(unsafe_code)]

mod lines;

use std::io::Write as _;
use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context, Result};
use skep_testkit::cluster::{Artifacts, Cluster, remove};
use skep_testkit::fleet::{self, Fleet};
use skep_testkit::wait_until;

pub use lines::Lines;

/// Timeout for anything that a test waits for.
pub const WITHIN: Duration = Duration::from_secs(60);

fn poll(what: &str, mut holds: impl FnMut() -> bool) -> Result<()> {
    wait_until(what, WITHIN, || Ok(holds()))
}

/// A cluster for one test, which is removed when the test ends.
pub struct TestCluster {
    /// The cluster.
    pub cluster: Cluster,
    /// `None` for the shared cluster.
    state: Option<State>,
}

/// Fails the test if the node leaks resources of deleted pods. A cluster that the test has stopped
/// is not checked. `./x test` checks the shared cluster, after all tests.
impl Drop for TestCluster {
    fn drop(&mut self) {
        if self.state.is_some() {
            assert_no_leaks(|| self.cluster.leaks().unwrap_or_default());
        } else if let Err(error) = self.delete_namespace() {
            eprintln!("failed to delete the test's namespace: {error:#}");
        }
    }
}

fn assert_no_leaks(find: impl Fn() -> Vec<String>) {
    let mut leaks = Vec::new();
    let _timeout = poll("no leaks", || {
        leaks = find();
        leaks.is_empty() || std::thread::panicking()
    });
    assert!(leaks.is_empty() || std::thread::panicking(), "a node has leaked {leaks:?}");
}

/// The cluster's state on disk. Must be dropped after the cluster.
struct State {
    name: String,
    skep: PathBuf,
}

impl Drop for State {
    fn drop(&mut self) {
        if let Err(error) = remove(&self.name, &self.skep) {
            eprintln!("failed to remove the state of cluster {}: {error:#}", self.name);
        }
    }
}

impl TestCluster {
    /// Starts a cluster named after the test.
    ///
    /// # Errors
    /// The environment does not name the binaries, as `./x test` does, or the cluster does not
    /// start.
    pub fn start(name: &str) -> Result<TestCluster> {
        Self::start_as(name, skep()?, &[])
    }

    /// Creates a namespace, as kubectl's default, in the cluster that `SKEP_SHARED_CLUSTER` names.
    /// Without that variable, starts a cluster for it.
    ///
    /// Other tests use the cluster at the same time. The test must stay in its own namespaces, and
    /// leave the node, its ports and all cluster-scoped objects alone.
    ///
    /// # Errors
    /// As for [`TestCluster::start`].
    pub fn shared(namespace: &str) -> Result<TestCluster> {
        let mut test = match std::env::var("SKEP_SHARED_CLUSTER") {
            Ok(name) => TestCluster { cluster: Cluster::existing(&name, artifacts()?), state: None },
            Err(_) => Self::start(namespace)?,
        };
        test.cluster.use_new_namespace(namespace)?;
        Ok(test)
    }

    fn delete_namespace(&self) -> Result<String> {
        let namespace = self.cluster.kubectl(&["config", "view", "--minify", "-o", "jsonpath={..namespace}"])?;
        self.cluster.kubectl(&["delete", "namespace", &namespace, "--wait=false"])
    }

    /// Like [`TestCluster::start`], with more options of `skep up`.
    ///
    /// # Errors
    /// As for [`TestCluster::start`].
    pub fn start_with(name: &str, options: &[&str]) -> Result<TestCluster> {
        Self::start_as(name, skep()?, options)
    }

    /// Starts a cluster with the binary of an earlier release, given by `SKEP_FORMER`. Without it,
    /// uses the current binary.
    ///
    /// # Errors
    /// As for [`TestCluster::start`].
    pub fn start_former(name: &str) -> Result<TestCluster> {
        Self::start_as(name, path("SKEP_FORMER").or_else(|_| skep())?, &[])
    }

    /// Like [`TestCluster::start_with`], with another binary instead of `skep`.
    ///
    /// # Errors
    /// As for [`TestCluster::start`].
    pub fn start_as(name: &str, skep: PathBuf, options: &[&str]) -> Result<TestCluster> {
        let artifacts = artifacts()?;
        let state = State { name: name.to_owned(), skep: artifacts.skep.clone() };
        let cluster = Cluster::start_with(name, &Artifacts { skep, ..artifacts }, ([127, 0, 0, 1], 0).into(), options)?;
        Ok(TestCluster { cluster, state: Some(state) })
    }

    /// Starts the current binary with the state of a killed one. Returns when the node is Ready.
    ///
    /// # Errors
    /// As for [`TestCluster::start`].
    pub fn upgrade(&mut self) -> Result<()> {
        self.cluster.restart_as(skep()?)
    }

    /// Applies a manifest.
    ///
    /// # Errors
    /// kubectl fails. The error has its stderr.
    pub fn apply(&self, manifest: &str) -> Result<String> {
        self.with_file("apply", manifest, &[])
    }

    /// Runs `kubectl VERB -f FILE …` with the manifest in a file.
    ///
    /// # Errors
    /// kubectl fails. The error has its stderr.
    pub fn with_file(&self, verb: &str, manifest: &str, more: &[&str]) -> Result<String> {
        with_file(|args| self.cluster.kubectl(args), verb, manifest, more)
    }

    /// Waits until a condition is true.
    ///
    /// # Errors
    /// The condition is not true within [`WITHIN`].
    pub fn wait_until(&self, what: &str, holds: impl FnMut() -> bool) -> Result<()> {
        poll(what, holds)
    }

    /// Waits until `holds` accepts the output of `kubectl get …`.
    ///
    /// # Errors
    /// No output is accepted within [`WITHIN`]. The error has the last output.
    pub fn wait_for(&self, get: &[&str], holds: impl Fn(&str) -> bool) -> Result<String> {
        wait_for(|args| self.cluster.kubectl(args), get, holds)
    }
}

/// A cluster with several nodes for one test, which is removed when the test ends.
pub struct TestFleet {
    /// The cluster.
    pub fleet: Fleet,
}

/// As for a [`TestCluster`], for each node that runs and is ready.
impl Drop for TestFleet {
    fn drop(&mut self) {
        assert_no_leaks(|| self.fleet.leaks().unwrap_or_default());
    }
}

impl TestFleet {
    /// Starts a cluster named after the test.
    ///
    /// # Errors
    /// As for [`TestCluster::start`].
    pub fn start(name: &str, options: fleet::Options) -> Result<TestFleet> {
        let fleet = Fleet::start(name, &artifacts()?, options)?;
        Ok(TestFleet { fleet })
    }

    /// Starts a cluster with the binary of an earlier release, given by `SKEP_FORMER`. Processes
    /// that start later run the current one.
    ///
    /// # Errors
    /// As for [`TestCluster::start`].
    pub fn start_former(name: &str, options: fleet::Options) -> Result<TestFleet> {
        let former = path("SKEP_FORMER")?;
        let mut fleet = Fleet::start(name, &Artifacts { skep: former, ..artifacts()? }, options)?;
        fleet.use_binary(skep()?);
        Ok(TestFleet { fleet })
    }

    /// Applies a manifest.
    ///
    /// # Errors
    /// kubectl fails. The error has its stderr.
    pub fn apply(&self, manifest: &str) -> Result<()> {
        with_file(|args| self.fleet.kubectl(args), "apply", manifest, &[]).map(drop)
    }

    /// Waits until `holds` accepts the output of `kubectl get …`, and returns the output.
    ///
    /// # Errors
    /// No output is accepted within [`WITHIN`]. The error has the last output.
    pub fn wait_for(&self, get: &[&str], holds: impl Fn(&str) -> bool) -> Result<String> {
        wait_for(|args| self.fleet.kubectl(args), get, holds)
    }
}

fn with_file(kubectl: impl Fn(&[&str]) -> Result<String>, verb: &str, manifest: &str, more: &[&str]) -> Result<String> {
    let mut file = tempfile::NamedTempFile::new()?;
    file.write_all(manifest.as_bytes())?;
    kubectl(&[&[verb, "-f", &file.path().to_string_lossy()], more].concat())
}

fn wait_for(kubectl: impl Fn(&[&str]) -> Result<String>, get: &[&str], holds: impl Fn(&str) -> bool) -> Result<String> {
    let mut last = String::new();
    let outcome = poll(&format!("kubectl get {}", get.join(" ")), || {
        last = kubectl(&[&["get"], get].concat()).unwrap_or_else(|error| format!("{error:#}"));
        holds(&last)
    });
    outcome.with_context(|| format!("last output: {last}")).map(|()| last)
}

/// The path of the binary under test.
///
/// # Errors
/// The environment variable is not set.
pub fn skep() -> Result<PathBuf> {
    path("SKEP_BIN")
}

/// The path of kubectl.
///
/// # Errors
/// The environment variable is not set.
pub fn kubectl() -> Result<PathBuf> {
    path("SKEP_KUBECTL")
}

fn path(name: &str) -> Result<PathBuf> {
    std::env::var_os(name).map(PathBuf::from).with_context(|| format!("{name} is not set: run ./x test"))
}

/// The binaries and images that `./x test` has built.
///
/// # Errors
/// An environment variable is not set.
pub fn artifacts() -> Result<Artifacts> {
    let mut images = Vec::new();
    for entry in std::fs::read_dir(path("SKEP_IMAGES")?).context("read the directory of images")? {
        images.push(entry?.path());
    }
    images.retain(|path| path.extension().is_some_and(|extension| extension == "tar"));
    images.sort();
    Ok(Artifacts { skep: skep()?, kubectl: kubectl()?, images })
}
