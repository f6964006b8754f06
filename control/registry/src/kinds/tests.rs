//! Objects on which it is easy to disagree with kube-apiserver.

use serde_json::{Value, json};

use super::{
    EndpointSlices, Events, Ingresses, Jobs, Nodes, PodTemplates, Pods, Services, StatefulSets,
};
use crate::kind::Kind;

/// The fields of an object's errors.
fn refused<K: Kind>(object: Value) -> Vec<String> {
    K::create_errors(&K::defaulted(object))
        .into_iter()
        .map(|error| error.field)
        .collect()
}

fn pod(spec: &Value, container: &Value) -> Value {
    let mut pod = json!({"metadata": {"labels": {"a": "b"}}, "spec": {"volumes": [{"name": "v"}]}});
    let mut only = json!({"name": "c", "image": "i"});
    json_patch::merge(&mut only, container);
    json_patch::merge(&mut pod["spec"], spec);
    pod["spec"]["containers"] = json!([only]);
    pod
}

#[test]
fn containers_fit_their_pod() {
    let mount = json!([{"name": "v", "mountPath": "/v", "mountPropagation": "Bidirectional"}]);
    let unmasked = json!({"securityContext": {"procMount": "Unmasked"}});
    let divided = json!({"resourceFieldRef": {"resource": "limits.cpu", "divisor": "1Ki"}});
    for (container, field) in [
        (
            json!({"volumeMounts": mount}),
            "volumeMounts.mountPropagation",
        ),
        (unmasked.clone(), "securityContext.procMount"),
        (
            json!({"volumeDevices": [{"name": "v", "devicePath": "/d"}]}),
            "volumeDevices[0].name",
        ),
        (
            json!({"lifecycle": {"preStop": {"sleep": {"seconds": 31}}}}),
            "lifecycle.preStop.sleep",
        ),
        (
            json!({"resources": {"claims": [{"name": "a"}]}}),
            "resources.claims[0]",
        ),
        (
            json!({"resources": {"requests": {"a.test/gpu": 1}}}),
            "resources.limits",
        ),
        (
            json!({"env": [{"name": "A", "valueFrom": divided}]}),
            "env[0].valueFrom.resourceFieldRef.divisor",
        ),
        (json!({"image": " "}), "image"),
    ] {
        assert_eq!(
            refused::<Pods>(pod(&json!({}), &container)),
            [format!("spec.containers[0].{field}")]
        );
    }
    let privileged = json!({"volumeMounts": mount, "securityContext": {"privileged": true}});
    assert!(refused::<Pods>(pod(&json!({}), &privileged)).is_empty());
    assert!(refused::<Pods>(pod(&json!({"hostUsers": false}), &unmasked)).is_empty());
    let searches = json!({"dnsConfig": {"searches": ["_a.b.", ".", "a b"]}});
    assert_eq!(
        refused::<Pods>(pod(&searches, &json!({}))),
        ["spec.dnsConfig.searches[2]"]
    );
}

#[test]
fn what_charts_render_from_empty_values_is_accepted() {
    let spec = json!({
        "imagePullSecrets": [{"name": ""}],
        "volumes": [{"name": "v", "projected": {"sources": [{}]}}],
    });
    let mut template = pod(&spec, &json!({"image": " "}));
    template["metadata"]["finalizers"] = json!(["any"]);
    assert!(refused::<PodTemplates>(json!({"template": template})).is_empty());
    let set = json!({
        "selector": {"matchLabels": {"a": "b"}},
        "template": template,
        "revisionHistoryLimit": -1,
    });
    assert!(refused::<StatefulSets>(json!({"spec": set})).is_empty());
    assert!(
        refused::<Services>(json!({"spec": {"type": "LoadBalancer", "ports": [{"port": 10_250}]}}))
            .is_empty()
    );
    let ingress = |class: &str| {
        let spec = json!({"ingressClassName": "a", "rules": [{"host": "a"}]});
        refused::<Ingresses>(json!({
            "metadata": {"annotations": {"kubernetes.io/ingress.class": class}},
            "spec": spec,
        }))
    };
    assert_eq!((ingress("a").len(), ingress("b").len()), (0, 1));
}

