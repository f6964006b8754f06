//! Backup destinations.

use std::fmt;
use std::io;
use std::os::unix::fs::DirBuilderExt as _;
use std::path::{Path, PathBuf};
use std::str::FromStr;

use crate::BackupError;
use crate::s3::Bucket;

/// A directory, or a prefix in an S3-compatible bucket.
#[derive(Clone, Debug)]
pub enum Place {
    /// A directory. It is created if it is missing.
    Directory(PathBuf),
    /// `s3://BUCKET/PREFIX`. Keys and endpoint are in the environment, as for other tools:
    /// `AWS_ACCESS_KEY_ID`, `AWS_SECRET_ACCESS_KEY`, `AWS_REGION`, `AWS_ENDPOINT_URL`.
    Bucket(Box<Bucket>),
}

impl FromStr for Place {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        match text.strip_prefix("s3://") {
            Some(rest) => Bucket::from_env(rest, |name| std::env::var(name).ok())
                .map(|b| Place::Bucket(Box::new(b))),
            None if text.is_empty() || text.contains("://") => {
                Err(format!("{text:?} is neither a directory nor s3://BUCKET"))
            }
            None => Ok(Place::Directory(text.into())),
        }
    }
}

impl fmt::Display for Place {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Place::Directory(path) => write!(f, "{}", path.display()),
            Place::Bucket(bucket) => write!(f, "{bucket}"),
        }
    }
}

impl Place {
    fn failed(&self, source: io::Error) -> BackupError {
        BackupError::Place {
            place: self.to_string(),
            source,
        }
    }

    /// The names of all files.
    pub(crate) async fn names(&self) -> Result<Vec<String>, BackupError> {
        let names = match self {
            Place::Directory(path) => {
                let path = path.clone();
                tokio::task::spawn_blocking(move || names_in(&path))
                    .await
                    .map_err(io::Error::other)
                    .flatten()
            }
            Place::Bucket(bucket) => bucket.names().await,
        };
        names.map_err(|source| self.failed(source))
    }

    /// Stores a file under a name.
    pub(crate) async fn put(&self, name: &str, file: &Path) -> Result<(), BackupError> {
        let stored = match self {
            Place::Directory(path) => {
                let file = file.to_owned();
                let path = path.join(name);
                tokio::task::spawn_blocking(move || store(&file, &path))
                    .await
                    .map_err(io::Error::other)
                    .flatten()
            }
            Place::Bucket(bucket) => bucket.put(name, file).await,
        };
        stored.map_err(|source| self.failed(source))
    }

    pub(crate) async fn remove(&self, name: &str) -> Result<(), BackupError> {
        let removed = match self {
            Place::Directory(path) => tokio::fs::remove_file(path.join(name)).await,
            Place::Bucket(bucket) => bucket.remove(name).await,
        };
        removed.map_err(|source| self.failed(source))
    }
}

fn names_in(path: &Path) -> io::Result<Vec<String>> {
    let entries = match std::fs::read_dir(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Vec::new()),
        entries => entries?,
    };
    entries
        .map(|entry| Ok(entry?.file_name().to_string_lossy().into_owned()))
        .collect()
}

/// Moves or copies a file. The file appears atomically.
fn store(file: &Path, path: &Path) -> io::Result<()> {
    if let Some(directory) = path.parent() {
        std::fs::DirBuilder::new()
            .recursive(true)
            .mode(0o700)
            .create(directory)?;
    }
    match skep_durable::rename(file, path) {
        Err(_) if file.exists() => {}
        moved => return moved,
    }
    let unfinished = PathBuf::from(format!("{}.part", path.display()));
    std::fs::copy(file, &unfinished)?;
    std::fs::File::open(&unfinished)?.sync_all()?;
    skep_durable::rename(&unfinished, path)
}
