//! Version 2 of the bbolt database format (`go.etcd.io/bbolt`), in which etcd stores its data.
//!
//! A file consists of pages. Each has a header: its number (8 bytes), its kind (2), the element
//! count (2), and the overflow page count (4). Elements follow, and then their keys and values. A
//! leaf element has flags, the offset of its key, and the lengths of key and value (4 bytes each).
//! A branch element has the offset and length of its key (4 each), and the number of the child page
//! (8). A bucket is a tree of pages, and an entry in the root bucket: the number of its root page,
//! and a sequence (8 each). If that number is 0, its only page follows inline. The first two pages
//! (meta pages) locate the root bucket; the one with the later transaction wins. All numbers are
//! little-endian.

use std::cell::Cell;
use std::fs::File;
use std::io::{self, BufWriter, Seek, SeekFrom, Write};
use std::os::unix::fs::FileExt;

use super::checksum::fnv1a;
use super::invalid;

const PAGE_LEN: usize = 4096;
const HEADER_LEN: usize = 16;
const ELEMENT_LEN: usize = 16;
const BRANCH: u16 = 0x01;
const LEAF: u16 = 0x02;
const META: u16 = 0x04;
const FREE_LIST: u16 = 0x10;
/// The flag of a leaf element whose value is a bucket.
const IS_BUCKET: u32 = 1;
const MAGIC: u32 = 0xed0c_daed;
const VERSION: u32 = 2;
/// The length of the meta record, without its checksum.
const META_LEN: usize = 56;
/// No tree with 64-bit page numbers is this deep.
const DEPTH_MAX: usize = 64;

/// A page element: its header, the position of the data offset in the header, and its data.
struct Element {
    head: [u8; ELEMENT_LEN],
    distance_at: usize,
    data: Vec<u8>,
}

impl Element {
    fn of_leaf(flags: u32, key: &[u8], value: &[u8]) -> Element {
        let mut head = [0; ELEMENT_LEN];
        head[..4].copy_from_slice(&flags.to_le_bytes());
        head[8..12].copy_from_slice(&length(key).to_le_bytes());
        head[12..].copy_from_slice(&length(value).to_le_bytes());
        Element {
            head,
            distance_at: 4,
            data: [key, value].concat(),
        }
    }

    fn of_branch(key: Vec<u8>, page: u64) -> Element {
        let mut head = [0; ELEMENT_LEN];
        head[4..8].copy_from_slice(&length(&key).to_le_bytes());
        head[8..].copy_from_slice(&page.to_le_bytes());
        Element {
            head,
            distance_at: 0,
            data: key,
        }
    }
}

/// The store limits keys and values to a few MiB.
fn length(bytes: &[u8]) -> u32 {
    u32::try_from(bytes.len()).unwrap_or(u32::MAX)
}

/// Writes a file in one pass, bucket by bucket. The keys of each bucket must be sorted.
pub(super) struct Writer {
    file: BufWriter<File>,
    next_page: u64,
    /// The next leaf: its first key, its elements, and its length.
    first: Vec<u8>,
    leaf: Vec<Element>,
    leaf_len: usize,
    /// The pages of the current level of the bucket, each with its first key.
    pages: Vec<(Vec<u8>, u64)>,
    /// The finished buckets: names and root pages.
    buckets: Vec<(String, u64)>,
}

impl Writer {
    pub(super) fn new(file: File) -> io::Result<Writer> {
        let mut file = BufWriter::with_capacity(64 * PAGE_LEN, file);
        file.seek(SeekFrom::Start(2 * PAGE_LEN as u64))?;
        let first = Vec::new();
        let leaf = Vec::new();
        let pages = Vec::new();
        let buckets = Vec::new();
        Ok(Writer {
            file,
            next_page: 2,
            first,
            leaf,
            leaf_len: HEADER_LEN,
            pages,
            buckets,
        })
    }

