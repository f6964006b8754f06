//! Pods with claims: real mounts, real block devices.

use std::path::{Path, PathBuf};
use std::process::Command;

use serde_json::{Value, json};

use super::api::Api;
use super::{Site, begin_delete, log_of, pod};

/// A block device whose content is a file.
struct LoopDevice(String);

impl LoopDevice {
    fn new(file: &Path) -> Self {
        std::fs::File::create(file)
            .unwrap()
            .set_len(16 << 20)
            .unwrap();
        let output = Command::new("losetup")
            .args(["--find", "--show"])
            .arg(file)
            .output()
            .unwrap();
        assert!(
            output.status.success(),
            "{}",
            String::from_utf8_lossy(&output.stderr)
        );
        Self(String::from_utf8(output.stdout).unwrap().trim().to_owned())
    }
}

impl Drop for LoopDevice {
    fn drop(&mut self) {
        let _ = Command::new("losetup").args(["--detach", &self.0]).status();
    }
}

/// Creates a volume and the claim that is bound to it.
pub(crate) fn add_claim(api: &Api, name: &str, spec: Value) {
    let uid = format!("uid-claim-{name}");
    let mut volume = json!({
        "metadata": {"name": format!("pv-{name}")},
        "spec": {"claimRef": {"namespace": "ns", "name": name, "uid": uid}},
    });
    spec.as_object()
        .unwrap()
        .iter()
        .for_each(|(key, value)| volume["spec"][key] = value.clone());
    api.put("persistentvolumes", volume);
    let claim = json!({
        "metadata": {"namespace": "ns", "name": name, "uid": uid},
        "spec": {"volumeName": format!("pv-{name}")}, "status": {"phase": "Bound"},
    });
    api.put("persistentvolumeclaims", claim);
}

/// Runs a script with volumes to its end, and returns its output.
pub(crate) async fn run(api: &Api, root: &Path, name: &str, script: &str, more: &Value) -> String {
    let mut more = more.clone();
    more["spec"]["restartPolicy"] = json!("Never");
    api.put("pods", pod(name, script, &more));
    api.wait(name, |api| {
        api.get("pods", "ns", name)
            .filter(|pod| pod["status"]["phase"] == "Succeeded")
    })
    .await;
    let log = log_of(root, name);
    begin_delete(api, name);
    api.wait("it is gone", |api| {
        api.get("pods", "ns", name).is_none().then_some(())
    })
    .await;
    log.lines()
        .filter_map(|line| line.splitn(4, ' ').nth(3))
        .collect::<Vec<_>>()
        .join("\n")
}

fn claim(volume: &str, claim: &str, read_only: bool) -> Value {
    json!({"name": volume, "persistentVolumeClaim": {"claimName": claim, "readOnly": read_only}})
}

