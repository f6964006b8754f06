//! Stats from `/proc`: the open files of processes, and the interfaces of network namespaces.

use std::os::unix::fs::MetadataExt as _;

use nix::fcntl::{OFlag, readlinkat};
use nix::sys::stat::Mode;

use super::files::{Dir, Files};

/// The processes of a container whose file descriptors a scrape counts.
#[doc(alias = "limit")]
const STATS_PROCESSES_MAX: usize = 4096;

/// The file descriptors of a container that a scrape examines. For further ones, the share of
/// sockets is estimated.
#[doc(alias = "limit")]
const STATS_DESCRIPTORS_MAX: u64 = 8192;

/// The interfaces of a pod that have stats. Further ones are left out.
#[doc(alias = "limit")]
pub(super) const STATS_INTERFACES_MAX: usize = 64;

/// Interfaces that cAdvisor leaves out, and the host's ends of Skep's veth pairs.
const IGNORED_PREFIXES: [&str; 5] = ["lo", "veth", "docker", "nerdctl", "skp"];

#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub(super) struct Descriptors {
    pub(super) all: u64,
    pub(super) sockets: u64,
}

#[derive(Clone, Debug, PartialEq)]
pub(super) struct Interface {
    pub(super) name: String,
    pub(super) received: Traffic,
    pub(super) transmitted: Traffic,
}

#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) struct Traffic {
    pub(super) bytes: u64,
    pub(super) packets: u64,
    pub(super) errors: u64,
    pub(super) drops: u64,
}

pub(super) fn descriptors(pids: &[u32]) -> Descriptors {
    let mut examined = Descriptors::default();
    let mut all = 0;
    for pid in pids.iter().take(STATS_PROCESSES_MAX) {
        let path = format!("/proc/{pid}/fd");
        let before = examined.all;
        examine(&path, &mut examined);
        let mut count = examined.all - before;
        if examined.all == STATS_DESCRIPTORS_MAX {
            // Since Linux 6.2, the directory's size is its number of entries.
            count = count.max(std::fs::metadata(&path).map_or(0, |dir| dir.size()));
        }
        all += count;
    }
    Descriptors {
        all,
        sockets: examined.sockets * all / examined.all.max(1),
    }
}

/// Adds the descriptors in a process's directory, up to the limit.
fn examine(path: &str, examined: &mut Descriptors) {
    let left = STATS_DESCRIPTORS_MAX - examined.all;
    if left == 0 {
        return;
    }
    let flags = OFlag::O_RDONLY | OFlag::O_DIRECTORY | OFlag::O_CLOEXEC;
    let Ok(mut dir) = nix::dir::Dir::open(path, flags, Mode::empty()) else {
        return;
    };
    let entries = dir.iter().map_while(Result::ok);
    let names = entries.map(|entry| entry.file_name().to_owned());
    let names = names.filter(|name| !name.to_bytes().starts_with(b"."));
    let names: Vec<_> = names.take(left as usize).collect();

    for name in names {
        // Following the link would block on a file server that hangs.
        let target = readlinkat(&dir, name.as_c_str()).unwrap_or_default();
        examined.all += 1;
        examined.sockets += u64::from(target.as_encoded_bytes().starts_with(b"socket:"));
    }
}

/// A process's soft limit of open files, or -1 if it has none.
pub(super) fn open_files_max(files: &mut Files, process: &Dir) -> Option<i64> {
    const NAME: &str = "Max open files";
    let text = files.text(process, c"limits")?;
    let start = memchr::memmem::find(text.as_bytes(), NAME.as_bytes())? + NAME.len();
    let soft = text[start..].split_ascii_whitespace().next()?;
    Some(soft.parse().unwrap_or(-1))
}

