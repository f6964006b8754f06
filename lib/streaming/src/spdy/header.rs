//! Header blocks: names and values. One zlib stream compresses all blocks of a connection.
//!
//! The stream starts with the zlib header, which names the dictionary. Plain deflate follows. The
//! deflate library cannot preset a dictionary, so each side first compresses or decompresses the
//! dictionary itself and discards the output.

use flate2::{Compress, Compression, Decompress, FlushCompress, FlushDecompress, Status};

use super::{Error, Headers, dictionary};

/// The largest accepted size of a decompressed block.
const BLOCK_LEN_MAX: usize = 64 * 1024;

/// Deflate with a window of 32 KiB, the default level, and a dictionary.
const ZLIB_HEAD: [u8; 2] = [0x78, 0xbb];
const HEAD_LEN: usize = 6;
/// The compression method and the dictionary flag in the zlib header.
const METHOD_MASK: u8 = 0x0f;
const METHOD_DEFLATE: u8 = 8;
const DICTIONARY_FLAG: u8 = 0x20;

pub(crate) struct HeaderCompressor {
    deflate: Compress,
    begun: bool,
}

impl HeaderCompressor {
    pub(crate) fn new() -> Self {
        let mut compressor = Self {
            deflate: Compress::new(Compression::default(), false),
            begun: false,
        };
        compressor.deflate(&dictionary::bytes(), &mut Vec::new());
        compressor
    }

    pub(crate) fn compress(&mut self, headers: &Headers, out: &mut Vec<u8>) {
        let mut block = Vec::new();
        put_len(&mut block, headers.len());
        for (name, value) in headers {
            put_len(&mut block, name.len());
            block.extend(name.bytes().map(|byte| byte.to_ascii_lowercase()));
            put_len(&mut block, value.len());
            block.extend_from_slice(value.as_bytes());
        }
        if !std::mem::replace(&mut self.begun, true) {
            out.extend_from_slice(&ZLIB_HEAD);
            out.extend_from_slice(&dictionary::ADLER32.to_be_bytes());
        }
        self.deflate(&block, out);
    }

    /// Compresses `input` and flushes, so that the peer can decompress all of it.
    fn deflate(&mut self, input: &[u8], out: &mut Vec<u8>) {
        let before = self.deflate.total_in();
        loop {
            let taken = usize::try_from(self.deflate.total_in() - before)
                .unwrap_or(usize::MAX)
                .min(input.len());
            out.reserve(input.len() + 64);
            let room = out.capacity();
            // Compression in memory cannot fail. An error would leave the block incomplete.
            let _ = self.deflate.compress_vec(
                input.get(taken..).unwrap_or_default(),
                out,
                FlushCompress::Sync,
            );
            if out.len() < room {
                return;
            }
        }
    }
}

fn put_len(block: &mut Vec<u8>, len: usize) {
    block.extend_from_slice(&u32::try_from(len).unwrap_or(u32::MAX).to_be_bytes());
}

pub(crate) struct HeaderDecompressor {
    inflate: Decompress,
    /// The zlib header, until it is complete. `None` once it has been read.
    head: Option<Vec<u8>>,
}

impl HeaderDecompressor {
    pub(crate) fn new() -> Self {
        let mut decompressor = Self {
            inflate: Decompress::new(false),
            head: Some(Vec::new()),
        };
        let dictionary = dictionary::bytes();
        // A stored block that is not the last one: its length, the complement of the length, and
        // the bytes.
        let len = u16::try_from(dictionary.len()).unwrap_or(u16::MAX);
        let stored = [
            &[0],
            &len.to_le_bytes()[..],
            &(!len).to_le_bytes(),
            &dictionary,
        ]
        .concat();
        // The block is valid and contains the dictionary unchanged.
        let _ = decompressor.inflate(&stored);
        decompressor
    }

    pub(crate) fn decompress(&mut self, mut block: &[u8]) -> Result<Headers, Error> {
        if let Some(mut head) = self.head.take() {
            let (missing, rest) = block
                .split_at_checked(HEAD_LEN.saturating_sub(head.len()))
                .unwrap_or((block, &[]));
            head.extend_from_slice(missing);
            block = rest;
            if head.len() < HEAD_LEN {
                self.head = Some(head);
                return Err(Error::Headers("truncated zlib header"));
            }
            check(&head)?;
        }
        let block = self.inflate(block)?;
        let mut rest = block.as_slice();
        let count = take_len(&mut rest)?;
        let mut headers = Headers::new();
        for _ in 0..count {
            let name = take_text(&mut rest)?;
            let value = take_text(&mut rest)?;
            headers.push((name, value));
        }
        Ok(headers)
    }