#[tokio::test(flavor = "multi_thread")]
async fn what_pods_write_to_claims_stays() {
    let site = Site::start().await;
    let api = Api::new();
    let root = site.root();
    let kubelet = site.kubelet(&api);
    let dir = |name: &str| -> PathBuf {
        let dir = site.dir.path().join("data").join(name);
        std::fs::create_dir_all(&dir).unwrap();
        dir
    };
    let host = dir("host");
    let local = dir("local");
    let disk = LoopDevice::new(&dir("devices").join("disk"));
    let raw = LoopDevice::new(&dir("devices").join("raw"));
    add_claim(&api, "host", json!({"hostPath": {"path": host}}));
    add_claim(&api, "local", json!({"local": {"path": local}}));
    add_claim(&api, "disk", json!({"local": {"path": disk.0}}));
    add_claim(
        &api,
        "raw",
        json!({"local": {"path": raw.0}, "volumeMode": "Block"}),
    );
    let volumes = json!([
        claim("host", "host", false),
        claim("local", "local", false),
        claim("local-ro", "local", true),
        claim("disk", "disk", false),
        claim("raw", "raw", false),
    ]);
    let more = json!({
        "container": {
            "volumeMounts": [
                {"name": "host", "mountPath": "/host", "mountPropagation": "HostToContainer"},
                {"name": "local", "mountPath": "/local", "subPath": "deep/er"},
                {"name": "local-ro", "mountPath": "/ro"},
                {"name": "disk", "mountPath": "/disk"},
            ],
            "volumeDevices": [{"name": "raw", "devicePath": "/dev/raw"}],
        },
        "spec": {"volumes": volumes, "securityContext": {"fsGroup": 4321}},
    });
    let write = "echo a > /host/file && echo b > /local/file && echo c > /disk/file \
                 && echo d | busybox dd of=/dev/raw conv=notrunc,fsync 2> /tmp/dd || cat /tmp/dd; \
                 (echo e > /ro/file) 2> /tmp/error || echo refused";
    let output = run(&api, &root, "writer", write, &more).await;
    assert_eq!(output, "refused");
    assert_eq!(std::fs::read_to_string(host.join("file")).unwrap(), "a\n");
    assert_eq!(
        std::fs::read_to_string(local.join("deep/er/file")).unwrap(),
        "b\n"
    );
    let group = std::os::unix::fs::MetadataExt::gid(&std::fs::metadata(&local).unwrap());
    assert_eq!(group, 4321);

    // A restarted kubelet unmounts the volumes without losing data.
    let read =
        "cat /host/file /local/file /disk/file; busybox dd if=/dev/raw bs=2 count=1 2> /tmp/dd";
    api.put("pods", pod("stays", "while :; do sleep 0.1; done", &more));
    api.wait("it runs", |api| {
        api.get("pods", "ns", "stays")
            .filter(|pod| pod["status"]["phase"] == "Running")
    })
    .await;
    // A backup agent sees only the pods' directory, so no link may lead out of it.
    let uid = api.get("pods", "ns", "stays").unwrap()["metadata"]["uid"].clone();
    let pod_dir = root.join("pods").join(uid.as_str().unwrap());
    let mounted = pod_dir.join("volumes/kubernetes.io~local-volume/pv-local");
    assert!(!mounted.is_symlink() && mounted.join("deep/er/file").exists());
    let device = pod_dir.join("volumeDevices/kubernetes.io~local-volume/pv-raw");
    assert_eq!(std::fs::read_link(device).unwrap(), Path::new(&raw.0));
    kubelet.stop().await;
    let kubelet = site.kubelet(&api);
    begin_delete(&api, "stays");
    api.wait("it is gone", |api| {
        api.get("pods", "ns", "stays").is_none().then_some(())
    })
    .await;
    assert_eq!(run(&api, &root, "reader", read, &more).await, "a\nb\nc\nd");
    assert!(
        !std::fs::read_to_string("/proc/self/mountinfo")
            .unwrap()
            .contains(&disk.0)
    );

    kubelet.stop().await;
    site.end().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn an_event_says_why_a_claim_cannot_be_mounted() {
    let site = Site::start().await;
    let api = Api::new();
    let kubelet = site.kubelet(&api);
    add_claim(&api, "nowhere", json!({"local": {"path": "/no/such/path"}}));
    add_claim(
        &api,
        "raw",
        json!({"local": {"path": "/tmp"}, "volumeMode": "Block"}),
    );
    api.put(
        "persistentvolumeclaims",
        json!({"metadata": {"namespace": "ns", "name": "pending"}, "spec": {}}),
    );
    let expressions = json!([{"key": "disk", "operator": "Exists"}]);
    let affinity = json!({"required": {"nodeSelectorTerms": [{"matchExpressions": expressions}]}});
    add_claim(
        &api,
        "elsewhere",
        json!({"local": {"path": "/tmp"}, "nodeAffinity": affinity}),
    );
    let told = async |name: &str, why: &str| {
        let mounts = json!([{"name": "data", "mountPath": "/data"}]);
        let more = json!({
            "container": {"volumeMounts": mounts},
            "spec": {"volumes": [claim("data", name, false)]},
        });
        api.put("pods", pod(name, "true", &more));
        api.wait(why, |api| {
            api.find("events", |event| event["message"] == why)
        })
        .await;
        begin_delete(&api, name);
        api.wait("it is gone", |api| {
            api.get("pods", "ns", name).is_none().then_some(())
        })
        .await;
    };
    let set_up = |why: &str| format!("MountVolume.SetUp failed for volume \"data\" : {why}");
    told("nowhere", &set_up("path \"/no/such/path\" does not exist")).await;
    told(
        "raw",
        &set_up("volume data has volumeMode Block, but is specified in volumeMounts"),
    )
    .await;
    told(
        "pending",
        &set_up("error processing PVC ns/pending: PVC is not bound"),
    )
    .await;
    let why = "MountVolume.NodeAffinity check failed for volume \"pv-elsewhere\" : no matching NodeSelectorTerms";
    told("elsewhere", why).await;
    for (name, finalizers, why) in [
        ("deleted", json!([]), "is being deleted"),
        (
            "protected",
            json!(["kubernetes.io/pvc-protection"]),
            "is not bound",
        ),
    ] {
        let metadata = json!({
            "namespace": "ns",
            "name": name,
            "deletionTimestamp": "2026-01-01T00:00:00Z",
            "finalizers": finalizers,
        });
        api.put(
            "persistentvolumeclaims",
            json!({"metadata": metadata, "spec": {}}),
        );
        told(
            name,
            &set_up(&format!("error processing PVC ns/{name}: PVC {why}")),
        )
        .await;
    }
    kubelet.stop().await;
    site.end().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn no_container_starts_without_its_image_volume() {
    let site = Site::start().await;
    let api = Api::new();
    let kubelet = site.kubelet(&api);
    let volumes =
        json!([{"name": "data", "image": {"reference": "missing:1", "pullPolicy": "Never"}}]);
    let mounts = json!([{"name": "data", "mountPath": "/data"}]);
    let more = json!({"container": {"volumeMounts": mounts}, "spec": {"volumes": volumes}});
    api.put("pods", pod("waits", "true", &more));
    let is_waiting =
        |pod: &Value| super::state(pod)["state"]["waiting"]["reason"] == "ErrImageNeverPull";
    api.wait("the status says why", |api| {
        api.get("pods", "ns", "waits").filter(is_waiting)
    })
    .await;

    // The failed mount leaves a directory, which the retry must not take for the volume.
    let debug = json!([{
        "name": "debug",
        "image": super::image::NAME,
        "imagePullPolicy": "Never",
        "volumeMounts": mounts,
    }]);
    api.put(
        "pods",
        pod(
            "debugged",
            "while :; do sleep 0.1; done",
            &json!({"spec": {"volumes": volumes}}),
        ),
    );
    api.wait("it runs", |api| {
        api.get("pods", "ns", "debugged")
            .filter(|pod| pod["status"]["phase"] == "Running")
    })
    .await;
    api.edit("pods", "ns", "debugged", |pod| {
        pod["spec"]["ephemeralContainers"] = debug.clone();
    });
    let is_repeated = |event: &Value| {
        event["involvedObject"]["name"] == "debugged"
            && event["reason"] == "FailedMount"
            && event["count"].as_u64() > Some(1)
    };
    api.wait("the mount fails again", |api| {
        api.find("events", is_repeated)
    })
    .await;
    kubelet.stop().await;
    site.end().await;
}
