//! Volumes: ConfigMaps, Secrets, the downward API and projected volumes show the same files in the
//! same way.

use anyhow::Result;
use serde_json::{Value, json};
use skep_e2e::TestCluster;

use super::{Case, check, create, extend};

/// Two objects with the same names in another namespace, and objects that are changed, deleted and
/// created while pods run.
const BEFORE: &str = "
{apiVersion: v1, kind: Namespace, metadata: {name: elsewhere}}
---
{apiVersion: v1, kind: Secret, metadata: {name: things, namespace: elsewhere}, stringData: {one: other}}
---
{apiVersion: v1, kind: ConfigMap, metadata: {name: things}, data: {one: '1', two: '2'}, binaryData: {bytes: 3q2+7w==}}
---
{apiVersion: v1, kind: Secret, metadata: {name: things}, data: {one: MQ==, two: Mg==, bytes: 3q2+7w==}}
---
{apiVersion: v1, kind: ConfigMap, metadata: {name: changes}, data: {one: old}}
---
{apiVersion: v1, kind: Secret, metadata: {name: changes}, stringData: {one: old}}
---
{apiVersion: v1, kind: ConfigMap, metadata: {name: goes}, data: {one: '1'}}
---
{apiVersion: v1, kind: Secret, metadata: {name: goes}, stringData: {one: '1'}}
";

/// The volume sources, and their fields in a pod's volume.
const SOURCES: [&str; 4] = [
    "config-map",
    "secret",
    "projected-config-map",
    "projected-secret",
];

/// A volume of one of [`SOURCES`], with the object's name and additional fields.
fn volume(source: &str, volume: &str, object: &str, more: &Value) -> Value {
    let mut named = json!({"name": object, "optional": true});
    let mut whole = json!({});
    for (key, value) in more.as_object().into_iter().flatten() {
        let place = if key == "items" {
            &mut named
        } else {
            &mut whole
        };
        place[key] = value.clone();
    }
    match source {
        "config-map" | "secret" => {
            extend(&mut named, whole.as_object().unwrap());
            if source == "secret" {
                named["secretName"] = named.as_object_mut().unwrap().remove("name").unwrap();
            }
            let kind = if source == "secret" {
                "secret"
            } else {
                "configMap"
            };
            json!({"name": volume, kind: named})
        }
        _ => {
            let kind = if source == "projected-secret" {
                "secret"
            } else {
                "configMap"
            };
            whole["sources"] = json!([{kind: named}]);
            json!({"name": volume, "projected": whole})
        }
    }
}

fn case(name: String, script: &str, prints: &str, container: Value, spec: Value) -> Case {
    let map = |value: Value| value.as_object().cloned().unwrap_or_default();
    let prints = Some(prints.to_owned());
    Case {
        name,
        script: Some(script.to_owned()),
        prints,
        container: map(container),
        spec: map(spec),
        ..Case::default()
    }
}

fn mounts(volumes: &[&str]) -> Value {
    volumes
        .iter()
        .map(|volume| json!({"name": volume, "mountPath": format!("/{volume}")}))
        .collect()
}

/// The same three pods for each source: as root, as another user, and one that waits for changes.
fn of_source(source: &str) -> [Case; 3] {
    let items = json!([{"key": "two", "path": "path/to/two", "mode": 0o400}]);
    let volumes = json!([
        volume(source, "all", "things", &json!({"defaultMode": 0o400})),
        volume(source, "again", "things", &json!({})),
        volume(source, "items", "things", &json!({"items": items})),
    ]);
    let mut mounted = mounts(&["all", "again", "items"]);
    let below = json!({"name": "all", "mountPath": "/below/one", "subPath": "one"});
    let over = json!({"name": "all", "mountPath": "/etc/passwd", "subPath": "two"});
    mounted.as_array_mut().unwrap().extend([below, over]);
    let script = "cat /all/one /again/two /items/path/to/two /below/one /etc/passwd; echo; od -An -tx1 /all/bytes; \
                  stat -L -c %a /all/one /again/one /items/path/to/two; ls /items";
    let prints = "12212\n de ad be ef\n400\n644\n400\npath";
    let root = case(
        format!("{source}-root"),
        script,
        prints,
        json!({"volumeMounts": mounted}),
        json!({"volumes": volumes}),
    );

    let items = json!([{"key": "two", "path": "path/to/two"}]);
    let volumes = json!([
        volume(source, "all", "things", &json!({"defaultMode": 0o440})),
        volume(source, "items", "things", &json!({"items": items})),
    ]);
    let who = json!({"runAsUser": 1000, "fsGroup": 1001});
    let spec = json!({"volumes": volumes, "securityContext": who});
    let script = "id -u; cat /all/one /items/path/to/two; echo; stat -L -c '%a %g' /all/one";
    let container = json!({"volumeMounts": mounts(&["all", "items"])});
    let user = case(
        format!("{source}-user"),
        script,
        "1000\n12\n440 1001",
        container,
        spec,
    );

    let names = ["changes", "goes", "comes"];
    let volumes: Value = names
        .iter()
        .map(|name| volume(source, name, name, &json!({})))
        .collect();
    let script = "cat /changes/one /goes/one; echo; \
                  until grep -q new /changes/one && test ! -e /goes/one && test -e /comes/one; do sleep 0.2; done; \
                  cat /changes/one /comes/one";
    let container = json!({"volumeMounts": mounts(&names)});
    let waits = case(
        format!("{source}-waits"),
        script,
        "old1\nnew1",
        container,
        json!({"volumes": volumes}),
    );
    [root, user, waits]
}

