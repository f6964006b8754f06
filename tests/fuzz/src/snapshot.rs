//! Snapshots: etcd's database files, and the files that members of the store send each other.

#[allow(dead_code)]
#[rustfmt::skip]
#[path = "../../../control/etcd/src/snapshot/bolt.rs"]
mod bolt;
#[allow(dead_code)]
#[rustfmt::skip]
#[path = "../../../control/etcd/src/snapshot/checksum.rs"]
mod checksum;
#[allow(dead_code)]
#[rustfmt::skip]
#[path = "../../../control/raft/src/snapshot/file.rs"]
mod file;

use std::fs::File;
use std::io::{self, Write as _};
use std::os::fd::FromRawFd as _;

/// The places of the first meta page's fields, and of their checksum.
const META: std::ops::Range<usize> = 16..72;
const CHECKSUM: std::ops::Range<usize> = 72..80;

/// The included reader expects this in its parent module.
fn invalid(reason: &str) -> io::Error {
    io::Error::other(reason)
}

pub fn read(input: &[u8]) {
    if let Ok(mut frames) = file::Reader::new(input) {
        while let Ok(Some(_)) = frames.next() {}
        return;
    }
    // No mutation would guess the checksum.
    let mut bytes = input.to_vec();
    if bytes.len() >= CHECKSUM.end {
        let sum = checksum::fnv1a(&bytes[META]);
        bytes[CHECKSUM].copy_from_slice(&sum.to_le_bytes());
    }
    let Ok(database) = bolt::Reader::new(in_memory(&bytes)) else {
        return;
    };
    for (_, bucket) in database.buckets().unwrap_or_default() {
        let mut visited = 0;
        let _ = database.visit(&bucket, &mut |key, value| {
            visited += key.len() + value.len();
            Ok(())
        });
        assert!(visited <= 2 * input.len());
    }
}

fn in_memory(bytes: &[u8]) -> File {
    // SAFETY: the name is a C string.
    let descriptor = unsafe { libc::memfd_create(c"snapshot".as_ptr(), 0) };
    assert!(descriptor >= 0);
    // SAFETY: the descriptor is open, and nothing else owns it.
    let mut file = unsafe { File::from_raw_fd(descriptor) };
    file.write_all(bytes).unwrap();
    file
}

pub fn seeds() -> Vec<Vec<u8>> {
    let words = |words: &[u32]| {
        words
            .iter()
            .flat_map(|word| word.to_le_bytes())
            .collect::<Vec<u8>>()
    };
    // A page has its number, its kind with its number of elements, and its overflow.
    let page = |number: u32, kind: u32, rest: &[u32]| {
        let mut page = words(&[&[number, 0, kind | 1 << 16, 0], rest].concat());
        page.resize(128, 0);
        page
    };
    let meta = page(0, 4, &[0xed0c_daed, 2, 128, 0, 1]);
    let buckets = page(1, 2, &[1, 16, 4, 16, u32::from_le_bytes(*b"meta"), 2]);
    let branch = page(2, 1, &[16, 4, 3]);
    let leaf = page(3, 2, &[0, 16, 4, 4, 7, 8]);
    vec![
        [meta, buckets, branch, leaf].concat(),
        [&b"skepsnp1\x01\0\0\0a"[..], &[0; 36]].concat(),
    ]
}
