//! A CSI driver in this process: volumes are directories, and are bind-mounted.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use nix::mount::{MntFlags, MsFlags, mount, umount2};
use parking_lot::Mutex;
use serde_json::{Value, json};
use skep_csi::registration::registration_server::{Registration, RegistrationServer};
use skep_csi::registration::{
    InfoRequest, PluginInfo, RegistrationStatus, RegistrationStatusResponse,
};
use skep_csi::v1;
use skep_csi::v1::node_server::{Node, NodeServer};
use skep_csi::v1::node_service_capability::rpc::Type as Capability;
use skep_csi::v1::node_service_capability::{Rpc, Type};
use tokio::net::UnixListener;
use tokio_stream::wrappers::UnixListenerStream;
use tonic::transport::Server;
use tonic::{Request, Response, Status};

use super::api::Api;
use super::volumes::run;
use super::{Site, begin_delete, pod};

const NAME: &str = "dirs.example.com";

#[derive(Clone)]
struct Driver {
    volumes: PathBuf,
    socket: PathBuf,
    calls: Arc<Mutex<Vec<String>>>,
}

impl Driver {
    /// Starts the driver, and lets it register itself.
    async fn start(root: &Path, volumes: &Path) -> Self {
        let dir = root.join("plugins").join(NAME);
        std::fs::create_dir_all(&dir).unwrap();
        let driver = Self {
            volumes: volumes.to_owned(),
            socket: dir.join("csi.sock"),
            calls: Arc::default(),
        };
        let listen = |path: &Path| UnixListenerStream::new(UnixListener::bind(path).unwrap());
        let serves = Server::builder().add_service(NodeServer::new(driver.clone()));
        tokio::spawn(serves.serve_with_incoming(listen(&driver.socket)));
        let registers = Server::builder().add_service(RegistrationServer::new(driver.clone()));
        tokio::spawn(
            registers.serve_with_incoming(listen(&root.join("plugins_registry/dirs.sock"))),
        );
        driver
    }

    fn called(&self, call: &str, volume: &str) {
        self.calls.lock().push(format!("{call} {volume}"));
    }

    fn calls(&self) -> Vec<String> {
        std::mem::take(&mut self.calls.lock())
    }
}

fn bind(from: &Path, to: &str) -> Result<(), Status> {
    std::fs::create_dir_all(to).unwrap();
    let bound = mount(Some(from), to, None::<&str>, MsFlags::MS_BIND, None::<&str>);
    bound.map_err(|error| Status::internal(error.to_string()))
}

fn unbind(path: &str) -> Result<(), Status> {
    umount2(path, MntFlags::empty()).map_err(|error| Status::internal(error.to_string()))?;
    std::fs::remove_dir(path).map_err(|error| Status::internal(error.to_string()))
}

#[tonic::async_trait]
impl Registration for Driver {
    async fn get_info(&self, _: Request<InfoRequest>) -> Result<Response<PluginInfo>, Status> {
        Ok(Response::new(PluginInfo {
            r#type: "CSIPlugin".to_owned(),
            name: NAME.to_owned(),
            endpoint: self.socket.display().to_string(),
            supported_versions: vec!["1.0.0".to_owned()],
        }))
    }

    async fn notify_registration_status(
        &self,
        status: Request<RegistrationStatus>,
    ) -> Result<Response<RegistrationStatusResponse>, Status> {
        assert!(status.get_ref().plugin_registered, "{status:?}");
        Ok(Response::new(RegistrationStatusResponse {}))
    }
}

#[tonic::async_trait]
impl Node for Driver {
    async fn node_stage_volume(
        &self,
        request: Request<v1::NodeStageVolumeRequest>,
    ) -> Result<Response<v1::NodeStageVolumeResponse>, Status> {
        let request = request.into_inner();
        self.called("stage", &request.volume_id);
        if skep_cri::mounts_below(Path::new(&request.staging_target_path))?.is_empty() {
            bind(
                &self.volumes.join(&request.volume_id),
                &request.staging_target_path,
            )?;
        }
        Ok(Response::new(v1::NodeStageVolumeResponse {}))
    }

