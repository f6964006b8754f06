//! The environment of the end-to-end tests: a cluster from the binaries that `./x test` built.

#![forbid(unsafe_code)]

mod lines;
mod turn;

// Only the tests use it: see Cargo.toml.
use fantoccini as _;

use std::io::Write as _;
use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use skep_testkit::cluster::{Artifacts, Cluster, remove};
use skep_testkit::fleet::{self, Fleet};
use skep_testkit::shared::{PAIR, SINGLE};
use skep_testkit::wait_until;

pub use lines::Lines;

/// Timeout for anything that a test waits for.
pub const WITHIN: Duration = Duration::from_secs(60);

fn poll(what: &str, mut holds: impl FnMut() -> bool) -> Result<()> {
    wait_until(what, WITHIN, || Ok(holds()))
}

/// A test's cluster with one node.
pub struct TestCluster {
    /// The cluster.
    pub cluster: Cluster,
    tenancy: Tenancy,
}

/// How a test uses its cluster.
enum Tenancy {
    /// In one namespace, beside other tests.
    Namespace,
    /// Alone, between other tests.
    Turn,
    /// From its start to its removal.
    Own { _state: State },
}

/// Fails the test if the node leaks resources of deleted pods. A cluster that the test has stopped
/// is not checked. `./x test` checks that of [`TestCluster::shared`], after all tests.
impl Drop for TestCluster {
    fn drop(&mut self) {
        match self.tenancy {
            Tenancy::Namespace => {
                if let Err(error) = self.delete_namespace() {
                    eprintln!("failed to delete the test's namespace: {error:#}");
                }
            }
            Tenancy::Turn => turn::end(
                SINGLE,
                |args| self.cluster.kubectl(args),
                || self.cluster.leaks(),
            ),
            Tenancy::Own { .. } => assert_no_leaks(|| self.cluster.leaks().unwrap_or_default()),
        }
    }
}

/// Keeps tests that start a cluster of their own out of the default tier, whichever tier runs.
fn check_tier() -> Result<()> {
    let (Ok(long), Ok(test)) = (
        std::env::var("SKEP_LONG_TESTS"),
        std::env::var("NEXTEST_TEST_NAME"),
    ) else {
        return Ok(());
    };
    ensure!(
        long.split_whitespace().any(|name| name == test),
        "this test starts its own cluster: use a shared one, or add the test to xtask/src/test/long.rs"
    );
    Ok(())
}

fn assert_no_leaks(find: impl Fn() -> Vec<String>) {
    let mut leaks = Vec::new();
    let _timeout = poll("no leaks", || {
        leaks = find();
        leaks.is_empty() || std::thread::panicking()
    });
    assert!(
        leaks.is_empty() || std::thread::panicking(),
        "a node has leaked {leaks:?}"
    );
}

/// The cluster's state on disk. Must be dropped after the cluster.
struct State {
    name: String,
    skep: PathBuf,
}

impl Drop for State {
    fn drop(&mut self) {
        if let Err(error) = remove(&self.name, &self.skep) {
            eprintln!(
                "failed to remove the state of cluster {}: {error:#}",
                self.name
            );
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
            Ok(name) => TestCluster {
                cluster: Cluster::existing(&name, artifacts()?),
                tenancy: Tenancy::Namespace,
            },
            Err(_) => Self::start(namespace)?,
        };
        test.cluster.use_new_namespace(namespace)?;
        Ok(test)
    }

    /// Takes the cluster [`SINGLE`], which no other test uses meanwhile. Whatever the test creates
    /// with kubectl is deleted afterwards. It must undo other changes, and stop no daemon.
    ///
    /// # Errors
    /// As for [`TestCluster::start`], or the test is not in the cluster's nextest group.
    pub fn in_turn() -> Result<TestCluster> {
        let artifacts = artifacts()?;
        turn::take(SINGLE, || {
            Cluster::start(SINGLE, &artifacts, ([127, 0, 0, 1], 0).into())?.keep_running()
        })?;
        Ok(TestCluster {
            cluster: Cluster::existing(SINGLE, artifacts),
            tenancy: Tenancy::Turn,
        })
    }

