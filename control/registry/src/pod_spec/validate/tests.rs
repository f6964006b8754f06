use serde_json::{Value, json};

use super::*;

fn text(change: impl FnOnce(&mut Value)) -> Vec<String> {
    let mut value =
        json!({"containers": [{"name": "c", "image": "i"}], "volumes": [{"name": "v"}]});
    change(&mut value);
    let mut spec: PodSpec = crate::decode::decode(value).unwrap().0;
    crate::pod_spec::default_spec(&mut spec);
    crate::pod_spec::default_pod(&mut spec);
    crate::pod_spec::default_pod_level(&mut spec);
    let mut errors = Errors::new();
    validate_spec(&mut errors, &Path::root("spec"), &spec);
    errors.into_vec().iter().map(ToString::to_string).collect()
}

/// The errors of a container into which an object was merged.
fn container(overlay: Value) -> Vec<String> {
    text(|spec| {
        let container = spec["containers"][0].as_object_mut().unwrap();
        container.extend(overlay.as_object().unwrap().clone());
    })
}

/// The errors of a pod spec into which an object was merged.
fn spec(overlay: Value) -> Vec<String> {
    text(|spec| {
        spec.as_object_mut()
            .unwrap()
            .extend(overlay.as_object().unwrap().clone());
    })
}

#[test]
fn a_pod_has_room_for_its_containers() {
    let with = |resources: Value| {
        let container =
            json!({"name": "c", "image": "i", "resources": {"limits": {"memory": "2Gi"}}});
        spec(json!({"resources": resources, "containers": [container]}))
    };
    assert_eq!(
        with(json!({"limits": {"cpu": "1", "memory": "2Gi"}})),
        Vec::<String>::new()
    );
    let small = with(json!({"requests": {"memory": "1Gi"}, "limits": {"memory": "1Gi"}}));
    assert!(
        small[0].ends_with("aggregate container requests of 2Gi")
            && small[1].ends_with("pod limits of 1Gi"),
        "{small:?}"
    );
    assert!(with(json!({"requests": {"ephemeral-storage": "1"}}))[0].contains("Unsupported value"));
}

#[test]
fn an_env_file_is_inside_an_empty_dir() {
    let with = |volume: &str, path: &str| {
        let source = json!({"fileKeyRef": {"volumeName": volume, "path": path, "key": "K"}});
        let container =
            json!({"name": "c", "image": "i", "env": [{"name": "A", "valueFrom": source}]});
        let volumes =
            json!([{"name": "empty", "emptyDir": {}}, {"name": "host", "hostPath": {"path": "/"}}]);
        spec(json!({"containers": [container], "volumes": volumes})).concat()
    };
    let field = "spec.containers[0].env[0].valueFrom.fileKeyRef";
    assert_eq!(with("empty", "a/b"), "");
    assert_eq!(
        with("empty", "../b"),
        format!("{field}.path: Invalid value: \"../b\": must not contain '..'")
    );
    assert_eq!(
        with("none", "b"),
        format!("{field}.volumeName: Not found: \"none\"")
    );
    assert!(with("host", "b").ends_with("referenced volume must be of type emptyDir"));
}

#[test]
fn restart_rules_need_a_policy_and_codes() {
    assert_eq!(
        container(json!({"restartPolicyRules": [{"action": "Restart"}]})),
        [
            "spec.containers[0].restartPolicy: Required value: must specify restartPolicy when restart rules are used",
            "spec.containers[0].restartPolicyRules[0].exitCodes: Required value: must be specified",
        ]
    );
}

