//! Dynamic resource allocation (KEP-4381): drivers prepare the devices that the scheduler has
//! allocated to a pod's claims.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use k8s_openapi::api::core::v1::{
    Container, Pod, PodResourceClaim, ResourceHealth, ResourceStatus,
};
use k8s_openapi::api::resource::v1::{ResourceClaim, ResourceSlice};
use kube::api::{Api, DeleteParams, ListParams};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use skep_devices::dra::dra_plugin_client::DraPluginClient;
use skep_devices::dra::{self, Device};
use skep_devices::dra_v1beta1::dra_plugin_client::DraPluginClient as BetaClient;
use skep_devices::pod_resources::{CdiDevice, ClaimResource, DynamicResource};
use skep_kubernetes::resourceclaim::{
    allocation, check_owner, claim_name, extended_claim, is_reserved_for, pod_claims, results,
};
use tokio::sync::watch;
use tokio_util::sync::{CancellationToken, DropGuard};
use tonic::transport::Channel;

use super::health::{self, Reports};
use crate::context::SharedContext;
use crate::locks::Locks;
use crate::pod::PodKey;
use crate::pod_records::PodRecords;

const SERVICE: &str = "v1.DRAPlugin";
const BETA_SERVICE: &str = "v1beta1.DRAPlugin";
const HEALTH_SERVICE: &str = "v1alpha1.DRAResourceHealth";
/// The name of the extended resource claim. No claim in a pod's spec can have this name.
const EXTENDED: &str = "/extended";
/// A driver's ResourceSlices outlive it for this long, so that an upgrade does not remove them.
const SLICES_KEPT: Duration = Duration::from_secs(30);
const WITHDRAW_TIMEOUT: Duration = Duration::from_secs(10);

/// The connection to a driver.
#[derive(Clone)]
pub(crate) struct Driver {
    channel: Channel,
    is_beta: bool,
    reports_health: bool,
}

/// A driver with its name and its registration socket.
struct Registered {
    name: String,
    socket: PathBuf,
    driver: Driver,
    /// Stops the task that watches device health.
    _follows: DropGuard,
}

/// The registered drivers, and the claims that they may have prepared.
pub(crate) struct Claims {
    /// In registration order. During an upgrade, two drivers have the same name.
    drivers: Mutex<Vec<Registered>>,
    pub(super) health: watch::Sender<Reports>,
    pub(super) uses: PodRecords<Use>,
    /// Keyed by claim UID. The last pod that uses a claim unprepares it.
    locks: Locks,
}

/// An entry of a pod's `spec.resourceClaims`.
#[derive(Clone, Serialize, Deserialize)]
pub(super) struct Use {
    entry: String,
    namespace: String,
    name: String,
    uid: String,
    drivers: BTreeSet<String>,
    /// Empty until all drivers have responded.
    devices: Vec<Device>,
    /// The driver of each device, in the same order.
    #[serde(default)]
    device_drivers: Vec<String>,
}

impl Use {
    fn request(&self) -> dra::Claims {
        let Self {
            namespace,
            name,
            uid,
            ..
        } = self.clone();
        dra::Claims {
            claims: vec![dra::Claim {
                namespace,
                uid,
                name,
            }],
        }
    }

    fn describe(&self) -> DynamicResource {
        let resource = |(index, device): (usize, &Device)| ClaimResource {
            cdi_devices: device
                .cdi_device_ids
                .iter()
                .map(|name| CdiDevice { name: name.clone() })
                .collect(),
            driver_name: self
                .device_drivers
                .get(index)
                .or(self.drivers.first())
                .cloned()
                .unwrap_or_default(),
            pool_name: device.pool_name.clone(),
            device_name: device.device_name.clone(),
            share_id: device.share_id.clone(),
        };
        let claim_resources = self.devices.iter().enumerate().map(resource).collect();
        DynamicResource {
            claim_name: self.name.clone(),
            claim_namespace: self.namespace.clone(),
            claim_resources,
        }
    }
}

/// A client for a driver that speaks one of these versions.
pub(crate) fn connect(endpoint: &Path, versions: &[String]) -> Result<Driver, String> {
    let has = |service: &str| versions.iter().any(|version| version == service);
    if !has(SERVICE) && !has(BETA_SERVICE) {
        return Err(format!(
            "none of the services {versions:?} is supported, only {SERVICE} and {BETA_SERVICE}"
        ));
    }
    let channel = skep_csi::channel(endpoint).map_err(crate::chain)?;
    Ok(Driver {
        channel,
        is_beta: !has(SERVICE),
        reports_health: has(HEALTH_SERVICE),
    })
}