    fn delete_namespace(&self) -> Result<String> {
        let namespace = self.cluster.kubectl(&[
            "config",
            "view",
            "--minify",
            "-o",
            "jsonpath={..namespace}",
        ])?;
        self.cluster
            .kubectl(&["delete", "namespace", &namespace, "--wait=false"])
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
        check_tier()?;
        let artifacts = artifacts()?;
        let state = State {
            name: name.to_owned(),
            skep: artifacts.skep.clone(),
        };
        let cluster = Cluster::start_with(
            name,
            &Artifacts { skep, ..artifacts },
            ([127, 0, 0, 1], 0).into(),
            options,
        )?;
        Ok(TestCluster {
            cluster,
            tenancy: Tenancy::Own { _state: state },
        })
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

/// A test's cluster with several nodes.
pub struct TestFleet {
    /// The cluster.
    pub fleet: Fleet,
    in_turn: bool,
}

/// As for a [`TestCluster`], for each node that runs and is ready.
impl Drop for TestFleet {
    fn drop(&mut self) {
        match self.in_turn {
            true => turn::end(PAIR, |args| self.fleet.kubectl(args), || self.fleet.leaks()),
            false => assert_no_leaks(|| self.fleet.leaks().unwrap_or_default()),
        }
    }
}

impl TestFleet {
    /// Like [`TestCluster::in_turn`], for the cluster [`PAIR`].
    ///
    /// # Errors
    /// As for [`TestCluster::in_turn`].
    pub fn in_turn() -> Result<TestFleet> {
        let artifacts = artifacts()?;
        turn::take(PAIR, || {
            Fleet::start(PAIR, &artifacts, fleet::Options::default()).map(Fleet::keep_running)
        })?;
        Ok(TestFleet {
            fleet: Fleet::open(PAIR, &artifacts)?,
            in_turn: true,
        })
    }

    /// Starts a cluster named after the test.
    ///
    /// # Errors
    /// As for [`TestCluster::start`].
    pub fn start(name: &str, options: fleet::Options) -> Result<TestFleet> {
        check_tier()?;
        let fleet = Fleet::start(name, &artifacts()?, options)?;
        Ok(TestFleet {
            fleet,
            in_turn: false,
        })
    }

    /// Starts a cluster with the binary of an earlier release, given by `SKEP_FORMER`. Processes
    /// that start later run the current one.
    ///
    /// # Errors
    /// As for [`TestCluster::start`].
    pub fn start_former(name: &str, options: fleet::Options) -> Result<TestFleet> {
        let former = path("SKEP_FORMER")?;
        let mut fleet = Fleet::start(
            name,
            &Artifacts {
                skep: former,
                ..artifacts()?
            },
            options,
        )?;
        fleet.use_binary(skep()?);
        Ok(TestFleet {
            fleet,
            in_turn: false,
        })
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

fn with_file(
    kubectl: impl Fn(&[&str]) -> Result<String>,
    verb: &str,
    manifest: &str,
    more: &[&str],
) -> Result<String> {
    let mut file = tempfile::NamedTempFile::new()?;
    file.write_all(manifest.as_bytes())?;
    kubectl(&[&[verb, "-f", &file.path().to_string_lossy()], more].concat())
}

fn wait_for(
    kubectl: impl Fn(&[&str]) -> Result<String>,
    get: &[&str],
    holds: impl Fn(&str) -> bool,
) -> Result<String> {
    let mut last = String::new();
    let outcome = poll(&format!("kubectl get {}", get.join(" ")), || {
        last = kubectl(&[&["get"], get].concat()).unwrap_or_else(|error| format!("{error:#}"));
        holds(&last)
    });
    outcome
        .with_context(|| format!("last output: {last}"))
        .map(|()| last)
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
    std::env::var_os(name)
        .map(PathBuf::from)
        .with_context(|| format!("{name} is not set: run ./x test"))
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
    Ok(Artifacts {
        skep: skep()?,
        kubectl: kubectl()?,
        images,
    })
}
