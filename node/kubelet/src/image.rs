//! Image pulls: whether to pull, the pull itself, and its failures.

mod credentials;
mod options;
mod providers;
mod pulls;
mod records;
mod reference;

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use jiff::Timestamp;
use k8s_openapi::api::core::v1::{Container, Pod};
use skep_clock::TimestampExt as _;
use skep_cri::v1;

use crate::context::Context;
use crate::pod::PodKey;
use crate::pools::{PULLS, PULLS_OF_IMAGE};
use crate::volume;

use credentials::Credential;
pub use options::{PullOptions, PullVerification};
pub(crate) use providers::Providers;
pub(crate) use pulls::Pulls;
use reference::{repository, why_malformed, with_tag};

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
    let missing = |reason, message: String| ImageError {
        reason,
        message,
        retry_at: now.plus(RETRY),
    };
    let Some(reference) = with_tag(&named) else {
        let why = why_malformed(&named);
        let message = format!(
            "Failed to apply default image tag \"{named}\": couldn't parse image name \"{named}\": {why}"
        );
        events.warning(pod, at, "InspectFailed", message.clone());
        events.warning(pod, at, "Failed", "Error: InvalidImageName");
        return Err(missing("InvalidImageName", message));
    };
    let current = status(context, &reference).await.map_err(|error| {
        events.warning(
            pod,
            at,
            "Failed",
            format!("Failed to inspect image \"{named}\": {error}"),
        );
        missing(
            "ImageInspectError",
            format!("Failed to inspect image \"{named}\": {error}"),
        )
    })?;
    let credentials = credentials_for(context, pod, &reference).await;
    let logins: Vec<_> = credentials.iter().map(Credential::login).collect();
    let is_allowed = |image: &v1::Image| {
        context
            .pulls
            .allows(&repository(&reference), image, &logins)
    };
    match (policy(container, &reference), current) {
        (Policy::Never | Policy::IfNotPresent, Some(image)) if is_allowed(&image) => {
            let text = format!(
                "Container image \"{named}\" already present on machine and can be accessed by the pod"
            );
            events.normal(pod, at, "Pulled", text);
            Ok(image.into())
        }
        // The message does not reveal that another pod has pulled the image.
        (Policy::Never, _) => {
            let message =
                format!("Container image \"{named}\" is not present with pull policy of Never");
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
    credentials: Vec<Credential>,
    sandbox: &v1::PodSandboxConfig,
) -> Result<Image, ImageError> {
    let named = container.image.clone().unwrap_or_default();
    let at = Some(container.name.as_str());
    let events = &context.recorder;
    let key = backoff_key(&PodKey::of(pod), &named);
    let queued = Instant::now();
    events.normal(pod, at, "Pulling", format!("Pulling image \"{named}\""));
    let failed = |error: String| {
        let now = Timestamp::now();
        context.image_backoffs.lock().remove_expired(now);
        let delay = context.image_backoffs.lock().step(&key, now, now);
        events.warning(
            pod,
            at,
            "Failed",
            format!("Failed to pull image \"{named}\": {error}"),
        );
        events.warning(pod, at, "Failed", "Error: ErrImagePull");
        ImageError {
            reason: "ErrImagePull",
            message: error,
            retry_at: now.plus(delay),
        }
    };
    let namespace = pod.metadata.namespace.as_deref().unwrap_or_default();
    let _permits = (
        PULLS_OF_IMAGE
            .acquire(&format!("{namespace}/{reference}"))
            .await,
        PULLS.acquire(namespace).await,
    );
    let began = Instant::now();
    let image = pull_and_record(context, reference, credentials, sandbox)
        .await
        .map_err(failed)?;
    context.image_backoffs.lock().reset(&key);
    let [took, total] = [began, queued].map(|since| since.elapsed().as_secs_f64());
    let text = format!(
        "Successfully pulled image \"{named}\" in {took:.3}s ({total:.3}s including waiting). Image size: {} bytes.",
        image.size
    );
    events.normal(pod, at, "Pulled", text);
    Ok(image.into())
}

/// Pulls an image with the pod's credentials or else the node's, and records who may use it.
async fn pull_and_record(
    context: &Context,
    reference: &str,
    of_pod: Vec<Credential>,
    sandbox: &v1::PodSandboxConfig,
) -> Result<v1::Image, String> {
    let repository = repository(reference);
    let of_node = credentials::matching(
        &credentials::of_node(&context.options.root_dir),
        &repository,
    );
    let of_plugins = context.providers.credentials(&repository).await;
    let mut all: Vec<_> = of_pod
        .iter()
        .chain(&of_node)
        .chain(&of_plugins)
        .map(|found| Some(found.auth.clone()))
        .collect();
    // An expired login in the node's file must not keep pods from public images.
    if of_pod.is_empty() && of_plugins.is_empty() {
        all.push(None);
    }
    let pull = context.pulls.begin(&context.cri, &repository).await;
    let pull = pull.map_err(|error| format!("failed to record the image pull: {error}"))?;
    match pull_with_any(context, reference, &all, sandbox).await {
        // Another pull may have moved the tag already.
        Ok((image_ref, index)) => {
            let image = status(context, &image_ref)
                .await
                .map_err(|error| error.to_string())?;
            let image = image.ok_or("the image does not exist after a successful pull")?;
            pull.succeed(&image.id, of_pod.get(index).map(Credential::login))
                .await;
            Ok(image)
        }
        Err(errors) => {
            // Without a response, the runtime may have stored the image.
            if errors.iter().all(is_response) {
                pull.fail().await;
            }
            Err(describe(&errors))
        }
    }
}

/// Pulls an image with the first credential that the registry accepts. `None` is anonymous.
/// Returns the runtime's name for the image, and the index of the attempt.
async fn pull_with_any(
    context: &Context,
    reference: &str,
    credentials: &[Option<v1::AuthConfig>],
    sandbox: &v1::PodSandboxConfig,
) -> Result<(String, usize), Vec<skep_cri::Error>> {
    let mut errors = Vec::new();
    for (index, auth) in credentials.iter().enumerate() {
        let request = v1::PullImageRequest {
            image: Some(v1::ImageSpec {
                image: reference.to_owned(),
                ..v1::ImageSpec::default()
            }),
            auth: auth.clone(),
            sandbox_config: Some(sandbox.clone()),
        };
        let error = match context
            .cri
            .pull_image(request, context.options.pulls.progress_timeout)
            .await
        {
            Ok(pulled) => return Ok((pulled.image_ref, index)),
            Err(error) => error,
        };
        errors.push(error);
        // Another credential would wait just as long.
        if errors.last().is_some_and(skep_cri::Error::is_timeout) {
            break;
        }
    }
    Err(errors)
}

/// Only the errors of the connection have a source.
fn is_response(error: &skep_cri::Error) -> bool {
    matches!(error, skep_cri::Error::Call(status) if std::error::Error::source(&**status).is_none())
}

/// The errors of all attempts, as the kubelet prints them.
fn describe(errors: &[skep_cri::Error]) -> String {
    let text = |error: &skep_cri::Error| {
        if error.code() == Some(tonic::Code::Unknown) {
            error.message()
        } else {
            error.to_string()
        }
    };
    let mut texts: Vec<String> = errors.iter().map(text).collect();
    texts.dedup();
    if texts.len() > 1 {
        format!("[{}]", texts.join(", "))
    } else {
        texts.concat()
    }
}

/// The pod's `imagePullSecrets` credentials for an image. An event names unusable Secrets.
async fn credentials_for(context: &Context, pod: &Pod, reference: &str) -> Vec<Credential> {
    let secrets = pod
        .spec
        .iter()
        .flat_map(|spec| spec.image_pull_secrets.iter().flatten());
    let mut seen = BTreeSet::new();
    let names = secrets
        .map(|secret| &secret.name)
        .filter(|name| !name.is_empty() && seen.insert(*name));
    let names: Vec<String> = names.cloned().collect();
    if names.is_empty() {
        return Vec::new();
    }
    let found = volume::fetch(context, pod, (Vec::new(), names.clone())).await;
    let mut known = Vec::new();
    let mut unusable = Vec::new();
    for name in names {
        let secret = found
            .as_ref()
            .ok()
            .and_then(|sources| sources.secrets.get(&name)?.as_ref());
        match secret.map(credentials::read) {
            Some(Ok(credentials)) => known.extend(credentials),
            Some(Err(why)) => unusable.push(format!("{name}: {why}")),
            None => unusable.push(name),
        }
    }
    if !unusable.is_empty() {
        let names = unusable.join(", ")
            + &found
                .err()
                .map(|error| format!(": {error}"))
                .unwrap_or_default();
        let text = format!(
            "Unable to retrieve some image pull secrets ({names}); attempting to pull the image may not succeed."
        );
        context
            .recorder
            .warning(pod, None, "FailedToRetrieveImagePullSecret", text);
    }
    credentials::matching(&known, reference)
}

fn backoff_key(key: &PodKey, image: &str) -> String {
    format!("{}_{image}", key.uid)
}

async fn status(context: &Context, reference: &str) -> Result<Option<v1::Image>, skep_cri::Error> {
    let image = Some(v1::ImageSpec {
        image: reference.to_owned(),
        ..v1::ImageSpec::default()
    });
    Ok(context
        .cri
        .image_status(v1::ImageStatusRequest {
            image,
            verbose: false,
        })
        .await?
        .image)
}

impl From<v1::Image> for Image {
    fn from(image: v1::Image) -> Self {
        Self {
            id: image.id,
            user: match (
                image.uid,
                image.username.split(':').next().unwrap_or_default(),
            ) {
                (Some(uid), _) => ImageUser::Id(uid.value),
                (None, "") => ImageUser::Id(0),
                (None, name) => name
                    .parse()
                    .map_or_else(|_| ImageUser::Name(name.to_owned()), ImageUser::Id),
            },
        }
    }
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
