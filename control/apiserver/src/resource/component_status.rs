//! The deprecated ComponentStatus. The API server knows one component, the store, and checks it for
//! each request.

use std::sync::Arc;
use std::time::Duration;

use http::{Response, StatusCode};
use k8s_openapi::api::core::v1::{ComponentCondition, ComponentStatus};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use skep_registry::{Object, TypedObject};

use super::encoder::{Include, ListMeta, ResponseEncoder};
use crate::object::{Cached, Served};
use crate::request::info::RequestInfo;
use crate::request::{Call, Selection};
use crate::resource;
use crate::response::Body;
use crate::response::status::ApiError;
use crate::storage::Storage;

/// Clients know the store by this name.
const STORE: &str = "etcd-0";

/// The timeout of the store's health check.
const TIMEOUT: Duration = Duration::from_secs(2);

pub(crate) async fn handle(
    storage: &Storage,
    served: Served,
    path: &RequestInfo,
    call: Call,
) -> Result<Response<Body>, ApiError> {
    resource::check_scope(&served, path)?;
    let encoder = ResponseEncoder {
        served: served.clone(),
        output: call.output(&served)?,
        include: Include::of(&call.query)?,
    };
    match path.name.as_deref() {
        Some(STORE) => Ok(encoder.object(StatusCode::OK, &store_status(storage, &served).await)),
        Some(other) => Err(ApiError::object_not_found(&served, other)),
        None => {
            let selection = Selection::new(&served, None, None, &call.query.list_options()?)?;
            let status = Arc::new(store_status(storage, &served).await);
            let items = Some(status)
                .filter(|status| selection.matches(status))
                .into_iter()
                .collect();
            Ok(encoder.list(&ListMeta::default(), items))
        }
    }
}

async fn store_status(storage: &Storage, served: &Served) -> Cached {
    let failure = match tokio::time::timeout(TIMEOUT, storage.store.read_index()).await {
        Ok(Ok(_)) => None,
        Ok(Err(error)) => Some(error.to_string()),
        Err(_) => Some("store health check timed out".to_owned()),
    };
    let condition = ComponentCondition {
        type_: "Healthy".to_owned(),
        status: if failure.is_none() { "True" } else { "False" }.to_owned(),
        message: failure.is_none().then(|| "ok".to_owned()),
        error: failure,
    };
    let metadata = ObjectMeta {
        name: Some(STORE.to_owned()),
        ..ObjectMeta::default()
    };
    let object = TypedObject(ComponentStatus {
        metadata,
        conditions: Some(vec![condition]),
    });
    Cached::new(
        served,
        STORE.to_owned(),
        0,
        object.to_value().to_string().as_bytes(),
        &object,
    )
}
