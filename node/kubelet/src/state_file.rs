//! JSON state files that survive a kubelet restart. Writes are atomic.

use std::path::Path;
use std::{fs, io};

use serde::Serialize;
use serde::de::DeserializeOwned;

/// The default if there is no file.
pub(crate) fn read<T: DeserializeOwned + Default>(file: &Path) -> io::Result<T> {
    let named =
        |error: io::Error| io::Error::new(error.kind(), format!("{}: {error}", file.display()));
    match fs::read(file) {
        Ok(text) => skep_codec::from_slice(&text).map_err(|error| named(error.into())),
        Err(error)
            if matches!(
                error.kind(),
                io::ErrorKind::NotFound | io::ErrorKind::NotADirectory
            ) =>
        {
            Ok(T::default())
        }
        Err(error) => Err(named(error)),
    }
}

/// Returns when the content is on the disk.
pub(crate) fn write(file: &Path, content: &impl Serialize) -> io::Result<()> {
    skep_durable::write(file, &serde_json::to_vec(content)?, 0o600)
}
