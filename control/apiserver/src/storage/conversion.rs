//! Converts custom resources through conversion webhooks.
//!
//! The watch cache holds an object as it is stored. A reader that needs it in another version asks
//! the [`Converter`], and the result stays with the cached object. So each object is converted once
//! for each version, whatever the number of readers and watchers. The reflector never converts: a
//! slow webhook would stall the watches of all resources.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::FutureExt;
use futures::future::{BoxFuture, Shared};
use k8s_openapi::apiextensions_apiserver::pkg::apis::apiextensions::v1::CustomResourceDefinition;
use parking_lot::Mutex;
use serde_json::Value;
use skep_crd::Conversion;

use crate::cache::Cache;
use crate::extension::{ExtensionClients, ExtensionServer};
use crate::object::{self, Cached, Served};
use crate::response::status::ApiError;

/// The timeout of one review.
const TIMEOUT: Duration = Duration::from_secs(30);

/// The number of objects in a review.
const REVIEW_LEN_MAX: usize = 500;

/// The result of a review, shared by all waiters.
type Review = Shared<BoxFuture<'static, Result<(), Arc<str>>>>;

/// Converts custom objects between the versions of their resource.
pub(crate) struct Converter {
    cache: Arc<Cache>,
    definitions: Option<Served>,
    clients: Arc<ExtensionClients>,
    /// The reviews in progress, by the address of each cached object.
    reviews: Arc<Mutex<HashMap<usize, Review>>>,
}

fn address(object: &Arc<Cached>) -> usize {
    Arc::as_ptr(object) as usize
}

impl Converter {
    pub(crate) fn new(cache: &Arc<Cache>, clients: Arc<ExtensionClients>) -> Self {
        let definitions = Served::find(
            &cache.registry(),
            "apiextensions.k8s.io",
            "v1",
            "customresourcedefinitions",
        );
        Self {
            cache: Arc::clone(cache),
            definitions,
            clients,
            reviews: Arc::default(),
        }
    }

    /// The objects in the version of `served`. Objects already in that version are skipped.
    pub(crate) async fn convert(
        &self,
        served: &Served,
        mut objects: Vec<Arc<Cached>>,
    ) -> Result<Vec<Arc<Cached>>, ApiError> {
        if served.strategy.has_converter() {
            self.prepare(served, &objects).await?;
            for object in &mut objects {
                if let Some(converted) = object.converted().cloned() {
                    *object = converted;
                }
            }
        }
        Ok(objects)
    }

    /// Like [`Converter::convert`], for one object.
    pub(crate) async fn convert_one(
        &self,
        served: &Served,
        object: Arc<Cached>,
    ) -> Result<Arc<Cached>, ApiError> {
        if object.unconverted {
            self.prepare(served, std::slice::from_ref(&object)).await?;
        }
        Ok(object.converted().cloned().unwrap_or(object))
    }

    /// Makes sure that all objects have their converted form.
    pub(crate) async fn prepare(
        &self,
        served: &Served,
        objects: &[Arc<Cached>],
    ) -> Result<(), ApiError> {
        let mut reviews: Vec<Review> = Vec::new();
        {
            let mut known = self.reviews.lock();
            let mut new = Vec::new();
            for object in objects.iter().filter(|object| object.converted().is_none()) {
                match known.get(&address(object)) {
                    Some(review) if reviews.last().is_some_and(|last| last.ptr_eq(review)) => {}
                    Some(review) => reviews.push(review.clone()),
                    None => new.push(Arc::clone(object)),
                }
            }
            for batch in new.chunks(REVIEW_LEN_MAX) {
                let review = self.start(served, batch.to_vec());
                known.extend(batch.iter().map(|object| (address(object), review.clone())));
                reviews.push(review);
            }
        }
        for review in reviews {
            review.await.map_err(|why| ApiError::unnamed(&why))?;
        }
        Ok(())
    }

    /// Starts a review. It continues even if all waiters are gone.
    fn start(&self, served: &Served, batch: Vec<Arc<Cached>>) -> Review {
        let definition = self.definition(served);
        let served = served.clone();
        let clients = Arc::clone(&self.clients);
        let reviews = Arc::clone(&self.reviews);
        let review = tokio::spawn(async move {
            let converted = skep_supervisor::catch_future(convert_cached(
                &clients, definition, &served, &batch,
            ))
            .await;
            let converted =
                converted.unwrap_or_else(|panic| Err(ApiError::from(panic).to_string()));
            let mut known = reviews.lock();
            batch
                .iter()
                .for_each(|object| drop(known.remove(&address(object))));
            converted.map_err(Arc::from)
        });
        review
            .map(|done| done.unwrap_or_else(|error| Err(error.to_string().into())))
            .boxed()
            .shared()
    }

