//! Warnings for pods and pod templates. `root` is the path of a template with a dot at its end, and
//! empty for a pod.

use std::collections::{BTreeMap, HashMap, HashSet};

use k8s_openapi::api::core::v1::{
    Container, ContainerPort, DownwardAPIVolumeFile, KeyToPath, Pod, PodAffinityTerm, PodSpec,
    PodTemplateSpec, Volume, VolumeProjection, WeightedPodAffinityTerm,
};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;

use super::{
    WARNINGS_MAX, annotations, claim_spec, deprecated, each, fractional_bytes, name, network,
    selector_term,
};
use crate::field::repeats;
use crate::names;
use crate::pod_spec::APP_ARMOR_ANNOTATION;

/// Each port of a pod, and each file of a volume, is compared with this many others.
const COMPARED_MAX: usize = 64;
/// Longer paths of files are not compared.
const PATH_BYTES_MAX: usize = 4096;

const ANNOTATIONS: [(&str, &str); 3] = [
    (
        "scheduler.alpha.kubernetes.io/critical-pod",
        "non-functional in v1.16+; use the \"priorityClassName\" field instead",
    ),
    (
        "security.alpha.kubernetes.io/sysctls",
        "non-functional in v1.11+; use the \"sysctls\" field instead",
    ),
    (
        "security.alpha.kubernetes.io/unsafe-sysctls",
        "non-functional in v1.11+; use the \"sysctls\" field instead",
    ),
];
const SECCOMP: &str = "non-functional in v1.27+; use the \"seccompProfile\" field instead";
const APP_ARMOR: &str = "deprecated since v1.30; use the \"appArmorProfile\" field instead";
const NO_SELECTOR: &str = "labelSelector: a null labelSelector results in matching no pod";

/// Only the creation of a pod has warnings: controllers would ignore them on updates.
pub(crate) fn pod(new: &Pod, old: Option<&Pod>) -> Vec<String> {
    let Some(spec) = new.spec.as_ref().filter(|_| old.is_none()) else {
        return Vec::new();
    };
    name(&new.metadata, "the Pod's hostname")
        .into_iter()
        .chain(of_spec("", &new.metadata, spec))
        .collect()
}

/// The warnings for a template at this path.
pub(crate) fn template(path: &str, template: &PodTemplateSpec) -> Vec<String> {
    let Some(spec) = &template.spec else {
        return Vec::new();
    };
    of_spec(
        &format!("{path}."),
        template.metadata.as_ref().unwrap_or(&ObjectMeta::default()),
        spec,
    )
}

