//! The CPU architectures that Skep is packaged for.

use std::path::Path;
use std::process::Command;

#[derive(Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
pub(crate) enum Arch {
    Amd64,
    Arm64,
}

impl Arch {
    /// This machine's.
    pub(crate) const NATIVE: Self = if cfg!(target_arch = "aarch64") {
        Self::Arm64
    } else {
        Self::Amd64
    };

    /// The name in Debian packages and images.
    pub(crate) fn name(self) -> &'static str {
        if self == Self::Amd64 {
            "amd64"
        } else {
            "arm64"
        }
    }

    /// The name in `uname -m`, RPM packages and QEMU.
    pub(crate) fn machine(self) -> &'static str {
        if self == Self::Amd64 {
            "x86_64"
        } else {
            "aarch64"
        }
    }

    /// Rust's target.
    pub(crate) fn target(self) -> String {
        format!("{}-unknown-linux-gnu", self.machine())
    }

    /// The name of a GCC or binutils command for this architecture.
    pub(crate) fn tool(self, name: &str) -> String {
        if self == Self::NATIVE {
            name.to_owned()
        } else {
            format!("{}-linux-gnu-{name}", self.machine())
        }
    }

    /// Returns a command for a static binary of this architecture, emulated if necessary.
    pub(crate) fn command(self, binary: &Path) -> Command {
        if self == Self::NATIVE {
            return Command::new(binary);
        }
        let mut qemu = Command::new(format!("qemu-{}-static", self.machine()));
        qemu.arg(binary);
        qemu
    }
}