#[test]
fn pod_with_all_fields_passes() {
    let errors = spec(json!({
        "containers": [{
            "name": "c",
            "image": "i:1",
            "ports": [{"name": "http", "containerPort": 80, "hostPort": 80}],
            "env": [
                {"name": "A", "value": "1"},
                {"name": "B", "valueFrom": {"fieldRef": {"fieldPath": "status.podIP"}}},
                {
                    "name": "L",
                    "valueFrom": {"fieldRef": {"fieldPath": "metadata.labels['a/b']"}},
                },
                {"name": "C", "valueFrom": {"resourceFieldRef": {"resource": "limits.cpu"}}},
            ],
            "envFrom": [{"configMapRef": {"name": "m"}}],
            "volumeMounts": [{"name": "v", "mountPath": "/v", "subPath": "a/b"}],
            "readinessProbe": {"httpGet": {"port": "http"}},
            "livenessProbe": {"exec": {"command": ["true"]}},
            "startupProbe": {"tcpSocket": {"port": 80}},
            "resources": {
                "limits": {"cpu": "1", "example.com/gpu": 1},
                "requests": {"cpu": "100m"},
            },
            "securityContext": {"runAsUser": 1, "seccompProfile": {"type": "RuntimeDefault"}},
        }],
        "initContainers": [{"name": "init", "image": "i"}],
        "volumes": [
            {"name": "v", "configMap": {"name": "m", "items": [{"key": "k", "path": "p"}]}},
            {
                "name": "p",
                "projected": {
                    "sources": [
                        {"serviceAccountToken": {"path": "t"}},
                        {
                            "downwardAPI": {
                                "items": [{
                                    "path": "l",
                                    "fieldRef": {"fieldPath": "metadata.labels"},
                                }],
                            },
                        },
                    ],
                },
            },
            {"name": "e", "emptyDir": {"sizeLimit": "1Gi"}},
            {"name": "h", "hostPath": {"path": "/a"}},
        ],
        "tolerations": [
            {"operator": "Exists"},
            {"key": "a", "value": "b", "effect": "NoSchedule"},
        ],
        "affinity": {
            "podAntiAffinity": {
                "preferredDuringSchedulingIgnoredDuringExecution": [{
                    "weight": 1,
                    "podAffinityTerm": {"topologyKey": "kubernetes.io/hostname"},
                }],
            },
        },
        "topologySpreadConstraints": [{
            "maxSkew": 1,
            "topologyKey": "z",
            "whenUnsatisfiable": "DoNotSchedule",
        }],
        "nodeSelector": {"a": "b"},
    }));
    assert_eq!(errors, Vec::<String>::new());
}

#[test]
fn containers_are_validated() {
    let cases = [
        (
            json!({"name": ""}),
            "spec.containers[0].name: Required value",
        ),
        (
            json!({"image": ""}),
            "spec.containers[0].image: Required value",
        ),
        (
            json!({"imagePullPolicy": "x"}),
            "spec.containers[0].imagePullPolicy: Unsupported value: \"x\": supported values: \"Always\", \
             \"IfNotPresent\", \"Never\"",
        ),
        (
            json!({"ports": [{"containerPort": 0}]}),
            "spec.containers[0].ports[0].containerPort: Required value",
        ),
        (
            json!({
                "ports": [{"containerPort": 1, "name": "a"}, {"containerPort": 2, "name": "a"}],
            }),
            "spec.containers[0].ports[1].name: Duplicate value: \"a\"",
        ),
        (
            json!({
                "ports": [
                    {"containerPort": 1, "hostPort": 9},
                    {"containerPort": 2, "hostPort": 9},
                ],
            }),
            "spec.containers[0].ports[1].hostPort: Duplicate value: \"TCP//9\"",
        ),
        (
            json!({"env": [{"name": ""}]}),
            "spec.containers[0].env[0].name: Required value",
        ),
        (
            json!({
                "env": [{
                    "name": "A",
                    "value": "1",
                    "valueFrom": {"secretKeyRef": {"name": "s", "key": "k"}},
                }],
            }),
            "spec.containers[0].env[0].valueFrom: Invalid value: \"\": may not be specified when `value` is not empty",
        ),
        (
            json!({"envFrom": [{}]}),
            "spec.containers[0].envFrom[0]: Invalid value: \"\": must specify one of: `configMapRef` or `secretRef`",
        ),
        (
            json!({"volumeMounts": [{"name": "w", "mountPath": "/w"}]}),
            "spec.containers[0].volumeMounts[0].name: Not found: \"w\"",
        ),
        (
            json!({
                "volumeMounts": [
                    {"name": "v", "mountPath": "/w"},
                    {"name": "v", "mountPath": "/w"},
                ],
            }),
            "spec.containers[0].volumeMounts[1].mountPath: Invalid value: \"/w\": must be unique",
        ),
        (
            json!({"livenessProbe": {"successThreshold": 2, "exec": {"command": ["a"]}}}),
            "spec.containers[0].livenessProbe.successThreshold: Invalid value: 2: must be 1",
        ),
        (
            json!({"readinessProbe": {}}),
            "spec.containers[0].readinessProbe: Required value: must specify a handler type",
        ),
        (
            json!({"readinessProbe": {"httpGet": {"port": 0}}}),
            "spec.containers[0].readinessProbe.httpGet.port: Invalid value: 0: must be between 1 and 65535, inclusive",
        ),
        (
            json!({"resources": {"limits": {"cpu": "1"}, "requests": {"cpu": "2"}}}),
            "spec.containers[0].resources.requests: Invalid value: \"2\": must be less than or equal to cpu limit of 1",
        ),
        (
            json!({"resources": {"requests": {"memory": "x"}}}),
            "spec.containers[0].resources.requests[memory]: Invalid value: \"x\": quantities must match the regular \
             expression '^([+-]?[0-9.]+)([eEinumkKMGTP]*[-+]?[0-9]*)$'",
        ),
        (
            json!({"securityContext": {"runAsUser": -1}}),
            "spec.containers[0].securityContext.runAsUser: Invalid value: -1: must be between 0 and 2147483647, inclusive",
        ),
    ];
    for (overlay, expected) in cases {
        assert_eq!(container(overlay), [expected]);
    }
}

