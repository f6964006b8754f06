//! The kubelet with a real containerd and an API server in memory. Needs root, containerd, runc and
//! busybox.

#![allow(missing_docs, clippy::unwrap_used)]

mod api;
mod csi;
mod image;
mod server;
mod volumes;

use std::path::{Path, PathBuf};

use serde_json::{Value, json};
use skep_cri::{Cgroups, Containerd};
use skep_kubelet::Options;
use tokio_util::sync::CancellationToken;

use api::Api;

/// A containerd for this test, which is removed with it.
struct Site {
    dir: tempfile::TempDir,
    cgroup: String,
    containerd: Option<Containerd>,
}

impl Site {
    async fn start() -> Self {
        let dir = tempfile::Builder::new()
            .prefix("skep-a")
            .tempdir_in("/tmp")
            .unwrap();
        let cgroup = format!("/{}", dir.path().file_name().unwrap().display());
        let options = skep_cri::Options::new(dir.path(), &cgroup, image::NAME);
        // With this configuration the runtime reports a ready network. Host-network pods never use
        // it.
        std::fs::create_dir_all(&options.cni_conf_dir).unwrap();
        let network = json!({"cniVersion": "0.4.0", "name": "none", "plugins": [{"type": "none"}]});
        std::fs::write(
            options.cni_conf_dir.join("10-none.conflist"),
            network.to_string(),
        )
        .unwrap();
        let containerd = Containerd::start(options).await.unwrap();
        let archive = dir.path().join("image.tar");
        image::write(&archive);
        containerd.import_image(&archive).await.unwrap();
        Self {
            dir,
            cgroup,
            containerd: Some(containerd),
        }
    }

    fn root(&self) -> PathBuf {
        self.dir.path().join("root")
    }

    fn kubelet(&self, api: &Api) -> Kubelet {
        self.kubelet_with(api, |_| {})
    }

    fn kubelet_with(&self, api: &Api, change: impl FnOnce(&mut Options)) -> Kubelet {
        let socket = self.containerd.as_ref().unwrap().socket().to_owned();
        let mut options = Options::new("node", "127.0.0.1".parse().unwrap(), self.root(), socket);
        options.cgroup_parent.clone_from(&self.cgroup);
        // However full this machine's disk is, the pods run.
        (
            options.eviction.thresholds,
            options.eviction.image_gc_high_percent,
        ) = (Vec::new(), 100);
        change(&mut options);
        let stop = CancellationToken::new();
        let task = tokio::spawn(skep_kubelet::run(options, api.client(), stop.clone()));
        Kubelet { stop, task }
    }

    async fn end(mut self) {
        self.containerd.take().unwrap().stop().await.unwrap();
    }
}

impl Drop for Site {
    fn drop(&mut self) {
        drop(self.containerd.take());
        skep_cri::clean(self.dir.path(), &self.cgroup)
            .unwrap_or_else(|error| eprintln!("not cleaned: {error}"));
    }
}

struct Kubelet {
    stop: CancellationToken,
    task: tokio::task::JoinHandle<anyhow::Result<()>>,
}

impl Kubelet {
    async fn stop(self) {
        self.stop.cancel();
        self.task.await.unwrap().unwrap();
    }
}

fn pod(name: &str, script: &str, more: &Value) -> Value {
    let mut container = json!({
        "name": "main",
        "image": image::NAME,
        "imagePullPolicy": "IfNotPresent",
        "command": ["/bin/sh", "-c", script],
    });
    for (field, value) in more["container"].as_object().into_iter().flatten() {
        container[field] = value.clone();
    }
    let mut spec = json!({
        "nodeName": "node",
        "hostNetwork": true,
        "restartPolicy": "Always",
        "terminationGracePeriodSeconds": 10,
        "containers": [container],
    });
    for (field, value) in more["spec"].as_object().into_iter().flatten() {
        spec[field] = value.clone();
    }
    json!({
        "kind": "Pod",
        "apiVersion": "v1",
        "metadata": {"name": name, "namespace": "ns", "uid": format!("uid-{name}")},
        "spec": spec,
    })
}

fn condition(object: &Value, type_: &str) -> bool {
    let conditions = object["status"]["conditions"].as_array();
    conditions
        .into_iter()
        .flatten()
        .any(|condition| condition["type"] == type_ && condition["status"] == "True")
}

fn state(object: &Value) -> &Value {
    &object["status"]["containerStatuses"][0]
}

const SERVE: &str =
    "trap 'exit 7' TERM; cat /cfg/key; echo $GREETING; touch /tmp/up; while :; do sleep 0.1; done";