    fn definition(&self, served: &Served) -> Option<Arc<Cached>> {
        self.cache
            .get(self.definitions.as_ref()?, served.definition.as_deref()?)
    }

    /// Asks the webhook for a JSON object in another version, such as `example.com/v1`.
    pub(crate) async fn convert_value(
        &self,
        served: &Served,
        version: &str,
        object: Value,
    ) -> Result<Value, ApiError> {
        let converted = review(
            &self.clients,
            self.definition(served),
            version,
            vec![object],
        )
        .await;
        Ok(converted
            .map_err(|why| ApiError::unnamed(&why))?
            .pop()
            .unwrap_or_default())
    }

    /// The bytes of an encoded object in the version in which it is stored.
    pub(crate) async fn to_stored(
        &self,
        served: &Served,
        encoded: &Bytes,
    ) -> Result<Bytes, ApiError> {
        let encoded = encoded.clone();
        let Some(version) = served
            .strategy
            .stored_api_version()
            .filter(|_| served.strategy.has_converter())
        else {
            return Ok(object::to_stored(served, encoded));
        };
        if version == object::api_version(served) {
            return Ok(encoded);
        }
        let value = serde_json::from_slice(&encoded).map_err(|error| ApiError::internal(&error))?;
        let converted = self.convert_value(served, version, value).await?;
        // If the version is served, its schema says which fields are stored.
        let registry = self.cache.registry();
        let (group, name) = version.split_once('/').unwrap_or_default();
        match registry.get(group, name, &served.plural) {
            Some(stored) => {
                let decoded = stored
                    .strategy
                    .decode(converted)
                    .map_err(|error| ApiError::internal(&error))?;
                Ok(object::encode(&*decoded.object))
            }
            None => Ok(converted.to_string().into()),
        }
    }
}

/// Converts cached objects, and leaves the results with them.
async fn convert_cached(
    clients: &ExtensionClients,
    definition: Option<Arc<Cached>>,
    served: &Served,
    batch: &[Arc<Cached>],
) -> Result<(), String> {
    let version = object::api_version(served);
    let converted = review(
        clients,
        definition,
        &version,
        batch.iter().map(|object| object.value()).collect(),
    )
    .await?;
    for (object, converted) in batch.iter().zip(converted) {
        let decoded = served
            .strategy
            .decode(converted)
            .map_err(|error| error.to_string())?;
        let mut decoded = decoded.object;
        served.strategy.default(&mut *decoded);
        let bytes = object::splice(&object::encode(&*decoded), object.revision).unwrap_or_default();
        let mut cached = Cached::new(
            served,
            object.key.to_string(),
            object.revision,
            &bytes,
            &*decoded,
        );
        cached.stale = object.stale;
        object.set_converted(Arc::new(cached));
    }
    Ok(())
}

/// Converts objects to a version.
async fn review(
    clients: &ExtensionClients,
    definition: Option<Arc<Cached>>,
    version: &str,
    objects: Vec<Value>,
) -> Result<Vec<Value>, String> {
    let definition = definition
        .as_ref()
        .and_then(|definition| definition.typed::<CustomResourceDefinition>());
    let definition = definition.ok_or("the definition of the resource is missing")?;
    let webhook = definition
        .spec
        .conversion
        .as_ref()
        .and_then(|conversion| conversion.webhook.as_ref());
    let client = webhook.and_then(|webhook| webhook.client_config.as_ref());
    let server = ExtensionServer::from(client.ok_or("the definition has no conversion webhook")?);
    let conversion = Conversion::new(
        definition,
        version,
        objects,
        uuid::Uuid::new_v4().to_string(),
    )?;
    let answer = clients.post(&server, &conversion.request(), TIMEOUT).await;
    let answer = answer.map_err(|error| conversion.failed(&error.to_string()))?;
    let converted = conversion.finish(answer)?;
    for object in &converted {
        let why = match skep_json::measure(object, 0) {
            Ok(bytes) if bytes <= skep_json::EXPANDED_BYTES_MAX => continue,
            Ok(_) => skep_json::Excess::Size,
            Err(excess) => excess,
        };
        return Err(format!(
            "the conversion webhook returned an invalid object: {why}"
        ));
    }
    Ok(converted)
}
