//! Extended resources that a DeviceClass provides (KEP-5004). A pod requests them in its limits, as
//! with a device plugin. On nodes without such a plugin, the pod gets a ResourceClaim.

use std::collections::BTreeMap;

use k8s_openapi::api::core::v1::{Container, ContainerExtendedResourceRequest, Pod};
use k8s_openapi::api::resource::v1::{
    DeviceClaim, DeviceClass, DeviceRequest, ExactDeviceRequest, ResourceClaim, ResourceClaimSpec,
};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{ObjectMeta, OwnerReference};
use kube::{Resource as _, ResourceExt as _};
use skep_informer::{Index, Informer};

use crate::handle::Handle;
use crate::resources::Resources;

/// Each class provides a resource with this prefix and its name.
const BY_NAME: &str = "deviceclass.resource.kubernetes.io/";
const ANNOTATION: &str = "resource.kubernetes.io/extended-resource-claim";

/// Class names by resource name.
pub(super) type Provided = BTreeMap<String, String>;

/// The classes, by the resources that they provide.
pub(in crate::plugins) struct Providers {
    classes: Informer<DeviceClass>,
    by_resource: Index<DeviceClass>,
}

impl Providers {
    pub(in crate::plugins) fn new(handle: &Handle) -> Self {
        let classes = handle.watch::<DeviceClass>();
        let by_resource = classes.index("extended-resource", |class| {
            Vec::from_iter(
                class
                    .spec
                    .as_ref()
                    .and_then(|spec| spec.extended_resource_name.clone()),
            )
        });
        Self {
            classes,
            by_resource,
        }
    }

    /// The name of the class that provides a resource; the newest, if several do.
    pub(in crate::plugins) fn class_of(&self, resource: &str) -> Option<String> {
        let mut classes = match resource.strip_prefix(BY_NAME) {
            Some(name) => Vec::from_iter(self.classes.get("", name)),
            None if resource.contains('/') => self.by_resource.get(resource),
            None => return None,
        };
        classes.sort_by_key(|class| {
            (
                std::cmp::Reverse(class.creation_timestamp()),
                class.name_any(),
            )
        });
        classes.first().map(|class| class.name_any())
    }

    pub(super) fn of(&self, requests: &Resources) -> Provided {
        requests
            .iter()
            .filter_map(|(name, _)| Some((name.to_owned(), self.class_of(name)?)))
            .collect()
    }
}

/// The claim for these resources of a pod, and the mapping of its requests to containers. Until the
/// claim is created, it uses the pod's UID.
pub(super) fn plan_claim(
    pod: &Pod,
    provided: &Provided,
) -> (ResourceClaim, Vec<ContainerExtendedResourceRequest>) {
    let mut requests = Vec::new();
    let mut mappings = Vec::new();
    for (resource, class) in provided {
        for Share {
            name,
            count,
            containers,
        } in shares(pod, resource)
        {
            mappings.extend(containers.into_iter().map(|container| {
                ContainerExtendedResourceRequest {
                    container_name: container.to_owned(),
                    request_name: name.clone(),
                    resource_name: resource.clone(),
                }
            }));
            let exactly = Some(ExactDeviceRequest {
                device_class_name: class.clone(),
                allocation_mode: Some("ExactCount".to_owned()),
                count: Some(count),
                ..ExactDeviceRequest::default()
            });
            requests.push(DeviceRequest {
                name,
                exactly,
                first_available: None,
            });
        }
    }
    let owner = pod.controller_owner_ref(&()).map(|owner| OwnerReference {
        block_owner_deletion: None,
        ..owner
    });
    let metadata = ObjectMeta {
        namespace: pod.namespace(),
        generate_name: Some(format!("{}-extended-resources-", pod.name_any())),
        uid: pod.uid(),
        annotations: Some([(ANNOTATION.to_owned(), "true".to_owned())].into()),
        owner_references: Some(Vec::from_iter(owner)),
        ..ObjectMeta::default()
    };
    let devices = Some(DeviceClaim {
        requests: Some(requests),
        ..DeviceClaim::default()
    });
    (
        ResourceClaim {
            metadata,
            spec: Some(ResourceClaimSpec { devices }),
            status: None,
        },
        mappings,
    )
}

/// A request of the claim, and the containers that get its devices.
struct Share<'a> {
    name: String,
    count: i64,
    containers: Vec<&'a str>,
}

/// Containers and sidecars get their own devices. An init container reuses the devices of
/// containers that start after it, and gets more only if these are too few.
fn shares<'a>(pod: &'a Pod, resource: &str) -> Vec<Share<'a>> {
    let Some(spec) = &pod.spec else {
        return Vec::new();
    };
    let inits = spec.init_containers.as_deref().unwrap_or_default();
    let all: Vec<&Container> = inits.iter().chain(&spec.containers).collect();
    let mut lasting = Vec::<Share<'a>>::new();
    let mut further = None::<Share<'a>>;
    for (index, container) in all.into_iter().enumerate().rev() {
        let requests = container
            .resources
            .as_ref()
            .and_then(|resources| resources.requests.as_ref());
        let mut count = Resources::of(requests).get(resource);
        let position = requests
            .into_iter()
            .flatten()
            .position(|(name, _)| name == resource);
        let Some(position) = position.filter(|_| count > 0) else {
            continue;
        };
        let name = format!("container-{index}-request-{position}");
        if index >= inits.len() || container.restart_policy.as_deref() == Some("Always") {
            lasting.insert(
                0,
                Share {
                    name,
                    count,
                    containers: vec![&container.name],
                },
            );
            continue;
        }
        for share in &mut lasting {
            share
                .containers
                .extend((count > 0).then_some(container.name.as_str()));
            count -= share.count;
        }
        if count > 0 {
            let share = further.get_or_insert(Share {
                name,
                count,
                containers: Vec::new(),
            });
            share.count = share.count.max(count);
            share.containers.push(&container.name);
        }
    }
    lasting.into_iter().chain(further).collect()
}

#[cfg(test)]
mod tests {
    use serde_json::json;
    use skep_codec::from_value;

    use super::*;

    #[test]
    fn init_containers_use_the_devices_of_later_containers() {
        let asks = |name: &str, count: &str, policy: Option<&str>| {
            json!({
                "name": name,
                "restartPolicy": policy,
                "resources": {"requests": {"cpu": "1", "x.io/gpu": count}},
            })
        };
        let inits = [
            asks("small", "1", None),
            asks("sidecar", "1", Some("Always")),
            asks("large", "5", None),
        ];
        let spec = json!({
            "initContainers": inits,
            "containers": [asks("main", "2", None), asks("none", "0", None)],
        });
        let pod = from_value(json!({"spec": spec})).unwrap();
        let line = |share: &Share<'_>| {
            format!(
                "{} {} {}",
                share.name,
                share.count,
                share.containers.join(",")
            )
        };
        assert_eq!(
            shares(&pod, "x.io/gpu")
                .iter()
                .map(line)
                .collect::<Vec<_>>(),
            [
                "container-1-request-1 1 sidecar,small",
                "container-3-request-1 2 main,large",
                "container-2-request-1 3 large"
            ]
        );
    }
}
