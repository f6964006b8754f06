//! Decodes JSON to typed objects, and names the field of each error.

use jiff::Timestamp;
use serde::de::{DeserializeOwned, DeserializeSeed};
use serde_json::Value;
use skep_protobuf::Place;

use crate::strategy::DecodeError;

mod bytes;
mod tracked;

use self::tracked::{Report, root};

/// The zero value of Go's `time.Time`: the beginning of the year 1. Kubernetes encodes it as null.
pub(crate) const ZERO_TIME: Timestamp = Timestamp::constant(-62_135_596_800, 0);

/// Strict decoding errors, as field paths such as `spec.template.spec.containers[0].imagee`.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct StrictErrors {
    /// Fields that the type does not have.
    pub unknown: Vec<String>,
    /// Duplicate fields. The later value wins.
    pub duplicates: Vec<String>,
}

/// Decodes, and lists the paths of fields that the type does not have.
///
/// # Errors
/// [`DecodeError`] with the path of a value of the wrong type.
pub fn decode<T: DeserializeOwned>(value: Value) -> Result<(T, Vec<String>), DecodeError> {
    // Every value is decoded from text, so that each type is compiled for one deserializer only. A
    // tree of JSON always encodes.
    let (object, strict_errors) = decode_json(&serde_json::to_vec(&value).unwrap_or_default())?;
    Ok((object, strict_errors.unknown))
}

/// Decodes JSON text.
///
/// # Errors
/// [`DecodeError`] with the path of a value of the wrong type, or with the line and column of a
/// syntax error.
pub fn decode_json<T: DeserializeOwned>(json: &[u8]) -> Result<(T, StrictErrors), DecodeError> {
    decode_at(None, json)
}

/// Decodes JSON text. Given the place of a built-in kind, drops zeros that Kubernetes does not
/// keep: Go clients cannot send them back, which would look like a change.
pub(crate) fn decode_at<T: DeserializeOwned>(
    place: Option<Place>,
    json: &[u8],
) -> Result<(T, StrictErrors), DecodeError> {
    let report = Report::new(place);
    let mut text = serde_json::Deserializer::from_slice(json);
    let decoded = root::<T>(&report).deserialize(&mut text);
    let decoded = decoded.and_then(|object| text.end().map(|()| object));
    let pruned = place.filter(|_| report.has_zeros.get());
    let (strict_errors, path) = report.into_parts();
    let error = match (decoded, pruned) {
        (Ok(object), None) => return Ok((object, strict_errors)),
        // Few objects have such zeros, and only they are read again.
        (Ok(_), Some(place)) => {
            let (mut value, _) = decode_json(json)?;
            place.prune(&mut value);
            return Ok((decode(value)?.0, strict_errors));
        }
        (Err(error), _) => error,
    };
    let message = error.to_string();
    // The path is more useful than the position in the text.
    let position = format!(" at line {} column {}", error.line(), error.column());
    let message = message
        .strip_suffix(&position)
        .filter(|_| error.is_data())
        .unwrap_or(&message);
    Err(DecodeError {
        path: path.unwrap_or_default(),
        message: message.to_owned(),
    })
}

#[cfg(test)]
mod tests {
    use k8s_openapi::api::apps::v1::Deployment;
    use k8s_openapi::api::core::v1::Pod;
    use k8s_openapi::api::policy::v1::PodDisruptionBudget;
    use k8s_openapi::apiextensions_apiserver::pkg::apis::apiextensions::v1::JSONSchemaProps;
    use proptest::prelude::*;
    use serde_json::json;

    use super::*;

    #[test]
    fn unknown_fields_have_upstreams_paths() {
        let value = json!({
            "apiVersion": "apps/v1",
            "kind": "Deployment",
            "metadata": {"name": "a", "lables": {}},
            "spec": {
                "selector": {},
                "template": {"spec": {"containers": [{"name": "c", "imagee": "x"}]}},
            },
        });
        let (_, unknown) = decode::<Deployment>(value).unwrap();
        assert_eq!(
            unknown,
            ["metadata.lables", "spec.template.spec.containers[0].imagee"]
        );
    }

    #[test]
    fn the_memory_of_list_items_is_limited() {
        let pod = |volumes: usize| {
            json!({
                "spec": {"containers": [], "volumes": vec![json!({}); volumes]},
            })
        };
        let most = tracked::ITEMS_BYTES_MAX / size_of::<k8s_openapi::api::core::v1::Volume>();
        assert!(decode::<Pod>(pod(most)).is_ok());
        let error = decode::<Pod>(pod(most + 1)).map(drop).unwrap_err();
        assert!(
            error.path == "spec.volumes" && error.message.contains("too many items"),
            "{error:?}"
        );
    }

