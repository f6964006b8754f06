//! Tun interfaces, which have no link-layer header.

use std::fs::File;
use std::io::{Read as _, Write as _};
use std::os::fd::AsRawFd as _;

use skep_testkit::Netns;

/// Creates a tun interface in each namespace, and copies packets between them until either is
/// deleted.
///
/// # Panics
/// An interface cannot be created.
pub fn connect_tun(ends: [(&Netns, &str); 2]) {
    let [a, b] = ends.map(|(netns, name)| netns.enter(|| open(name)).expect("enter the namespace"));
    for (from, to) in [(&a, &b), (&b, &a)] {
        let [mut from, mut to] =
            [from, to].map(|file| file.try_clone().expect("duplicate the descriptor"));
        std::thread::spawn(move || {
            let mut packet = vec![0; 1 << 16];
            while let Ok(len) = from.read(&mut packet) {
                // The other interface may be down.
                let _ = to.write(&packet[..len]);
            }
        });
    }
}

fn open(name: &str) -> File {
    let file = File::options()
        .read(true)
        .write(true)
        .open("/dev/net/tun")
        .expect("open /dev/net/tun");
    // `struct ifreq`: the name, then the flags.
    let mut request = [0; size_of::<libc::ifreq>()];
    request[..name.len()].copy_from_slice(name.as_bytes());
    request[libc::IFNAMSIZ..][..2]
        .copy_from_slice(&((libc::IFF_TUN | libc::IFF_NO_PI) as u16).to_ne_bytes());
    // SAFETY: the request has the size that the call reads and writes.
    let ret = unsafe { libc::ioctl(file.as_raw_fd(), libc::TUNSETIFF, request.as_mut_ptr()) };
    assert_eq!(ret, 0, "create {name}: {}", std::io::Error::last_os_error());
    file
}
