use std::collections::HashMap;

use k8s_openapi::api::core::v1::{Container, Pod, PodSpec};
use skep_cri::v1;

use super::names::{ANNOTATION, LABEL};
use super::{Host, resources, security};
use crate::Options;
use crate::budget::Budget;
use crate::env::{by_name, expand};
use crate::image::ImageUser;
use crate::pod::{PodKey, grace_s, spec_hash};

/// A container's `command` and `args` after expansion. Beyond the limit, the container is not
/// created, and the pod gets an Event.
#[doc(alias = "limit")]
const ARGUMENTS_BYTES_MAX: usize = 2 << 20;
/// The runtime lists the annotations of all containers in one message, so long ones are cut.
const ANNOTATION_CHARS: usize = 256;

/// The input of [`container_config`], besides the pod.
#[derive(Debug)]
pub(crate) struct ContainerInput<'a> {
    pub(crate) key: &'a PodKey,
    pub(crate) options: &'a Options,
    pub(crate) attempt: u32,
    /// The number of restarts of all the pod's containers.
    pub(crate) round: u32,
    /// For an ephemeral container: the id of the container whose process namespace it shares.
    pub(crate) target: Option<String>,
    /// The image's name in the runtime.
    pub(crate) image_ref: &'a str,
    /// The user of the image: a number or a name.
    pub(crate) image_user: ImageUser,
    pub(crate) env: Vec<(String, String)>,
    pub(crate) mounts: Vec<v1::Mount>,
    pub(crate) devices: Vec<v1::Device>,
    pub(crate) host: Host,
}

/// The CRI configuration of one container.
pub(crate) fn container_config(
    pod: &Pod,
    container: &Container,
    input: ContainerInput<'_>,
) -> Result<v1::ContainerConfig, String> {
    let none = PodSpec::default();
    let spec = pod.spec.as_ref().unwrap_or(&none);
    let key = input.key;
    let image = container.image.clone().unwrap_or_default();
    let (command, args) = arguments(container, &input.env)?;
    let labels = HashMap::from([
        (LABEL.container.to_owned(), container.name.clone()),
        (LABEL.pod_name.to_owned(), key.name.clone()),
        (LABEL.pod_namespace.to_owned(), key.namespace.clone()),
        (LABEL.pod_uid.to_owned(), key.uid.clone()),
    ]);
    let annotations = HashMap::from([
        (ANNOTATION.hash.to_owned(), spec_hash(container)),
        (
            ANNOTATION.restart_count.to_owned(),
            input.attempt.to_string(),
        ),
        (
            ANNOTATION.message_path.to_owned(),
            message_path(container)
                .chars()
                .take(ANNOTATION_CHARS)
                .collect(),
        ),
        (
            ANNOTATION.message_policy.to_owned(),
            container
                .termination_message_policy
                .clone()
                .unwrap_or_else(|| "File".to_owned()),
        ),
        (ANNOTATION.grace.to_owned(), grace_s(pod).to_string()),
        (ANNOTATION.round.to_owned(), input.round.to_string()),
    ]);
    let mut security =
        security::container_security(spec, container, input.image_user, input.options).map_err(
            |error| {
                format!(
                    "{error} (pod: \"{}_{}({})\", container: {})",
                    key.name, key.namespace, key.uid, container.name
                )
            },
        )?;
    if let (Some(target), Some(namespaces)) = (input.target, &mut security.namespace_options) {
        namespaces.pid = v1::NamespaceMode::Target as i32;
        namespaces.target_id = target;
    }
    Ok(v1::ContainerConfig {
        metadata: Some(v1::ContainerMetadata {
            name: container.name.clone(),
            attempt: input.attempt,
        }),
        image: Some(v1::ImageSpec {
            image: input.image_ref.to_owned(),
            user_specified_image: image,
            ..v1::ImageSpec::default()
        }),
        command,
        args,
        working_dir: container.working_dir.clone().unwrap_or_default(),
        envs: input
            .env
            .into_iter()
            .map(|(key, value)| v1::KeyValue { key, value })
            .collect(),
        mounts: input.mounts,
        devices: input.devices,
        labels,
        annotations,
        log_path: format!("{}/{}.log", container.name, input.attempt),
        stdin: container.stdin == Some(true),
        stdin_once: container.stdin_once == Some(true),
        tty: container.tty == Some(true),
        linux: Some(v1::LinuxContainerConfig {
            resources: Some(resources::container_resources(spec, container, input.host)),
            security_context: Some(security),
        }),
        ..v1::ContainerConfig::default()
    })
}

/// `command` and `args`, with the variables of `env`.
fn arguments(
    container: &Container,
    env: &[(String, String)],
) -> Result<(Vec<String>, Vec<String>), String> {
    let env = by_name(env);
    let mut budget = Budget::new(ARGUMENTS_BYTES_MAX, "a container's command and args");
    let mut expanded = |field: &str, words: &Option<Vec<String>>| {
        let words = words.iter().flatten().enumerate().map(|(index, word)| {
            let word = expand(word, |name| env.get(name).copied(), &mut budget);
            word.map_err(|exceeded| format!("{field}[{index}]: {exceeded}"))
        });
        words.collect::<Result<Vec<_>, _>>()
    };
    Ok((
        expanded("command", &container.command)?,
        expanded("args", &container.args)?,
    ))
}

/// The path in the container of its termination message.
pub(crate) fn message_path(container: &Container) -> &str {
    container
        .termination_message_path
        .as_deref()
        .filter(|path| !path.is_empty())
        .unwrap_or("/dev/termination-log")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn command_and_args_share_one_limit() {
        let env = [("A".to_owned(), "x".repeat(ARGUMENTS_BYTES_MAX / 2))];
        let with = |arg: &str| {
            let command = Some(vec!["$(A)".to_owned()]);
            let args = Some(vec![arg.to_owned()]);
            arguments(
                &Container {
                    command,
                    args,
                    ..Container::default()
                },
                &env,
            )
            .map(drop)
        };
        assert_eq!(with("$(A)"), Ok(()));
        assert!(
            with("$(A)x")
                .is_err_and(|text| text.starts_with("args[0]: exceeds the limit of 2097152 bytes"))
        );
    }
}