/// The downward API in its own volume and in a projected volume.
fn of_fields(projected: bool, [cpu, memory]: &[String; 2]) -> [Case; 2] {
    let field = |path: &str, field: &str| json!({"path": path, "fieldRef": {"fieldPath": field}});
    let resource = |path: &str, container: &str, resource: &str, divisor: &str| {
        let reference =
            json!({"containerName": container, "resource": resource, "divisor": divisor});
        json!({"path": path, "resourceFieldRef": reference})
    };
    let volume = |items: Value, mode: i32| match projected {
        true => {
            json!([{
                "name": "v",
                "projected": {
                    "sources": [{"downwardAPI": {"items": items}}],
                    "defaultMode": mode,
                },
            }])
        }
        false => json!([{"name": "v", "downwardAPI": {"items": items, "defaultMode": mode}}]),
    };
    let prefix = if projected {
        "projected-fields"
    } else {
        "fields"
    };
    let mut name = field("name", "metadata.name");
    name["mode"] = json!(0o444);
    let items = json!([
        name,
        resource("cpu-limit", "c", "limits.cpu", "1m"),
        resource("cpu-request", "c", "requests.cpu", "1m"),
        resource("memory-limit", "c", "limits.memory", "1Mi"),
        resource("memory-request", "c", "requests.memory", "1Mi"),
        resource("node-cpu", "free", "limits.cpu", "1"),
        resource("node-memory", "free", "limits.memory", "1Ki"),
    ]);
    let limits = json!({
        "limits": {"cpu": "1250m", "memory": "64Mi"},
        "requests": {"cpu": "10m", "memory": "32Mi"},
    });
    let below = json!({"name": "v", "mountPath": "/below", "subPath": "name"});
    let script = "cd /v; for f in name cpu-limit cpu-request memory-limit memory-request node-cpu node-memory; do cat $f; echo; \
                  done; stat -L -c %a name cpu-limit; cat /below";
    let command = json!(["sh", "-c", script]);
    let containers = json!([
        {"name": "c", "image": "busybox:1", "command": command, "resources": limits,
            "volumeMounts": [{"name": "v", "mountPath": "/v"}, below]},
        {"name": "free", "image": "busybox:1", "command": ["true"]},
    ]);
    let spec = json!({"containers": containers, "volumes": volume(items, 0o400)});
    let prints = format!("{prefix}\n1250\n10\n64\n32\n{cpu}\n{memory}\n444\n400\n{prefix}");
    let reads = case(prefix.to_owned(), script, &prints, json!({}), spec);

    let items = json!([
        field("labels", "metadata.labels"),
        field("annotations", "metadata.annotations")
    ]);
    let script = "until grep -q 'seen=\"yes\"' /v/labels && grep -q 'seen=\"yes\"' /v/annotations; do sleep 0.2; done; echo seen";
    let container = json!({"volumeMounts": mounts(&["v"])});
    let spec = json!({"volumes": volume(items, 0o644)});
    [
        reads,
        case(format!("{prefix}-waits"), script, "seen", container, spec),
    ]
}

/// Empty directories on disk and in memory, as root and as another user.
fn of_nothing(user: i64) -> Case {
    let volumes = json!([
        {"name": "disk", "emptyDir": {}},
        {"name": "memory", "emptyDir": {"medium": "Memory"}},
    ]);
    let script = "for v in disk memory; do stat -c %a /$v; for m in 644 666 777; do echo $m > /$v/$m; chmod $m /$v/$m; \
                  stat -c '%a %u' /$v/$m; cat /$v/$m; done; done; stat -f -c %T /memory";
    let files: String = ["644", "666", "777"]
        .iter()
        .map(|mode| format!("{mode} {user}\n{mode}\n"))
        .collect();
    let prints = format!("777\n{files}1777\n{files}tmpfs");
    let container = json!({
        "volumeMounts": mounts(&["disk", "memory"]),
        "securityContext": {"runAsUser": user},
    });
    case(
        format!("empty-{user}"),
        script,
        &prints,
        container,
        json!({"volumes": volumes}),
    )
}

