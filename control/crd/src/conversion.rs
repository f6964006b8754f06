//! `ConversionReview`: the request to a conversion webhook, and validation of its response.

use k8s_openapi::apiextensions_apiserver::pkg::apis::apiextensions::v1::CustomResourceDefinition;
use serde_json::{Map, Value, json};
use skep_registry::{Errors, Path};

/// Objects of one kind that a webhook converts to another version.
#[derive(Debug)]
pub struct Conversion {
    uid: String,
    /// `v1` or `v1beta1`, which have the same fields.
    review_version: &'static str,
    api_version: String,
    objects: Vec<Value>,
}

impl Conversion {
    /// Converts `objects` to `api_version`, such as `example.com/v1`. `uid` identifies the request.
    ///
    /// # Errors
    /// A message if the webhook supports no known review version.
    pub fn new(
        definition: &CustomResourceDefinition,
        api_version: &str,
        objects: Vec<Value>,
        uid: String,
    ) -> Result<Self, String> {
        let webhook = definition
            .spec
            .conversion
            .as_ref()
            .and_then(|conversion| conversion.webhook.as_ref());
        let mut versions = webhook
            .into_iter()
            .flat_map(|webhook| &webhook.conversion_review_versions);
        let known = versions.find_map(|version| match version.as_str() {
            "v1" => Some("v1"),
            "v1beta1" => Some("v1beta1"),
            _ => None,
        });
        let review_version = known.ok_or("no supported conversion review versions")?;
        Ok(Self {
            uid,
            review_version,
            api_version: api_version.to_owned(),
            objects,
        })
    }

    /// The request body for the webhook.
    #[must_use]
    pub fn request(&self) -> Value {
        json!({
            "kind": "ConversionReview",
            "apiVersion": format!("apiextensions.k8s.io/{}", self.review_version),
            "request": {
                "uid": self.uid,
                "desiredAPIVersion": self.api_version,
                "objects": self.objects,
            },
        })
    }

    /// Upstream's error message for a failed call.
    #[must_use]
    pub fn failed(&self, why: &str) -> String {
        format!("conversion webhook for {} failed: {why}", self.kind())
    }

    /// The converted objects from the webhook's response, in request order. They keep their
    /// original metadata, except for labels and annotations.
    ///
    /// # Errors
    /// Upstream's message if the webhook failed or made a forbidden change.
    pub fn finish(self, mut answer: Value) -> Result<Vec<Value>, String> {
        let converted = self.read(&mut answer).map_err(|why| self.failed(&why))?;
        if converted.len() != self.objects.len() {
            let kind = self.kind();
            let count = converted.len();
            let expected = self.objects.len();
            return Err(format!(
                "conversion webhook for {kind} returned {count} objects, expected {expected}"
            ));
        }
        let mut done = Vec::with_capacity(converted.len());
        for (at, (original, mut new)) in self.objects.iter().zip(converted).enumerate() {
            let returned = |what: &str| {
                format!(
                    "conversion webhook for {} returned {what} at index {at}",
                    self.kind()
                )
            };
            let version = text(&new, "/apiVersion");
            if version != self.api_version {
                let why = format!(
                    "invalid groupVersion (expected {}, received {version})",
                    self.api_version
                );
                return Err(format!("{}: {why}", returned("invalid converted object")));
            }
            for (name, field) in [
                ("kind", "/kind"),
                ("name", "/metadata/name"),
                ("namespace", "/metadata/namespace"),
                ("UID", "/metadata/uid"),
            ] {
                let old = text(original, field);
                let new = text(&new, field);
                if old != new {
                    let why = format!("must have the same {name}: {old} != {new}");
                    return Err(format!("{}: {why}", returned("invalid converted object")));
                }
            }
            restore_metadata(original, &mut new)
                .map_err(|why| format!("{}: {why}", returned("invalid metadata in object")))?;
            done.push(new);
        }
        Ok(done)
    }

    /// `GROUP/VERSION, Kind=KIND` of the given objects.
    fn kind(&self) -> String {
        let first = self.objects.first().unwrap_or(&Value::Null);
        format!(
            "{}, Kind={}",
            text(first, "/apiVersion"),
            text(first, "/kind")
        )
    }

