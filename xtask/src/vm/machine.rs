//! One QEMU process, its disk and its interfaces.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use clap::ValueEnum;
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use skep_testkit::{Netns, wait_until};

use super::{NETNS, ensure_image, key, run_dir};
use crate::arch::Arch;
use crate::shell::{self, read, say};

const BOOT_TIMEOUT: Duration = Duration::from_mins(15);
/// The switch of each interface, from `eth0` on.
const INTERFACES: [&str; 3] = ["ssh", "lan", "lan"];

/// A machine, with the last byte of its addresses.
#[derive(Clone, Copy, ValueEnum)]
pub(super) enum Machine {
    A = 10,
    B = 11,
    C = 12,
}

#[derive(Clone, Copy, ValueEnum)]
pub(super) enum Kernel {
    /// Debian 12's, the oldest that is supported. A new disk has Debian 12 too.
    #[value(name = "debian-12")]
    Debian12,
    /// The oldest in Debian 12's backports.
    Oldest,
    /// Debian 13's.
    #[value(name = "debian-13")]
    Debian13,
    /// The newest in Debian 13's backports.
    Newest,
    /// Debian 13's for arm64, with pages of 16 KiB. The machine needs a new disk.
    Arm64,
}

impl Machine {
    /// Starts QEMU, unless it is running.
    pub(super) fn boot(self, kernel: Kernel) -> Result<()> {
        if self.pid().is_some() {
            return Ok(());
        }
        let name = name(&self);
        let host = self as u8;
        let netns = Netns::existing(NETNS);
        let arch = if matches!(kernel, Kernel::Arm64) {
            Arch::Arm64
        } else {
            Arch::Amd64
        };
        let image = ensure_image(
            arch,
            if matches!(kernel, Kernel::Debian12) {
                "bookworm"
            } else {
                "trixie"
            },
        )?;
        say(&format!(
            "booting {name}; its console is in {}",
            self.file("console").display()
        ));
        if !self.file("disk").exists() {
            shell::run(
                Command::new("cp")
                    .arg("--reflink=auto")
                    .arg(image.join("disk"))
                    .arg(self.file("disk")),
            )?;
        }
        let (board, cpu, console) = match arch {
            Arch::Amd64 => ("q35", "Westmere", "ttyS0"),
            Arch::Arm64 => ("virt", "neoverse-n1", "ttyAMA0"),
        };
        let mut qemu = netns.command(&format!("qemu-system-{}", arch.machine()))?;
        let (accelerator, cpu, cpus, options) = if arch == Arch::NATIVE && has_kvm() {
            ("kvm", "host", "2", "")
        } else {
            // With random addresses, QEMU translates a program again each time it starts.
            ("tcg", cpu, "1", "mitigations=off norandmaps")
        };
        qemu.args(["-accel", accelerator, "-cpu", cpu, "-smp", cpus]);
        qemu.args([
            "-machine",
            board,
            "-m",
            "1536",
            "-nodefaults",
            "-display",
            "none",
        ]);
        qemu.args(["-daemonize", "-device", "virtio-rng-pci"]);
        qemu.arg("-pidfile")
            .arg(self.file("pid"))
            .arg("-serial")
            .arg(format!("file:{}", self.file("console").display()));
        let kernel = image.join(self::name(&kernel));
        qemu.arg("-kernel")
            .arg(kernel.with_extension("vmlinuz"))
            .arg("-initrd")
            .arg(kernel.with_extension("initrd"));
        qemu.arg("-append").arg(format!(
            "root=LABEL=root rootflags=prjquota rw console={console} quiet net.ifnames=0 \
             {options} systemd.hostname={name}"
        ));
        qemu.arg("-drive").arg(format!(
            "if=virtio,format=raw,file={}",
            self.file("disk").display()
        ));
        qemu.arg("-drive").arg(format!(
            "if=virtio,format=raw,readonly=on,file={}",
            run_dir().join("files").display()
        ));
        for (index, switch) in INTERFACES.iter().enumerate() {
            let tap = format!("{name}{index}");
            if netns.ip(&["link", "show", "dev", &tap]).is_err() {
                netns.ip(&["tuntap", "add", "dev", &tap, "mode", "tap"])?;
                netns.ip(&["link", "set", "dev", &tap, "master", switch, "up"])?;
            }
            qemu.arg("-netdev")
                .arg(format!("tap,id={tap},ifname={tap},script=no,downscript=no"));
            qemu.arg("-device").arg(format!(
                "virtio-net-pci,netdev={tap},mac=02:00:00:00:0{index}:{host},romfile="
            ));
        }
        read(&mut qemu).map(drop)
    }

