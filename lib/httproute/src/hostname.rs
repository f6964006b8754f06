//! Hostnames with wildcards. The empty hostname matches all.

/// The hostnames that match a host, the most specific first.
pub(crate) fn candidates(host: &str) -> impl Iterator<Item = String> {
    let wildcards = host.match_indices('.').filter(|(at, _)| *at > 0).map(|(at, _)| format!("*{}", &host[at..]));
    std::iter::once(host.to_owned()).chain(wildcards).chain([String::new()])
}

/// Whether a host matches both hostnames.
#[must_use]
pub fn intersects(a: &str, b: &str) -> bool {
    candidates(a).any(|wider| wider == b) || candidates(b).any(|wider| wider == a)
}
