use serde_json::{Value, json};

use super::*;
use crate::field::texts;

fn job(change: impl FnOnce(&mut Value)) -> Job {
    let mut value = json!({
        "metadata": {"name": "j", "uid": "u"},
        "spec": {
            "template": {
                "spec": {"restartPolicy": "Never", "containers": [{"name": "c", "image": "i"}]},
            },
        },
    });
    change(&mut value);
    let mut object = Jobs::defaulted(value);
    Jobs::prepare_for_create(&mut object);
    object
}

fn problems(change: impl FnOnce(&mut Value)) -> Vec<String> {
    texts(&Jobs::create_errors(&job(change)))
}

#[test]
fn selector_matches_only_pods_of_the_job() {
    let object = job(|_| {});
    assert_eq!(problems(|_| {}), Vec::<String>::new());
    let spec = serde_json::to_value(object.spec).unwrap();
    assert_eq!(spec["selector"], json!({"matchLabels": {UID: "u"}}));
    assert_eq!(
        spec["template"]["metadata"]["labels"],
        json!({UID: "u", NAME: "j", OLD_UID: "u", OLD_NAME: "j"})
    );
    let defaults = [
        spec["completions"].clone(),
        spec["parallelism"].clone(),
        spec["backoffLimit"].clone(),
    ];
    assert_eq!(defaults, [json!(1), json!(1), json!(6)]);
    assert_eq!(
        problems(|v| v["spec"]["template"]["metadata"] = json!({"labels": {NAME: "k"}})),
        [
            "spec.template.metadata.labels[batch.kubernetes.io/job-name]: Invalid value: \"k\": must be 'j'"
        ]
    );
    assert_eq!(
        problems(|v| v["spec"]["selector"] = json!({"matchLabels": {"a": "b"}})),
        [
            "spec.selector: Invalid value: {\"matchLabels\":{\"a\":\"b\",\"batch.kubernetes.io/controller-uid\":\"u\"}}: \
             `selector` not auto-generated",
            "spec.template.metadata.labels: Invalid value: {\"batch.kubernetes.io/controller-uid\":\"u\",\
             \"batch.kubernetes.io/job-name\":\"j\",\"controller-uid\":\"u\",\"job-name\":\"j\"}: `selector` does not match \
             template `labels`",
        ]
    );
}

#[test]
fn errors_match_upstream() {
    assert_eq!(
        problems(|v| v["spec"]["template"]["spec"]["restartPolicy"] = Value::Null),
        [
            "spec.template.spec.restartPolicy: Required value: valid values: \"OnFailure\", \"Never\""
        ]
    );
    assert_eq!(
        problems(|v| v["spec"]["maxFailedIndexes"] = json!(1)),
        [
            "spec.backoffLimitPerIndex: Required value: when maxFailedIndexes is specified",
            "spec.maxFailedIndexes: Invalid value: 1: requires indexed completion mode",
        ]
    );
    assert_eq!(
        problems(|v| {
            v["spec"]["completionMode"] = json!("Indexed");
            v["spec"]["completions"] = json!(3);
            v["spec"]["successPolicy"] =
                json!({"rules": [{"succeededIndexes": "0-2,1"}, {"succeededCount": 4}]});
        }),
        [
            "spec.successPolicy.rules[0].succeededIndexes: Invalid value: \"0-2,1\": error parsing succeededIndexes: \
             non-increasing order, previous: 2, current: 1",
            "spec.successPolicy.rules[1].succeededCount: Invalid value: 4: must be less than or equal to 3 (the number of \
             specified completions)",
        ]
    );
    let codes = json!({
        "rules": [{
            "action": "FailJob",
            "onExitCodes": {"operator": "In", "values": [0], "containerName": "d"},
        }],
    });
    assert_eq!(
        problems(|v| v["spec"]["podFailurePolicy"] = codes),
        [
            "spec.podFailurePolicy.rules[0].onExitCodes.containerName: Invalid value: \"d\": must be one of the container \
             or initContainer names in the pod template",
            "spec.podFailurePolicy.rules[0].onExitCodes.values[0]: Invalid value: 0: must not be 0 for the In operator",
        ]
    );
}

#[test]
fn limits_of_indexed_jobs_match_upstream() {
    let indexed = |change: Value| {
        problems(|v| {
            let spec = v["spec"].as_object_mut().unwrap();
            spec.insert("completionMode".to_owned(), json!("Indexed"));
            spec.extend(change.as_object().unwrap().clone());
        })
    };
    assert_eq!(
        indexed(json!({"completions": 2, "backoffLimitPerIndex": 1, "maxFailedIndexes": 3})),
        ["spec.maxFailedIndexes: Invalid value: 3: must be less than or equal to completions"]
    );
    assert_eq!(
        indexed(json!({"completions": 200_000, "parallelism": 20_000, "backoffLimitPerIndex": 1})),
        [
            "spec.maxFailedIndexes: Required value: must be specified when completions is above 100000",
            "spec.parallelism: Invalid value: 20000: must be less than or equal to 10000 when completions are above \
             100000 and used with backoff limit per index",
        ]
    );
    let mut long = job(|v| v["spec"]["completions"] = json!(11));
    long.metadata.name = Some("n".repeat(61));
    long.spec.as_mut().unwrap().completion_mode = Some("Indexed".to_owned());
    let errors = texts(&Jobs::create_errors(&long));
    let name = "n".repeat(61);
    let expected = format!(
        "metadata.name: Invalid value: \"{name}\": will not able to create pod with invalid DNS label: {name}-10"
    );
    assert_eq!(errors[0], expected);
}

