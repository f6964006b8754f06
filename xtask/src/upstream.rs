//! `./x cluster up --upstream`: a cluster of upstream's binaries, in which Skep's chart is tried.

use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::Result;
use skep_testkit::cluster::state_dir;
use skep_testkit::fleet;

use crate::build::{self, Profile};
use crate::compare::{COREDNS, KUBERNETES};
use crate::image::{self, Entry, Image, Layer};
use crate::steps::step;
use crate::{debian, kubectl, package, paths, shell, tools};

#[derive(clap::Args)]
#[group(id = "upstream-options")]
pub(crate) struct Options {
    /// With --upstream, the pod network. `vxlan` is like Flannel's.
    #[arg(long, requires = "upstream", default_value = "vxlan", value_parser = ["vxlan", "none"])]
    pub(crate) cni: String,
    /// With --upstream, kube-proxy's mode.
    #[arg(long, requires = "upstream", default_value = "nftables", value_parser = ["nftables", "iptables", "iptables-legacy", "none"])]
    pub(crate) kube_proxy: String,
}

/// Whether the cluster of this name is one of upstream's binaries.
pub(crate) fn exists(name: &str) -> bool {
    state_dir(name).join("upstream").exists()
}

/// Starts the cluster. Its nodes have Skep's image and the demo's.
pub(crate) fn start(name: &str, nodes: u8, options: &Options, profile: Profile) -> Result<()> {
    build::binaries(profile, &build::RELEASED)?;
    start_built(name, nodes, options, &build::skep(profile))
}

fn start_built(name: &str, nodes: u8, options: &Options, skep: &Path) -> Result<()> {
    let packages = packages()?;
    let work = tempfile::tempdir_in(paths::cache())?;
    let mut images = image::archives_beside(skep)?;
    images.push(step("build the images of kube-proxy and CoreDNS", || {
        add_ons(&packages)
    })?);
    images.push(step("build Skep's image", || {
        package::native_image(skep, work.path())
    })?);
    let mut up = script(name, "up")?;
    up.arg(packages)
        .args([&nodes.to_string(), &options.cni, &options.kube_proxy])
        .args(images);
    step("start the cluster", || shell::run(&mut up))
}

/// Returns a command of `tests/upstream/cluster.sh`.
pub(crate) fn script(name: &str, verb: &str) -> Result<Command> {
    let mut command = command("cluster.sh", None)?;
    command.args([name, verb]);
    Ok(command)
}

/// Runs the scripts that test the chart, each in a new cluster. One that fails keeps its cluster.
pub(crate) fn test_chart() -> Result<()> {
    const NAME: &str = "chart";
    let runs = [
        ("service-proxy.sh", "vxlan", "nftables"),
        ("service-proxy.sh", "vxlan", "iptables"),
        ("service-proxy.sh", "vxlan", "iptables-legacy"),
        ("fallback.sh", "vxlan", "iptables"),
        ("hosts.sh", "vxlan", "iptables"),
        ("chained.sh", "vxlan", "iptables"),
        ("explain.sh", "vxlan", "iptables"),
        ("observe.sh", "vxlan", "iptables"),
        ("network.sh", "none", "none"),
        // The modes service-proxy and chained, and then the mode network.
        ("scale-to-zero.sh", "vxlan", "iptables"),
        ("scale-to-zero.sh", "none", "none"),
    ];
    for (file, cni, kube_proxy) in runs {
        start(
            NAME,
            2,
            &Options {
                cni: cni.to_owned(),
                kube_proxy: kube_proxy.to_owned(),
            },
            Profile::Dev,
        )?;
        shell::run(command(file, Some(tools::HELM.directory()?))?.arg(NAME))?;
        shell::run(&mut script(NAME, "down")?)?;
    }
    test_multicluster(NAME)?;
    test_ipvs()
}

/// Moves a Service between upstream's binaries and a cluster of Skep.
fn test_multicluster(old: &str) -> Result<()> {
    const NEW: &str = "new";
    let options = Options {
        cni: "vxlan".to_owned(),
        kube_proxy: "iptables".to_owned(),
    };
    start(old, 2, &options, Profile::Dev)?;
    let artifacts = crate::cluster::artifacts(Profile::Dev)?;
    let _new = fleet::Fleet::start(NEW, &artifacts, fleet::Options::default())?;
    fleet::connect(&artifacts, [NEW, old], true)?;

    let helm = Some(tools::HELM.directory()?);
    shell::run(command("multicluster.sh", helm)?.args([old, NEW]))?;
    shell::run(&mut script(old, "down")?)
}