impl Driver {
    async fn prepare(self, claims: dra::Claims) -> Result<dra::PrepareResponse, skep_csi::Error> {
        skep_csi::answer(match self.is_beta {
            true => {
                BetaClient::new(self.channel)
                    .node_prepare_resources(claims)
                    .await
            }
            false => {
                DraPluginClient::new(self.channel)
                    .node_prepare_resources(claims)
                    .await
            }
        })
    }

    async fn unprepare(
        self,
        claims: dra::Claims,
    ) -> Result<dra::UnprepareResponse, skep_csi::Error> {
        skep_csi::answer(match self.is_beta {
            true => {
                BetaClient::new(self.channel)
                    .node_unprepare_resources(claims)
                    .await
            }
            false => {
                DraPluginClient::new(self.channel)
                    .node_unprepare_resources(claims)
                    .await
            }
        })
    }
}

impl Claims {
    pub(super) fn open(root_dir: &Path) -> io::Result<Self> {
        Ok(Self {
            drivers: Mutex::default(),
            health: watch::Sender::default(),
            uses: PodRecords::open(root_dir, "claims.json")?,
            locks: Locks::default(),
        })
    }

    pub(crate) fn register(&self, socket: &Path, name: &str, driver: Driver) {
        let gone = CancellationToken::new();
        if driver.reports_health {
            let name = name.to_owned();
            let channel = driver.channel.clone();
            let reports = self.health.clone();
            let gone = gone.clone();
            tokio::spawn(async move {
                gone.run_until_cancelled(health::follow(&name, channel, &reports))
                    .await;
                health::retain(&reports, |id| id[0] != name);
            });
        }
        let name = name.to_owned();
        let socket = socket.to_owned();
        self.drivers.lock().push(Registered {
            name,
            socket,
            driver,
            _follows: gone.drop_guard(),
        });
    }

    pub(crate) fn deregister(&self, socket: &Path) {
        self.drivers.lock().retain(|it| it.socket != socket);
    }

    fn driver(&self, name: &str) -> Result<Driver, String> {
        let found = self
            .drivers
            .lock()
            .iter()
            .rfind(|it| it.name == name)
            .map(|it| it.driver.clone());
        found.ok_or_else(|| format!("DRA driver {name} is not registered"))
    }

    /// The CDI devices of the claims, or of their requests, that a container names, and those of
    /// its extended resources.
    pub(super) fn cdi_names(&self, pod: &Pod, uid: &str, container: &Container) -> Vec<String> {
        let mappings = extended_claim(pod)
            .into_iter()
            .flat_map(|made| &made.request_mappings);
        let own = mappings.filter(|mapping| mapping.container_name == container.name);
        let wanted = named_claims(container)
            .chain(own.map(|mapping| (EXTENDED, Some(mapping.request_name.as_str()))));
        let uses = self.uses.of(uid);
        wanted
            .flat_map(|wanted| devices_of(&uses, wanted))
            .flat_map(|(_, one)| one.cdi_device_ids.clone())
            .collect()
    }

    /// The claims that a container uses, each with all its devices, for the pod resources API.
    pub(super) fn dynamic_resources(
        &self,
        pod: &Pod,
        uid: &str,
        container: &Container,
    ) -> Vec<DynamicResource> {
        let mut mappings = extended_claim(pod)
            .into_iter()
            .flat_map(|made| &made.request_mappings);
        let has_extended = mappings.any(|mapping| mapping.container_name == container.name);
        let is_used = |it: &&Use| {
            (has_extended && it.entry == EXTENDED)
                || named_claims(container).any(|(entry, _)| entry == it.entry)
        };
        self.uses
            .of(uid)
            .iter()
            .filter(is_used)
            .map(Use::describe)
            .collect()
    }

