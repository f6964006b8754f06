//! `GET /logs/…`: the files of the node's `/var/log`, and queries for the logs of its services.

use std::fs::{self, File};
use std::io;
use std::os::fd::AsRawFd as _;
use std::path::Path as FilePath;

use axum::body::Body;
use axum::extract::{Path, Query};
use axum::response::{Html, IntoResponse, Response};
use http::StatusCode;
use http::header::CONTENT_TYPE;
use nix::fcntl::{OFlag, OpenHow, ResolveFlag, openat2};
use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};
use tokio_util::io::ReaderStream;

use super::journal::LogQuery;
use super::{Rejection, bad};

const DIR: &str = "/var/log";
const TEXT: [(http::HeaderName, &str); 1] = [(CONTENT_TYPE, "text/plain; charset=utf-8")];

/// The target of a path.
enum Found {
    File(File),
    /// A page with a link to each file.
    Directory(String),
}

/// The directory, or what a query asks for. A service unknown to the journal may have a file.
pub(super) async fn list(
    Query(parameters): Query<Vec<(String, String)>>,
) -> Result<Response, Rejection> {
    let query = LogQuery::parse(parameters).map_err(bad)?;
    if !query.names.is_empty()
        && let Some(lines) = query.read().await
    {
        return Ok((TEXT, lines).into_response());
    }
    let name = match (&query.names[..], query.filters.is_empty()) {
        ([], true) => ".",
        ([name], true) => name.trim_start_matches('/'),
        _ => {
            return Err(bad(
                "query must name services that the journal knows, or one file without filters"
                    .to_owned(),
            ));
        }
    };
    let mut files = [format!("{name}/{name}.log"), format!("{name}.log")].into_iter();
    let file = files.find(|file| find(FilePath::new(DIR), file).is_ok());
    get(Path(file.unwrap_or_else(|| name.to_owned()))).await
}

pub(super) async fn get(Path(path): Path<String>) -> Result<Response, Rejection> {
    let name = path.clone();
    let found = tokio::task::spawn_blocking(move || find(FilePath::new(DIR), &path)).await;
    match found.map_err(io::Error::other).flatten() {
        Ok(Found::File(file)) => {
            let stream = ReaderStream::new(tokio::fs::File::from_std(file));
            Ok((TEXT, Body::from_stream(stream)).into_response())
        }
        Ok(Found::Directory(page)) => Ok(Html(page).into_response()),
        Err(error) => Err((StatusCode::NOT_FOUND, format!("{DIR}/{name}: {error}"))),
    }
}

/// Follows no link that leads out of the directory: containers can write into it.
fn find(dir: &FilePath, path: &str) -> io::Result<Found> {
    // Opening a pipe would wait for its other end.
    let flags = OFlag::O_RDONLY | OFlag::O_CLOEXEC | OFlag::O_NONBLOCK;
    let how = OpenHow::new()
        .flags(flags)
        .resolve(ResolveFlag::RESOLVE_BENEATH);
    let file = File::from(openat2(File::open(dir)?, path, how)?);
    let kind = file.metadata()?.file_type();
    if kind.is_file() {
        return Ok(Found::File(file));
    }
    if !kind.is_dir() {
        return Err(io::Error::other("neither a file nor a directory"));
    }
    let mut names = Vec::new();
    for entry in fs::read_dir(format!("/proc/self/fd/{}", file.as_raw_fd()))? {
        let entry = entry?;
        let slash = if entry.file_type()?.is_dir() { "/" } else { "" };
        names.push((entry.file_name().to_string_lossy().into_owned(), slash));
    }
    names.sort_unstable();
    let link = |(name, slash): &(String, &str)| {
        let text = name.replace('&', "&amp;").replace('<', "&lt;");
        format!(
            "<a href=\"{}{slash}\">{text}{slash}</a>\n",
            utf8_percent_encode(name, NON_ALPHANUMERIC)
        )
    };
    Ok(Found::Directory(format!(
        "<pre>\n{}</pre>\n",
        names.iter().map(link).collect::<String>()
    )))
}

#[cfg(test)]
mod tests {
    use std::io::Read as _;
    use std::os::unix::fs::symlink;

    use super::*;

    #[test]
    fn only_files_of_the_directory_are_served() {
        let root = tempfile::tempdir().unwrap();
        let dir = root.path().join("log");
        fs::create_dir_all(dir.join("pods")).unwrap();
        fs::write(dir.join("pods/a&b"), "text").unwrap();
        fs::write(root.path().join("secret"), "").unwrap();
        symlink("pods/a&b", dir.join("inside")).unwrap();
        symlink("../secret", dir.join("outside")).unwrap();

        let Found::Directory(page) = find(&dir, ".").unwrap() else {
            panic!("a file")
        };
        assert!(
            page.starts_with("<pre>\n<a href=\"inside\">inside</a>\n"),
            "{page}"
        );
        assert!(
            page.ends_with("<a href=\"pods/\">pods/</a>\n</pre>\n"),
            "{page}"
        );
        let Found::Directory(page) = find(&dir, "pods").unwrap() else {
            panic!("a file")
        };
        assert_eq!(page, "<pre>\n<a href=\"a%26b\">a&amp;b</a>\n</pre>\n");
        let Found::File(mut file) = find(&dir, "inside").unwrap() else {
            panic!("a directory")
        };
        let mut text = String::new();
        file.read_to_string(&mut text).unwrap();
        assert_eq!(text, "text");
        for path in ["outside", "../secret", "/etc/passwd", "none"] {
            let expected = if path == "none" {
                io::ErrorKind::NotFound
            } else {
                io::ErrorKind::CrossesDevices
            };
            assert_eq!(
                find(&dir, path).map(drop).unwrap_err().kind(),
                expected,
                "{path}"
            );
        }
    }
}