    /// Adds an entry to the current bucket.
    pub(super) fn put(&mut self, key: &[u8], value: &[u8]) -> io::Result<()> {
        let len = ELEMENT_LEN + key.len() + value.len();
        if self.leaf_len + len > PAGE_LEN && !self.leaf.is_empty() {
            self.end_leaf()?;
        }
        if self.leaf.is_empty() {
            key.clone_into(&mut self.first);
        }
        self.leaf_len += len;
        self.leaf.push(Element::of_leaf(0, key, value));
        Ok(())
    }

    fn end_leaf(&mut self) -> io::Result<()> {
        let leaf = std::mem::take(&mut self.leaf);
        self.leaf_len = HEADER_LEN;
        let page = self.write_page(LEAF, &leaf)?;
        self.pages.push((std::mem::take(&mut self.first), page));
        Ok(())
    }

    /// Ends the current bucket, and starts the next one.
    pub(super) fn end_bucket(&mut self, name: &str) -> io::Result<()> {
        if !self.leaf.is_empty() || self.pages.is_empty() {
            self.end_leaf()?;
        }
        while self.pages.len() > 1 {
            self.end_level()?;
        }
        self.buckets
            .extend(self.pages.pop().map(|(_, root)| (name.to_owned(), root)));
        Ok(())
    }

    /// Replaces the pages of the current level by the branches above them.
    fn end_level(&mut self) -> io::Result<()> {
        let mut below = std::mem::take(&mut self.pages).into_iter().peekable();
        while let Some((first, _)) = below.peek().cloned() {
            let mut branch = Vec::new();
            let mut len = HEADER_LEN;
            // At least two, so that each level has fewer pages.
            while let Some((key, page)) = below
                .next_if(|(key, _)| branch.len() < 2 || len + ELEMENT_LEN + key.len() <= PAGE_LEN)
            {
                len += ELEMENT_LEN + key.len();
                branch.push(Element::of_branch(key, page));
            }
            let page = self.write_page(BRANCH, &branch)?;
            self.pages.push((first, page));
        }
        Ok(())
    }

    /// Writes the next page, which may be longer than others. Returns its number.
    fn write_page(&mut self, kind: u16, elements: &[Element]) -> io::Result<u64> {
        let mut data_at = HEADER_LEN + ELEMENT_LEN * elements.len();
        let len = data_at
            + elements
                .iter()
                .map(|element| element.data.len())
                .sum::<usize>();
        let page = self.next_page;
        let further = (len - 1) / PAGE_LEN;
        let mut bytes = header(page, kind, elements.len(), further)?;
        for (number, element) in elements.iter().enumerate() {
            let distance = u32::try_from(data_at - HEADER_LEN - ELEMENT_LEN * number)
                .map_err(io::Error::other)?;
            let mut head = element.head;
            head.iter_mut()
                .skip(element.distance_at)
                .zip(distance.to_le_bytes())
                .for_each(|(to, byte)| *to = byte);
            bytes.extend(head);
            data_at += element.data.len();
        }
        elements
            .iter()
            .for_each(|element| bytes.extend(&element.data));
        bytes.resize((further + 1) * PAGE_LEN, 0);
        self.file.write_all(&bytes)?;
        self.next_page += further as u64 + 1;
        Ok(page)
    }

    /// Completes the file.
    pub(super) fn finish(mut self) -> io::Result<File> {
        self.buckets.sort();
        let bucket = |(name, root): &(String, u64)| {
            let value = [root.to_le_bytes(), [0; 8]].concat();
            Element::of_leaf(IS_BUCKET, name.as_bytes(), &value)
        };
        let buckets: Vec<_> = self.buckets.iter().map(bucket).collect();
        let root = self.write_page(LEAF, &buckets)?;
        let free_list = self.write_page(FREE_LIST, &[])?;
        self.file.seek(SeekFrom::Start(0))?;
        for transaction in 0..2u64 {
            let mut meta = Vec::with_capacity(META_LEN + 8);
            #[allow(clippy::cast_possible_truncation, reason = "a small constant")]
            [MAGIC, VERSION, PAGE_LEN as u32, 0]
                .iter()
                .for_each(|number| meta.extend(number.to_le_bytes()));
            for number in [root, 0, free_list, self.next_page, transaction] {
                meta.extend(number.to_le_bytes());
            }
            meta.extend(fnv1a(&meta).to_le_bytes());
            let mut bytes = header(transaction, META, 0, 0)?;
            bytes.extend(meta);
            bytes.resize(PAGE_LEN, 0);
            self.file.write_all(&bytes)?;
        }
        self.file
            .into_inner()
            .map_err(io::IntoInnerError::into_error)
    }
}

