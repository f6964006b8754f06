//! Hostnames with wildcards. The empty hostname matches all.

/// The key of a hostname in a table. That of a wildcard begins with its dot.
pub(crate) fn key(hostname: &str) -> &str {
    hostname.trim_start_matches('*')
}

/// The keys of the hostnames that match a host, the most specific first.
pub(crate) fn candidates(host: &str) -> impl Iterator<Item = &str> {
    let wildcards = host
        .match_indices('.')
        .filter(|(at, _)| *at > 0)
        .map(|(at, _)| &host[at..]);
    Some(host)
        .filter(|host| !host.starts_with('.'))
        .into_iter()
        .chain(wildcards)
        .chain([""])
}

/// Whether a host matches both hostnames.
#[must_use]
pub fn intersects(a: &str, b: &str) -> bool {
    candidates(a).any(|wider| wider == key(b)) || candidates(b).any(|wider| wider == key(a))
}
