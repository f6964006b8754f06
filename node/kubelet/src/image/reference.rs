//! Image references.

/// Docker's own registry has several names.
const DOCKER: &str = "docker.io";
const DOCKER_NAMES: [&str; 3] = [
    "index.docker.io",
    "registry-1.docker.io",
    "registry.hub.docker.com",
];

/// The name of an image, with its registry and without tag and digest. A longer one gives
/// `InvalidImageName`.
#[doc(alias = "limit")]
const NAME_BYTES_MAX: usize = 512;

/// The full name of an image, without tag and digest.
pub(super) fn repository(image: &str) -> String {
    let (host, rest) = split(image);
    let path = rest.split([':', '@']).next().unwrap_or_default();
    let prefix = if host == DOCKER && !path.contains('/') {
        "library/"
    } else {
        ""
    };
    format!("{host}/{prefix}{path}")
}

/// The registry of an image, and the rest of its name.
pub(super) fn split(image: &str) -> (&str, &str) {
    match image.split_once('/') {
        Some((first, rest)) if is_host(first) => (registry(first), rest),
        _ => (DOCKER, image),
    }
}

/// The canonical name of a registry.
pub(super) fn registry(host: &str) -> &str {
    if DOCKER_NAMES.contains(&host) {
        DOCKER
    } else {
        host
    }
}

/// Adds `:latest` to a reference that has neither tag nor digest. `None` if the reference is
/// malformed.
pub(super) fn with_tag(image: &str) -> Option<String> {
    let (rest, digest) = match image.split_once('@') {
        Some((rest, digest)) => (rest, Some(digest)),
        None => (image, None),
    };
    let name_at = rest.rfind('/').map_or(0, |at| at + 1);
    let (path, tag) = match rest[name_at..].split_once(':') {
        Some((_, tag)) => (&rest[..rest.len() - tag.len() - 1], Some(tag)),
        None => (rest, None),
    };
    let mut parts: Vec<&str> = path.split('/').collect();
    if parts.len() > 1 && is_host(parts[0]) {
        let host = parts.remove(0);
        if !host
            .chars()
            .all(|c| c.is_ascii_alphanumeric() || ".:-[]".contains(c))
        {
            return None;
        }
    }
    let component = |part: &&str| {
        let edges =
            |c: Option<char>| c.is_some_and(|c| c.is_ascii_lowercase() || c.is_ascii_digit());
        let inner = |c: char| c.is_ascii_lowercase() || c.is_ascii_digit() || "._-".contains(c);
        edges(part.chars().next())
            && edges(part.chars().last())
            && part.chars().all(inner)
            && !part.contains("..")
    };
    let word = |c: char| c.is_ascii_alphanumeric() || c == '_';
    let tag_fits = |tag: &str| {
        tag.len() <= 128
            && tag.starts_with(word)
            && tag.chars().all(|c| word(c) || ".-".contains(c))
    };
    let digest_fits = |digest: &str| {
        digest.split_once(':').is_some_and(|(kind, hex)| {
            !kind.is_empty() && hex.len() >= 32 && hex.chars().all(|c| c.is_ascii_hexdigit())
        })
    };
    let fits = path.len() <= NAME_BYTES_MAX
        && parts.iter().all(component)
        && tag.is_none_or(tag_fits)
        && digest.is_none_or(digest_fits);
    let complete = tag.is_some() || digest.is_some();
    fits.then(|| {
        if complete {
            image.to_owned()
        } else {
            format!("{image}:latest")
        }
    })
}

/// Whether the first of several components of a reference names a registry.
fn is_host(part: &str) -> bool {
    part.contains(['.', ':']) || part == "localhost" || part.chars().any(char::is_uppercase)
}

/// The error of `github.com/distribution/reference` for a malformed reference.
pub(super) fn why_malformed(image: &str) -> String {
    let (host, rest) = image
        .split_once('/')
        .filter(|(first, _)| is_host(first))
        .unwrap_or((DOCKER, image));
    let name = rest.split_once(':').map_or(rest, |(name, _)| name);
    if !name.chars().any(char::is_uppercase) {
        return "invalid reference format".to_owned();
    }
    let prefix = if host == DOCKER && !rest.contains('/') {
        "library/"
    } else {
        ""
    };
    format!("invalid reference format: repository name ({prefix}{name}) must be lowercase")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_repository_in_upper_case_is_named() {
        assert!(
            why_malformed("Web:V1").ends_with("repository name (library/Web) must be lowercase")
        );
        assert!(why_malformed("Host/a/Web").ends_with("repository name (a/Web) must be lowercase"));
        assert_eq!(why_malformed("a b:V1"), "invalid reference format");
    }

    #[test]
    fn completes_and_checks_references() {
        let digest = format!("a@sha256:{}", "0".repeat(64));
        for (image, expected) in [
            ("busybox", Some("busybox:latest")),
            ("busybox:1.36", Some("busybox:1.36")),
            ("localhost:5000/a/b", Some("localhost:5000/a/b:latest")),
            ("docker.io/library/a_b:v1", Some("docker.io/library/a_b:v1")),
            (digest.as_str(), Some(digest.as_str())),
            (&"a".repeat(NAME_BYTES_MAX + 1), None),
            ("", None),
            ("Upper", None),
            ("a b", None),
            ("a:", None),
            ("a//b", None),
            ("a@sha256:zz", None),
        ] {
            assert_eq!(with_tag(image).as_deref(), expected, "{image}");
        }
    }
}
