//! containerd's configuration file in version 2 of its format, which containerd 1.6 to 2.x read.

use std::fmt::Write as _;
use std::path::Path;

use super::Options;
use crate::process::has_sys_resource;
use crate::slice::CgroupDriver;

/// The host's properties that affect the configuration.
#[derive(Debug, Clone, Copy)]
pub(super) struct Host {
    /// `CAP_SYS_RESOURCE`. Without it a process cannot lower its `oom_score_adj`, and runc fails to
    /// start a pod that asks for that.
    pub(super) sys_resource: bool,
    pub(super) apparmor: bool,
}

impl Host {
    pub(super) fn observe() -> Self {
        let apparmor =
            std::fs::read_to_string("/sys/module/apparmor/parameters/enabled").unwrap_or_default();
        Host {
            sys_resource: has_sys_resource(),
            apparmor: apparmor.trim() == "Y" && Path::new("/sbin/apparmor_parser").exists(),
        }
    }
}

pub(super) fn render(options: &Options, host: Host) -> String {
    let base = options.state_dir.join("containerd");
    let cri = "plugins.\"io.containerd.grpc.v1.cri\"";
    let mut out = String::from("# The node overwrites this file at each start.\nversion = 2\n");
    put(&mut out, "root", &path(&base.join("root")));
    put(&mut out, "state", &path(&options.mounts_dir));
    // These plugins do not work in our directory or are not needed, and would only write errors to
    // the log.
    let unused = ["aufs", "btrfs", "devmapper", "zfs"]
        .map(|name| text(&format!("io.containerd.snapshotter.v1.{name}")));
    put(
        &mut out,
        "disabled_plugins",
        &format!("[{}]", unused.join(", ")),
    );
    section(&mut out, "grpc");
    put(&mut out, "address", &path(&options.socket()));
    section(&mut out, "plugins.\"io.containerd.internal.v1.opt\"");
    put(&mut out, "path", &path(&base.join("opt")));
    section(&mut out, cri);
    put(&mut out, "sandbox_image", &text(&options.sandbox_image));
    put(
        &mut out,
        "netns_mounts_under_state_dir",
        flag(!options.has_host_netns_dir),
    );
    put(&mut out, "disable_apparmor", flag(!host.apparmor));
    put(&mut out, "restrict_oom_score_adj", flag(!host.sys_resource));
    put(&mut out, "tolerate_missing_hugetlb_controller", "true");
    put(&mut out, "enable_unprivileged_ports", "true");
    put(&mut out, "enable_unprivileged_icmp", "true");
    section(&mut out, &format!("{cri}.cni"));
    put(&mut out, "bin_dir", &path(&options.cni_bin_dir));
    put(&mut out, "conf_dir", &path(&options.cni_conf_dir));
    section(&mut out, &format!("{cri}.registry"));
    put(&mut out, "config_path", &path(&base.join("certs.d")));
    section(&mut out, &format!("{cri}.containerd"));
    put(&mut out, "snapshotter", &text(&options.snapshotter));
    put(&mut out, "default_runtime_name", "\"runc\"");
    let mut handlers = options.handlers.clone();
    handlers.entry("runc".to_owned()).or_default();
    for (name, binary) in handlers {
        let handler = format!("{cri}.containerd.runtimes.{name}");
        section(&mut out, &handler);
        put(&mut out, "runtime_type", "\"io.containerd.runc.v2\"");
        section(&mut out, &format!("{handler}.options"));
        put(
            &mut out,
            "SystemdCgroup",
            flag(CgroupDriver::of(&options.cgroup) == CgroupDriver::Systemd),
        );
        if name == "runc" {
            put(&mut out, "Root", &path(&base.join("runc")));
        } else {
            put(&mut out, "Root", &path(&base.join("handlers").join(name)));
        }
        if !binary.as_os_str().is_empty() {
            put(&mut out, "BinaryName", &path(&binary));
        }
    }
    out
}

fn section(out: &mut String, name: &str) {
    let _ = writeln!(out, "\n[{name}]");
}

fn put(out: &mut String, key: &str, value: &str) {
    let _ = writeln!(out, "{key} = {value}");
}

fn flag(value: bool) -> &'static str {
    if value { "true" } else { "false" }
}

fn path(path: &Path) -> String {
    text(&path.to_string_lossy())
}

/// Every JSON string is a valid TOML basic string.
pub(super) fn text(value: &str) -> String {
    serde_json::Value::from(value).to_string()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn settings_follow_the_host() {
        let options = Options::new(Path::new("/var/lib/a \"b\""), "/skep-a", "pause:1");
        let all = render(
            &options,
            Host {
                sys_resource: true,
                apparmor: true,
            },
        );
        assert!(all.contains("restrict_oom_score_adj = false\n"));
        assert!(all.contains("disable_apparmor = false\n"));
        assert!(all.contains("address = \"/var/lib/a \\\"b\\\"/run/containerd.sock\"\n"));
        let little = render(
            &options,
            Host {
                sys_resource: false,
                apparmor: false,
            },
        );
        assert!(little.contains("restrict_oom_score_adj = true\n"));
        assert!(little.contains("disable_apparmor = true\n"));
    }
}