    pub(super) fn wait_for_ssh(self) -> Result<()> {
        wait_until(&format!("SSH on {}", name(&self)), BOOT_TIMEOUT, || {
            let console = fs::read_to_string(self.file("console")).unwrap_or_default();
            ensure!(
                !console.contains("(initramfs)") && !console.contains("Kernel panic"),
                "boot failed:\n{console}"
            );
            let answers = read(self.ssh()?.arg("true")).is_ok();
            if !answers {
                std::thread::sleep(Duration::from_secs(1));
            }
            Ok(answers)
        })
    }

    /// Returns an `ssh` that takes a command. Calls share one connection, because an emulated
    /// handshake takes seconds.
    pub(super) fn ssh(self) -> Result<Command> {
        ensure!(
            self.pid().is_some(),
            "the machine is not running: ./x vm up {}",
            name(&self)
        );
        let mut ssh = Netns::existing(NETNS).command("ssh")?;
        ssh.args(["-F", "none", "-i"])
            .arg(key())
            .arg("-S")
            .arg(self.file("ssh"));
        let options = "BatchMode=yes StrictHostKeyChecking=no UserKnownHostsFile=/dev/null LogLevel=ERROR \
                       ConnectTimeout=30 ControlMaster=auto ControlPersist=300 ServerAliveInterval=60";
        ssh.args(options.split(' ').map(|option| format!("-o{option}")))
            .arg(format!("root@203.0.113.{}", self as u8));
        Ok(ssh)
    }

    pub(super) fn power_off(self, keep_disk: bool) -> Result<()> {
        if let Some(pid) = self.pid() {
            // There may be no shared connection.
            let _ = read(self.ssh()?.args(["-O", "exit"]));
            kill(pid, Signal::SIGKILL).context("kill QEMU")?;
            wait_until("QEMU to exit", BOOT_TIMEOUT, || Ok(self.pid().is_none()))?;
        }
        if !keep_disk && self.file("disk").exists() {
            fs::remove_file(self.file("disk"))?;
        }
        Ok(())
    }

    /// `None` unless the process in the PID file is still this machine.
    fn pid(self) -> Option<Pid> {
        let pid = fs::read_to_string(self.file("pid"))
            .ok()?
            .trim()
            .parse()
            .ok()?;
        let command = fs::read_to_string(format!("/proc/{pid}/cmdline")).ok()?;
        command
            .contains(self.file("pid").to_str()?)
            .then_some(Pid::from_raw(pid))
    }

    fn file(self, extension: &str) -> PathBuf {
        run_dir().join(name(&self)).with_extension(extension)
    }
}

/// Some hosts have a KVM without hardware support, which boots only paravirtualized kernels.
fn has_kvm() -> bool {
    let cpus = fs::read_to_string("/proc/cpuinfo").unwrap_or_default();
    let has_hardware = Arch::NATIVE == Arch::Arm64
        || cpus
            .split_whitespace()
            .any(|flag| matches!(flag, "vmx" | "svm"));
    Path::new("/dev/kvm").exists() && has_hardware
}

fn name(value: &impl ValueEnum) -> String {
    value
        .to_possible_value()
        .map(|value| value.get_name().to_owned())
        .unwrap_or_default()
}