#[test]
fn template_is_mutable_only_while_suspended() {
    let old = job(|_| {});
    let moved = |v: &mut Value| v["spec"]["template"]["spec"]["nodeSelector"] = json!({"a": "b"});
    let larger = |v: &mut Value| {
        v["spec"]["template"]["spec"]["containers"][0]["resources"] =
            json!({"requests": {"cpu": "2"}});
    };
    assert_eq!(
        Jobs::update_errors(&job(moved), &old)[0].field,
        "spec.template"
    );
    let mut suspended = job(|v| v["spec"]["suspend"] = json!(true));
    assert_eq!(
        texts(&Jobs::update_errors(&job(moved), &suspended)),
        Vec::<String>::new()
    );
    assert_eq!(
        texts(&Jobs::update_errors(&job(larger), &suspended)),
        Vec::<String>::new()
    );
    let image = job(|v| v["spec"]["template"]["spec"]["containers"][0]["image"] = json!("k"));
    assert_eq!(
        Jobs::update_errors(&image, &suspended)[0].field,
        "spec.template"
    );
    suspended.status = crate::decode::decode(json!({"active": 1})).unwrap().0;
    assert_eq!(
        Jobs::update_errors(&job(moved), &suspended)[0].field,
        "spec.template"
    );
    let more = job(|v| v["spec"]["completions"] = json!(2));
    assert_eq!(
        texts(&Jobs::update_errors(&more, &old)),
        ["spec.completions: Invalid value: 2: field is immutable"]
    );
    let mode = |count: i32| {
        job(|v| {
            v["spec"].as_object_mut().unwrap().extend([
                ("completionMode".to_owned(), json!("Indexed")),
                ("completions".to_owned(), json!(count)),
                ("parallelism".to_owned(), json!(count)),
            ]);
        })
    };
    assert_eq!(
        texts(&Jobs::update_errors(&mode(3), &mode(2))),
        Vec::<String>::new()
    );
}

#[test]
fn table_row_matches_kubectl() {
    let mut object = job(|_| {});
    object.status = crate::decode::decode(json!({
        "succeeded": 1,
        "startTime": "2024-01-01T00:00:00Z",
        "completionTime": "2024-01-01T00:00:07Z",
        "conditions": [{"type": "Complete", "status": "True"}],
    }))
    .unwrap()
    .0;
    let row = Jobs::row(&object, Timestamp::UNIX_EPOCH);
    let expected = json!([
        "j",
        "Complete",
        "1/1",
        "7s",
        "<unknown>",
        "c",
        "i",
        "batch.kubernetes.io/controller-uid=u"
    ]);
    assert_eq!(Value::from(row), expected);
}

#[test]
fn a_status_keeps_what_clients_rely_on() {
    let with = |spec: Value, status: Value| {
        let mut job = job(|v| {
            v["spec"]
                .as_object_mut()
                .unwrap()
                .extend(spec.as_object().unwrap().clone());
        });
        job.status = crate::decode::decode(status).unwrap().0;
        job
    };
    let update = |old: Value, new: Value| {
        texts(&Jobs::status_update_errors(
            &with(json!({}), new),
            &with(json!({}), old),
        ))
    };
    let condition = |kinds: &[&str]| -> Value {
        kinds
            .iter()
            .map(|kind| json!({"type": kind, "status": "True"}))
            .collect()
    };
    let start = "2026-01-01T00:00:00Z";
    let complete = json!({
        "startTime": start, "completionTime": start, "succeeded": 1,
        "conditions": condition(&["SuccessCriteriaMet", "Complete"]),
    });
    assert_eq!(
        update(json!({"startTime": start, "active": 1}), complete.clone()),
        [""; 0]
    );
    assert_eq!(
        update(
            complete,
            json!({
                "startTime": "2026-01-02T00:00:00Z",
                "conditions": condition(&["SuccessCriteriaMet"]),
            })
        ),
        [
            "status.conditions: Invalid value: cannot disable the terminal Complete=True condition",
            "status.succeeded: Invalid value: 0: cannot decrease the succeeded counter",
            "status.startTime: Invalid value: \"2026-01-02T00:00:00Z\": field is immutable for unsuspended job once set",
        ]
    );
    let early = json!({"active": 2, "conditions": condition(&["Failed"])});
    assert_eq!(
        update(json!({}), early.clone()),
        [
            "status.conditions: Invalid value: cannot set Failed=True condition without the FailureTarget=true condition",
            "status.active: Invalid value: 2: active>0 is invalid for finished job",
            "status.startTime: Required value: startTime is required for finished job",
        ]
    );
    // An existing error does not block other changes.
    let mut later = early.clone();
    later["failed"] = json!(1);
    assert_eq!(update(early, later), [""; 0]);

    let indexed = json!({"completionMode": "Indexed", "completions": 4, "backoffLimitPerIndex": 0});
    let overlap = with(
        indexed.clone(),
        json!({"completedIndexes": "0-2", "failedIndexes": "2,3"}),
    );
    assert_eq!(
        texts(&Jobs::status_update_errors(
            &overlap,
            &with(indexed, json!({}))
        )),
        [
            "status.failedIndexes: Invalid value: \"2,3\": failedIndexes and completedIndexes overlap"
        ]
    );
}