    /// The health of the devices of the claims that a container names.
    pub(super) fn statuses(&self, uid: &str, container: &Container) -> Vec<ResourceStatus> {
        let uses = self.uses.of(uid);
        let reports = self.health.borrow();
        let health = |(own, device): (&Use, &Device)| {
            let id = |driver: &String| {
                [
                    driver.clone(),
                    device.pool_name.clone(),
                    device.device_name.clone(),
                ]
            };
            let report = own
                .drivers
                .iter()
                .find_map(|driver| reports.get(&id(driver)));
            let (health, message) = report.cloned().unwrap_or(("Unknown", String::new()));
            let named = || own.drivers.first().map(|driver| id(driver).join("/"));
            ResourceHealth {
                resource_id: device
                    .cdi_device_ids
                    .first()
                    .cloned()
                    .or_else(named)
                    .unwrap_or_default(),
                health: Some(health.to_owned()),
                message: Some(message).filter(|message| !message.is_empty()),
            }
        };
        let status = |(entry, request): (&str, Option<&str>)| {
            let mut resources: Vec<_> = devices_of(&uses, (entry, request)).map(health).collect();
            resources.dedup_by(|a, b| a.resource_id == b.resource_id);
            let name = format!(
                "claim:{entry}{}",
                request.map(|name| format!("/{name}")).unwrap_or_default()
            );
            (!resources.is_empty()).then_some(ResourceStatus {
                name,
                resources: Some(resources),
            })
        };
        named_claims(container).filter_map(status).collect()
    }
}

/// The pod's entries that a container names, each with one of its requests, or for all.
fn named_claims(container: &Container) -> impl Iterator<Item = (&str, Option<&str>)> {
    let claims = container
        .resources
        .iter()
        .flat_map(|resources| resources.claims.iter().flatten());
    claims.map(|wanted| {
        (
            wanted.name.as_str(),
            wanted
                .request
                .as_deref()
                .filter(|request| !request.is_empty()),
        )
    })
}

fn devices_of<'a>(
    uses: &'a [Use],
    (entry, request): (&'a str, Option<&'a str>),
) -> impl Iterator<Item = (&'a Use, &'a Device)> {
    // A name may be that of an alternative: `request/alternative`.
    let is_named = move |name: &String| name.split('/').next() == request;
    let all = uses.iter().filter(move |it| it.entry == entry);
    all.flat_map(|it| it.devices.iter().map(move |device| (it, device)))
        .filter(move |(_, device)| {
            request.is_none()
                || device.request_names.is_empty()
                || device.request_names.iter().any(is_named)
        })
}

/// Prepares all claims of a pod. This is repeated after a reboot, because the pod then needs a new
/// sandbox.
pub(super) async fn prepare(
    context: &SharedContext,
    pod: &Pod,
    key: &PodKey,
) -> Result<(), String> {
    let claims = &context.devices.claims;
    let mut uses = Vec::new();
    let extended = extended_claim(pod).map(|made| PodResourceClaim {
        name: EXTENDED.to_owned(),
        resource_claim_name: Some(made.resource_claim_name.clone()),
        ..PodResourceClaim::default()
    });
    for entry in pod_claims(pod).chain(&extended) {
        uses.extend(observe(context, pod, key, entry).await?);
    }
    for mut own in uses {
        let _alone = claims.locks.lock(&own.uid).await;
        let is_former = |it: &Use| {
            (&it.namespace, &it.name) == (&own.namespace, &own.name) && it.uid != own.uid
        };
        if let Some(Use { name, uid, .. }) = claims
            .uses
            .all()
            .values()
            .flatten()
            .find(|it| is_former(it))
        {
            return Err(format!(
                "old ResourceClaim with same name {name} and different UID {uid} still exists (previous pod force-deleted?!)"
            ));
        }
        let drivers: Vec<Driver> = own
            .drivers
            .iter()
            .map(|name| claims.driver(name))
            .collect::<Result<_, _>>()?;
        let record = |own: &Use| {
            claims.uses.change(&key.uid, |uses| {
                uses.retain(|it| it.entry != own.entry);
                uses.push(own.clone());
            })
        };
        // A failed or interrupted call may have partly succeeded.
        record(&own)?;
        for (name, driver) in own.drivers.clone().into_iter().zip(drivers) {
            let answer = driver.prepare(own.request()).await;
            let prepared = answer
                .map_err(|error| format!("NodePrepareResources: {error}"))?
                .claims
                .remove(&own.uid);
            let prepared = prepared.ok_or_else(|| {
                format!("NodePrepareResources skipped ResourceClaim {}", own.name)
            })?;
            if !prepared.error.is_empty() {
                return Err(format!(
                    "NodePrepareResources failed for ResourceClaim {}: {}",
                    own.name, prepared.error
                ));
            }
            own.devices.extend(prepared.devices);
            own.device_drivers.resize(own.devices.len(), name);
        }
        record(&own)?;
    }
    Ok(())
}