fn of_spec(root: &str, meta: &ObjectMeta, spec: &PodSpec) -> Vec<String> {
    let mut found = Vec::new();
    let at = format!("{root}spec");
    of_placement(&mut found, &at, spec);
    found.extend(annotations(root, meta, &ANNOTATIONS));
    for (i, volume) in each(&spec.volumes) {
        of_volume(&mut found, &format!("{at}.volumes[{i}]"), volume);
        of_files(&mut found, volume);
    }
    let repeated = repeats(spec.host_aliases.iter().flatten(), |alias| &alias.ip);
    for (i, alias) in each(&spec.host_aliases) {
        let path = format!("{at}.hostAliases[{i}].ip");
        found.extend(
            repeated
                .contains(&i)
                .then(|| format!("{path}: duplicate ip {:?}", alias.ip)),
        );
        found.extend(network::ip(&path, &alias.ip));
    }
    let repeated = repeats(spec.image_pull_secrets.iter().flatten(), |secret| {
        &secret.name
    });
    for (i, secret) in each(&spec.image_pull_secrets) {
        let path = format!("{at}.imagePullSecrets[{i}].name");
        found.extend(
            repeated
                .contains(&i)
                .then(|| format!("{path}: duplicate name {:?}", secret.name)),
        );
        found.extend(
            secret
                .name
                .is_empty()
                .then(|| format!("{path}: invalid empty name \"\"")),
        );
    }
    found.extend(fractional_bytes(
        format_args!("{at}.overhead"),
        spec.overhead.as_ref(),
    ));
    if spec
        .security_context
        .as_ref()
        .is_none_or(|context| context.seccomp_profile.is_none())
    {
        found.extend(annotations(
            root,
            meta,
            &[("seccomp.security.alpha.kubernetes.io/pod", SECCOMP)],
        ));
    }
    let init = each(&spec.init_containers)
        .map(|(i, container)| (format!("{at}.initContainers[{i}]"), container));
    let main = spec
        .containers
        .iter()
        .enumerate()
        .map(|(i, container)| (format!("{at}.containers[{i}]"), container));
    let containers: Vec<(String, &Container)> = init.chain(main).collect();
    for (path, container) in &containers {
        of_profiles(&mut found, root, meta, container);
        of_container(&mut found, path, container);
    }
    of_ports(&mut found, &containers);
    if spec
        .termination_grace_period_seconds
        .is_some_and(|seconds| seconds < 0)
    {
        let why = "must be >= 0; negative values are invalid and will be treated as 1";
        found.push(format!("{at}.terminationGracePeriodSeconds: {why}"));
    }
    if let Some(affinity) = &spec.affinity {
        if let Some(near) = &affinity.pod_affinity {
            let required = &near.required_during_scheduling_ignored_during_execution;
            let preferred = &near.preferred_during_scheduling_ignored_during_execution;
            of_pod_terms(
                &mut found,
                &format!("{at}.affinity.podAffinity"),
                required,
                preferred,
            );
        }
        if let Some(far) = &affinity.pod_anti_affinity {
            let required = &far.required_during_scheduling_ignored_during_execution;
            let preferred = &far.preferred_during_scheduling_ignored_during_execution;
            of_pod_terms(
                &mut found,
                &format!("{at}.affinity.podAntiAffinity"),
                required,
                preferred,
            );
        }
    }
    let servers = spec
        .dns_config
        .iter()
        .flat_map(|config| each(&config.nameservers));
    found.extend(servers.filter_map(|(i, text)| {
        network::ip(format_args!("{at}.dnsConfig.nameservers[{i}]"), text)
    }));
    found.truncate(WARNINGS_MAX);
    found
}

fn of_placement(found: &mut Vec<String>, at: &str, spec: &PodSpec) {
    for key in spec.node_selector.iter().flat_map(BTreeMap::keys) {
        found.extend(deprecated(key).map(|why| format!("{at}.nodeSelector[{key}]: {why}")));
    }
    if let Some(affinity) = spec
        .affinity
        .as_ref()
        .and_then(|affinity| affinity.node_affinity.as_ref())
    {
        let path =
            format!("{at}.affinity.nodeAffinity.requiredDuringSchedulingIgnoredDuringExecution");
        let required = affinity
            .required_during_scheduling_ignored_during_execution
            .iter();
        for (i, term) in required
            .flat_map(|required| &required.node_selector_terms)
            .enumerate()
        {
            found.extend(selector_term(
                format_args!("{path}.nodeSelectorTerms[{i}]"),
                term,
            ));
        }
        for (i, term) in each(&affinity.preferred_during_scheduling_ignored_during_execution) {
            let path = format!(
                "{at}.affinity.nodeAffinity.preferredDuringSchedulingIgnoredDuringExecution[{i}].preference"
            );
            found.extend(selector_term(&path, &term.preference));
            for (j, expression) in each(&term.preference.match_expressions) {
                for (k, value) in each(&expression.values).take(COMPARED_MAX) {
                    let invalid = |why| {
                        format!(
                            "{path}.matchExpressions[{j}].values[{k}]: {value} is invalid, {why}"
                        )
                    };
                    found.extend(names::label_value(value).into_iter().map(invalid));
                }
            }
        }
    }
    for (i, constraint) in each(&spec.topology_spread_constraints) {
        let path = format!("{at}.topologySpreadConstraints[{i}]");
        let key = &constraint.topology_key;
        found.extend(deprecated(key).map(|why| format!("{path}.topologyKey: {key} is {why}")));
        found.extend(
            constraint
                .label_selector
                .is_none()
                .then(|| format!("{path}.{NO_SELECTOR}")),
        );
    }
}