#[test]
fn pod_specs_are_validated() {
    let cases = [
        (json!({"containers": []}), "spec.containers: Required value"),
        (
            json!({"restartPolicy": "x"}),
            "spec.restartPolicy: Unsupported value: \"x\": supported values: \"Always\", \"Never\", \"OnFailure\"",
        ),
        (
            json!({"dnsPolicy": "None"}),
            "spec.dnsConfig: Required value: must provide `dnsConfig` when `dnsPolicy` is None",
        ),
        (
            json!({"volumes": [{"name": "a"}, {"name": "a"}]}),
            "spec.volumes[1].name: Duplicate value: \"a\"",
        ),
        (
            json!({"volumes": [{"name": "a", "emptyDir": {}, "hostPath": {"path": "/"}}]}),
            "spec.volumes[0].hostPath: Forbidden: may not specify more than 1 volume type",
        ),
        (
            json!({"volumes": [{"name": "a", "secret": {"secretName": "s", "defaultMode": 4096}}]}),
            "spec.volumes[0].secret.defaultMode: Invalid value: 4096: must be a number between 0 and 0777 (octal), both \
             inclusive",
        ),
        (
            json!({"tolerations": [{"key": "a", "operator": "x"}]}),
            "spec.tolerations[0].operator: Unsupported value: \"x\": supported values: \"Equal\", \"Exists\"",
        ),
        (
            json!({"affinity": {"nodeAffinity": {"requiredDuringSchedulingIgnoredDuringExecution":
                {"nodeSelectorTerms": []}}}}),
            "spec.affinity.nodeAffinity.requiredDuringSchedulingIgnoredDuringExecution.nodeSelectorTerms: Required value: \
             must have at least one node selector term",
        ),
        (
            json!({
                "topologySpreadConstraints": [{
                    "maxSkew": 0,
                    "topologyKey": "z",
                    "whenUnsatisfiable": "DoNotSchedule",
                }],
            }),
            "spec.topologySpreadConstraints[0].maxSkew: Invalid value: 0: must be greater than zero",
        ),
        (
            json!({"initContainers": [{"name": "c", "image": "i"}]}),
            "spec.initContainers[0].name: Duplicate value: \"c\"",
        ),
        (
            json!({"hostAliases": [{"ip": "x"}]}),
            "spec.hostAliases[0].ip: Invalid value: \"x\": must be valid IP address",
        ),
        (
            json!({"activeDeadlineSeconds": 0}),
            "spec.activeDeadlineSeconds: Invalid value: 0: must be between 1 and 2147483647, inclusive",
        ),
    ];
    for (overlay, expected) in cases {
        assert_eq!(spec(overlay), [expected]);
    }
}

