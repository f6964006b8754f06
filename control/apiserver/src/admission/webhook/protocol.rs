//! The AdmissionReview request and response of `admission.k8s.io`.

use std::collections::BTreeMap;

use k8s_openapi::ByteString;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Status;
use serde::{Deserialize, Serialize};
use serde_json::Value;

use super::hooks::Hook;
use crate::extension::ExtensionClients;
use crate::response::status::ApiError;
use skep_admission_policy::Document;

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct Review<'a> {
    kind: &'static str,
    api_version: &'a str,
    request: ReviewRequest<'a>,
}

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct ReviewRequest<'a> {
    uid: &'a str,
    #[serde(flatten)]
    fields: &'a Value,
    object: &'a Value,
    old_object: &'a Value,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct Answer {
    #[serde(default)]
    kind: String,
    #[serde(default)]
    api_version: String,
    response: Option<Response>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct Response {
    uid: String,
    allowed: bool,
    status: Option<Status>,
    patch: Option<ByteString>,
    patch_type: Option<String>,
    audit_annotations: Option<BTreeMap<String, String>>,
    warnings: Option<Vec<String>>,
}

/// A valid response.
#[derive(Debug)]
pub(super) struct Verdict {
    pub allowed: bool,
    /// Why the request is denied.
    pub status: Option<Status>,
    /// Empty if the webhook changes nothing.
    patch: Vec<u8>,
    patch_type: String,
    pub audit_annotations: BTreeMap<String, String>,
    pub warnings: Vec<String>,
}

/// A failed call, in upstream's wording. The webhook's failure policy applies.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Failure(pub String);

/// Why a webhook does not allow a request.
pub(super) enum Refusal {
    Failure(Failure),
    Denied(ApiError),
}

impl From<Failure> for Refusal {
    fn from(failure: Failure) -> Self {
        Self::Failure(failure)
    }
}

/// Sends a request to a webhook.
pub(super) async fn post(
    clients: &ExtensionClients,
    hook: &Hook,
    document: &Document,
    mutating: bool,
) -> Result<Verdict, Failure> {
    let version = hook.review_version.ok_or_else(|| {
        let why = "webhook does not accept known AdmissionReview versions (v1, v1beta1)";
        Failure(format!("could not create admission objects: {why}"))
    })?;
    let uid = uuid::Uuid::new_v4().to_string();
    let api_version = format!("admission.k8s.io/{version}");
    let Document {
        request,
        object,
        old_object,
    } = document;
    let request = ReviewRequest {
        uid: &uid,
        fields: request,
        object,
        old_object,
    };
    let review = Review {
        kind: "AdmissionReview",
        api_version: &api_version,
        request,
    };
    let answer = clients
        .post::<Value>(&hook.server, &review, hook.timeout)
        .await;
    let answer = answer.map_err(|error| Failure(format!("failed to call webhook: {error}")))?;
    // As leniently as a request: the base64 encoders of Ruby and coreutils break lines.
    let (answer, _) = skep_registry::decode(answer)
        .map_err(|error| Failure(format!("failed to call webhook: {error}")))?;
    verify(answer, version, &uid, mutating)
        .map_err(|why| Failure(format!("received invalid webhook response: {why}")))
}

impl Verdict {
    /// The changes that the webhook makes. Empty if there are none.
    pub(super) fn patch(&self) -> Result<json_patch::Patch, Failure> {
        if self.patch.is_empty() {
            return Ok(json_patch::Patch::default());
        }
        if self.patch_type != "JSONPatch" {
            return Err(Failure(format!(
                "unsupported patch type {:?}",
                self.patch_type
            )));
        }
        let patch = skep_json::parse(&self.patch).and_then(skep_registry::decode_json_patch);
        patch.map_err(|error| {
            Failure(format!(
                "received undecodable patch in webhook response: {error}"
            ))
        })
    }
}

fn verify(answer: Answer, version: &str, uid: &str, mutating: bool) -> Result<Verdict, String> {
    let Answer {
        kind,
        api_version,
        response,
    } = answer;
    let response = response.ok_or("webhook response was absent")?;
    // A v1beta1 webhook may omit these fields.
    if version == "v1" {
        if response.uid != uid {
            return Err(format!(
                "expected response.uid={uid:?}, got {:?}",
                response.uid
            ));
        }
        if (kind.as_str(), api_version.as_str()) != ("AdmissionReview", "admission.k8s.io/v1") {
            let slash = if api_version.contains('/') { "" } else { "/" };
            return Err(format!(
                "expected webhook response of admission.k8s.io/v1, Kind=AdmissionReview, got \
                 {slash}{api_version}, Kind={kind}"
            ));
        }
    }
    let patch = response.patch.map(|patch| patch.0).unwrap_or_default();
    let patch_type = match version {
        "v1" => response.patch_type,
        _ => (!patch.is_empty()).then(|| "JSONPatch".to_owned()),
    };
    match (patch.is_empty(), patch_type.as_deref()) {
        _ if version != "v1" => {}
        (false, _) if !mutating => {
            return Err("validating webhook may not return response.patch".to_owned());
        }
        (_, Some(_)) if !mutating => {
            return Err("validating webhook may not return response.patchType".to_owned());
        }
        (false, None) => {
            return Err("webhook returned response.patch but not response.patchType".to_owned());
        }
        (true, Some(_)) => {
            return Err("webhook returned response.patchType but not response.patch".to_owned());
        }
        (_, Some("")) => {
            return Err("webhook returned invalid response.patchType of \"\"".to_owned());
        }
        _ => {}
    }
    Ok(Verdict {
        allowed: response.allowed,
        status: response.status,
        patch,
        patch_type: patch_type.unwrap_or_default(),
        audit_annotations: response.audit_annotations.unwrap_or_default(),
        warnings: response.warnings.unwrap_or_default(),
    })
}