fn of_pod_terms(
    found: &mut Vec<String>,
    at: &str,
    required: &Option<Vec<PodAffinityTerm>>,
    preferred: &Option<Vec<WeightedPodAffinityTerm>>,
) {
    for (i, _) in each(required).filter(|(_, term)| term.label_selector.is_none()) {
        found.push(format!(
            "{at}.requiredDuringSchedulingIgnoredDuringExecution[{i}].{NO_SELECTOR}"
        ));
    }
    for (i, _) in
        each(preferred).filter(|(_, term)| term.pod_affinity_term.label_selector.is_none())
    {
        found.push(format!("{at}.preferredDuringSchedulingIgnoredDuringExecution[{i}].podAffinityTerm.{NO_SELECTOR}"));
    }
}

fn of_volume(found: &mut Vec<String>, at: &str, volume: &Volume) {
    let removed = [
        (
            volume.photon_persistent_disk.is_some(),
            "photonPersistentDisk: deprecated in v1.11, non-functional in v1.16+",
        ),
        (
            volume.git_repo.is_some(),
            "gitRepo: deprecated in v1.11, and disabled by default in v1.33+",
        ),
        (
            volume.scale_io.is_some(),
            "scaleIO: deprecated in v1.16, non-functional in v1.22+",
        ),
        (
            volume.flocker.is_some(),
            "flocker: deprecated in v1.22, non-functional in v1.25+",
        ),
        (
            volume.storageos.is_some(),
            "storageOS: deprecated in v1.22, non-functional in v1.25+",
        ),
        (
            volume.quobyte.is_some(),
            "quobyte: deprecated in v1.22, non-functional in v1.25+",
        ),
        (
            volume.glusterfs.is_some(),
            "glusterfs: deprecated in v1.25, non-functional in v1.26+",
        ),
        (
            volume.cephfs.is_some(),
            "cephfs: deprecated in v1.28, non-functional in v1.31+",
        ),
        (
            volume.rbd.is_some(),
            "rbd: deprecated in v1.28, non-functional in v1.31+",
        ),
    ];
    found.extend(
        removed
            .into_iter()
            .filter(|(is_used, _)| *is_used)
            .map(|(_, text)| format!("{at}.{text}")),
    );
    if let Some(template) = volume
        .ephemeral
        .as_ref()
        .and_then(|source| source.volume_claim_template.as_ref())
    {
        found.extend(claim_spec(
            &format!("{at}.ephemeral.volumeClaimTemplate.spec"),
            &template.spec,
        ));
    }
}

/// A file of a volume.
#[derive(Clone, Copy)]
struct File<'a> {
    path: &'a str,
    /// The kind and the name of its source in a projected volume.
    source: Source<'a>,
}

type Source<'a> = (&'static str, Option<&'a str>);

const PLAIN: Source<'static> = ("", None);

/// Validation does not limit the name's length, and each warning repeats it.
fn describe((kind, name): Source<'_>) -> String {
    let shown = name.map(|name| {
        name.chars()
            .take(names::SUBDOMAIN_BYTES_MAX)
            .collect::<String>()
    });
    shown.map_or_else(|| kind.to_owned(), |name| format!("{kind} {name:?}"))
}

fn keys<'a>(items: &'a Option<Vec<KeyToPath>>, source: Source<'a>) -> Vec<File<'a>> {
    items
        .iter()
        .flatten()
        .map(|item| File {
            path: &item.path,
            source,
        })
        .collect()
}

fn fields<'a>(items: &'a Option<Vec<DownwardAPIVolumeFile>>, source: Source<'a>) -> Vec<File<'a>> {
    items
        .iter()
        .flatten()
        .map(|item| File {
            path: &item.path,
            source,
        })
        .collect()
}

