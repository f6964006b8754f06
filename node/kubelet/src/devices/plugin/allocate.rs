//! Chooses the devices of containers, and asks their plugins what the containers need for them.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use k8s_openapi::api::core::v1::{Container, Pod, ResourceHealth, ResourceStatus};
use serde::{Deserialize, Serialize};
use skep_cri::v1;
use skep_devices::plugin::{
    AllocateRequest, ContainerAllocateResponse, ContainerPreferredAllocationRequest, DeviceIds,
    PreStartContainerRequest, PreferredAllocationRequest,
};
use skep_devices::pod_resources::ContainerDevices;

use super::super::Additions;
use super::{Plugin, Plugins, describe, shortage};
use crate::context::SharedContext;
use crate::pod::PodKey;
use crate::{kubelet_dir, quantity};

/// The annotation prefix with which older plugins name CDI devices.
const CDI_ANNOTATION: &str = "cdi.k8s.io/";

type Ids = BTreeSet<String>;

/// The devices of one resource that a container has.
#[derive(Clone, Serialize, Deserialize)]
pub(in crate::devices) struct Assignment {
    container: String,
    resource: String,
    ids: Ids,
    answer: ContainerAllocateResponse,
}

/// A container's limit of an extended resource.
struct Limit<'a> {
    container: &'a str,
    resource: &'a str,
    count: usize,
    /// The container exits before the next one starts, which can reuse its devices.
    is_brief: bool,
}

/// The limits, in container start order.
fn limits(pod: &Pod) -> Vec<Limit<'_>> {
    let Some(spec) = &pod.spec else {
        return Vec::new();
    };
    let is_brief = |init: &Container| init.restart_policy.as_deref() != Some("Always");
    let inits = spec
        .init_containers
        .iter()
        .flatten()
        .map(|init| (init, is_brief(init)));
    let mappings = || {
        skep_kubernetes::resourceclaim::extended_claim(pod)
            .into_iter()
            .flat_map(|made| &made.request_mappings)
    };
    let is_claimed = |resource: &str| mappings().any(|mapping| mapping.resource_name == resource);
    let mut found = Vec::new();
    for (container, is_brief) in
        inits.chain(spec.containers.iter().map(|container| (container, false)))
    {
        let own = container
            .resources
            .iter()
            .flat_map(|resources| resources.limits.iter().flatten());
        for (resource, amount) in own.filter(|(name, _)| name.contains('/') && !is_claimed(name)) {
            let count = quantity::whole(amount)
                .and_then(|count| usize::try_from(count).ok())
                .unwrap_or(0);
            found.extend((count > 0).then_some(Limit {
                container: &container.name,
                resource,
                count,
                is_brief,
            }));
        }
    }
    found
}

/// How many devices of each extended resource a pod needs.
pub(super) fn needs(pod: &Pod) -> BTreeMap<String, usize> {
    let mut lasting = BTreeMap::<&str, usize>::new();
    let mut peaks = BTreeMap::<String, usize>::new();
    for limit in limits(pod) {
        let lasting = lasting.entry(limit.resource).or_default();
        let now = lasting.saturating_add(limit.count);
        let peak = peaks.entry(limit.resource.to_owned()).or_default();
        *peak = now.max(*peak);
        if !limit.is_brief {
            *lasting = now;
        }
    }
    peaks
}

impl Plugins {
    /// The health of a container's devices.
    pub(in crate::devices) fn statuses(&self, uid: &str, container: &str) -> Vec<ResourceStatus> {
        let assignments = self.assignments.of(uid);
        let resources = self.resources.lock();
        let status = |Assignment { resource, ids, .. }: Assignment| {
            let devices = resources
                .get(&resource)
                .filter(|resource| resource.plugin.is_ok())
                .map(|resource| &resource.devices);
            let health = |id: String| {
                let health = match devices.and_then(|devices| devices.get(&id)) {
                    Some(true) => "Healthy",
                    Some(false) => "Unhealthy",
                    None => "Unknown",
                };
                ResourceHealth {
                    resource_id: id,
                    health: Some(health.to_owned()),
                    message: None,
                }
            };
            ResourceStatus {
                resources: Some(ids.into_iter().map(health).collect()),
                name: resource,
            }
        };
        assignments
            .into_iter()
            .filter(|assignment| assignment.container == container)
            .map(status)
            .collect()
    }

