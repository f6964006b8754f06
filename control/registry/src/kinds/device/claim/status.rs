//! The status of a claim: allocated devices and consumers.

use std::collections::BTreeSet;

use k8s_openapi::api::resource::v1::{
    AllocatedDeviceStatus, AllocationResult, DeviceAllocationConfiguration,
    DeviceRequestAllocationResult, NetworkDeviceData, ResourceClaim,
    ResourceClaimConsumerReference, ResourceClaimStatus,
};
use k8s_openapi::apimachinery::pkg::runtime::RawExtension;

use super::super::{
    LIST_MAX, validate_binding_conditions, validate_configuration, validate_data, validate_items,
    validate_pool, validate_set, validate_uid,
};
use super::spec::{RequestNames, default_tolerations};
use crate::condition::validate_conditions;
use crate::field::{Errors, Path};
use crate::names;
use crate::pod_spec::validate_node_selector;

const USERS_MAX: usize = 256;
const CONDITIONS_MAX: usize = 8;
const ADDRESSES_MAX: usize = 16;
const INTERFACE_BYTES_MAX: usize = 256;
const HARDWARE_ADDRESS_BYTES_MAX: usize = 128;

/// Driver, pool, device and share ID.
type DeviceId<'a> = (&'a str, &'a str, &'a str, Option<&'a str>);

fn allocated(status: Option<&ResourceClaimStatus>) -> BTreeSet<DeviceId<'_>> {
    let allocation = status.and_then(|status| status.allocation.as_ref());
    let devices = allocation.and_then(|allocation| allocation.devices.as_ref());
    let results = devices
        .into_iter()
        .flat_map(|devices| devices.results.iter().flatten());
    results
        .map(|one| {
            (
                &*one.driver,
                &*one.pool,
                &*one.device,
                one.share_id.as_deref(),
            )
        })
        .collect()
}

fn id(device: &AllocatedDeviceStatus) -> DeviceId<'_> {
    (
        &device.driver,
        &device.pool,
        &device.device,
        device.share_id.as_deref(),
    )
}

fn results_mut(
    status: &mut ResourceClaimStatus,
) -> impl Iterator<Item = &mut DeviceRequestAllocationResult> {
    let devices = status
        .allocation
        .iter_mut()
        .filter_map(|allocation| allocation.devices.as_mut());
    devices.flat_map(|devices| devices.results.iter_mut().flatten())
}

pub(super) fn default(status: &mut ResourceClaimStatus) {
    results_mut(status).for_each(|result| default_tolerations(&mut result.tolerations));
}

/// Removes the driver status of devices that are no longer allocated to the claim. Also removes
/// fields of features that are off by default.
pub(super) fn drop_fields(status: &mut ResourceClaimStatus, old: Option<&ResourceClaimStatus>) {
    results_mut(status).for_each(|result| result.skip_node_operations = None);
    let Some(mut devices) = status.devices.take() else {
        return;
    };
    let before = allocated(old);
    let now = allocated(Some(&*status));
    devices.retain(|device| !before.contains(&id(device)) || now.contains(&id(device)));
    status.devices = Some(devices).filter(|devices| !devices.is_empty());
}

pub(super) fn validate(errors: &mut Errors, new: &ResourceClaim, old: &ResourceClaim) {
    let path = Path::root("status");
    let status = new.status.clone().unwrap_or_default();
    let was = old.status.clone().unwrap_or_default();
    let users_at = path.child("reservedFor");
    let uid = |user: &ResourceClaimConsumerReference| user.uid.clone();
    validate_set(
        errors,
        &users_at,
        status.reserved_for.as_ref(),
        USERS_MAX,
        uid,
        validate_user,
    );
    let devices = allocated(Some(&status));
    let key = |device: &AllocatedDeviceStatus| format!("{:?}", id(device));
    validate_set(
        errors,
        &path.child("devices"),
        status.devices.as_ref(),
        usize::MAX,
        key,
        |errors, path, device| {
            if !devices.contains(&id(device)) {
                errors.invalid(
                    path,
                    device_text(device),
                    "must be an allocated device in the claim",
                );
            }
            validate_device(errors, path, device);
        },
    );
    let users = status.reserved_for.as_deref().unwrap_or_default();
    if !users.is_empty() && status.allocation.is_none() {
        errors.forbidden(
            &users_at,
            "may not be specified when `allocated` is not set",
        );
    } else if new.metadata.deletion_timestamp.is_some()
        && users
            .iter()
            .any(|user| !was.reserved_for.iter().flatten().any(|known| known == user))
    {
        let detail = "new entries may not be added while `deallocationRequested` or `deletionTimestamp` are set";
        errors.forbidden(&users_at, detail);
    }
    let at = path.child("allocation");
    match (&status.allocation, &was.allocation) {
        (Some(_), Some(_)) => errors.immutable(&at, &status.allocation, &was.allocation),
        (Some(allocation), None) => validate_allocation(
            errors,
            &at,
            allocation,
            &RequestNames::of(new.spec.as_ref()),
        ),
        (None, _) => {}
    }
}

