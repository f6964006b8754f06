//! The style sheet, the script and the icon.

use std::hash::{DefaultHasher, Hasher};
use std::sync::LazyLock;

use http::{HeaderValue, Response, StatusCode, header};
use skep_apiserver::Body;

use crate::answer::with_type;
use crate::api::full;

/// Name, type, content.
const FILES: [(&str, &str, &str); 3] = [
    (
        "style.css",
        "text/css; charset=utf-8",
        include_str!("assets/style.css"),
    ),
    (
        "script.js",
        "text/javascript; charset=utf-8",
        include_str!("assets/script.js"),
    ),
    ("icon.svg", "image/svg+xml", include_str!("assets/icon.svg")),
];

/// A hash of all files, so that browsers can cache them forever.
static VERSION: LazyLock<String> = LazyLock::new(|| {
    let mut hasher = DefaultHasher::new();
    FILES
        .iter()
        .for_each(|(_, _, content)| hasher.write(content.as_bytes()));
    format!("{:016x}", hasher.finish())
});

/// The path of a file.
pub(crate) fn path(name: &str) -> String {
    format!("/ui/assets/{}/{name}", *VERSION)
}

/// Serves a file. Pages of an earlier version get the current one.
pub(crate) fn answer(name: &str) -> Option<Response<Body>> {
    let (_, kind, content) = FILES.iter().find(|(known, ..)| *known == name)?;
    let mut response = with_type(StatusCode::OK, kind, full(*content));
    let forever = HeaderValue::from_static("public, max-age=31536000, immutable");
    response
        .headers_mut()
        .insert(header::CACHE_CONTROL, forever);
    Some(response)
}