    fn read(&self, answer: &mut Value) -> Result<Vec<Value>, String> {
        let v1 = self.review_version == "v1";
        let version = text(answer, "/apiVersion");
        let kind = text(answer, "/kind");
        if v1 && (version, kind) != ("apiextensions.k8s.io/v1", "ConversionReview") {
            let expected = "apiextensions.k8s.io/v1, Kind=ConversionReview";
            return Err(format!(
                "expected webhook response of {expected}, got {version}, Kind={kind}"
            ));
        }
        let Some(response) = answer
            .get_mut("response")
            .filter(|response| response.is_object())
        else {
            return Err("no response provided".to_owned());
        };
        let uid = text(response, "/uid");
        if v1 && uid != self.uid {
            return Err(format!("expected response.uid={:?}, got {uid:?}", self.uid));
        }
        match (
            text(response, "/result/status"),
            text(response, "/result/message"),
        ) {
            ("Success", _) => {}
            (status, "") => {
                return Err(format!(
                    "response.result.status was '{status}', not 'Success'"
                ));
            }
            (_, message) => return Err(message.to_owned()),
        }
        match response.get_mut("convertedObjects").map(Value::take) {
            Some(Value::Array(objects)) => Ok(objects),
            _ => Ok(Vec::new()),
        }
    }
}

fn text<'a>(value: &'a Value, pointer: &str) -> &'a str {
    value
        .pointer(pointer)
        .and_then(Value::as_str)
        .unwrap_or_default()
}

/// Replaces the metadata by the original, and keeps the converted labels and annotations.
fn restore_metadata(original: &Value, converted: &mut Value) -> Result<(), String> {
    let given = match converted.get("metadata") {
        None => return Err("missing metadata in converted object".to_owned()),
        Some(Value::Object(given)) => given,
        Some(_) => return Err("invalid metadata in converted object".to_owned()),
    };
    let mut metadata = original
        .get("metadata")
        .and_then(Value::as_object)
        .cloned()
        .unwrap_or_default();
    for field in ["labels", "annotations"] {
        let new = match given.get(field) {
            None | Some(Value::Null) => {
                metadata.shift_remove(field);
                continue;
            }
            Some(Value::Object(new)) => new,
            Some(_) => return Err(format!("invalid metadata.{field} in converted object")),
        };
        if let Some((key, _)) = new.iter().find(|(_, value)| !value.is_string()) {
            return Err(format!(
                "metadata.{field}[{key}] must be a string in converted object"
            ));
        }
        if metadata.get(field).and_then(Value::as_object) != Some(new) {
            validate(field, new)?;
        }
        metadata.insert(field.to_owned(), Value::Object(new.clone()));
    }
    // Stored objects start with these fields.
    let Value::Object(mut rest) = converted.take() else {
        return Ok(());
    };
    rest.shift_remove("metadata");
    let types = ["apiVersion", "kind"].map(|field| {
        (
            field.to_owned(),
            rest.shift_remove(field).unwrap_or_default(),
        )
    });
    let metadata = ("metadata".to_owned(), Value::Object(metadata));
    *converted = types.into_iter().chain([metadata]).chain(rest).collect();
    Ok(())
}