#[test]
fn volumes_are_validated() {
    let claim =
        json!({"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1Gi"}}});
    let good = json!([
        {"name": "n", "nfs": {"server": "s", "path": "/p"}},
        {"name": "c", "csi": {"driver": "a.b"}},
        {"name": "e", "ephemeral": {"volumeClaimTemplate": {"spec": claim}}},
        {"name": "i", "image": {"reference": "r"}},
        {"name": "s", "iscsi": {"targetPortal": "p", "iqn": "iqn.a", "lun": 1}},
        {"name": "f", "fc": {"targetWWNs": ["a"], "lun": 1}},
    ]);
    assert_eq!(spec(json!({"volumes": good})), Vec::<String>::new());
    for (source, expected) in [
        (
            json!({"nfs": {"server": "s", "path": "p"}}),
            "nfs.path: Invalid value: \"p\": must be an absolute path",
        ),
        (
            json!({"csi": {"driver": "-"}}),
            "csi.driver: Invalid value: \"-\": a lowercase RFC 1123 subdomain must",
        ),
        (
            json!({"ephemeral": {}}),
            "ephemeral.volumeClaimTemplate: Required value",
        ),
        (
            json!({
                "ephemeral": {
                    "volumeClaimTemplate": {"spec": {"accessModes": ["ReadWriteOnce"]}},
                },
            }),
            "ephemeral.volumeClaimTemplate.spec.resources[storage]: Required value",
        ),
        (
            json!({"iscsi": {"targetPortal": "p", "iqn": "x", "lun": 1}}),
            "iscsi.iqn: Invalid value: \"x\": must be valid format starting with iqn, eui, or naa",
        ),
        (
            json!({"fc": {"lun": 1}}),
            "fc.targetWWNs: Required value: must specify either targetWWNs or wwids, but not both",
        ),
    ] {
        let mut volume = json!({"name": "v"});
        volume
            .as_object_mut()
            .unwrap()
            .extend(source.as_object().unwrap().clone());
        let problems = spec(json!({"volumes": [volume]}));
        assert!(
            problems.len() == 1 && problems[0].starts_with(&format!("spec.volumes[0].{expected}")),
            "{problems:?}"
        );
    }
}

#[test]
fn node_requirements_are_validated() {
    for (overlay, expected) in [
        (
            json!({"os": {"name": "x"}}),
            "spec.os.name: Unsupported value: \"x\": supported values: \"linux\", \"windows\"",
        ),
        (
            json!({"securityContext": {"sysctls": [{"name": "A", "value": "1"}]}}),
            "spec.securityContext.sysctls[0].name: Invalid value: \"A\": must have at most 253 characters and match regex \
             ^([a-z0-9]([-_a-z0-9]*[a-z0-9])?[\\./])*[a-z0-9]([-_a-z0-9]*[a-z0-9])?$",
        ),
        (
            json!({"securityContext": {"appArmorProfile": {"type": "Localhost"}}}),
            "spec.securityContext.appArmorProfile.localhostProfile: Required value: must be set when AppArmor type is \
             Localhost",
        ),
        (
            json!({"resourceClaims": [{"name": "r"}]}),
            "spec.resourceClaims[0]: Invalid value: \"r\": must specify one of: `resourceClaimName`, \
             `resourceClaimTemplateName`",
        ),
    ] {
        assert_eq!(spec(overlay), [expected]);
    }
    for (overlay, expected) in [
        (
            json!({"volumeDevices": [{"name": "x", "devicePath": "/d"}]}),
            "spec.containers[0].volumeDevices[0].name: Not found: \"x\"",
        ),
        (
            json!({"resizePolicy": [{"resourceName": "x", "restartPolicy": "NotRequired"}]}),
            "spec.containers[0].resizePolicy[0].resourceName: Unsupported value: \"x\": supported values: \"cpu\", \
             \"memory\"",
        ),
        (
            json!({"resources": {"limits": {"hugepages-2Mi": "2Mi"}}}),
            "spec.containers[0].resources: Forbidden: HugePages require cpu or memory",
        ),
    ] {
        assert_eq!(container(overlay), [expected]);
    }
}

#[test]
fn an_overridden_host_name_is_a_name_and_the_only_choice() {
    assert!(spec(json!({"hostnameOverride": "db.example.com"})).is_empty());
    let errors = spec(
        json!({"hostnameOverride": "A".repeat(65), "setHostnameAsFQDN": true, "hostNetwork": true}),
    );
    let at = "spec.hostnameOverride: ";
    assert_eq!(
        errors[0],
        format!("{at}Forbidden: may not be specified when setHostnameAsFQDN is true")
    );
    assert_eq!(
        errors[1],
        format!("{at}Forbidden: may not be specified when hostNetwork is true")
    );
    assert_eq!(
        errors[2],
        format!("{at}Too long: may not be more than 64 bytes")
    );
    assert!(
        errors[3].contains("a lowercase RFC 1123 subdomain must consist of"),
        "{errors:?}"
    );
}