fn served() -> Value {
    pod(
        "web",
        SERVE,
        &json!({
            "container": {
                "env": [
                    {"name": "GREETING", "value": "hello from $(POD)"},
                    {"name": "POD", "value": "x"},
                ],
                "readinessProbe": {
                    "exec": {"command": ["/bin/test", "-e", "/tmp/up"]},
                    "periodSeconds": 1,
                    "timeoutSeconds": 30,
                },
                "resources": {"limits": {"memory": "64Mi", "cpu": "500m"}},
                "volumeMounts": [
                    {"name": "cfg", "mountPath": "/cfg"},
                    {"name": "mem", "mountPath": "/mem"},
                    {"name": "cfg", "mountPath": "/one", "subPath": "key"},
                ],
            },
            "spec": {
                "volumes": [
                    {"name": "cfg", "configMap": {"name": "settings"}},
                    {"name": "mem", "emptyDir": {"medium": "Memory"}},
                ],
            },
        }),
    )
}

fn begin_delete(api: &Api, name: &str) {
    api.edit("pods", "ns", name, |object| {
        object["metadata"]["deletionTimestamp"] = json!("2026-01-01T00:00:00Z");
        object["metadata"]["deletionGracePeriodSeconds"] = json!(10);
    });
}

fn log_of(root: &Path, name: &str) -> String {
    let path = root.join(format!("logs/pods/ns_{name}_uid-{name}/main/0.log"));
    std::fs::read_to_string(path).unwrap_or_default()
}

#[tokio::test(flavor = "multi_thread")]
async fn pods_from_birth_to_end() {
    let site = Site::start().await;
    let api = Api::new();
    api.put(
        "configmaps",
        json!({
            "metadata": {"name": "settings", "namespace": "ns"},
            "data": {"key": "configured\n"},
        }),
    );
    let kubelet = site.kubelet(&api);
    api.wait("node ready", |api| {
        api.get("nodes", "", "node")
            .filter(|node| condition(node, "Ready"))
    })
    .await;

    api.put("pods", served());
    let message = "echo done > /dev/termination-log; exit 3";
    api.put(
        "pods",
        pod("job", message, &json!({"spec": {"restartPolicy": "Never"}})),
    );
    api.put("pods", pod("crash", "exit 1", &json!({})));
    let missing = json!({"container": {"image": "127.0.0.1:1/none:1"}});
    api.put("pods", pod("missing", "true", &missing));

    let web = api
        .wait("web ready", |api| {
            api.get("pods", "ns", "web")
                .filter(|pod| condition(pod, "Ready"))
        })
        .await;
    assert_eq!(web["status"]["phase"], "Running");
    assert_eq!(web["status"]["podIP"], "127.0.0.1");
    let log = log_of(&site.root(), "web");
    assert!(
        log.contains("stdout F configured\n") && log.contains("stdout F hello from $(POD)\n"),
        "{log}"
    );
    let job = api.wait("job over", |api| {
        api.get("pods", "ns", "job")
            .filter(|pod| pod["status"]["phase"] == "Failed")
    });
    let job = job.await;
    let ended = &state(&job)["state"]["terminated"];
    assert_eq!(
        (&ended["exitCode"], &ended["message"]),
        (&json!(3), &json!("done\n"))
    );
    let waiting = |pod: &Value, reason: &str| state(pod)["state"]["waiting"]["reason"] == reason;
    let crash = api.wait("crash loop", |api| {
        api.get("pods", "ns", "crash")
            .filter(|pod| waiting(pod, "CrashLoopBackOff"))
    });
    assert_eq!(state(&crash.await)["restartCount"], 1);
    api.wait("back-off of a pull", |api| {
        api.get("pods", "ns", "missing")
            .filter(|pod| waiting(pod, "ImagePullBackOff"))
    })
    .await;
    assert!(
        api.history("pods", "missing")
            .iter()
            .any(|pod| waiting(pod, "ErrImagePull"))
    );

    // A restarted kubelet adopts the containers.
    kubelet.stop().await;
    let versions = api.history("pods", "web").len();
    let kubelet = site.kubelet(&api);
    api.put("pods", pod("after", "sleep 1000", &json!({})));
    api.wait("next pod ready", |api| {
        api.get("pods", "ns", "after")
            .filter(|pod| condition(pod, "Ready"))
    })
    .await;
    let adopted = api.get("pods", "ns", "web").unwrap();
    assert_eq!(state(&adopted)["containerID"], state(&web)["containerID"]);
    assert_eq!(state(&adopted)["restartCount"], 0);
    assert_eq!(
        api.history("pods", "web").len(),
        versions,
        "nothing changed, so nothing was written"
    );

    for name in ["web", "job", "crash", "missing", "after"] {
        begin_delete(&api, name);
    }
    for name in ["web", "job", "crash", "missing", "after"] {
        api.wait(name, |api| {
            api.get("pods", "ns", name).is_none().then_some(())
        })
        .await;
    }
    let last = api.history("pods", "web").pop().unwrap();
    assert_eq!(state(&last)["state"]["terminated"]["exitCode"], 7, "{last}");
    assert_eq!(last["status"]["phase"], "Failed");
    kubelet.stop().await;
    let left = |dir: &str| std::fs::read_dir(site.root().join(dir)).unwrap().count();
    assert_eq!((left("pods"), left("logs/pods")), (0, 0));
    let pods = Cgroups::detect()
        .unwrap()
        .unified()
        .dir(&format!("{}/kubepods/besteffort", site.cgroup));
    assert_eq!(
        std::fs::read_dir(pods)
            .unwrap()
            .filter(|entry| entry.as_ref().unwrap().path().is_dir())
            .count(),
        0
    );
    site.end().await;
}