fn header(page: u64, kind: u16, elements: usize, further: usize) -> io::Result<Vec<u8>> {
    let elements = u16::try_from(elements).map_err(io::Error::other)?;
    let further = u32::try_from(further).map_err(io::Error::other)?;
    let mut bytes = page.to_le_bytes().to_vec();
    bytes.extend(kind.to_le_bytes());
    bytes.extend(elements.to_le_bytes());
    bytes.extend(further.to_le_bytes());
    Ok(bytes)
}

/// Reads a file of any page size.
pub(super) struct Reader {
    file: File,
    len: u64,
    page_len: u64,
    root: u64,
    /// The bytes that the current walk may still read. A tree has each page and each entry once, so
    /// a walk that reads more than twice the file is in a corrupt tree, and might never end.
    unread: Cell<u64>,
}

/// The location of a bucket.
pub(super) enum Bucket {
    Page(u64),
    /// A small bucket, with its only page.
    Inline(Vec<u8>),
}

type Visit<'a> = &'a mut dyn FnMut(u32, &[u8], &[u8]) -> io::Result<()>;

impl Reader {
    pub(super) fn new(file: File) -> io::Result<Reader> {
        let mut newest: Option<(u64, u64, u64)> = None;
        // The offset of the second meta page depends on the page size.
        for at in [0, 4096, 8192, 16384, 32768, 65536] {
            let mut meta = [0; META_LEN + 8];
            if file
                .read_exact_at(&mut meta, at + HEADER_LEN as u64)
                .is_err()
            {
                break;
            }
            let is_valid = u32_at(&meta, 0)? == MAGIC
                && u32_at(&meta, 4)? == VERSION
                && u64_at(&meta, META_LEN)? == fnv1a(&meta[..META_LEN]);
            let transaction = u64_at(&meta, 48)?;
            if is_valid && newest.is_none_or(|(before, ..)| transaction > before) {
                newest = Some((
                    transaction,
                    u64::from(u32_at(&meta, 8)?),
                    u64_at(&meta, 16)?,
                ));
            }
        }
        let (_, page_len, root) = newest.ok_or_else(|| invalid("no valid meta page"))?;
        if page_len < HEADER_LEN as u64 {
            return Err(invalid("page size too small"));
        }
        let len = file.metadata()?.len();
        Ok(Reader {
            file,
            len,
            page_len,
            root,
            unread: Cell::new(0),
        })
    }

    /// All buckets by their names, in order.
    pub(super) fn buckets(&self) -> io::Result<Vec<(Vec<u8>, Bucket)>> {
        let mut buckets = Vec::new();
        self.unread.set(2 * self.len);
        self.walk(
            &self.page(self.root)?,
            DEPTH_MAX,
            &mut |flags, name, value| {
                if flags & IS_BUCKET != 0 {
                    let inline = || Bucket::Inline(value.get(16..).unwrap_or_default().to_owned());
                    let root = Some(u64_at(value, 0)?).filter(|root| *root > 0);
                    buckets.push((name.to_owned(), root.map_or_else(inline, Bucket::Page)));
                }
                Ok(())
            },
        )?;
        Ok(buckets)
    }

    /// Passes the entries of a bucket to `visit`, in order.
    pub(super) fn visit(
        &self,
        bucket: &Bucket,
        visit: &mut dyn FnMut(&[u8], &[u8]) -> io::Result<()>,
    ) -> io::Result<()> {
        let mut visit = |_: u32, key: &[u8], value: &[u8]| visit(key, value);
        self.unread.set(2 * self.len);
        match bucket {
            Bucket::Page(root) => self.walk(&self.page(*root)?, DEPTH_MAX, &mut visit),
            Bucket::Inline(page) => self.walk(page, DEPTH_MAX, &mut visit),
        }
    }