/// The sum of the processes' anonymous memory, in bytes.
pub(super) fn anonymous_bytes(files: &mut Files, pids: &[u32], page_bytes: u64) -> u64 {
    let pages = pids.iter().take(STATS_PROCESSES_MAX).filter_map(|pid| {
        let text = files.text(&Dir::open(format!("/proc/{pid}"))?, c"statm")?;
        let mut numbers = text.split(' ').map(str::parse::<u64>);
        let resident = numbers.nth(1)?.ok()?;
        let shared = numbers.next()?.ok()?;
        Some(resident.saturating_sub(shared))
    });
    pages.sum::<u64>() * page_bytes
}

/// The number of threads on the machine, and the most that it can have.
pub(super) fn tasks() -> Option<(u64, u64)> {
    let number = |path: &str, index: usize| {
        let text = std::fs::read_to_string(path).ok()?;
        text.split(['/', ' ', '\n']).nth(index)?.parse::<u64>().ok()
    };
    let pids_max = number("/proc/sys/kernel/pid_max", 0)?;
    let threads_max = number("/proc/sys/kernel/threads-max", 0)?;
    Some((number("/proc/loadavg", 4)?, pids_max.min(threads_max)))
}

/// The interfaces in a process's network namespace.
pub(super) fn interfaces(files: &mut Files, process: &Dir, most: usize) -> Vec<Interface> {
    let lines = files.lines(process, c"net/dev").unwrap_or_default();
    let interfaces = lines.into_iter().filter_map(decode_interface);
    interfaces.take(most).collect()
}

/// See proc_pid_net(5).
fn decode_interface(line: &str) -> Option<Interface> {
    let colon = memchr::memchr(b':', line.as_bytes())?;
    let name = line[..colon].trim_ascii_start();
    if IGNORED_PREFIXES.iter().any(|it| name.starts_with(it)) {
        return None;
    }
    let mut numbers = line[colon + 1..].split_ascii_whitespace();
    let mut traffic = |skipped: usize| {
        Some(Traffic {
            bytes: numbers.nth(skipped)?.parse().ok()?,
            packets: numbers.next()?.parse().ok()?,
            errors: numbers.next()?.parse().ok()?,
            drops: numbers.next()?.parse().ok()?,
        })
    };
    Some(Interface {
        name: name.to_owned(),
        received: traffic(0)?,
        transmitted: traffic(4)?,
    })
}

#[cfg(test)]
mod tests {
    use std::os::fd::OwnedFd;
    use std::os::unix::net::UnixStream;
    use std::process::{Command, Stdio};

    use super::*;

    #[test]
    fn interfaces_have_both_directions() {
        let numbers = "100 1 2 3 4 5 6 7 200 9 10 11 12 13 14 15";
        let traffic = |bytes, packets| Traffic {
            bytes,
            packets,
            errors: packets + 1,
            drops: packets + 2,
        };
        let expected = Interface {
            name: "eth0".to_owned(),
            received: traffic(100, 1),
            transmitted: traffic(200, 9),
        };
        assert_eq!(
            ["  eth0", "    lo", "skp1"].map(|name| decode_interface(&format!("{name}:{numbers}"))),
            [Some(expected), None, None]
        );
        assert_eq!(decode_interface("Inter-| Receive | Transmit"), None);
    }

    #[test]
    fn sockets_are_counted_among_descriptors() {
        use std::io::{Read as _, Write as _};

        let (mut ours, theirs) = UnixStream::pair().unwrap();
        let mut child = Command::new("cat")
            .stdin(OwnedFd::from(theirs.try_clone().unwrap()))
            .stdout(OwnedFd::from(theirs))
            .stderr(Stdio::null())
            .spawn()
            .unwrap();
        // After the echo, the loader has closed its files.
        ours.write_all(b"x").unwrap();
        ours.read_exact(&mut [0]).unwrap();
        let counted = descriptors(&[child.id()]);
        drop(ours);
        child.wait().unwrap();
        assert_eq!((counted.all >= 3, counted.sockets), (true, 2));
    }
}