fn projected(source: &VolumeProjection) -> Vec<File<'_>> {
    let mut files = Vec::new();
    files.extend(
        source
            .config_map
            .iter()
            .flat_map(|map| keys(&map.items, ("ConfigMap", Some(map.name.as_str())))),
    );
    files.extend(
        source
            .secret
            .iter()
            .flat_map(|secret| keys(&secret.items, ("Secret", Some(secret.name.as_str())))),
    );
    files.extend(
        source
            .downward_api
            .iter()
            .flat_map(|api| fields(&api.items, ("DownwardAPI", None))),
    );
    let token = source.service_account_token.iter();
    files.extend(token.map(|token| File {
        path: &token.path,
        source: ("ServiceAccountToken", None),
    }));
    files.extend(source.cluster_trust_bundle.iter().map(|bundle| File {
        path: &bundle.path,
        source: (
            "ClusterTrustBundle",
            bundle.name.as_deref().or(bundle.signer_name.as_deref()),
        ),
    }));
    if let Some(certificate) = &source.pod_certificate {
        let paths = [
            (&certificate.certificate_chain_path, "PodCertificate chain"),
            (&certificate.key_path, "PodCertificate key"),
            (
                &certificate.credential_bundle_path,
                "PodCertificate credential bundle",
            ),
        ];
        files.extend(paths.into_iter().filter_map(|(path, kind)| {
            Some(File {
                path: path.as_deref()?,
                source: (kind, None),
            })
        }));
    }
    files
}

/// Files that would replace each other, or of which one would be the directory of another.
fn of_files(found: &mut Vec<String>, volume: &Volume) {
    let name = &volume.name;
    let (source, mut files): (Source<'_>, _) = if let Some(map) = &volume.config_map {
        (
            ("ConfigMap", Some(map.name.as_str())),
            keys(&map.items, PLAIN),
        )
    } else if let Some(secret) = &volume.secret {
        (
            ("Secret", secret.secret_name.as_deref()),
            keys(&secret.items, PLAIN),
        )
    } else if let Some(api) = &volume.downward_api {
        (("DownwardAPI", None), fields(&api.items, PLAIN))
    } else {
        let sources = || {
            volume
                .projected
                .iter()
                .flat_map(|projected| projected.sources.iter().flatten())
        };
        if sources().any(|source| *source == VolumeProjection::default()) {
            found.push(format!(
                "volume {name:?} (Projected) has no sources provided"
            ));
        }
        if sources()
            .flat_map(|source| &source.pod_certificate)
            .any(|source| source.key_type == "ECDSAP521")
        {
            found.push(format!(
                "volume {name:?} (Projected): Skep cannot generate ECDSAP521 keys; use ECDSAP384"
            ));
        }
        (("Projected", None), sources().flat_map(projected).collect())
    };
    files.retain_mut(|file| {
        file.path = file.path.trim_end_matches('/');
        (1..=PATH_BYTES_MAX).contains(&file.path.len())
    });
    let is_in = |path: &str, dir: &str| {
        path.strip_prefix(dir)
            .is_some_and(|rest| rest.is_empty() || rest.starts_with('/'))
    };
    let show = |file: &File<'_>| match file.source {
        ("", _) => format!("{:?}", file.path),
        source => format!("{:?} ({})", file.path, describe(source)),
    };
    for (i, file) in files.iter().enumerate() {
        for other in files.iter().take(i.min(COMPARED_MAX)) {
            if found.len() < WARNINGS_MAX
                && (is_in(file.path, other.path) || is_in(other.path, file.path))
            {
                let source = describe(source);
                let file = show(file);
                let other = show(other);
                found.push(format!(
                    "volume {name:?} ({source}): overlapping paths: {file} with {other}"
                ));
            }
        }
    }
}