/// All sources in one projected volume and in separate volumes, and two containers that share a
/// directory.
fn together() -> [Case; 2] {
    let sources = json!([
        {"configMap": {"name": "things", "items": [{"key": "one", "path": "map"}]}},
        {"secret": {"name": "things", "items": [{"key": "two", "path": "secret"}]}},
        {"downwardAPI": {"items": [{"path": "name", "fieldRef": {"fieldPath": "metadata.name"}}]}},
        {"serviceAccountToken": {"path": "token"}},
    ]);
    let volumes = json!([
        {"name": "all", "projected": {"sources": sources}},
        {"name": "map", "configMap": {"name": "things"}},
        {"name": "secret", "secret": {"secretName": "things"}},
    ]);
    let script = "cd /all; cat map secret name; echo; test -s token && cat /map/one /secret/two";
    let container = json!({"volumeMounts": mounts(&["all", "map", "secret"])});
    let all = case(
        "together".to_owned(),
        script,
        "12together\n12",
        container,
        json!({"volumes": volumes}),
    );

    let mounted = mounts(&["shared"]);
    let reads = json!([
        "sh",
        "-c",
        "until test -s /shared/file; do sleep 0.2; done; cat /shared/file"
    ]);
    let writes = json!([
        "sh",
        "-c",
        "echo written > /shared/new; mv /shared/new /shared/file"
    ]);
    let containers = json!([
        {"name": "c", "image": "busybox:1", "command": reads, "volumeMounts": mounted},
        {"name": "writes", "image": "busybox:1", "command": writes, "volumeMounts": mounted},
    ]);
    let spec = json!({"containers": containers, "volumes": [{"name": "shared", "emptyDir": {}}]});
    [
        all,
        case("shares".to_owned(), "", "written", json!({}), spec),
    ]
}