    async fn node_unstage_volume(
        &self,
        request: Request<v1::NodeUnstageVolumeRequest>,
    ) -> Result<Response<v1::NodeUnstageVolumeResponse>, Status> {
        self.called("unstage", &request.get_ref().volume_id);
        unbind(&request.get_ref().staging_target_path)?;
        Ok(Response::new(v1::NodeUnstageVolumeResponse {}))
    }

    async fn node_publish_volume(
        &self,
        request: Request<v1::NodePublishVolumeRequest>,
    ) -> Result<Response<v1::NodePublishVolumeResponse>, Status> {
        let request = request.into_inner();
        self.called(
            "publish",
            &request.volume_context["csi.storage.k8s.io/pod.name"],
        );
        if request.volume_context["csi.storage.k8s.io/pod.name"] == "refused" {
            return Err(Status::not_found("no such volume"));
        }
        bind(
            Path::new(&request.staging_target_path),
            &request.target_path,
        )?;
        Ok(Response::new(v1::NodePublishVolumeResponse {}))
    }

    async fn node_unpublish_volume(
        &self,
        request: Request<v1::NodeUnpublishVolumeRequest>,
    ) -> Result<Response<v1::NodeUnpublishVolumeResponse>, Status> {
        self.called("unpublish", &request.get_ref().volume_id);
        unbind(&request.get_ref().target_path)?;
        Ok(Response::new(v1::NodeUnpublishVolumeResponse {}))
    }

    async fn node_get_volume_stats(
        &self,
        _: Request<v1::NodeGetVolumeStatsRequest>,
    ) -> Result<Response<v1::NodeGetVolumeStatsResponse>, Status> {
        Err(Status::unimplemented("not announced"))
    }

    async fn node_expand_volume(
        &self,
        request: Request<v1::NodeExpandVolumeRequest>,
    ) -> Result<Response<v1::NodeExpandVolumeResponse>, Status> {
        let capacity_bytes = request.get_ref().capacity_range.unwrap().required_bytes;
        self.called(
            "expand",
            &format!("{} to {capacity_bytes}", request.get_ref().volume_id),
        );
        Ok(Response::new(v1::NodeExpandVolumeResponse {
            capacity_bytes,
        }))
    }

