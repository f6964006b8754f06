use k8s_openapi::api::core::v1::Pod;

/// Labels by which the kubelet finds its sandboxes and containers in the runtime.
pub(crate) struct Labels {
    pub(crate) pod_name: &'static str,
    pub(crate) pod_namespace: &'static str,
    pub(crate) pod_uid: &'static str,
    pub(crate) container: &'static str,
}

/// Upstream's labels, which other tools on the node know.
pub(crate) const LABEL: Labels = Labels {
    pod_name: "io.kubernetes.pod.name",
    pod_namespace: "io.kubernetes.pod.namespace",
    pod_uid: "io.kubernetes.pod.uid",
    container: "io.kubernetes.container.name",
};

/// Annotations by which a restarted kubelet knows the spec that a container was created from.
pub(crate) struct Annotations {
    pub(crate) hash: &'static str,
    pub(crate) restart_count: &'static str,
    pub(crate) message_path: &'static str,
    pub(crate) message_policy: &'static str,
    pub(crate) grace: &'static str,
    pub(crate) round: &'static str,
}

/// All but the last are upstream's.
pub(crate) const ANNOTATION: Annotations = Annotations {
    hash: "io.kubernetes.container.hash",
    restart_count: "io.kubernetes.container.restartCount",
    message_path: "io.kubernetes.container.terminationMessagePath",
    message_policy: "io.kubernetes.container.terminationMessagePolicy",
    grace: "io.kubernetes.pod.terminationGracePeriod",
    round: "skep.io/restarts-of-all-containers",
};

/// The longest host name that the kernel accepts.
const HOSTNAME_LEN_MAX: usize = 63;

/// The pod's host name, and its fully qualified domain name if it has a subdomain and does not
/// override its host name (KEP-4762).
pub(crate) fn hostname(pod: &Pod, cluster_domain: &str) -> (String, Option<String>) {
    let name = pod.metadata.name.clone().unwrap_or_default();
    let Some(spec) = &pod.spec else {
        return (name, None);
    };
    let namespace = pod.metadata.namespace.as_deref().unwrap_or_default();
    let overridden = spec
        .hostname_override
        .as_ref()
        .filter(|name| !name.is_empty());
    let chosen = overridden.or(spec.hostname.as_ref().filter(|name| !name.is_empty()));
    let mut host = chosen.cloned().unwrap_or(name);
    host.truncate(host.floor_char_boundary(HOSTNAME_LEN_MAX));
    let host = host.trim_end_matches(['-', '.']).to_owned();
    let subdomain = spec
        .subdomain
        .as_deref()
        .filter(|subdomain| !subdomain.is_empty() && overridden.is_none());
    let full =
        subdomain.map(|subdomain| format!("{host}.{subdomain}.{namespace}.svc.{cluster_domain}"));
    (host, full)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn an_overridden_host_name_has_no_domain() {
        let names = |more: serde_json::Value| {
            let mut pod = json!({
                "metadata": {"name": "p", "namespace": "ns"},
                "spec": {"containers": [], "subdomain": "db"},
            });
            pod["spec"]
                .as_object_mut()
                .unwrap()
                .extend(more.as_object().unwrap().clone());
            hostname(&skep_codec::from_value(pod).unwrap(), "c.local")
        };
        let full = |host: &str| Some(format!("{host}.db.ns.svc.c.local"));
        assert_eq!(names(json!({})), ("p".to_owned(), full("p")));
        assert_eq!(
            names(json!({"hostname": "h", "setHostnameAsFQDN": true})),
            ("h".to_owned(), full("h"))
        );
        assert_eq!(
            names(json!({"hostname": "h", "hostnameOverride": "o"})),
            ("o".to_owned(), None)
        );
    }
}