#[test]
fn app_armor_annotations_become_fields() {
    let mut annotated = pod(&json!({}), &json!({}));
    annotated["metadata"]["annotations"] =
        json!({"container.apparmor.security.beta.kubernetes.io/c": "localhost/a"});
    let mut created = Pods::defaulted(annotated);
    Pods::prepare_for_create(&mut created);
    let profile = &json!(created)["spec"]["containers"][0]["securityContext"]["appArmorProfile"];
    assert_eq!(
        *profile,
        json!({"type": "Localhost", "localhostProfile": "a"})
    );
}

#[test]
fn events_about_any_object_are_accepted() {
    assert!(Events::validate_name("system:node.17a", false).is_empty());
    let event = json!({
        "metadata": {"namespace": "kube-system"},
        "eventTime": "2024-01-01T00:00:00.000000Z",
        "reportingComponent": "a",
        "reportingInstance": "a",
        "action": "a",
        "reason": "a",
    });
    assert!(refused::<Events>(event).is_empty());
}

#[test]
fn a_node_port_follows_the_name_of_its_port() {
    let service =
        |port: Value| Services::defaulted(json!({"spec": {"type": "NodePort", "ports": [port]}}));
    let mut new = service(json!({"name": "a", "port": 81}));
    Services::prepare_for_update(
        &mut new,
        &service(json!({"name": "a", "port": 80, "nodePort": 30_000})),
    );
    assert_eq!(json!(new)["spec"]["ports"][0]["nodePort"], 30_000);
}

#[test]
fn a_job_without_labels_can_be_selected_by_its_name() {
    let name_label = |labels: Value| {
        let spec = json!({"template": pod(&json!({}), &json!({}))});
        let mut job =
            Jobs::defaulted(json!({"metadata": {"name": "j", "labels": labels}, "spec": spec}));
        Jobs::prepare_for_create(&mut job);
        job.metadata.labels.unwrap().remove("job-name")
    };
    assert_eq!(
        (name_label(json!({})), name_label(json!({"a": "b"}))),
        (Some("j".to_owned()), None)
    );
}

#[test]
fn an_indexed_job_becomes_elastic() {
    let job = |completions: i32, parallelism: i32| {
        let template = pod(&json!({"restartPolicy": "Never"}), &json!({}));
        Jobs::defaulted(json!({
            "metadata": {"name": "j"},
            "spec": {
                "completionMode": "Indexed",
                "template": template,
                "completions": completions,
                "parallelism": parallelism,
                "manualSelector": true,
                "selector": {"matchLabels": {"a": "b"}},
            },
        }))
    };
    assert!(Jobs::update_errors(&job(3, 3), &job(5, 1)).is_empty());
    assert_eq!(
        Jobs::update_errors(&job(3, 2), &job(5, 1))[0].field,
        "spec.completions"
    );
}

/// Generated clients fail on `ingress.status.load_balancer.ingress` if a step is missing.
#[test]
fn the_structs_that_go_always_writes_are_present() {
    fn created<K: Kind>(object: Value) -> Value {
        let mut object = K::defaulted(object);
        K::prepare_for_create(&mut object);
        json!(object)
    }
    assert_eq!(
        created::<Ingresses>(json!({}))["status"],
        json!({"loadBalancer": {}})
    );
    assert_eq!(created::<Events>(json!({}))["source"], json!({}));
    assert_eq!(
        created::<Nodes>(json!({}))["status"]["nodeInfo"]["kubeletVersion"],
        ""
    );
    let slice =
        created::<EndpointSlices>(json!({"endpoints": [{"deprecatedTopology": {"a": "b"}}]}));
    assert_eq!(
        slice["endpoints"][0],
        json!({"addresses": [], "conditions": {}})
    );
}
