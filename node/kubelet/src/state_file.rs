//! What the next agent must know, in files of JSON. A reader sees the old or the new content.

use std::fs;
use std::io::{self, Write as _};
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::Path;

use serde::Serialize;
use serde::de::DeserializeOwned;

/// The default if there is no file.
pub(crate) fn read<T: DeserializeOwned + Default>(file: &Path) -> io::Result<T> {
    let named = |error: io::Error| io::Error::new(error.kind(), format!("{}: {error}", file.display()));
    match fs::read(file) {
        Ok(text) => serde_json::from_slice(&text).map_err(|error| named(error.into())),
        Err(error) if matches!(error.kind(), io::ErrorKind::NotFound | io::ErrorKind::NotADirectory) => {
            Ok(T::default())
        }
        Err(error) => Err(named(error)),
    }
}

/// Returns when the content is on the disk.
pub(crate) fn write(file: &Path, content: &impl Serialize) -> io::Result<()> {
    let fresh = file.with_extension("new");
    let mut opened = fs::OpenOptions::new().write(true).create(true).truncate(true).mode(0o600).open(&fresh)?;
    opened.write_all(&serde_json::to_vec(content)?)?;
    opened.sync_all()?;
    fs::rename(&fresh, file)
}
