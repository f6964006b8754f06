//! Admission webhooks: mutating and validating (`k8s.io/apiserver/pkg/admission/plugin/webhook`).
//!
//! Mutating webhooks are called one after the other. If one changes the object, the plugins run
//! again, and so do those webhooks before it whose `reinvocationPolicy` is `IfNeeded`. Validating
//! webhooks are called in parallel.
//!
//! A request for a resource that no webhook has rules for costs one lookup. Admission
//! configurations are never sent to webhooks, so that a broken webhook can be removed.

mod call;
mod hooks;
mod protocol;

use std::collections::BTreeSet;
use std::sync::Arc;

use serde_json::json;
use skep_registry::{Object, Registry};

use self::call::Call;
use self::hooks::{Hook, Hooks, Index};
use super::review::Review;
use super::{Admission, Attributes};
use crate::cache::EventHandler;
use crate::object::Served;
use crate::response::status::ApiError;

/// The group whose objects configure admission.
const GROUP: &str = "admissionregistration.k8s.io";

/// All webhooks, which the watch cache keeps up to date.
#[derive(Default)]
pub(crate) struct Webhooks {
    mutating: Arc<Hooks>,
    validating: Arc<Hooks>,
}

impl Webhooks {
    /// The event handlers that keep the webhooks up to date, with their resources.
    pub(crate) fn event_handlers(
        &self,
        registry: &Registry,
    ) -> Vec<(Served, Arc<dyn EventHandler>)> {
        let find = |(plural, hooks): (_, &Arc<Hooks>)| {
            let handler: Arc<dyn EventHandler> = Arc::<Hooks>::clone(hooks);
            Some((Served::find(registry, GROUP, "v1", plural)?, handler))
        };
        let all = [
            ("mutatingwebhookconfigurations", &self.mutating),
            ("validatingwebhookconfigurations", &self.validating),
        ];
        all.into_iter().filter_map(find).collect()
    }

    /// Whether any webhook has rules for the request's resource.
    pub(super) fn concern(&self, attributes: &Attributes<'_>) -> bool {
        let concerns = |hooks: &Hooks| !hooks_for(&hooks.index(), attributes).is_empty();
        concerns(&self.mutating) || concerns(&self.validating)
    }

    /// Begins the mutating phase of a request.
    pub(super) fn mutation(&self) -> Mutation {
        Mutation {
            index: self.mutating.index(),
            round: 0,
            invoked: BTreeSet::new(),
            again: BTreeSet::new(),
            last: None,
        }
    }
}

/// The state of a request's mutating webhooks, across up to two rounds.
pub(super) struct Mutation {
    index: Arc<Index>,
    round: usize,
    /// Invoked webhooks that ask for reinvocation, by position.
    invoked: BTreeSet<usize>,
    /// Webhooks to reinvoke in the second round.
    again: BTreeSet<usize>,
    /// The object after the last round.
    last: Option<Vec<u8>>,
}

impl Mutation {
    /// Calls the webhooks of one round. Returns whether one has changed the object. In this case
    /// the plugins must run again, and then another round of webhooks.
    pub(super) async fn run(
        &mut self,
        admission: &Admission,
        attributes: &Attributes<'_>,
        mut object: Option<&mut Box<dyn Object>>,
    ) -> Result<bool, ApiError> {
        let index = Arc::clone(&self.index);
        let hooks = hooks_for(&index, attributes);
        if hooks.is_empty() {
            return Ok(false);
        }
        if self.round > 0 && self.last != object.as_ref().map(|object| object.to_json()) {
            // The plugins have changed the object.
            self.again.append(&mut self.invoked);
        }
        let mut review = Review::new(admission, attributes);
        let mut changed = false;
        for (position, hook) in hooks {
            let shown = object.as_ref().map(|object| &***object);
            let version = review.find(&hook.matcher, &hook.conditions, shown).await?;
            // The second round calls no webhook for the first time.
            let Some(version) =
                version.filter(|_| self.round == 0 || self.again.contains(position))
            else {
                continue;
            };
            let document = review.document(version, object.as_ref().map(|object| &***object))?;
            let place = (self.round, *position);
            let call = Call {
                attributes,
                hook,
                document: &document,
                mutating: true,
                place,
            };
            let patch = call.run(&admission.extensions).await?;
            let mutated = match object.as_deref_mut() {
                _ if patch.0.is_empty() => false,
                None => {
                    return Err(ApiError::internal(&format!(
                        "admission webhook {:?} attempted to modify the object, which is not supported for this \
                         operation",
                        hook.name
                    )));
                }
                Some(object) => {
                    let mut value = document.object.clone();
                    skep_registry::apply_json_patch(&mut value, &patch)
                        .map_err(|error| ApiError::internal(&error))?;
                    let (version, value) = review.converted(version, value).await?;
                    review.replace(object, version, value)?
                }
            };
            let key = format!(
                "mutation.webhook.admission.k8s.io/round_{}_index_{position}",
                self.round
            );
            let value = json!({
                "configuration": hook.configuration,
                "webhook": hook.name,
                "mutated": mutated,
            });
            attributes.request.annotations.add(key, value.to_string());
            if !patch.0.is_empty() {
                let key = format!(
                    "patch.webhook.admission.k8s.io/round_{}_index_{position}",
                    self.round
                );
                attributes.request.annotations.add_contents(key, || {
                    let configuration = &hook.configuration;
                    let name = &hook.name;
                    json!({
                        "configuration": configuration,
                        "webhook": name,
                        "patch": patch,
                        "patchType": "JSONPatch",
                    })
                    .to_string()
                });
            }
            if mutated {
                changed = true;
                self.again.append(&mut self.invoked);
            }
            if hook.reinvocable {
                self.invoked.insert(*position);
            }
        }
        self.round += 1;
        self.last = object.map(|object| object.to_json());
        Ok(changed)
    }
}

impl Webhooks {
    /// Calls the validating webhooks. If several deny the request, the first one's reason is used.
    pub(super) async fn validate(
        &self,
        admission: &Admission,
        attributes: &Attributes<'_>,
        object: Option<&dyn Object>,
    ) -> Result<(), ApiError> {
        let index = self.validating.index();
        let hooks = hooks_for(&index, attributes);
        if hooks.is_empty() {
            return Ok(());
        }
        let mut review = Review::new(admission, attributes);
        let mut calls = Vec::new();
        for (position, hook) in hooks {
            if let Some(version) = review.find(&hook.matcher, &hook.conditions, object).await? {
                calls.push((*position, hook, review.document(version, object)?));
            }
        }
        let calls = calls.iter().map(|(position, hook, document)| async move {
            let call = Call {
                attributes,
                hook,
                document,
                mutating: false,
                place: (0, *position),
            };
            call.run(&admission.extensions).await
        });
        let began = std::time::Instant::now();
        let answers = futures::future::join_all(calls).await;
        crate::metrics::add_webhook_wait(began.elapsed());
        answers.into_iter().try_for_each(|answer| answer.map(drop))
    }
}

/// The webhooks that have rules for the request's resource.
fn hooks_for<'a>(index: &'a Index, attributes: &Attributes<'_>) -> &'a [(usize, Arc<Hook>)] {
    let served = &attributes.target.served;
    if attributes.request.internal || attributes.is_review() || served.group == GROUP {
        &[]
    } else {
        index.of(&served.plural)
    }
}