/// The error for a request that a webhook denies. The webhook may choose its code and reason.
pub(super) fn denied(webhook: &str, status: Option<Status>) -> ApiError {
    let mut status = status.unwrap_or_default();
    status.code = Some(status.code.unwrap_or_default().max(400));
    if matches!(status.status.as_deref(), None | Some("" | "Success")) {
        status.status = Some("Failure".to_owned());
    }
    let given = [&status.message, &status.reason]
        .into_iter()
        .flatten()
        .find(|text| !text.is_empty());
    let why = given.map_or_else(
        || " without explanation".to_owned(),
        |text| format!(": {text}"),
    );
    status.message = Some(format!(
        "admission webhook {webhook:?} denied the request{why}"
    ));
    ApiError::from(status)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn verdict(response: Value, mutating: bool) -> Result<Verdict, String> {
        let answer = json!({
            "kind": "AdmissionReview",
            "apiVersion": "admission.k8s.io/v1",
            "response": response,
        });
        verify(skep_codec::from_value(answer).unwrap(), "v1", "u", mutating)
    }

    #[test]
    fn answers_are_verified_as_upstream() {
        let patch = "W3sib3AiOiJyZW1vdmUiLCJwYXRoIjoiL2EifV0=";
        let good = verdict(
            json!({"uid": "u", "allowed": true, "patchType": "JSONPatch", "patch": patch}),
            true,
        )
        .unwrap();
        assert_eq!((good.allowed, good.patch().unwrap().0.len()), (true, 1));
        for (response, mutating, why) in [
            (json!(null), true, "webhook response was absent"),
            (
                json!({"uid": "x"}),
                true,
                "expected response.uid=\"u\", got \"x\"",
            ),
            (
                json!({"uid": "u", "patch": patch}),
                true,
                "webhook returned response.patch but not response.patchType",
            ),
            (
                json!({"uid": "u", "patchType": "JSONPatch"}),
                true,
                "webhook returned response.patchType but not response.patch",
            ),
            (
                json!({"uid": "u", "patch": patch}),
                false,
                "validating webhook may not return response.patch",
            ),
            (
                json!({"uid": "u", "patchType": "JSONPatch"}),
                false,
                "validating webhook may not return response.patchType",
            ),
        ] {
            assert_eq!(verdict(response, mutating).unwrap_err(), why);
        }
        let bare: Answer =
            skep_codec::from_value(json!({"response": {"uid": "u", "allowed": true}})).unwrap();
        let why =
            "expected webhook response of admission.k8s.io/v1, Kind=AdmissionReview, got /, Kind=";
        assert_eq!(verify(bare, "v1", "u", true).unwrap_err(), why);
        let old: Answer =
            skep_codec::from_value(json!({"response": {"allowed": true, "patch": patch}})).unwrap();
        assert_eq!(
            verify(old, "v1beta1", "u", true)
                .unwrap()
                .patch()
                .unwrap()
                .0
                .len(),
            1
        );
        let other = verdict(json!({"uid": "u", "patch": patch, "patchType": "X"}), true).unwrap();
        assert_eq!(
            other.patch(),
            Err(Failure("unsupported patch type \"X\"".to_owned()))
        );
        let nonsense = verdict(
            json!({"uid": "u", "patch": "eA==", "patchType": "JSONPatch"}),
            true,
        )
        .unwrap();
        assert!(
            nonsense
                .patch()
                .unwrap_err()
                .0
                .starts_with("received undecodable patch in webhook response: ")
        );
    }

    #[test]
    fn denials_have_upstreams_words() {
        let text = |status: Value| {
            let error = denied("a.b.c", skep_codec::from_value(status).unwrap());
            (error.code().as_u16(), error.to_string())
        };
        let denied = |why: &str| format!("admission webhook \"a.b.c\" denied the request{why}");
        assert_eq!(text(json!(null)), (400, denied(" without explanation")));
        assert_eq!(
            text(json!({"code": 403, "message": "no"})),
            (403, denied(": no"))
        );
        assert_eq!(
            text(json!({"code": 200, "status": "Success", "reason": "Nope"})),
            (400, denied(": Nope"))
        );
    }
}