    fn page(&self, number: u64) -> io::Result<Vec<u8>> {
        let at = number
            .checked_mul(self.page_len)
            .ok_or_else(|| invalid("missing page"))?;
        let mut header = [0; HEADER_LEN];
        self.file.read_exact_at(&mut header, at)?;
        let len = (u64::from(u32_at(&header, 12)?) + 1) * self.page_len;
        if u64_at(&header, 0)? != number || at.saturating_add(len) > self.len {
            return Err(invalid("corrupt page"));
        }
        self.count(len)?;
        let mut page = vec![0; usize::try_from(len).map_err(io::Error::other)?];
        self.file.read_exact_at(&mut page, at)?;
        Ok(page)
    }

    fn count(&self, bytes: u64) -> io::Result<()> {
        let unread = self
            .unread
            .get()
            .checked_sub(bytes)
            .ok_or_else(|| invalid("overlapping pages or entries"))?;
        self.unread.set(unread);
        Ok(())
    }

    fn walk(&self, page: &[u8], depth_left: usize, visit: Visit<'_>) -> io::Result<()> {
        let cut = || invalid("truncated element");
        let kind = u32_at(page, 8)?;
        for number in 0..(kind >> 16) as usize {
            let at = HEADER_LEN + ELEMENT_LEN * number;
            let data = |distance: u32, skip: u32, len: u32| {
                let start = at + distance as usize + skip as usize;
                page.get(start..start + len as usize).ok_or_else(cut)
            };
            if kind & u32::from(LEAF) != 0 {
                let flags = u32_at(page, at)?;
                let distance = u32_at(page, at + 4)?;
                let key_len = u32_at(page, at + 8)?;
                let value_len = u32_at(page, at + 12)?;
                self.count(u64::from(key_len) + u64::from(value_len))?;
                visit(
                    flags,
                    data(distance, 0, key_len)?,
                    data(distance, key_len, value_len)?,
                )?;
            } else if kind & u32::from(BRANCH) != 0 && depth_left > 0 {
                self.walk(&self.page(u64_at(page, at + 8)?)?, depth_left - 1, visit)?;
            } else {
                return Err(invalid("unexpected page type"));
            }
        }
        Ok(())
    }
}

fn u32_at(bytes: &[u8], at: usize) -> io::Result<u32> {
    let bytes = bytes
        .get(at..at + 4)
        .and_then(|bytes| bytes.try_into().ok());
    bytes
        .map(u32::from_le_bytes)
        .ok_or_else(|| invalid("truncated page"))
}

fn u64_at(bytes: &[u8], at: usize) -> io::Result<u64> {
    Ok(u64::from(u32_at(bytes, at)?) | u64::from(u32_at(bytes, at + 4)?) << 32)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn buckets_of_all_sizes_are_read_again() {
        // Several levels, a value longer than a page, and no entries at all.
        let many: Vec<_> = (0..60_000u32)
            .map(|n| (n.to_be_bytes().to_vec(), vec![7; 20]))
            .collect();
        let large = vec![
            (b"a".to_vec(), vec![1; 10_000]),
            (b"b".to_vec(), vec![2; 3]),
        ];
        let buckets = [("many", many), ("large", large), ("empty", vec![])];
        let mut writer = Writer::new(tempfile::tempfile().unwrap()).unwrap();
        for (name, entries) in &buckets {
            entries
                .iter()
                .for_each(|(key, value)| writer.put(key, value).unwrap());
            writer.end_bucket(name).unwrap();
        }
        let reader = Reader::new(writer.finish().unwrap()).unwrap();
        let found = reader.buckets().unwrap();
        assert_eq!(
            found.iter().map(|(name, _)| &name[..]).collect::<Vec<_>>(),
            [&b"empty"[..], b"large", b"many"]
        );
        for (name, entries) in &buckets {
            let (_, bucket) = found
                .iter()
                .find(|(found, _)| found == name.as_bytes())
                .unwrap();
            let mut read = Vec::new();
            let visited = reader.visit(bucket, &mut |key, value| {
                read.push((key.to_owned(), value.to_owned()));
                Ok(())
            });
            visited.unwrap();
            assert!(read == *entries, "{name}");
        }
    }
}