    #[test]
    fn duplicates_are_reported_and_the_later_one_counts() {
        let (value, strict_errors) =
            decode_json::<Value>(br#"{"a":{"b":[{"c":1,"\u0063":2}]},"d":{"c":3}}"#).unwrap();
        assert_eq!(value, json!({"a": {"b": [{"c": 2}]}, "d": {"c": 3}}));
        assert_eq!(
            strict_errors,
            StrictErrors {
                duplicates: vec!["a.b[0].c".to_owned()],
                ..StrictErrors::default()
            }
        );
        let many: Vec<String> = (0..100)
            .chain([50, 99])
            .map(|i| format!("\"k{i}\":0"))
            .collect();
        let (_, strict_errors) =
            decode_json::<Value>(format!("{{{}}}", many.join(",")).as_bytes()).unwrap();
        assert_eq!(strict_errors.duplicates, ["k50", "k99"]);
    }

    #[test]
    fn type_errors_have_paths() {
        let error = decode::<Deployment>(json!({"spec": {"replicas": "3"}})).unwrap_err();
        assert_eq!(
            error.to_string(),
            "spec.replicas: invalid type: string \"3\", expected i32"
        );
        let error = decode::<Deployment>(json!([])).unwrap_err();
        assert_eq!(error.path, "");
    }

    #[test]
    fn syntax_errors_have_positions() {
        for (text, why) in [
            ("{} {}", "trailing characters at line 1 column 4"),
            ("", "EOF while parsing a value at line 1 column 0"),
        ] {
            assert_eq!(
                decode_json::<Value>(text.as_bytes()).unwrap_err().message,
                why
            );
        }
        let error = decode_json::<Value>(&b"[".repeat(100_000))
            .unwrap_err()
            .message;
        assert!(error.contains("recursion limit exceeded"), "{error}");
    }

    #[test]
    fn null_fields_count_as_missing() {
        let value = json!({"metadata": {"name": "a", "creationTimestamp": null}, "status": null,
            "spec": {"selector": null, "template": {"spec": {"containers": null}}}});
        assert!(decode::<Deployment>(value).is_ok());
    }

    /// Go's `json.Unmarshal` does the same.
    #[test]
    fn null_in_lists_and_maps_is_the_zero_value() {
        let decoded = |value| serde_json::to_value(decode::<Pod>(value).unwrap().0).unwrap();
        let pod = decoded(json!({
            "metadata": {"labels": {"a": null}},
            "spec": {
                "containers": [
                    null,
                    {
                        "name": "c",
                        "command": ["x", null],
                        "resources": {"limits": {"cpu": null}},
                    },
                ],
            },
        }));
        assert_eq!(pod["metadata"]["labels"], json!({"a": ""}));
        assert_eq!(
            pod["spec"]["containers"],
            json!([{"name": ""}, {"name": "c", "command": ["x", ""],
            "resources": {"limits": {"cpu": "0"}}}])
        );
        let condition = json!({
            "type": "a",
            "status": "True",
            "reason": "b",
            "message": "",
            "lastTransitionTime": null,
        });
        let value = json!({"status": {"disruptedPods": {"p": null}, "conditions": [condition]}});
        let status = decode::<PodDisruptionBudget>(value)
            .unwrap()
            .0
            .status
            .unwrap();
        assert_eq!(status.disrupted_pods.unwrap()["p"].0, ZERO_TIME);
        assert_eq!(
            status.conditions.unwrap()[0].last_transition_time.0,
            ZERO_TIME
        );
        let value = json!({"status": {"conditions": [{"type": "a"}, null]}});
        let conditions = decode::<PodDisruptionBudget>(value)
            .unwrap()
            .0
            .status
            .unwrap()
            .conditions
            .unwrap();
        assert!(
            conditions
                .iter()
                .all(|condition| condition.last_transition_time.0 == ZERO_TIME)
        );
        let error = decode::<Pod>(Value::Null).unwrap_err().message;
        assert!(error.contains("invalid type"), "{error}");
        // A value of any type stays null.
        let schema = json!({"enum": [null, "a"]});
        assert_eq!(
            serde_json::to_value(decode::<JSONSchemaProps>(schema.clone()).unwrap().0).unwrap(),
            schema
        );
    }

    /// Matches the responses of kube-apiserver 1.34.
    #[test]
    fn bytes_have_gos_forms() {
        let bytes = |given: Value| {
            let (secret, _) =
                decode::<k8s_openapi::api::core::v1::Secret>(json!({"data": {"a": given}}))?;
            Ok::<_, DecodeError>(secret.data.unwrap().remove("a").unwrap().0)
        };
        for given in [
            json!("aGk="),
            json!("aG\r\nk\n=\n"),
            json!("aGl="),
            json!([104, 105]),
        ] {
            assert_eq!(bytes(given.clone()).unwrap(), b"hi", "{given}");
        }
        assert_eq!(bytes(Value::Null).unwrap(), b"");
        for given in [
            json!("aGk"),
            json!("aG k="),
            json!("aGk=aGk="),
            json!([256]),
            json!(1),
        ] {
            assert_eq!(bytes(given.clone()).unwrap_err().path, "data.a", "{given}");
        }
    }

    #[test]
    fn claim_templates_have_any_type_meta() {
        let claim = json!({"apiVersion": null, "kind": "Claim", "metadata": {"name": "a"}});
        let value = json!({"spec": {"volumeClaimTemplates": [claim]}});
        let (set, unknown) = decode::<k8s_openapi::api::apps::v1::StatefulSet>(value).unwrap();
        assert_eq!(
            set.spec.volume_claim_templates.unwrap()[0]
                .metadata
                .name
                .as_deref(),
            Some("a")
        );
        assert!(unknown.is_empty());
    }

    #[test]
    fn the_last_time_of_go_is_accepted() {
        let time = |text: &str| decode::<Pod>(json!({"status": {"startTime": text}}));
        assert_eq!(
            time("9999-12-31T23:59:59Z")
                .unwrap()
                .0
                .status
                .unwrap()
                .start_time
                .unwrap()
                .0,
            Timestamp::MAX
        );
        let error = time("9999-12-32T00:00:00Z").unwrap_err().message;
        assert!(
            error.contains("'day' is not in the required range"),
            "{error}"
        );
    }

    /// Matches the responses of kube-apiserver 1.36.
    #[test]
    fn zeros_stay_only_where_go_has_a_pointer_or_no_omitempty() {
        let decoded = |spec: Value| {
            let text = json!({"spec": spec}).to_string();
            let (pod, strict_errors) = decode_at::<Pod>(Place::root("v1", "Pod"), text.as_bytes())?;
            Ok::<_, DecodeError>((
                serde_json::to_value(pod.spec).unwrap(),
                strict_errors.unknown,
            ))
        };
        let kept = json!({
            "automountServiceAccountToken": false,
            "priority": 0,
            "runtimeClassName": "",
            "securityContext": {},
            "containers": [{"name": "", "args": [""]}],
            "nodeSelector": {"a": ""},
        });
        assert_eq!(decoded(kept.clone()).unwrap().0, kept);
        for (name, zero) in [
            ("hostPID", json!(false)),
            ("nodeName", json!("")),
            ("volumes", json!([])),
            ("overhead", json!({})),
        ] {
            let mut spec = kept.clone();
            spec[name] = zero;
            spec["typo"] = 0.into();
            assert_eq!(
                decoded(spec).unwrap(),
                (kept.clone(), vec!["spec.typo".to_owned()]),
                "{name}"
            );
        }
        let port = |port| json!({"containers": [{"name": "c", "ports": [port]}]});
        let (spec, _) = decoded(port(json!({"containerPort": 0, "hostPort": 0}))).unwrap();
        assert_eq!(spec, port(json!({"containerPort": 0})));
        assert_eq!(
            decoded(json!({"hostPID": ""})).unwrap_err().path,
            "spec.hostPID"
        );
    }

    /// Matches the responses of kube-apiserver 1.34.
    #[test]
    fn resources_are_rounded_up_to_thousandths() {
        let limits = json!({"a": "0.0005", "b": "1999999u", "c": "1e-30", "d": "100m"});
        let text = json!({"spec": {"resources": {"limits": limits}}}).to_string();
        let (pod, _) = decode_at::<Pod>(Place::root("v1", "Pod"), text.as_bytes()).unwrap();
        assert_eq!(
            serde_json::to_value(pod).unwrap()["spec"]["resources"]["limits"],
            json!({"a": "1m", "b": "2", "c": "1e-3", "d": "100m"})
        );
    }

    proptest! {
        #[test]
        fn any_bytes_decode_without_panic(bytes in proptest::collection::vec(any::<u8>(), 0..64), text in "[ -~\\n]{0,80}") {
            for body in [bytes.as_slice(), text.as_bytes()] {
                if let Ok((value, _)) = decode_json::<Value>(body) {
                    let again = serde_json::to_vec(&value).unwrap();
                    prop_assert_eq!(decode_json(&again).unwrap(), (value, StrictErrors::default()));
                }
            }
        }
    }
}
