//! The objects that make a client call the endpoints of a Service instead of its address.

use serde::Deserialize;

use crate::object::Meta;

/// An object of one of [`crate::Kind::CALLERS`]. Each kind has one of these references to Services.
#[derive(Default, Deserialize)]
#[serde(default)]
pub(crate) struct Caller {
    pub(crate) metadata: Meta,
    webhooks: Vec<Webhook>,
    spec: Spec,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct Spec {
    /// Of an APIService.
    service: Option<Reference>,
    /// Of a CustomResourceDefinition.
    conversion: Conversion,
    /// Of a route.
    rules: Vec<Rule>,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct Conversion {
    webhook: Webhook,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct Webhook {
    client_config: ClientConfig,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct ClientConfig {
    service: Option<Reference>,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct Rule {
    backend_refs: Vec<Reference>,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct Reference {
    kind: Option<String>,
    namespace: Option<String>,
    name: String,
}

impl Caller {
    /// The namespace and name of each Service that it refers to.
    pub(crate) fn services(&self) -> impl Iterator<Item = (&str, &str)> {
        let webhooks = self.webhooks.iter().chain([&self.spec.conversion.webhook]);
        let backends = self.spec.rules.iter().flat_map(|it| &it.backend_refs);
        let references = webhooks
            .flat_map(|it| &it.client_config.service)
            .chain(&self.spec.service)
            .chain(backends);

        let services =
            references.filter(|it| it.kind.as_deref().is_none_or(|kind| kind == "Service"));
        services.map(|it| {
            let namespace = it.namespace.as_deref();
            (namespace.unwrap_or(&self.metadata.namespace), &*it.name)
        })
    }
}