/// Annotations without the field that has replaced them. A pod has got the AppArmor field from the
/// annotation by now.
fn of_profiles(found: &mut Vec<String>, root: &str, meta: &ObjectMeta, container: &Container) {
    if meta.annotations.is_none() {
        return;
    }
    let name = &container.name;
    let context = container.security_context.as_ref();
    if context.is_none_or(|context| context.seccomp_profile.is_none()) {
        let key = format!("container.seccomp.security.alpha.kubernetes.io/{name}");
        found.extend(annotations(root, meta, &[(key.as_str(), SECCOMP)]));
    }
    if root.is_empty() || context.is_none_or(|context| context.app_armor_profile.is_none()) {
        found.extend(annotations(
            root,
            meta,
            &[(format!("{APP_ARMOR_ANNOTATION}{name}").as_str(), APP_ARMOR)],
        ));
    }
}

fn of_container(found: &mut Vec<String>, at: &str, container: &Container) {
    if let Some(resources) = &container.resources {
        found.extend(fractional_bytes(
            format_args!("{at}.resources.limits"),
            resources.limits.as_ref(),
        ));
        found.extend(fractional_bytes(
            format_args!("{at}.resources.requests"),
            resources.requests.as_ref(),
        ));
    }
    let mut named = HashSet::new();
    for (i, variable) in each(&container.env).filter(|&(_, variable)| !named.insert(&variable.name))
    {
        // A variable may extend its earlier value.
        let name = &variable.name;
        let value = variable.value.as_deref().unwrap_or_default();
        let earlier = format!("$({name})");
        if value == earlier || !value.contains(&earlier) {
            found.push(format!(
                "{at}.env[{i}]: hides previous definition of {name:?}, which may be dropped when \
                 using apply"
            ));
        }
    }
}

fn of_ports(found: &mut Vec<String>, containers: &[(String, &Container)]) {
    let ports: Vec<(String, &ContainerPort)> = containers
        .iter()
        .flat_map(|(at, container)| {
            each(&container.ports).map(move |(i, port)| (format!("{at}.ports[{i}]"), port))
        })
        .collect();
    for (i, (at, port)) in ports.iter().enumerate() {
        let (ip, number) = host(port);
        if !ip.is_empty() && number == 0 {
            let [name, protocol] =
                [&port.name, &port.protocol].map(|text| text.as_deref().unwrap_or_default());
            found.push(format!(
                "{at}: hostIP set without hostPort: {{Name:{name} HostPort:0 ContainerPort:{} \
                 Protocol:{protocol} HostIP:{ip}}}",
                port.container_port
            ));
        }
        for (other_at, other) in ports.iter().take(i.min(COMPARED_MAX)) {
            if let Some(how) = conflict(port, other).filter(|_| found.len() < WARNINGS_MAX) {
                found.push(format!("{at}: {how} port definition with {other_at}"));
            }
        }
    }
    let mut named = HashMap::new();
    for (at, port) in &ports {
        let Some(name) = port.name.as_deref().filter(|name| !name.is_empty()) else {
            continue;
        };
        let first = *named.entry(name).or_insert(at);
        if first != at {
            found.push(format!(
                "{at}: duplicate port name {name:?} with {first}, services and probes that select \
                 ports by name will use {first}"
            ));
        }
    }
}

fn host(port: &ContainerPort) -> (&str, i32) {
    (
        port.host_ip.as_deref().unwrap_or_default(),
        port.host_port.unwrap_or(0),
    )
}

fn conflict(port: &ContainerPort, other: &ContainerPort) -> Option<&'static str> {
    let (ip, number) = host(port);
    let (other_ip, other_number) = host(other);
    if port.container_port != other.container_port || port.protocol != other.protocol {
        None
    } else if (ip, number) == (other_ip, other_number) {
        Some("duplicate")
    } else if number == 0 || other_number == 0 {
        Some("overlapping")
    } else {
        (number == other_number && ip.is_empty() != other_ip.is_empty())
            .then_some("dangerously ambiguous")
    }
}
