//! Image pulls: whether to pull, the pull itself, and its failures.

mod credentials;
mod providers;
mod pulls;

use std::collections::BTreeSet;
use std::sync::PoisonError;
use std::time::Duration;

use jiff::Timestamp;
use k8s_openapi::api::core::v1::{Container, Pod};
use skep_clock::TimestampExt as _;
use skep_cri::v1;

use crate::context::Context;
use crate::pod::PodKey;
use crate::pools::{PULLS, PULLS_OF_IMAGE};
use crate::volume;

pub(crate) use providers::Providers;
pub(crate) use pulls::Pulls;

/// An image that is on the node.
#[derive(Debug)]
pub(crate) struct Image {
    pub(crate) id: String,
    pub(crate) user: ImageUser,
}

/// The user that an image runs as by default.
#[derive(Debug)]
pub(crate) enum ImageUser {
    Id(i64),
    /// Never empty.
    Name(String),
}

/// Why a container has no image, as its status shows it.
#[derive(Debug)]
pub(crate) struct ImageError {
    pub(crate) reason: &'static str,
    pub(crate) message: String,
    pub(crate) retry_at: Timestamp,
}

const RETRY: Duration = Duration::from_secs(10);

/// Finds a container's image on the node or pulls it, following the pull policy.
pub(crate) async fn ensure(
    context: &Context,
    pod: &Pod,
    container: &Container,
    sandbox: &v1::PodSandboxConfig,
) -> Result<Image, ImageError> {
    let named = container.image.clone().unwrap_or_default();
    let events = &context.recorder;
    let at = Some(container.name.as_str());
    let now = Timestamp::now();
    let missing = |reason, message: String| ImageError { reason, message, retry_at: now.plus(RETRY) };
    let Some(reference) = with_tag(&named) else {
        let why = why_malformed(&named);
        let message =
            format!("Failed to apply default image tag \"{named}\": couldn't parse image name \"{named}\": {why}");
        events.warning(pod, at, "InspectFailed", message.clone());
        events.warning(pod, at, "Failed", "Error: InvalidImageName");
        return Err(missing("InvalidImageName", message));
    };
    let held = status(context, &reference).await.map_err(|error| {
        events.warning(pod, at, "Failed", format!("Failed to inspect image \"{named}\": {error}"));
        missing("ImageInspectError", format!("Failed to inspect image \"{named}\": {error}"))
    })?;
    let credentials = credentials_for(context, pod, &reference).await;
    let fingerprints: BTreeSet<String> = credentials.iter().map(credentials::fingerprint).collect();
    let is_allowed = |image: &Image| {
        let is_kept = context.options.eviction.kept_images.contains(&reference);
        is_kept || context.pulls.allows(&reference, &image.id, &fingerprints)
    };
    let is_present = format!("Container image \"{named}\" already present on machine and can be accessed by the pod");
    match (policy(container, &reference), held) {
        (Policy::Never, Some(image)) if !is_allowed(&image) => {
            let message = format!("image \"{named}\" was pulled with a credential that the pod does not have");
            events.warning(pod, at, "ErrImageNeverPull", message.clone());
            events.warning(pod, at, "Failed", "Error: ErrImageNeverPull");
            Err(missing("ErrImageNeverPull", message))
        }
        (Policy::Never, Some(image)) => {
            events.normal(pod, at, "Pulled", is_present);
            Ok(image)
        }
        (Policy::IfNotPresent, Some(image)) if is_allowed(&image) => {
            events.normal(pod, at, "Pulled", is_present);
            Ok(image)
        }
        (Policy::Never, None) => {
            let message = format!("Container image \"{named}\" is not present with pull policy of Never");
            events.warning(pod, at, "ErrImageNeverPull", message.clone());
            events.warning(pod, at, "Failed", "Error: ErrImageNeverPull");
            Err(missing("ErrImageNeverPull", message))
        }
        _ => pull(context, pod, container, &reference, credentials, sandbox).await,
    }
}