    fn inflate(&mut self, mut input: &[u8]) -> Result<Vec<u8>, Error> {
        let mut all = Vec::new();
        let mut chunk = [0; 4096];
        loop {
            let in_before = self.inflate.total_in();
            let out_before = self.inflate.total_out();
            let status = self
                .inflate
                .decompress(input, &mut chunk, FlushDecompress::Sync);
            let taken = usize::try_from(self.inflate.total_in() - in_before).unwrap_or(0);
            let made = usize::try_from(self.inflate.total_out() - out_before).unwrap_or(0);
            input = input.get(taken..).unwrap_or_default();
            all.extend_from_slice(chunk.get(..made).unwrap_or(&chunk));
            match status {
                Err(_) => return Err(Error::Headers("decompression failed")),
                Ok(Status::StreamEnd) => {
                    return Err(Error::Headers("unexpected end of the zlib stream"));
                }
                Ok(_) if all.len() > BLOCK_LEN_MAX => {
                    return Err(Error::Headers("larger than 64 KiB when decompressed"));
                }
                // Output for consumed input may need several calls.
                Ok(_) if made == 0 && taken == 0 => return Ok(all),
                Ok(_) => {}
            }
        }
    }
}

fn check(head: &[u8]) -> Result<(), Error> {
    let [method, flags, checksum @ ..] = head else {
        return Err(Error::Headers("truncated zlib header"));
    };
    let whole = u16::from_be_bytes([*method, *flags]);
    if method & METHOD_MASK != METHOD_DEFLATE || !whole.is_multiple_of(31) {
        return Err(Error::Headers("not a zlib stream"));
    }
    if flags & DICTIONARY_FLAG == 0 || checksum != dictionary::ADLER32.to_be_bytes() {
        return Err(Error::Headers("not compressed with the SPDY dictionary"));
    }
    Ok(())
}

fn take_len(rest: &mut &[u8]) -> Result<usize, Error> {
    let (len, after) = rest
        .split_first_chunk::<4>()
        .ok_or(Error::Headers("truncated length"))?;
    *rest = after;
    Ok(u32::from_be_bytes(*len) as usize)
}

fn take_text(rest: &mut &[u8]) -> Result<String, Error> {
    let len = take_len(rest)?;
    let (text, after) = rest
        .split_at_checked(len)
        .ok_or(Error::Headers("truncated string"))?;
    *rest = after;
    String::from_utf8(text.to_vec()).map_err(|_| Error::Headers("string is not UTF-8"))
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn headers(pairs: &[(&str, &str)]) -> Headers {
        pairs
            .iter()
            .map(|(name, value)| ((*name).to_owned(), (*value).to_owned()))
            .collect()
    }

    #[test]
    fn reads_what_zlib_itself_packed() {
        // Written by zlib 1.2.13: the block of `streamtype: error` with the dictionary, up to a
        // sync flush, then that of `streamtype: stdin`.
        let first = b"\x78\xf9\xe3\xc6\xa7\xc2\x02\xa6\x23\x46\x70\x3a\x2b\x29\x4a\x4d\
                      \xcc\x85\x16\x25\xac\xa9\xa0\x80\x06\x00\x00\x00\xff\xff";
        let second = b"\xc2\x2e\x55\x5c\x02\xcc\x2e\x00\x00\x00\x00\xff\xff";
        let mut decompressor = HeaderDecompressor::new();
        assert_eq!(
            decompressor.decompress(first).unwrap(),
            headers(&[("streamtype", "error")])
        );
        assert_eq!(
            decompressor.decompress(second).unwrap(),
            headers(&[("streamtype", "stdin")])
        );
    }

    #[test]
    fn other_compression_is_refused() {
        let plain = [0x78, 0x9c, 0, 0, 0, 0, 0];
        let refused = HeaderDecompressor::new().decompress(&plain);
        assert_eq!(
            refused,
            Err(Error::Headers("not compressed with the SPDY dictionary"))
        );
    }

    #[test]
    fn a_block_that_unpacks_to_too_much_is_refused() {
        let mut block = Vec::new();
        HeaderCompressor::new()
            .compress(&headers(&[("a", &"x".repeat(BLOCK_LEN_MAX))]), &mut block);
        assert!(block.len() < 1_000);
        assert_eq!(
            HeaderDecompressor::new().decompress(&block),
            Err(Error::Headers("larger than 64 KiB when decompressed"))
        );
    }

    proptest! {
        #[test]
        fn header_blocks_round_trip(blocks in proptest::collection::vec(
            proptest::collection::vec(("[a-z0-9:-]{0,20}", ".{0,300}"), 0..5), 0..20)
        ) {
            let mut compressor = HeaderCompressor::new();
            let mut decompressor = HeaderDecompressor::new();
            for block in blocks {
                let mut bytes = Vec::new();
                compressor.compress(&block, &mut bytes);
                prop_assert_eq!(decompressor.decompress(&bytes).unwrap(), block);
            }
        }

        #[test]
        fn nothing_panics(blocks in proptest::collection::vec(proptest::collection::vec(any::<u8>(), 0..200), 0..5)) {
            let mut decompressor = HeaderDecompressor::new();
            for block in blocks {
                let _ = decompressor.decompress(&block);
            }
        }
    }
}