    async fn node_get_capabilities(
        &self,
        _: Request<v1::NodeGetCapabilitiesRequest>,
    ) -> Result<Response<v1::NodeGetCapabilitiesResponse>, Status> {
        let capabilities =
            [Capability::StageUnstageVolume, Capability::ExpandVolume].map(|capability| {
                v1::NodeServiceCapability {
                    r#type: Some(Type::Rpc(Rpc {
                        r#type: capability.into(),
                    })),
                }
            });
        let capabilities = capabilities.to_vec();
        Ok(Response::new(v1::NodeGetCapabilitiesResponse {
            capabilities,
        }))
    }

    async fn node_get_info(
        &self,
        _: Request<v1::NodeGetInfoRequest>,
    ) -> Result<Response<v1::NodeGetInfoResponse>, Status> {
        let segments = [("dirs.example.com/node".to_owned(), "here".to_owned())].into();
        let accessible_topology = Some(v1::Topology { segments });
        Ok(Response::new(v1::NodeGetInfoResponse {
            node_id: "this".to_owned(),
            max_volumes_per_node: 7,
            accessible_topology,
        }))
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn volumes_of_a_driver_are_staged_once_and_published_for_each_pod() {
    let site = Site::start().await;
    let api = Api::new();
    let root = site.root();
    let kubelet = site.kubelet(&api);
    api.put(
        "csidrivers",
        json!({
            "metadata": {"name": NAME},
            "spec": {"attachRequired": false, "podInfoOnMount": true},
        }),
    );
    api.wait("node ready", |api| {
        api.get("nodes", "", "node")
            .filter(|node| super::condition(node, "Ready"))
    })
    .await;
    let data = site.dir.path().join("data");
    std::fs::create_dir_all(data.join("a")).unwrap();
    let driver = Driver::start(&root, &data).await;
    let node = api.wait("the driver is registered", |api| {
        api.get("csinodes", "", "node")
            .filter(|node| node["spec"]["drivers"][0]["name"] == NAME)
    });
    let expected = json!({
        "name": NAME,
        "nodeID": "this",
        "topologyKeys": ["dirs.example.com/node"],
        "allocatable": {"count": 7},
    });
    assert_eq!(node.await["spec"]["drivers"][0], expected);
    assert_eq!(
        api.get("nodes", "", "node").unwrap()["metadata"]["labels"]["dirs.example.com/node"],
        "here"
    );

    super::volumes::add_claim(
        &api,
        "data",
        json!({"csi": {"driver": NAME, "volumeHandle": "a"}}),
    );
    let mounts = json!([{"name": "data", "mountPath": "/data"}]);
    let volumes = json!([{"name": "data", "persistentVolumeClaim": {"claimName": "data"}}]);
    let more = json!({"container": {"volumeMounts": mounts}, "spec": {"volumes": volumes}});
    api.put("pods", pod("stays", "while :; do sleep 0.1; done", &more));
    let running = |pod: &Value| pod["status"]["phase"] == "Running";
    api.wait("it runs", |api| {
        api.get("pods", "ns", "stays").filter(running)
    })
    .await;
    run(&api, &root, "writer", "echo kept > /data/file", &more).await;
    assert_eq!(
        driver.calls(),
        [
            "stage a",
            "publish stays",
            "stage a",
            "publish writer",
            "unpublish a"
        ]
    );
    assert_eq!(
        std::fs::read_to_string(data.join("a/file")).unwrap(),
        "kept\n"
    );

    // Drivers take the volume's name from the target path, or from the file beside it.
    let uid = api.get("pods", "ns", "stays").unwrap()["metadata"]["uid"].clone();
    let pod_dir = root.join("pods").join(uid.as_str().unwrap());
    let dir = pod_dir.join("volumes/kubernetes.io~csi/pv-data");
    assert!(dir.join("mount/file").exists());
    let described = std::fs::read(dir.join("vol_data.json")).unwrap();
    let described: Value = serde_json::from_slice(&described).unwrap();
    assert_eq!(
        [
            &described["specVolID"],
            &described["driverName"],
            &described["volumeHandle"]
        ],
        ["pv-data", NAME, "a"]
    );

    // This driver would also refuse to unpublish the volume.
    api.put("pods", pod("refused", "true", &more));
    api.wait("the driver refuses", |_| {
        driver
            .calls()
            .contains(&"publish refused".to_owned())
            .then_some(())
    })
    .await;
    begin_delete(&api, "refused");
    api.wait("it is gone", |api| {
        api.get("pods", "ns", "refused").is_none().then_some(())
    })
    .await;
    assert!(!driver.calls().contains(&"unpublish a".to_owned()));

    // The volume has grown. The node expands its file system while the pod runs.
    api.edit("persistentvolumes", "", "pv-data", |volume| {
        volume["spec"]["capacity"] = json!({"storage": "2Gi"});
    });
    api.edit("persistentvolumeclaims", "ns", "data", |claim| {
        claim["status"]["capacity"] = json!({"storage": "1Gi"});
        claim["status"]["conditions"] =
            json!([{"type": "FileSystemResizePending", "status": "True"}]);
    });
    api.edit("pods", "ns", "stays", |pod| {
        pod["metadata"]["annotations"] = json!({"update": "now"});
    });
    let grown = |claim: &Value| claim["status"]["capacity"]["storage"] == "2Gi";
    let claim = api.wait("the claim has grown", |api| {
        api.get("persistentvolumeclaims", "ns", "data")
            .filter(grown)
    });
    assert_eq!(claim.await["status"]["conditions"], json!([]));
    assert_eq!(driver.calls(), ["expand a to 2147483648"]);

    // The restarted kubelet finds the volume and the running driver.
    kubelet.stop().await;
    let kubelet = site.kubelet(&api);
    begin_delete(&api, "stays");
    api.wait("it is gone", |api| {
        api.get("pods", "ns", "stays").is_none().then_some(())
    })
    .await;
    assert_eq!(driver.calls(), ["unpublish a", "unstage a"]);
    assert!(data.join("a/file").exists());
    kubelet.stop().await;
    site.end().await;
}