    /// A container's devices, for the pod resources API.
    pub(in crate::devices) fn container_devices(
        &self,
        uid: &str,
        container: &str,
    ) -> Vec<ContainerDevices> {
        let assignments = self.assignments.of(uid);
        let resources = self.resources.lock();
        let own = assignments
            .iter()
            .filter(|assignment| assignment.container == container);
        let ids = own.flat_map(|it| it.ids.iter().map(move |id| (&it.resource, id)));
        ids.flat_map(|(name, id)| describe(name, resources.get(name), id))
            .collect()
    }

    /// The plugin of a resource and its healthy devices. `None` if no plugin has offered it.
    fn offer(&self, resource: &str) -> Option<Result<(Plugin, Ids), String>> {
        let resources = self.resources.lock();
        let current = resources.get(resource)?;
        let plugin = current
            .plugin
            .clone()
            .map_err(|_| format!("the device plugin of {resource} is not registered"));
        Some(plugin.map(|plugin| (plugin, current.healthy().cloned().collect())))
    }
}

/// Assigns devices to the containers that have none yet.
pub(in super::super) async fn allocate(
    context: &SharedContext,
    pod: &Pod,
    key: &PodKey,
) -> Result<(), String> {
    let plugins = &context.devices.plugins;
    let mut reusable: BTreeMap<&str, Ids> = BTreeMap::new();
    for limit in limits(pod) {
        let _alone = plugins.locks.lock(limit.resource).await;
        // After a reboot, devices work only once their plugin is back.
        let Some((plugin, mut free)) = plugins.offer(limit.resource).transpose()? else {
            continue;
        };
        let reusable = reusable.entry(limit.resource).or_default();
        let is_own =
            |it: &Assignment| it.container == limit.container && it.resource == limit.resource;
        let ids = match plugins.assignments.of(&key.uid).into_iter().find(is_own) {
            Some(current) => current.ids,
            None => {
                for assignment in plugins
                    .assignments
                    .all()
                    .values()
                    .flatten()
                    .filter(|it| it.resource == limit.resource)
                {
                    free.retain(|id| !assignment.ids.contains(id));
                }
                let assignment = assign(plugin, &limit, reusable, &free).await?;
                let ids = assignment.ids.clone();
                plugins
                    .assignments
                    .change(&key.uid, |list| list.push(assignment))?;
                ids
            }
        };
        reusable.retain(|id| !ids.contains(id));
        reusable.extend(ids.into_iter().filter(|_| limit.is_brief));
    }
    Ok(())
}

async fn assign(
    mut plugin: Plugin,
    limit: &Limit<'_>,
    reusable: &Ids,
    free: &Ids,
) -> Result<Assignment, String> {
    let Limit {
        resource, count, ..
    } = *limit;
    if reusable.len() + free.len() < count {
        return Err(shortage(resource, count, reusable.len() + free.len()));
    }
    let mut preferred = Vec::new();
    if plugin.options.get_preferred_allocation_available && reusable.len() < count {
        let container_requests = vec![ContainerPreferredAllocationRequest {
            available_ids: reusable.union(free).cloned().collect(),
            must_include_ids: reusable.iter().cloned().collect(),
            allocation_size: i32::try_from(count).unwrap_or(i32::MAX),
        }];
        let answer = plugin
            .client
            .get_preferred_allocation(PreferredAllocationRequest { container_requests })
            .await;
        let answer = skep_csi::answer(answer)
            .map_err(|error| format!("GetPreferredAllocation of {resource}: {error}"))?;
        preferred.extend(
            answer
                .container_responses
                .into_iter()
                .flat_map(|container| container.ids),
        );
    }
    let ids = choose(count, reusable, &preferred, free);
    let request = AllocateRequest {
        container_requests: vec![DeviceIds {
            ids: ids.iter().cloned().collect(),
        }],
    };
    let answer = skep_csi::answer(plugin.client.allocate(request).await);
    let answer = answer
        .map_err(|error| format!("Allocate of {resource}: {error}"))?
        .container_responses
        .pop();
    let answer =
        answer.ok_or_else(|| format!("Allocate of {resource} returned no container response"))?;
    Ok(Assignment {
        container: limit.container.to_owned(),
        resource: resource.to_owned(),
        ids,
        answer,
    })
}