fn device_text(device: &AllocatedDeviceStatus) -> String {
    let share = device
        .share_id
        .as_ref()
        .map(|share| format!("/{share}"))
        .unwrap_or_default();
    format!("{}/{}/{}{share}", device.driver, device.pool, device.device)
}

fn validate_user(errors: &mut Errors, path: &Path<'_>, user: &ResourceClaimConsumerReference) {
    for (field, value) in [
        ("resource", &user.resource),
        ("name", &user.name),
        ("uid", &user.uid),
    ] {
        errors.not_empty(&path.child(field), value);
    }
}

fn validate_allocation(
    errors: &mut Errors,
    path: &Path<'_>,
    allocation: &AllocationResult,
    names: &RequestNames<'_>,
) {
    let at = path.child("devices");
    let devices = allocation.devices.clone().unwrap_or_default();
    validate_items(
        errors,
        &at.child("results"),
        devices.results.as_ref(),
        LIST_MAX,
        |errors, path, result| {
            names.validate(errors, &path.child("request"), &result.request);
            validate_result(errors, path, result);
        },
    );
    // The configurations come from the class and from the claim.
    validate_items(
        errors,
        &at.child("config"),
        devices.config.as_ref(),
        2 * LIST_MAX,
        |errors, path, config| {
            validate_source(errors, &path.child("source"), config);
            names.validate_all(errors, path, config.requests.as_ref());
            validate_configuration(errors, path, config.opaque.as_ref());
        },
    );
    if let Some(selector) = &allocation.node_selector {
        validate_node_selector(errors, &path.child("nodeSelector"), selector);
    }
}

fn validate_result(errors: &mut Errors, path: &Path<'_>, result: &DeviceRequestAllocationResult) {
    names::validate_csi_driver(errors, &path.child("driver"), &result.driver);
    validate_pool(errors, &path.child("pool"), &result.pool);
    errors.invalid_each(
        &path.child("device"),
        &result.device,
        names::dns1123_label(&result.device),
    );
    let conditions = result.binding_conditions.as_ref();
    let failures = result.binding_failure_conditions.as_ref();
    validate_binding_conditions(errors, path, conditions, failures);
    if let Some(share) = &result.share_id {
        validate_uid(errors, &path.child("shareID"), share);
    }
}

fn validate_source(errors: &mut Errors, path: &Path<'_>, config: &DeviceAllocationConfiguration) {
    errors.required_one_of(path, &config.source, &["FromClaim", "FromClass"]);
}

fn validate_device(errors: &mut Errors, path: &Path<'_>, device: &AllocatedDeviceStatus) {
    names::validate_csi_driver(errors, &path.child("driver"), &device.driver);
    validate_pool(errors, &path.child("pool"), &device.pool);
    errors.invalid_each(
        &path.child("device"),
        &device.device,
        names::dns1123_label(&device.device),
    );
    if let Some(share) = &device.share_id {
        validate_uid(errors, &path.child("shareID"), share);
    }
    let at = path.child("conditions");
    let conditions = device.conditions.as_deref().unwrap_or_default();
    errors.max_items(&at, conditions.len(), CONDITIONS_MAX);
    validate_conditions(errors, &at, conditions);
    if let Some(data) = device
        .data
        .as_ref()
        .filter(|RawExtension(data)| !data.is_null())
    {
        validate_data(errors, &path.child("data"), data);
    }
    if let Some(network) = &device.network_data {
        validate_network(errors, &path.child("networkData"), network);
    }
}

fn validate_network(errors: &mut Errors, path: &Path<'_>, network: &NetworkDeviceData) {
    for (field, value, max) in [
        (
            "interfaceName",
            &network.interface_name,
            INTERFACE_BYTES_MAX,
        ),
        (
            "hardwareAddress",
            &network.hardware_address,
            HARDWARE_ADDRESS_BYTES_MAX,
        ),
    ] {
        if value.as_ref().is_some_and(|value| value.len() > max) {
            errors.too_long(&path.child(field), max);
        }
    }
    let at = path.child("ips");
    validate_set(
        errors,
        &at,
        network.ips.as_ref(),
        ADDRESSES_MAX,
        String::clone,
        |errors, path, address| match names::cidr(address) {
            Ok(net) if net.to_string() == *address => {}
            Ok(net) => errors.invalid(
                path,
                address.as_str(),
                &format!("must be in canonical form (\"{net}\")"),
            ),
            Err(_) => {
                let detail =
                    "must be a valid address in CIDR form, (e.g. 10.9.8.7/24 or 2001:db8::1/64)";
                errors.invalid(path, address.as_str(), detail);
            }
        },
    );
}
