//! Registry mirrors, as `hosts.toml` files. containerd reads them at each pull.

use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::path::Path;
use std::{fs, io};

use super::config::text;

/// Files without this line are an administrator's.
const MARK: &str = "# The node writes this file from --registry-mirror.\n";

/// Writes a file for each registry, and removes those of earlier starts. An unchanged file is not
/// written, so that a node can restart on a full disk.
pub(super) fn write(dir: &Path, mirrors: &[(String, String)]) -> io::Result<()> {
    let mut files = BTreeMap::<&str, String>::new();
    for (registry, url) in mirrors {
        let file = files.entry(registry).or_insert_with(|| MARK.to_owned());
        let _ = writeln!(
            file,
            "[host.{}]\ncapabilities = [\"pull\", \"resolve\"]",
            text(url)
        );
    }
    for entry in fs::read_dir(dir).into_iter().flatten() {
        let entry = entry?;
        let registry = entry.file_name().to_string_lossy().into_owned();
        let file = entry.path().join("hosts.toml");
        match fs::read_to_string(&file) {
            Ok(current) if files.get(&*registry) == Some(&current) => {
                drop(files.remove(&*registry));
            }
            Ok(current) if current.starts_with(MARK) => fs::remove_file(file)?,
            _ => {}
        }
    }
    for (registry, content) in files {
        let file = dir.join(registry).join("hosts.toml");
        if file.exists() {
            return Err(io::Error::other(format!(
                "{registry}/hosts.toml exists: name the mirror there, or remove it"
            )));
        }
        fs::create_dir_all(dir.join(registry))?;
        // An empty file would count as an administrator's at the next start.
        fs::write(&file, content).inspect_err(|_| drop(fs::remove_file(&file)))?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn files_of_an_administrator_stay() {
        let dir = tempfile::tempdir().unwrap();
        let file = |registry: &str| dir.path().join(registry).join("hosts.toml");
        let mirror = |registry: &str| [(registry.to_owned(), "https://mirror.example".to_owned())];
        write(dir.path(), &mirror("a.example")).unwrap();
        write(dir.path(), &mirror("b.example")).unwrap();
        assert!(!file("a.example").exists() && file("b.example").exists());
        fs::write(file("a.example"), "own").unwrap();
        let error = write(dir.path(), &mirror("a.example"))
            .unwrap_err()
            .to_string();
        assert!(error.contains("a.example/hosts.toml exists"), "{error}");
        assert_eq!(fs::read_to_string(file("a.example")).unwrap(), "own");
    }
}
