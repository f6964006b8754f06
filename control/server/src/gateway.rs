//! Prerequisites for Gateways and Ingresses: the Gateway API CRDs and the classes (ADR 325). The
//! CRDs are minimal, because upstream's take 650 KB.

mod definitions;

use std::time::Duration;

use anyhow::{Context as _, Result};
use k8s_openapi::api::networking::v1::IngressClass;
use kube::api::{ApiResource, DynamicObject, GroupVersionKind, PostParams};
use kube::{Api, Client, ResourceExt as _};
use serde_json::json;
use skep_codec::from_value;
use skep_controllers::GATEWAY_CONTROLLER;
use skep_ingress_annotations::HSTS;

use self::definitions::GROUP;
use crate::definition::define;
use crate::storage::unless_present;

/// The name of both classes.
const CLASS: &str = "skep";
/// The timeout for a new CRD to be served.
const SERVED_WITHIN: Duration = Duration::from_secs(10);
const RETRY: Duration = Duration::from_millis(5);

/// Creates missing objects and leaves existing ones alone. A failure is not fatal: it may come from
/// a webhook whose pods need a running cluster.
pub(crate) async fn publish(client: Client) {
    if let Err(error) = crate::startup::retry(|| create_missing(client.clone())).await {
        tracing::error!(
            error = format!("{error:#}"),
            "failed to create Gateway API CRDs and classes; Gateways and Ingresses may not work \
             until restart"
        );
    }
}

async fn create_missing(client: Client) -> Result<()> {
    // Only a new cluster gets HSTS, because browsers remember it.
    let annotations =
        json!({"ingressclass.kubernetes.io/is-default-class": "true", HSTS.0: HSTS.1});
    let mut class: IngressClass = from_value(json!({
        "metadata": {"name": CLASS, "annotations": annotations},
        "spec": {"controller": GATEWAY_CONTROLLER},
    }))?;
    let classes = Api::<IngressClass>::all(client.clone());
    let current = classes
        .list(&Default::default())
        .await
        .context("list the IngressClasses")?;
    if current.iter().all(|it| it.name_any() != CLASS) {
        // The newest default wins, and a cluster that has a class keeps using it.
        class
            .metadata
            .annotations
            .take_if(|_| !current.items.is_empty());
        unless_present(classes.create(&PostParams::default(), &class).await)
            .context("create the IngressClass")?;
    }
    let definitions = Api::all(client.clone());
    let all = definitions::all()?;
    futures::future::try_join_all(
        all.iter()
            .map(|definition| define(&definitions, definition)),
    )
    .await?;

    let kind = GroupVersionKind::gvk(GROUP, "v1", "GatewayClass");
    let resource = ApiResource::from_gvk_with_plural(&kind, "gatewayclasses");
    let class = DynamicObject::new(CLASS, &resource)
        .data(json!({"spec": {"controllerName": GATEWAY_CONTROLLER}}));
    let classes = Api::<DynamicObject>::all_with(client, &resource);
    let began = tokio::time::Instant::now();
    if let Ok(Some(_)) = classes.get_opt(CLASS).await {
        return Ok(());
    }
    loop {
        match unless_present(classes.create(&PostParams::default(), &class).await) {
            Err(kube::Error::Api(status))
                if status.code == 404 && began.elapsed() < SERVED_WITHIN => {}
            created => return created.context("create the GatewayClass"),
        }
        tokio::time::sleep(RETRY).await;
    }
}
