//! Compiles the protocols.

fn main() -> std::io::Result<()> {
    println!("cargo::rerun-if-changed=proto");
    // The kubelet checkpoints these responses.
    const KEPT: [&str; 5] = [
        "v1beta1.ContainerAllocateResponse",
        "v1beta1.Mount",
        "v1beta1.DeviceSpec",
        "v1beta1.CdiDevice",
        "k8s.io.kubelet.pkg.apis.dra.v1.Device",
    ];
    let mut builder = tonic_prost_build::configure();
    for message in KEPT {
        builder = builder.type_attribute(
            message,
            "#[derive(serde::Serialize, serde::Deserialize)] #[serde(default)]",
        );
    }
    let files = [
        "deviceplugin",
        "dra",
        "dra_v1beta1",
        "dra_health",
        "pod_resources",
        "pod_resources_v1alpha1",
    ]
    .map(|name| format!("proto/{name}.proto"));
    builder.compile_protos(&files, &["proto".to_owned()])
}