async fn pull(
    context: &Context,
    pod: &Pod,
    container: &Container,
    reference: &str,
    credentials: Vec<v1::AuthConfig>,
    sandbox: &v1::PodSandboxConfig,
) -> Result<Image, ImageError> {
    let named = container.image.clone().unwrap_or_default();
    let at = Some(container.name.as_str());
    let events = &context.recorder;
    let key = backoff_key(&PodKey::of(pod), &named);
    let began = Timestamp::now();
    events.normal(pod, at, "Pulling", format!("Pulling image \"{named}\""));
    let failed = |error: String| {
        let now = Timestamp::now();
        let delay = lock(context).step(&key, now, now);
        events.warning(pod, at, "Failed", format!("Failed to pull image \"{named}\": {error}"));
        events.warning(pod, at, "Failed", "Error: ErrImagePull");
        ImageError { reason: "ErrImagePull", message: error, retry_at: now.plus(delay) }
    };
    let remembered = |error: std::io::Error| failed(format!("failed to record the image pull: {error}"));
    context.pulls.start(reference).map_err(remembered)?;
    let namespace = pod.metadata.namespace.as_deref().unwrap_or_default();
    let _permits = (PULLS_OF_IMAGE.acquire(&format!("{namespace}/{reference}")).await, PULLS.acquire(namespace).await);
    let own = credentials.len();
    let credentials = [credentials, context.providers.credentials(reference).await].concat();
    let used = pull_with_any(context, reference, &credentials, sandbox).await.map_err(failed)?;
    lock(context).reset(&key);
    let image = status(context, reference).await.ok().flatten();
    if let Some(image) = &image {
        // All pods may use an image that was pulled with the node's credentials.
        let fingerprint = used.filter(|used| *used < own).map(|used| credentials::fingerprint(&credentials[used]));
        context.pulls.succeed(reference, &image.id, fingerprint).map_err(remembered)?;
    }
    let took = Timestamp::now().duration_since(began);
    let text = format!("Successfully pulled image \"{named}\" in {:.3}s", took.as_secs_f64());
    events.normal(pod, at, "Pulled", text);
    image.ok_or_else(|| failed(format!("image {named} does not exist after a successful pull")))
}

/// Pulls an image with the first credential that the registry accepts, and returns its index.
/// Without credentials, pulls anonymously.
async fn pull_with_any(
    context: &Context,
    reference: &str,
    credentials: &[v1::AuthConfig],
    sandbox: &v1::PodSandboxConfig,
) -> Result<Option<usize>, String> {
    let mut errors = Vec::new();
    for index in 0..credentials.len().max(1) {
        let auth = credentials.get(index);
        let request = v1::PullImageRequest {
            image: Some(v1::ImageSpec { image: reference.to_owned(), ..v1::ImageSpec::default() }),
            auth: auth.cloned(),
            sandbox_config: Some(sandbox.clone()),
        };
        match context.cri.pull_image(request).await {
            Ok(_) => return Ok(auth.map(|_| index)),
            Err(error) => errors.push(error.to_string()),
        }
    }
    errors.dedup();
    Err(errors.join(", "))
}

/// The pod's `imagePullSecrets` credentials for an image. An event names unusable Secrets.
async fn credentials_for(context: &Context, pod: &Pod, reference: &str) -> Vec<v1::AuthConfig> {
    let secrets = pod.spec.iter().flat_map(|spec| spec.image_pull_secrets.iter().flatten());
    let mut seen = BTreeSet::new();
    let names = secrets.map(|secret| &secret.name).filter(|name| !name.is_empty() && seen.insert(*name));
    let names: Vec<String> = names.cloned().collect();
    if names.is_empty() {
        return Vec::new();
    }
    let found = volume::fetch(context, pod, (Vec::new(), names.clone())).await;
    let (mut known, mut unusable) = (Vec::new(), Vec::new());
    for name in names {
        let secret = found.as_ref().ok().and_then(|sources| sources.secrets.get(&name)?.as_ref());
        match secret.map(credentials::read) {
            Some(Ok(credentials)) => known.extend(credentials),
            Some(Err(why)) => unusable.push(format!("{name}: {why}")),
            None => unusable.push(name),
        }
    }
    if !unusable.is_empty() {
        let names = unusable.join(", ") + &found.err().map(|error| format!(": {error}")).unwrap_or_default();
        let text = format!(
            "Unable to retrieve some image pull secrets ({names}); attempting to pull the image may not succeed."
        );
        context.recorder.warning(pod, None, "FailedToRetrieveImagePullSecret", text);
    }
    credentials::matching(&known, reference)
}

