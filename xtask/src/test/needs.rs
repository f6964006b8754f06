//! The tests' host requirements. A test whose need is not met fails when it runs, so it is
//! filtered out, which nextest reports as skipped.

use std::path::Path;
use std::process::Command;

use crate::shell::{is_ci, read, say};

/// A requirement of some tests.
struct Need {
    what: &'static str,
    /// A nextest filterset.
    tests: &'static str,
    is_met: fn() -> bool,
    /// Whether CI must meet it. The tests then run there in any case.
    in_ci: bool,
}

const NEEDS: [Need; 11] = [
    Need {
        what: "root",
        tests: "package(skep-e2e) | package(skep-netns) | package(skep-lab) | test(generated_objects_disturb_nobody) \
                | binary_id(skep-kubelet::kubelet) | package(skep-raft) & test(/^disk_full::|disk_is_full/) \
                | package(skep-kubelet) & test(/^volume::(mount|subpath)::/) | test(mounts_are_not_entered) \
                | test(a_file_becomes_a_device_that_can_grow) | binary_id(skep-dns::restarts) \
                | package(skep-dns) & test(/::coredns::clients::/) | test(mount_one_bpffs) \
                | binary_id(skep-proxy::proxy)",
        is_met: || nix::unistd::geteuid().is_root(),
        in_ci: true,
    },
    Need {
        what: "root and a kernel with project quotas",
        tests: "test(a_volume_cannot_become_larger_than_its_quota)",
        is_met: has_quotas,
        in_ci: false,
    },
    Need {
        what: "a cluster of tests/upstream/observe.sh",
        tests: "test(faults_are_found_beside_kube_proxy)",
        is_met: || std::env::var_os("SKEP_UPSTREAM").is_some(),
        in_ci: false,
    },
    Need {
        what: "a kernel with WireGuard",
        tests: "package(skep-netns) & test(the_tunnel_works_inside_wireguard)",
        is_met: || can_add_interface("type wireguard"),
        in_ci: false,
    },
    Need {
        what: "a kernel without WireGuard",
        tests: "package(skep-netns) & test(a_kernel_without_wireguard)",
        is_met: || !can_add_interface("type wireguard"),
        in_ci: false,
    },
    Need {
        what: "a kernel with netkit",
        tests: "package(skep-netns) & test(known_flows_leave_from_the_netkit_device)",
        is_met: || can_add_interface("type netkit"),
        in_ci: false,
    },
    Need {
        what: "a kernel without netkit",
        tests: "package(skep-netns) & test(a_kernel_without_netkit)",
        is_met: || !can_add_interface("type netkit"),
        in_ci: false,
    },
    Need {
        what: "a kernel with BIG TCP for IPv4",
        tests: "package(skep-netns) & test(/^big_tcp::ipv4/)",
        is_met: has_big_tcp_for_ipv4,
        in_ci: false,
    },
    Need {
        what: "a kernel with BIG TCP for VXLAN",
        tests: "package(skep-netns) & test(/^big_tcp::.*tunnel/)",
        is_met: || {
            can_add_interface("type vxlan external && ip link set probe gso_max_size 180000")
        },
        in_ci: false,
    },
    Need {
        what: "a kernel with ESP",
        tests: "package(skep-netns) & test(a_packet_that_ipsec_has_decrypted)",
        is_met: has_esp,
        in_ci: false,
    },
    Need {
        what: "two CPUs",
        tests: "package(skep-netns) & test(/^rewrites::/)",
        is_met: || std::thread::available_parallelism().is_ok_and(|cpus| cpus.get() > 1),
        in_ci: false,
    },
];