/// A setting of a container's cgroup, from whichever hierarchy has it.
fn setting(site: &Site, pod: &Value, files: [&str; 2]) -> String {
    let id = state(pod)["containerID"]
        .as_str()
        .unwrap()
        .trim_start_matches("containerd://")
        .to_owned();
    let cgroup = format!(
        "{}/kubepods/pod{}/{id}",
        site.cgroup,
        pod["metadata"]["uid"].as_str().unwrap()
    );
    let hierarchies = Cgroups::detect().unwrap();
    let dirs = hierarchies
        .hierarchies()
        .iter()
        .map(|hierarchy| hierarchy.dir(&cgroup));
    let found = dirs
        .flat_map(|dir| files.map(|file| std::fs::read_to_string(dir.join(file))))
        .find_map(Result::ok);
    found.unwrap().trim().to_owned()
}

/// `[sig-node] Pod InPlace Resize Container burstable pods - extended resize with equivalents`, and
/// what else a resize changes: the limits of a running container, or another instance with them.
#[tokio::test(flavor = "multi_thread")]
async fn running_pods_are_resized() {
    let site = Site::start().await;
    let api = Api::new();
    let kubelet = site.kubelet(&api);
    api.wait("node ready", |api| {
        api.get("nodes", "", "node")
            .filter(|node| condition(node, "Ready"))
    })
    .await;
    let amounts = |cpu: &str, memory: &str| {
        let amounts = json!({"cpu": cpu, "memory": memory});
        json!({"requests": amounts, "limits": amounts})
    };
    let restarts = json!([{"resourceName": "memory", "restartPolicy": "RestartContainer"}]);
    let sleep = |name: &str, policy: &Value| {
        let container = json!({"resources": amounts("200m", "64Mi"), "resizePolicy": policy});
        pod(
            name,
            "while :; do sleep 0.1; done",
            &json!({"container": container, "spec": {"terminationGracePeriodSeconds": 1}}),
        )
    };
    api.put("pods", sleep("stays", &Value::Null));
    api.put("pods", sleep("restarts", &restarts));
    let resized = async |name: &str, generation: i64, resources: &Value| {
        api.edit("pods", "ns", name, |pod| {
            pod["metadata"]["generation"] = json!(generation);
            pod["spec"]["containers"][0]["resources"] = resources.clone();
        });
        api.wait(&format!("{name} is resized"), |api| {
            let busy = |pod: &Value| {
                condition(pod, "PodResizePending") || condition(pod, "PodResizeInProgress")
            };
            let done = |pod: &Value| {
                pod["status"]["observedGeneration"] == generation && condition(pod, "Ready")
            };
            api.get("pods", "ns", name)
                .filter(|pod| done(pod) && !busy(pod))
        })
        .await
    };
    for (name, count) in [("stays", 0), ("restarts", 1)] {
        api.wait(name, |api| {
            api.get("pods", "ns", name)
                .filter(|pod| condition(pod, "Ready"))
        })
        .await;
        let more = amounts("300m", "96Mi");
        let pod = resized(name, 2, &more).await;
        assert_eq!(
            (
                &state(&pod)["resources"],
                &state(&pod)["allocatedResources"]
            ),
            (&more, &more["requests"]),
            "{pod}"
        );
        assert_eq!(state(&pod)["restartCount"], count, "{pod}");
        assert_eq!(
            setting(&site, &pod, ["memory.limit_in_bytes", "memory.max"]),
            (96 << 20).to_string()
        );
        let quota = setting(&site, &pod, ["cpu.cfs_quota_us", "cpu.max"]);
        assert_eq!(quota.split(' ').next(), Some("30000"));
    }

    // No memory limit can be below what the container uses. A limit that was refused can be taken
    // back.
    api.edit("pods", "ns", "stays", |pod| {
        pod["metadata"]["generation"] = json!(3);
        pod["spec"]["containers"][0]["resources"] = amounts("300m", "4Ki");
    });
    let refused = api.wait("the limit is refused", |api| {
        let pod = api.get("pods", "ns", "stays")?;
        let conditions = pod["status"]["conditions"].as_array()?;
        conditions
            .iter()
            .find(|condition| {
                condition["type"] == "PodResizeInProgress" && condition["reason"] == "Error"
            })
            .cloned()
    });
    let refused = refused.await;
    assert!(
        refused["message"]
            .as_str()
            .unwrap()
            .contains("memory limit (4096) below current usage"),
        "{refused}"
    );
    let pod = resized("stays", 4, &amounts("300m", "96Mi")).await;
    assert_eq!(state(&pod)["restartCount"], 0);

    // The request exceeds the node's capacity.
    api.edit("pods", "ns", "stays", |pod| {
        pod["metadata"]["generation"] = json!(5);
        pod["spec"]["containers"][0]["resources"] = amounts("100000", "96Mi");
    });
    api.wait("the resize has to wait", |api| {
        api.get("pods", "ns", "stays")
            .filter(|pod| condition(pod, "PodResizePending"))
    })
    .await;
    for name in ["stays", "restarts"] {
        begin_delete(&api, name);
        api.wait(name, |api| {
            api.get("pods", "ns", name).is_none().then_some(())
        })
        .await;
    }
    kubelet.stop().await;
    site.end().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_shim_without_a_sandbox_is_removed_and_others_stay() {
    let mut site = Site::start().await;
    let api = Api::new();
    let kubelet = site.kubelet(&api);
    api.put("pods", pod("kept", "sleep 1000", &json!({})));
    api.wait("pod ready", |api| {
        api.get("pods", "ns", "kept")
            .filter(|pod| condition(pod, "Ready"))
    })
    .await;
    kubelet.stop().await;
    let cgroups = Cgroups::detect().unwrap();
    let cgroup = format!("{}/containerd", site.cgroup);
    let before = cgroups.processes(&cgroup);

    // Starts a shim as containerd does, and never connects to it.
    site.containerd.take().unwrap().release();
    let options = skep_cri::Options::new(site.dir.path(), &site.cgroup, image::NAME);
    let script = "echo $$ > $0/cgroup.procs; echo {} > config.json; touch log
        TTRPC_ADDRESS=$1.ttrpc exec containerd-shim-runc-v2 -namespace k8s.io -address $1 -id lost \
                  start";
    let mut start = std::process::Command::new("sh");
    start
        .args(["-ec", script])
        .arg(cgroups.unified().dir(&cgroup))
        .arg(options.socket())
        .current_dir(site.dir.path());
    let address = String::from_utf8(start.output().unwrap().stdout).unwrap();
    let socket = Path::new(address.trim().strip_prefix("unix://").unwrap());
    assert!(socket.exists() && cgroups.processes(&cgroup).len() == before.len() + 1);

    site.containerd = Some(Containerd::start(options).await.unwrap());
    let is_removed = async {
        while socket.exists() || cgroups.processes(&cgroup) != before {
            tokio::time::sleep(std::time::Duration::from_millis(50)).await;
        }
    };
    tokio::time::timeout(std::time::Duration::from_secs(120), is_removed)
        .await
        .unwrap();
    site.end().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_pod_is_deleted_although_cri_has_lost_a_task() {
    let site = Site::start().await;
    let api = Api::new();
    let kubelet = site.kubelet(&api);
    // The init container exits the first time, and keeps running the second time.
    let mut object = pod("lost", "sleep 1000 & trap exit TERM; wait", &json!({}));
    let mut init = object["spec"]["containers"][0].clone();
    init["name"] = json!("init");
    init["command"] = json!(["sh", "-c", "[ ! -e /ran ] || exec sleep 1000; : >/ran"]);
    object["spec"]["initContainers"] = json!([init]);
    api.put("pods", object);
    let ready = api
        .wait("pod ready", |api| {
            api.get("pods", "ns", "lost")
                .filter(|pod| condition(pod, "Ready"))
        })
        .await;
    let id = ready["status"]["initContainerStatuses"][0]["containerID"]
        .as_str()
        .unwrap();

    let mut start = std::process::Command::new("ctr");
    start
        .arg("--address")
        .arg(skep_cri::Options::new(site.dir.path(), &site.cgroup, image::NAME).socket());
    start.args([
        "--namespace=k8s.io",
        "task",
        "start",
        "--detach",
        "--null-io",
    ]);
    let started = start
        .arg(id.trim_start_matches("containerd://"))
        .output()
        .unwrap();
    assert!(started.status.success(), "{started:?}");

    begin_delete(&api, "lost");
    api.wait("pod deleted", |api| {
        api.get("pods", "ns", "lost").is_none().then_some(())
    })
    .await;
    kubelet.stop().await;
    site.end().await;
}