/// `[sig-storage] ConfigMap binary data should be reflected in volume [NodeConformance]`,
/// `[sig-storage] ConfigMap optional updates should be reflected in volume [NodeConformance]`,
/// `[sig-storage] ConfigMap should be consumable from pods in volume [NodeConformance]`,
/// `[sig-storage] ConfigMap should be consumable from pods in volume as non-root
/// [NodeConformance]`, `[sig-storage] ConfigMap should be consumable from pods in volume with
/// defaultMode set [LinuxOnly] [NodeConformance]`, `[sig-storage] ConfigMap should be consumable
/// from pods in volume with mappings [NodeConformance]`, `[sig-storage] ConfigMap should be
/// consumable from pods in volume with mappings and Item mode set [LinuxOnly] [NodeConformance]`,
/// `[sig-storage] ConfigMap should be consumable from pods in volume with mappings as non-root
/// [NodeConformance]`, `[sig-storage] ConfigMap should be consumable in multiple volumes in the
/// same pod [NodeConformance]`, `[sig-storage] ConfigMap updates should be reflected in volume
/// [NodeConformance]`, `[sig-storage] Secrets optional updates should be reflected in volume
/// [NodeConformance]`, `[sig-storage] Secrets should be able to mount in a volume regardless of a
/// different secret existing with same name in different namespace [NodeConformance]`,
/// `[sig-storage] Secrets should be consumable from pods in volume [NodeConformance]`,
/// `[sig-storage] Secrets should be consumable from pods in volume as non-root with defaultMode and
/// fsGroup set [LinuxOnly] [NodeConformance]`, `[sig-storage] Secrets should be consumable from
/// pods in volume with defaultMode set [LinuxOnly] [NodeConformance]`, `[sig-storage] Secrets
/// should be consumable from pods in volume with mappings [NodeConformance]`, `[sig-storage]
/// Secrets should be consumable from pods in volume with mappings and Item Mode set [LinuxOnly]
/// [NodeConformance]`, `[sig-storage] Secrets should be consumable in multiple volumes in a pod
/// [NodeConformance]`, `[sig-storage] Projected configMap optional updates should be reflected in
/// volume [NodeConformance]`, `[sig-storage] Projected configMap should be consumable from pods in
/// volume [NodeConformance]`, `[sig-storage] Projected configMap should be consumable from pods in
/// volume as non-root [NodeConformance]`, `[sig-storage] Projected configMap should be consumable
/// from pods in volume with defaultMode set [LinuxOnly] [NodeConformance]`, `[sig-storage]
/// Projected configMap should be consumable from pods in volume with mappings [NodeConformance]`,
/// `[sig-storage] Projected configMap should be consumable from pods in volume with mappings and
/// Item mode set [LinuxOnly] [NodeConformance]`, `[sig-storage] Projected configMap should be
/// consumable from pods in volume with mappings as non-root [NodeConformance]`, `[sig-storage]
/// Projected configMap should be consumable in multiple volumes in the same pod [NodeConformance]`,
/// `[sig-storage] Projected configMap updates should be reflected in volume [NodeConformance]`,
/// `[sig-storage] Projected secret optional updates should be reflected in volume
/// [NodeConformance]`, `[sig-storage] Projected secret should be consumable from pods in volume
/// [NodeConformance]`, `[sig-storage] Projected secret should be consumable from pods in volume as
/// non-root with defaultMode and fsGroup set [LinuxOnly] [NodeConformance]`, `[sig-storage]
/// Projected secret should be consumable from pods in volume with defaultMode set [LinuxOnly]
/// [NodeConformance]`, `[sig-storage] Projected secret should be consumable from pods in volume
/// with mappings [NodeConformance]`, `[sig-storage] Projected secret should be consumable from pods
/// in volume with mappings and Item Mode set [LinuxOnly] [NodeConformance]`, `[sig-storage]
/// Projected secret should be consumable in multiple volumes in a pod [NodeConformance]`,
/// `[sig-storage] Subpath Atomic writer volumes should support subpaths with configmap pod`,
/// `[sig-storage] Subpath Atomic writer volumes should support subpaths with configmap pod with
/// mountPath of existing file`, `[sig-storage] Subpath Atomic writer volumes should support
/// subpaths with downward pod`, `[sig-storage] Subpath Atomic writer volumes should support
/// subpaths with projected pod`, `[sig-storage] Subpath Atomic writer volumes should support
/// subpaths with secret pod`, `[sig-storage] Downward API volume should provide container's cpu
/// limit [NodeConformance]`, `[sig-storage] Downward API volume should provide container's cpu
/// request [NodeConformance]`, `[sig-storage] Downward API volume should provide container's memory
/// limit [NodeConformance]`, `[sig-storage] Downward API volume should provide container's memory
/// request [NodeConformance]`, `[sig-storage] Downward API volume should provide node allocatable
/// (cpu) as default cpu limit if the limit is not set [NodeConformance]`, `[sig-storage] Downward
/// API volume should provide node allocatable (memory) as default memory limit if the limit is not
/// set [NodeConformance]`, `[sig-storage] Downward API volume should provide podname only
/// [NodeConformance]`, `[sig-storage] Downward API volume should set DefaultMode on files
/// [LinuxOnly] [NodeConformance]`, `[sig-storage] Downward API volume should set mode on item file
/// [LinuxOnly] [NodeConformance]`, `[sig-storage] Downward API volume should update annotations on
/// modification [NodeConformance]`, `[sig-storage] Downward API volume should update labels on
/// modification [NodeConformance]`, `[sig-storage] Projected downwardAPI should provide container's
/// cpu limit [NodeConformance]`, `[sig-storage] Projected downwardAPI should provide container's
/// cpu request [NodeConformance]`, `[sig-storage] Projected downwardAPI should provide container's
/// memory limit [NodeConformance]`, `[sig-storage] Projected downwardAPI should provide container's
/// memory request [NodeConformance]`, `[sig-storage] Projected downwardAPI should provide node
/// allocatable (cpu) as default cpu limit if the limit is not set [NodeConformance]`,
/// `[sig-storage] Projected downwardAPI should provide node allocatable (memory) as default memory
/// limit if the limit is not set [NodeConformance]`, `[sig-storage] Projected downwardAPI should
/// provide podname only [NodeConformance]`, `[sig-storage] Projected downwardAPI should set
/// DefaultMode on files [LinuxOnly] [NodeConformance]`, `[sig-storage] Projected downwardAPI should
/// set mode on item file [LinuxOnly] [NodeConformance]`, `[sig-storage] Projected downwardAPI
/// should update annotations on modification [NodeConformance]`, `[sig-storage] Projected
/// downwardAPI should update labels on modification [NodeConformance]`, `[sig-storage] Projected
/// combined should project all components that make up the projection API [Projection]
/// [NodeConformance]`, `[sig-storage] EmptyDir wrapper volumes should not conflict`, `[sig-storage]
/// EmptyDir volumes pod should support shared volumes between containers`, `[sig-storage] EmptyDir
/// volumes should support (non-root,0644,default) [LinuxOnly] [NodeConformance]`, `[sig-storage]
/// EmptyDir volumes should support (non-root,0644,tmpfs) [LinuxOnly] [NodeConformance]`,
/// `[sig-storage] EmptyDir volumes should support (non-root,0666,default) [LinuxOnly]
/// [NodeConformance]`, `[sig-storage] EmptyDir volumes should support (non-root,0666,tmpfs)
/// [LinuxOnly] [NodeConformance]`, `[sig-storage] EmptyDir volumes should support
/// (non-root,0777,default) [LinuxOnly] [NodeConformance]`, `[sig-storage] EmptyDir volumes should
/// support (non-root,0777,tmpfs) [LinuxOnly] [NodeConformance]`, `[sig-storage] EmptyDir volumes
/// should support (root,0644,default) [LinuxOnly] [NodeConformance]`, `[sig-storage] EmptyDir
/// volumes should support (root,0644,tmpfs) [LinuxOnly] [NodeConformance]`, `[sig-storage] EmptyDir
/// volumes should support (root,0666,default) [LinuxOnly] [NodeConformance]`, `[sig-storage]
/// EmptyDir volumes should support (root,0666,tmpfs) [LinuxOnly] [NodeConformance]`, `[sig-storage]
/// EmptyDir volumes should support (root,0777,default) [LinuxOnly] [NodeConformance]`,
/// `[sig-storage] EmptyDir volumes should support (root,0777,tmpfs) [LinuxOnly] [NodeConformance]`,
/// `[sig-storage] EmptyDir volumes volume on default medium should have the correct mode
/// [LinuxOnly] [NodeConformance]`, `[sig-storage] EmptyDir volumes volume on tmpfs should have the
/// correct mode [LinuxOnly] [NodeConformance]`.
#[test]
fn volumes_show_what_they_are_made_from() -> Result<()> {
    let test = TestCluster::in_turn()?;
    let kubectl = |args: &[&str]| test.cluster.kubectl(args);
    test.apply(BEFORE)?;
    let node = kubectl(&[
        "get",
        "nodes",
        "-o",
        "jsonpath={.items[0].status.allocatable}",
    ])?;
    let node: Value = serde_json::from_str(&node)?;
    let node = ["cpu", "memory"].map(|name| {
        node[name]
            .as_str()
            .unwrap_or_default()
            .trim_end_matches("Ki")
            .to_owned()
    });
    let mut cases: Vec<Case> = SOURCES
        .iter()
        .flat_map(|source| of_source(source))
        .collect();
    cases.extend(
        [false, true]
            .iter()
            .flat_map(|projected| of_fields(*projected, &node)),
    );
    cases.extend([of_nothing(0), of_nothing(1001)]);
    cases.extend(together());
    create(&test, &cases)?;

    // The pods that wait for changes have read the old content.
    let waiting: Vec<String> = cases
        .iter()
        .filter(|case| case.name.ends_with("-waits"))
        .map(|case| format!("pod/{}", case.name))
        .collect();
    let waiting: Vec<&str> = waiting.iter().map(String::as_str).collect();
    kubectl(
        &[
            &["wait", "--for=condition=Ready", "--timeout=60s"],
            &waiting[..],
        ]
        .concat(),
    )?;
    for pod in waiting
        .iter()
        .copied()
        .filter(|pod| !pod.contains("fields"))
    {
        test.wait_until("the first output", || {
            kubectl(&["logs", pod]).is_ok_and(|said| said == "old1\n")
        })?;
    }
    kubectl(&[
        "patch",
        "configmap",
        "changes",
        "-p",
        r#"{"data":{"one":"new"}}"#,
    ])?;
    kubectl(&[
        "patch",
        "secret",
        "changes",
        "-p",
        r#"{"stringData":{"one":"new"}}"#,
    ])?;
    kubectl(&["delete", "configmap/goes", "secret/goes"])?;
    kubectl(&["create", "configmap", "comes", "--from-literal=one=1"])?;
    kubectl(&[
        "create",
        "secret",
        "generic",
        "comes",
        "--from-literal=one=1",
    ])?;
    // Volumes are updated once a minute, and when their pod changes.
    kubectl(&[&["label"], &waiting[..], &["seen=yes"]].concat())?;
    kubectl(&[&["annotate"], &waiting[..], &["seen=yes"]].concat())?;
    check(&test, &cases)
}
