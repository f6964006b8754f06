//! A single webhook call, and the handling of its response.

use std::time::Instant;

use super::hooks::Hook;
use super::protocol::{self, Failure, Refusal};
use crate::admission::Attributes;
use crate::extension::ExtensionClients;
use crate::metrics;
use crate::response::status::ApiError;
use skep_admission_policy::Document;

pub(super) struct Call<'a> {
    pub attributes: &'a Attributes<'a>,
    pub hook: &'a Hook,
    pub document: &'a Document,
    pub mutating: bool,
    /// The round and the webhook's position, for audit annotations.
    pub place: (usize, usize),
}

impl Call<'_> {
    /// Calls the webhook, and applies its failure policy. Returns its patch, which may be empty.
    pub(super) async fn run(
        &self,
        clients: &ExtensionClients,
    ) -> Result<json_patch::Patch, ApiError> {
        let Self {
            attributes,
            hook,
            mutating,
            place: (round, position),
            ..
        } = self;
        let began = Instant::now();
        let answer = self.ask(clients).await;
        let refused = match &answer {
            Ok(_) => false,
            Err(Refusal::Failure(_)) => hook.fails_closed,
            Err(Refusal::Denied(_)) => true,
        };
        let phase = if *mutating { "admit" } else { "validating" };
        metrics::observe_webhook(
            &hook.name,
            phase,
            attributes.operation.name(),
            refused,
            began.elapsed(),
        );
        if *mutating {
            metrics::add_webhook_wait(began.elapsed());
        }
        let why = match answer {
            Ok(patch) => return Ok(patch),
            Err(Refusal::Denied(error)) => return Err(error),
            Err(Refusal::Failure(Failure(why))) => {
                format!("failed calling webhook {:?}: {why}", hook.name)
            }
        };
        if hook.fails_closed {
            tracing::warn!(why, "failed to call webhook; rejecting the request");
            return Err(ApiError::internal(&why));
        }
        tracing::warn!(why, "failed to call webhook; failing open");
        let kind = if *mutating { "mutation" } else { "validating" };
        let key =
            format!("failed-open.{kind}.webhook.admission.k8s.io/round_{round}_index_{position}");
        attributes.request.annotations.add(key, hook.name.clone());
        Ok(json_patch::Patch::default())
    }

    async fn ask(&self, clients: &ExtensionClients) -> Result<json_patch::Patch, Refusal> {
        let request = self.attributes.request;
        let hook = self.hook;
        if request.dry_run && !hook.dry_run {
            let why = format!("admission webhook {:?} does not support dry run", hook.name);
            return Err(Refusal::Denied(ApiError::bad_request(why)));
        }
        let verdict = protocol::post(clients, hook, self.document, self.mutating).await?;
        let patch = if verdict.allowed {
            verdict.patch()?
        } else {
            json_patch::Patch::default()
        };
        for (key, value) in verdict.audit_annotations {
            request
                .annotations
                .add(format!("{}/{key}", hook.name), value);
        }
        request.warnings.extend(verdict.warnings);
        match verdict.allowed {
            true => Ok(patch),
            false => Err(Refusal::Denied(protocol::denied(
                &hook.name,
                verdict.status,
            ))),
        }
    }
}
