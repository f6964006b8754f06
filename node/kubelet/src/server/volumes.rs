//! Creates, expands and deletes volumes through a CSI driver on this node. Controllers call this
//! through the Node's `proxy` subresource. Upstream has no such endpoint: there, each driver runs a
//! sidecar with controller permissions on every node.

use axum::Json;
use axum::extract::{Path, State};
use http::StatusCode;
use serde::Deserialize;
use serde_json::{Value, json};
use skep_csi::v1;
use skep_csi::v1::volume_capability::{AccessMode, AccessType, BlockVolume, MountVolume};

use super::{Rejection, Server};
use crate::csi::mode_of;

/// The volume to create.
#[derive(Debug, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub(super) struct Wanted {
    size_bytes: i64,
    access_modes: Vec<String>,
    is_block: bool,
    parameters: std::collections::HashMap<String, String>,
}

/// Creates a volume. If there is one with this name, returns it.
pub(super) async fn create(
    State(server): State<Server>,
    Path((driver, name)): Path<(String, String)>,
    Json(wanted): Json<Wanted>,
) -> Result<Json<Value>, Rejection> {
    let driver = find(&server, &driver)?;
    let capability = |access_mode: &String| v1::VolumeCapability {
        access_mode: Some(AccessMode {
            mode: mode_of(access_mode, driver.knows_single_writer).into(),
        }),
        access_type: Some(match wanted.is_block {
            true => AccessType::Block(BlockVolume {}),
            false => AccessType::Mount(MountVolume::default()),
        }),
    };
    let request = v1::CreateVolumeRequest {
        name,
        capacity_range: Some(v1::CapacityRange {
            required_bytes: wanted.size_bytes,
            limit_bytes: 0,
        }),
        volume_capabilities: wanted.access_modes.iter().map(capability).collect(),
        parameters: wanted.parameters,
    };
    let volume = driver.driver.create(request).await.map_err(refused)?;
    let topology = volume
        .accessible_topology
        .into_iter()
        .map(|topology| topology.segments);
    Ok(Json(json!({
        "handle": volume.volume_id,
        "sizeBytes": volume.capacity_bytes,
        "attributes": volume.volume_context,
        "topology": topology.collect::<Vec<_>>(),
    })))
}

/// Grows a volume to a number of bytes.
pub(super) async fn expand(
    State(server): State<Server>,
    Path((driver, handle)): Path<(String, String)>,
    Json(size_bytes): Json<i64>,
) -> Result<(), Rejection> {
    find(&server, &driver)?
        .driver
        .grow(handle, size_bytes)
        .await
        .map_err(refused)
}

/// Deletes a volume with its data.
pub(super) async fn delete(
    State(server): State<Server>,
    Path((driver, handle)): Path<(String, String)>,
) -> Result<(), Rejection> {
    find(&server, &driver)?
        .driver
        .delete(handle)
        .await
        .map_err(refused)
}

fn find(server: &Server, driver: &str) -> Result<crate::csi::Registered, Rejection> {
    server
        .context
        .drivers
        .get(driver)
        .map_err(|error| (StatusCode::SERVICE_UNAVAILABLE, error))
}

fn refused(error: skep_csi::Error) -> Rejection {
    let code = if error.is_exhausted() {
        StatusCode::INSUFFICIENT_STORAGE
    } else {
        StatusCode::INTERNAL_SERVER_ERROR
    };
    (code, crate::chain(error))
}