/// Labels and annotations that differ from the original must be valid.
fn validate(field: &str, pairs: &Map<String, Value>) -> Result<(), String> {
    let pairs = pairs
        .iter()
        .map(|(key, value)| (key.clone(), value.as_str().unwrap_or_default().to_owned()))
        .collect();
    let mut errors = Errors::new();
    let root = Path::root("metadata");
    match field {
        "labels" => skep_registry::validate_labels(&mut errors, &root.child(field), &pairs),
        _ => skep_registry::validate_annotations(&mut errors, &root.child(field), &pairs),
    }
    let errors = errors.into_vec();
    let errors: Vec<String> = errors.iter().map(ToString::to_string).collect();
    match errors.as_slice() {
        [] => Ok(()),
        [one] => Err(one.clone()),
        many => Err(format!("[{}]", many.join(", "))),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn conversion() -> Conversion {
        let definition = json!({
            "metadata": {"name": "as.example.com"},
            "spec": {
                "group": "example.com",
                "scope": "Cluster",
                "names": {"kind": "A", "plural": "as"},
                "versions": [],
                "conversion": {
                    "strategy": "Webhook",
                    "webhook": {"conversionReviewVersions": ["v2", "v1"]},
                },
            },
        });
        let definition = skep_codec::from_value(definition).unwrap();
        let object = json!({
            "apiVersion": "example.com/v1",
            "kind": "A",
            "metadata": {"resourceVersion": "", "name": "a", "uid": "u", "labels": {"a": "b"}},
            "old": 1,
        });
        Conversion::new(&definition, "example.com/v2", vec![object], "x".to_owned()).unwrap()
    }

    /// The result for a response with one object, to which `change` was applied.
    fn finish(change: impl FnOnce(&mut Value)) -> Result<Vec<Value>, String> {
        let mut answer = json!({
            "kind": "ConversionReview",
            "apiVersion": "apiextensions.k8s.io/v1",
            "response": {
                "uid": "x",
                "result": {"status": "Success"},
                "convertedObjects": [{
                    "apiVersion": "example.com/v2",
                    "kind": "A",
                    "metadata": {"name": "a", "uid": "u"},
                    "new": 1,
                }],
            },
        });
        change(&mut answer);
        conversion().finish(answer)
    }

    #[test]
    fn metadata_is_restored_except_for_labels_and_annotations() {
        let request = conversion().request();
        assert_eq!(request["request"]["desiredAPIVersion"], "example.com/v2");
        assert_eq!(request["request"]["objects"][0]["old"], 1);
        let converted = finish(|answer| {
            let meta = &mut answer["response"]["convertedObjects"][0]["metadata"];
            meta["annotations"] = json!({"x": "y"});
            meta["finalizers"] = json!(["z"]);
        });
        let expected = json!({
            "apiVersion": "example.com/v2",
            "kind": "A",
            "metadata": {
                "resourceVersion": "",
                "name": "a",
                "uid": "u",
                "annotations": {"x": "y"},
            },
            "new": 1,
        });
        assert_eq!(converted.unwrap(), [expected]);
    }

    #[test]
    fn errors_are_upstreams() {
        let of = "conversion webhook for example.com/v1, Kind=A";
        for (pointer, value, expected) in [
            (
                "/kind",
                json!("B"),
                "failed: expected webhook response of apiextensions.k8s.io/v1, Kind=ConversionReview, got apiextensions.k8s.io/v1, Kind=B",
            ),
            ("/response", json!(null), "failed: no response provided"),
            (
                "/response/uid",
                json!("y"),
                "failed: expected response.uid=\"x\", got \"y\"",
            ),
            (
                "/response/result",
                json!({"status": "Failure"}),
                "failed: response.result.status was 'Failure', not 'Success'",
            ),
            (
                "/response/result",
                json!({"status": "Failure", "message": "no"}),
                "failed: no",
            ),
            (
                "/response/convertedObjects",
                json!([]),
                "returned 0 objects, expected 1",
            ),
            (
                "/response/convertedObjects/0/apiVersion",
                json!("example.com/v1"),
                "returned invalid converted object at index 0: invalid groupVersion (expected example.com/v2, received example.com/v1)",
            ),
            (
                "/response/convertedObjects/0/metadata/uid",
                json!("v"),
                "returned invalid converted object at index 0: must have the same UID: u != v",
            ),
            (
                "/response/convertedObjects/0/metadata/name",
                json!("b"),
                "returned invalid converted object at index 0: must have the same name: a != b",
            ),
        ] {
            let error = finish(|answer| *answer.pointer_mut(pointer).unwrap() = value).unwrap_err();
            assert_eq!(error, format!("{of} {expected}"));
        }
        let error = finish(|answer| {
            answer["response"]["convertedObjects"][0]["metadata"]["labels"] = json!({"a b": ""});
        });
        let error = error.unwrap_err();
        assert!(
            error.starts_with(&format!(
                "{of} returned invalid metadata in object at index 0: metadata.labels: "
            )),
            "{error}"
        );
    }
}