/// Takes over from IPVS on booted kernels, because the host's may lack it.
fn test_ipvs() -> Result<()> {
    for [release, scheduler, backend] in [["trixie", "mh", "nft"], ["bookworm", "rr", "legacy"]] {
        let mut script = command("../vm/ipvs.sh", None)?;
        script.arg(paths::cache().join("kernels")).arg(release);
        shell::run(script.arg(packages()?).args([scheduler, backend]))?;
    }
    Ok(())
}

/// Calls `work` while a new cluster runs the chart in the mode `network`, with further images.
pub(crate) fn with_network(
    name: &str,
    nodes: u8,
    images: &[PathBuf],
    work: impl FnOnce() -> Result<()>,
) -> Result<()> {
    let options = Options {
        cni: "none".to_owned(),
        kube_proxy: "none".to_owned(),
    };
    let result = start(name, nodes, &options, Profile::Dev).and_then(|()| {
        step("load the test images", || {
            shell::run(script(name, "load-image")?.args(images))
        })?;
        step("install the chart", || {
            shell::run(command("install.sh", Some(tools::HELM.directory()?))?.arg(name))
        })?;
        work()
    });
    result.and(shell::run(&mut script(name, "down")?))
}

/// Measures kube-proxy and the chart in a new cluster. The flags are for `skep bench cluster`.
pub(crate) fn measure_chart(skep: &Path, out: &Path, flags: &[String]) -> Result<()> {
    const NAME: &str = "speed";
    // An interrupted run has left it behind.
    if exists(NAME) {
        shell::run(&mut script(NAME, "down")?)?;
    }
    let options = Options {
        cni: "vxlan".to_owned(),
        kube_proxy: "nftables".to_owned(),
    };
    let result = start_built(NAME, 2, &options, skep).and_then(|()| {
        shell::run(
            command("speed.sh", Some(tools::HELM.directory()?))?
                .arg(NAME)
                .arg(out)
                .arg(skep)
                .args(flags),
        )
    });
    result.and(shell::run(&mut script(NAME, "down")?))
}

/// A script with kubectl, skep and the directory `more` on its PATH.
fn command(file: &str, more: Option<PathBuf>) -> Result<Command> {
    let mut command = Command::new(paths::root().join("tests/upstream").join(file));
    let own = [kubectl::path()?, build::skep(Profile::Dev)].map(|binary| binary.with_file_name(""));
    let others = std::env::var_os("PATH").unwrap_or_default();
    command.env(
        "PATH",
        std::env::join_paths(
            own.into_iter()
                .chain(more)
                .chain(std::env::split_paths(&others)),
        )?,
    );
    Ok(command)
}

/// Installs upstream's binaries, and returns their prefix.
pub(crate) fn packages() -> Result<PathBuf> {
    let prefix = paths::cache().join(format!("tools/upstream-{KUBERNETES}"));
    if !prefix.join("bin/kubeadm").exists() {
        let all = format!(
            "kubernetes-server=={KUBERNETES} kubernetes-node=={KUBERNETES} coredns=={COREDNS} etcd==3.4.16 cni-plugins==1.3.0"
        );
        step("install upstream's binaries", || {
            tools::conda(&prefix, &all.split(' ').collect::<Vec<_>>())
        })?;
    }
    Ok(prefix)
}

/// Returns an archive of the images that kubeadm's add-ons name.
fn add_ons(packages: &Path) -> Result<PathBuf> {
    let archive = packages.join("add-ons.tar");
    if !archive.exists() {
        let mut entries = vec![
            Entry::copy(
                &packages.join("bin/kube-proxy"),
                "usr/local/bin/kube-proxy",
                0o755,
            )?,
            Entry::copy(&packages.join("bin/coredns"), "coredns", 0o755)?,
        ];
        // Debian's maintainer scripts would create these links.
        for tool in ["iptables", "ip6tables"] {
            let link = |verb| Entry::Link {
                path: format!("usr/sbin/{tool}{verb}"),
                target: "xtables-nft-multi".into(),
            };
            entries.extend(["", "-save", "-restore"].map(link));
        }
        let layers = [
            &debian::layer(&["nftables", "iptables"])?,
            &Layer::new(entries)?,
        ];
        let names = [
            format!("localhost/kube-proxy:v{KUBERNETES}"),
            format!("localhost/coredns:v{COREDNS}"),
        ];
        let proxy = Image {
            name: &names[0],
            env: &["PATH=/usr/sbin"],
            layers: &layers,
            ..Image::default()
        };
        image::write(
            &archive,
            &[
                proxy,
                Image {
                    name: &names[1],
                    entrypoint: &["/coredns"],
                    ..proxy
                },
            ],
        )?;
    }
    Ok(archive)
}