fn lock(context: &Context) -> std::sync::MutexGuard<'_, crate::pod::Backoffs> {
    context.image_backoffs.lock().unwrap_or_else(PoisonError::into_inner)
}

fn backoff_key(key: &PodKey, image: &str) -> String {
    format!("{}_{image}", key.uid)
}

async fn status(context: &Context, reference: &str) -> Result<Option<Image>, skep_cri::Error> {
    let image = Some(v1::ImageSpec { image: reference.to_owned(), ..v1::ImageSpec::default() });
    let answer = context.cri.image_status(v1::ImageStatusRequest { image, verbose: false }).await?;
    Ok(answer.image.map(|image| Image {
        id: image.id,
        user: match (image.uid, image.username.split(':').next().unwrap_or_default()) {
            (Some(uid), _) => ImageUser::Id(uid.value),
            (None, "") => ImageUser::Id(0),
            (None, name) => name.parse().map_or_else(|_| ImageUser::Name(name.to_owned()), ImageUser::Id),
        },
    }))
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Policy {
    Always,
    IfNotPresent,
    Never,
}

fn policy(container: &Container, reference: &str) -> Policy {
    match container.image_pull_policy.as_deref() {
        Some("Always") => Policy::Always,
        Some("Never") => Policy::Never,
        Some("IfNotPresent") => Policy::IfNotPresent,
        _ if reference.ends_with(":latest") => Policy::Always,
        _ => Policy::IfNotPresent,
    }
}

/// Adds `:latest` to a reference that has neither tag nor digest. `None` if the reference is
/// malformed.
fn with_tag(image: &str) -> Option<String> {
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
        if !host.chars().all(|c| c.is_ascii_alphanumeric() || ".:-[]".contains(c)) {
            return None;
        }
    }
    let component = |part: &&str| {
        let edges = |c: Option<char>| c.is_some_and(|c| c.is_ascii_lowercase() || c.is_ascii_digit());
        let inner = |c: char| c.is_ascii_lowercase() || c.is_ascii_digit() || "._-".contains(c);
        edges(part.chars().next()) && edges(part.chars().last()) && part.chars().all(inner) && !part.contains("..")
    };
    let word = |c: char| c.is_ascii_alphanumeric() || c == '_';
    let tag_fits =
        |tag: &str| tag.len() <= 128 && tag.starts_with(word) && tag.chars().all(|c| word(c) || ".-".contains(c));
    let digest_fits = |digest: &str| {
        digest.split_once(':').is_some_and(|(kind, hex)| {
            !kind.is_empty() && hex.len() >= 32 && hex.chars().all(|c| c.is_ascii_hexdigit())
        })
    };
    let fits = parts.iter().all(component) && tag.is_none_or(tag_fits) && digest.is_none_or(digest_fits);
    let complete = tag.is_some() || digest.is_some();
    fits.then(|| if complete { image.to_owned() } else { format!("{image}:latest") })
}

/// Whether the first of several components of a reference names a registry.
fn is_host(part: &str) -> bool {
    part.contains(['.', ':']) || part == "localhost" || part.chars().any(char::is_uppercase)
}

/// The error of `github.com/distribution/reference` for a malformed reference.
fn why_malformed(image: &str) -> String {
    let (host, rest) = image.split_once('/').filter(|(first, _)| is_host(first)).unwrap_or(("docker.io", image));
    let name = rest.split_once(':').map_or(rest, |(name, _)| name);
    if !name.chars().any(char::is_uppercase) {
        return "invalid reference format".to_owned();
    }
    let prefix = if host == "docker.io" && !rest.contains('/') { "library/" } else { "" };
    format!("invalid reference format: repository name ({prefix}{name}) must be lowercase")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_repository_in_upper_case_is_named() {
        assert!(why_malformed("Web:V1").ends_with("repository name (library/Web) must be lowercase"));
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