/// Requirements that only long tests have. `./x test --all` installs the packages.
const LONG_NEEDS: [Need; 7] = [
    Need {
        what: "the package tinyproxy-bin",
        tests: "package(skep-e2e) & test(/^http_proxy::/)",
        is_met: || exist(&["/usr/bin/tinyproxy"]),
        in_ci: false,
    },
    Need {
        what: "the packages curl, nginx, libnginx-mod-http-js and libnginx-mod-stream",
        tests: "package(skep-e2e) & test(/^ingress::published::/)",
        is_met: || {
            let modules = [
                "/usr/lib/nginx/modules/ngx_http_js_module.so",
                "/usr/lib/nginx/modules/ngx_stream_module.so",
            ];
            exist(&["/usr/bin/curl", "/usr/sbin/nginx"]) && exist(&modules)
        },
        in_ci: false,
    },
    Need {
        what: "the packages chromium and chromium-driver",
        tests: "package(skep-e2e) & test(/^dashboard::/)",
        is_met: || exist(&["/usr/bin/chromium", "/usr/bin/chromedriver"]),
        in_ci: false,
    },
    Need {
        what: "the packages systemd, dbus-daemon and crun",
        tests: "package(skep-e2e) & test(/^systemd::/)",
        is_met: || {
            exist(&[
                "/lib/systemd/systemd",
                "/usr/bin/dbus-daemon",
                "/usr/bin/crun",
            ])
        },
        in_ci: false,
    },
    Need {
        what: "apt-get, for HAProxy and PyJWT",
        tests: "package(skep-e2e) & test(/^add_ons::(haproxy|oidc)::/)",
        is_met: || is_installed("apt-get"),
        in_ci: false,
    },
    Need {
        what: "micromamba and git, for Argo CD",
        tests: "package(skep-e2e) & test(/^add_ons::argo_cd::/)",
        is_met: || is_installed("micromamba") && is_installed("git"),
        in_ci: false,
    },
    Need {
        what: "an earlier release in SKEP_FORMER",
        tests: "test(servers_of_two_versions_work_together)",
        is_met: || std::env::var_os("SKEP_FORMER").is_some(),
        in_ci: false,
    },
];

/// Returns a filterset of the tests that can run here, and says what the others need.
pub(super) fn filterset(has_long: bool) -> String {
    let mut filterset = "all()".to_owned();
    let needs = NEEDS.iter().chain(LONG_NEEDS.iter().filter(|_| has_long));
    for need in needs.filter(|need| !(need.in_ci && is_ci() || (need.is_met)())) {
        say(&format!("skipping tests that need {}", need.what));
        filterset += &format!(" - ({})", need.tests);
    }
    filterset
}

fn is_installed(program: &str) -> bool {
    read(Command::new(program).arg("--version")).is_ok()
}

fn exist(files: &[&str]) -> bool {
    files.iter().all(|file| Path::new(file).exists())
}

/// Tries to create the interface `probe`, which is removed with its network namespace.
fn can_add_interface(arguments: &str) -> bool {
    let script = format!("ip link add probe {arguments}");
    read(Command::new("unshare").args(["--net", "sh", "-c", &script])).is_ok()
}

/// Tries to add a security association, which is removed with its network namespace.
fn has_esp() -> bool {
    let key = "00".repeat(20);
    let state = "src 192.0.2.1 dst 192.0.2.2 proto esp spi 1";
    let script = format!("ip xfrm state add {state} aead 'rfc4106(gcm(aes))' 0x{key} 128");
    read(Command::new("unshare").args(["--net", "sh", "-c", &script])).is_ok()
}

/// Linux has it since 6.3. Older kernels accept the setting, so it cannot be probed.
fn has_big_tcp_for_ipv4() -> bool {
    let release = std::fs::read_to_string("/proc/sys/kernel/osrelease").unwrap_or_default();
    !release.starts_with("6.1.") && !release.starts_with("6.2.")
}

/// Tries to mount a file system with project quotas. The mount ends with its namespace.
fn has_quotas() -> bool {
    let script = "mkfs.ext4 -q -O quota,project -E quotatype=prjquota image 8M && mount -o loop,prjquota image .";
    tempfile::tempdir().is_ok_and(|dir| {
        read(
            Command::new("unshare")
                .args(["--mount", "sh", "-c", script])
                .current_dir(&dir),
        )
        .is_ok()
    })
}