/// Reads a claim, and checks that the pod may use it.
async fn observe(
    context: &SharedContext,
    pod: &Pod,
    key: &PodKey,
    entry: &PodResourceClaim,
) -> Result<Option<Use>, String> {
    let Some(name) = claim_name(pod, entry).map_err(crate::chain)? else {
        return Ok(None);
    };
    let claim = Api::<ResourceClaim>::namespaced(context.client.clone(), &key.namespace)
        .get(name)
        .await;
    let claim =
        claim.map_err(|error| format!("fetch ResourceClaim {name}: {}", crate::chain(error)))?;
    check_owner(pod, entry, &claim).map_err(crate::chain)?;
    let uid = claim.metadata.uid.clone().unwrap_or_default();
    let Some(allocation) = allocation(&claim).filter(|_| is_reserved_for(&claim, pod)) else {
        return Err(format!(
            "pod {} ({}) is not allowed to use ResourceClaim {name} ({uid})",
            key.name, key.uid
        ));
    };
    Ok(Some(Use {
        entry: entry.name.clone(),
        namespace: key.namespace.clone(),
        name: name.to_owned(),
        uid,
        drivers: results(allocation)
            .iter()
            .map(|result| result.driver.clone())
            .collect(),
        devices: Vec::new(),
        device_drivers: Vec::new(),
    }))
}

/// Unprepares the claims that no other pod on the node uses.
pub(super) async fn unprepare(context: &SharedContext, pod_uid: &str) -> Result<(), String> {
    let claims = &context.devices.claims;
    for own in claims.uses.of(pod_uid) {
        let _alone = claims.locks.lock(&own.uid).await;
        let is_last = claims
            .uses
            .all()
            .values()
            .flatten()
            .filter(|it| it.uid == own.uid)
            .count()
            == 1;
        for name in own.drivers.iter().filter(|_| is_last) {
            let answer = claims.driver(name)?.unprepare(own.request()).await;
            let done = answer
                .map_err(|error| format!("NodeUnprepareResources: {error}"))?
                .claims
                .remove(&own.uid);
            let done = done.ok_or_else(|| {
                format!("NodeUnprepareResources skipped ResourceClaim {}", own.name)
            })?;
            if !done.error.is_empty() {
                return Err(format!(
                    "NodeUnprepareResources failed for ResourceClaim {}: {}",
                    own.name, done.error
                ));
            }
        }
        claims
            .uses
            .change(pod_uid, |uses| uses.retain(|it| it.entry != own.entry))?;
    }
    Ok(())
}

/// Deletes the node's ResourceSlices of absent drivers, so that no pod is scheduled for their
/// devices. A driver publishes them again when it returns.
#[derive(Default)]
pub(crate) struct Slices {
    /// When each driver was last registered.
    seen: BTreeMap<String, Instant>,
    /// Whether the slices of drivers that left while the kubelet was down have been deleted.
    is_swept: bool,
}

impl Slices {
    pub(crate) async fn withdraw(&mut self, context: &SharedContext) {
        let now = Instant::now();
        self.seen.extend(
            context
                .devices
                .claims
                .drivers
                .lock()
                .iter()
                .map(|it| (it.name.clone(), now)),
        );
        if !self.is_swept {
            let others: String = self
                .seen
                .keys()
                .map(|name| format!(",spec.driver!={name}"))
                .collect();
            self.is_swept = delete_slices(context, &others).await;
        }
        for (name, _) in self
            .seen
            .clone()
            .into_iter()
            .filter(|(_, at)| now.duration_since(*at) >= SLICES_KEPT)
        {
            if delete_slices(context, &format!(",spec.driver={name}")).await {
                self.seen.remove(&name);
            }
        }
    }
}

/// Returns whether the deletion succeeded.
async fn delete_slices(context: &SharedContext, more_fields: &str) -> bool {
    let selected = ListParams::default().fields(&format!(
        "spec.nodeName={}{more_fields}",
        context.options.node_name
    ));
    let api = Api::<ResourceSlice>::all(context.client.clone());
    let params = DeleteParams::default();
    let deleted =
        tokio::time::timeout(WITHDRAW_TIMEOUT, api.delete_collection(&params, &selected)).await;
    let deleted = deleted
        .map_err(crate::chain)
        .and_then(|answer| answer.map_err(crate::chain));
    deleted
        .inspect_err(|error| {
            tracing::warn!(error, "failed to delete ResourceSlices of absent drivers");
        })
        .is_ok()
}