/// Picks the devices that the pod already has, then the free ones that the plugin prefers.
fn choose(count: usize, reusable: &Ids, preferred: &[String], free: &Ids) -> Ids {
    let mut seen = BTreeSet::new();
    let in_order = reusable
        .iter()
        .chain(preferred.iter().filter(|id| free.contains(*id)))
        .chain(free);
    in_order
        .filter(|id| seen.insert(*id))
        .take(count)
        .cloned()
        .collect()
}

/// Lets plugins prepare the devices of a container for its next start, if they ask for that.
pub(in super::super) async fn before_start(
    context: &SharedContext,
    uid: &str,
    container: &str,
) -> Result<Additions, String> {
    let plugins = &context.devices.plugins;
    let on_node = |path: &str| {
        kubelet_dir::to_node(&context.options.root_dir, Path::new(path))
            .display()
            .to_string()
    };
    let mut added = Additions::default();
    for Assignment {
        resource,
        ids,
        answer,
        ..
    } in plugins
        .assignments
        .of(uid)
        .into_iter()
        .filter(|it| it.container == container)
    {
        if let Some((mut plugin, _)) = plugins.offer(&resource).transpose()?
            && plugin.options.pre_start_required
        {
            let done = plugin
                .client
                .pre_start_container(PreStartContainerRequest {
                    ids: Vec::from_iter(ids),
                })
                .await;
            skep_csi::answer(done)
                .map_err(|error| format!("PreStartContainer of {resource}: {error}"))?;
        }
        added.env.extend(
            answer
                .envs
                .into_iter()
                .map(|(key, value)| v1::KeyValue { key, value }),
        );
        added
            .mounts
            .extend(answer.mounts.into_iter().map(|mount| v1::Mount {
                host_path: on_node(&mount.host_path),
                container_path: mount.container_path,
                readonly: mount.read_only,
                ..v1::Mount::default()
            }));
        added
            .devices
            .extend(answer.devices.into_iter().map(|device| v1::Device {
                host_path: on_node(&device.host_path),
                container_path: device.container_path,
                permissions: device.permissions,
            }));
        added
            .cdi_names
            .extend(answer.cdi_devices.into_iter().map(|device| device.name));
        for (key, value) in answer.annotations {
            if key.starts_with(CDI_ANNOTATION) {
                added.cdi_names.extend(value.split(',').map(str::to_owned));
            } else {
                added.annotations.insert(key, value);
            }
        }
    }
    Ok(added)
}

#[cfg(test)]
mod tests {
    use serde_json::json;
    use skep_codec::from_value;

    use super::*;

    #[test]
    fn init_containers_share_devices_and_sidecars_do_not() {
        let with = |count: u32, policy: Option<&str>| {
            json!({
                "name": "c",
                "restartPolicy": policy,
                "resources": {"limits": {"a.io/gpu": count.to_string(), "cpu": "9"}},
            })
        };
        for (inits, expected) in [
            (vec![with(2, None), with(1, None)], 2),
            (vec![with(3, None)], 3),
            (vec![with(1, Some("Always"))], 3),
            (vec![with(1, Some("Always")), with(3, None)], 4),
        ] {
            let spec = json!({
                "initContainers": inits,
                "containers": [with(1, None), with(1, None), with(0, None)],
            });
            assert_eq!(
                needs(&from_value(json!({"spec": spec})).unwrap()),
                [("a.io/gpu".to_owned(), expected)].into()
            );
        }
    }

    #[test]
    fn a_plugin_cannot_prefer_a_device_that_is_taken() {
        let ids =
            |text: &str| -> Vec<String> { text.split_whitespace().map(str::to_owned).collect() };
        let chosen = |count, reusable: &str, preferred: &str| {
            let free = Ids::from_iter(ids("a b c"));
            Vec::from_iter(choose(
                count,
                &Ids::from_iter(ids(reusable)),
                &ids(preferred),
                &free,
            ))
            .join(" ")
        };
        assert_eq!(chosen(1, "", "c b"), "c");
        assert_eq!(chosen(2, "", "taken c c"), "a c");
        assert_eq!(chosen(2, "own", "c b"), "c own");
    }
}
