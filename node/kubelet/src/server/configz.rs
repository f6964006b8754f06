//! `/configz`: the node's settings, by their names in `KubeletConfiguration`.

use std::collections::BTreeMap;

use axum::Json;
use axum::extract::State;
use serde_json::{Value, json};

use super::Server;
use crate::Options;

pub(super) async fn get(State(server): State<Server>) -> Json<Value> {
    Json(json!({"kubeletconfig": configuration(&server.context.options)}))
}

fn configuration(options: &Options) -> Value {
    let eviction = &options.eviction;
    let seconds = |time: std::time::Duration| format!("{}s", time.as_secs());
    let (hard, soft): (Vec<&crate::Threshold>, Vec<_>) = eviction
        .thresholds
        .iter()
        .partition(|threshold| threshold.grace.is_zero());
    let amounts = |all: &[&crate::Threshold]| -> BTreeMap<String, String> {
        all.iter()
            .map(|it| (it.signal.to_string(), it.below.to_string()))
            .collect()
    };
    let graces: BTreeMap<String, String> = soft
        .iter()
        .map(|it| (it.signal.to_string(), seconds(it.grace)))
        .collect();
    json!({
        "kind": "KubeletConfiguration",
        "apiVersion": "kubelet.config.k8s.io/v1beta1",
        "staticPodPath": options.manifests_dir,
        "address": options.node_ip,
        "port": options.kubelet_port,
        "clusterDomain": options.cluster_domain,
        "clusterDNS": options.cluster_dns,
        "resolvConf": options.resolv_conf,
        "cgroupDriver": skep_cri::CgroupDriver::of(&options.cgroup_parent).name(),
        "cgroupRoot": if options.has_root_cgroup { "/" } else { &options.cgroup_parent },
        "cgroupsPerQOS": true,
        "containerRuntimeEndpoint": format!("unix://{}", options.cri_socket.display()),
        "maxPods": options.pods_max,
        "podCIDR": options.pod_cidrs.join(","),
        "evictionHard": amounts(&hard),
        "evictionSoft": amounts(&soft),
        "evictionSoftGracePeriod": graces,
        "evictionPressureTransitionPeriod": seconds(eviction.pressure_transition),
        "evictionMaxPodGracePeriod": eviction.pod_grace_max_s,
        "containerLogMaxSize": crate::quantity::binary(eviction.log_bytes_max),
        "containerLogMaxFiles": eviction.log_files_max,
        "imageMaximumGCAge": seconds(eviction.image_age_max.unwrap_or_default()),
        "imageGCHighThresholdPercent": eviction.image_gc_high_percent,
        "imageGCLowThresholdPercent": eviction.image_gc_low_percent,
        "podPidsLimit": options.resources.pod_pids_max.map_or(-1, i64::from),
        "cpuManagerPolicy": if options.resources.has_static_cpus { "static" } else { "none" },
        "memorySwap": {
            "swapBehavior": if options.resources.has_swap { "LimitedSwap" } else { "NoSwap" },
        },
        "seccompDefault": options.security.seccomp_default,
        "allowedUnsafeSysctls": options.security.unsafe_sysctls,
        "registerWithTaints": options.register_taints,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn settings_have_the_kubelets_names() {
        let mut options = Options::new("n", [192, 0, 2, 1].into(), "/r".into(), "/s".into());
        options.eviction.thresholds[0].grace = std::time::Duration::from_secs(90);
        let shown = configuration(&options);
        assert_eq!(shown["evictionHard"]["nodefs.available"], "10%");
        assert_eq!(shown["evictionSoft"], json!({"memory.available": "100Mi"}));
        assert_eq!(
            shown["evictionSoftGracePeriod"],
            json!({"memory.available": "90s"})
        );
        assert_eq!(
            (&shown["staticPodPath"], &shown["maxPods"]),
            (&json!("/r/manifests"), &json!(110))
        );
    }
}
