//! Roles for components: nodes, the scheduler, the controller manager, signers and add-ons.

use k8s_openapi::api::rbac::v1::{ClusterRole, ClusterRoleBinding, PolicyRule};

use super::{
    APPS, AUTHENTICATION, AUTHORIZATION, CERTIFICATES, CONTROLLER_MANAGER, COORDINATION, CORE,
    DISCOVERY, EXTENSIONS, NETWORKING, POLICY, READ, READ_UPDATE, RESOURCE, SCHEDULER, STORAGE,
    binding, events, group, named, reviews, role, rule, service_account, user,
};

const TRUST_BUNDLE_DISCOVERY: &str = "system:cluster-trust-bundle-discovery";

/// The rules that all nodes share. The node authorizer limits reading to objects that the node's
/// pods refer to. The admission plugin NodeRestriction limits writing.
pub(super) fn node_rules() -> Vec<PolicyRule> {
    vec![
        rule(&["create"], &[AUTHENTICATION], &["tokenreviews"]),
        rule(
            &["create"],
            &[AUTHORIZATION],
            &["localsubjectaccessreviews", "subjectaccessreviews"],
        ),
        rule(READ, &[CORE], &["services"]),
        rule(&["create", "get", "list", "watch"], &[CORE], &["nodes"]),
        rule(&["patch", "update"], &[CORE], &["nodes/status"]),
        rule(&["patch", "update"], &[CORE], &["nodes"]),
        rule(&["create", "patch", "update"], &[CORE], &["events"]),
        rule(READ, &[CORE], &["pods"]),
        rule(&["create", "delete"], &[CORE], &["pods"]),
        rule(&["patch", "update"], &[CORE], &["pods/status"]),
        rule(&["create"], &[CORE], &["pods/eviction"]),
        rule(READ, &[CORE], &["configmaps", "secrets"]),
        rule(
            &["get"],
            &[CORE],
            &["persistentvolumeclaims", "persistentvolumes"],
        ),
        rule(&["get"], &[CORE], &["endpoints"]),
        rule(
            &["create", "get", "list", "watch"],
            &[CERTIFICATES],
            &["certificatesigningrequests"],
        ),
        rule(
            &["create", "delete", "get", "patch", "update"],
            &[COORDINATION],
            &["leases"],
        ),
        rule(&["get"], &[STORAGE], &["volumeattachments"]),
        rule(&["create"], &[CORE], &["serviceaccounts/token"]),
        rule(
            &["get", "patch", "update"],
            &[CORE],
            &["persistentvolumeclaims/status"],
        ),
        rule(READ, &[STORAGE], &["csidrivers"]),
        rule(
            &["create", "delete", "get", "patch", "update"],
            &[STORAGE],
            &["csinodes"],
        ),
        rule(READ, &["node.k8s.io"], &["runtimeclasses"]),
        rule(&["get"], &[RESOURCE], &["resourceclaims"]),
        rule(&["deletecollection"], &[RESOURCE], &["resourceslices"]),
        rule(&["get"], &[CORE], &["serviceaccounts"]),
        rule(READ, &[CERTIFICATES], &["clustertrustbundles"]),
        rule(
            &["create", "get", "list", "watch"],
            &[CERTIFICATES],
            &["podcertificaterequests"],
        ),
        rule(
            READ,
            &["skep.io"],
            &[
                "bgppeers",
                "clusterlinks",
                "egressaddresses",
                "issuedcertificates",
                "l2announcements",
            ],
        ),
    ]
}

pub(super) fn roles() -> Vec<ClusterRole> {
    let mut roles = processes();
    roles.extend(signing());
    roles.extend(add_ons());
    roles
}

/// Roles for the processes of the control plane and of nodes.
fn processes() -> Vec<ClusterRole> {
    let mut manager = vec![
        events(),
        rule(&["create"], &[COORDINATION], &["leases"]),
        named(
            &["get", "update"],
            COORDINATION,
            "leases",
            &["kube-controller-manager"],
        ),
        rule(&["create"], &[CORE], &["secrets", "serviceaccounts"]),
        rule(&["delete"], &[CORE], &["secrets"]),
        rule(
            &["get"],
            &[CORE],
            &["configmaps", "namespaces", "secrets", "serviceaccounts"],
        ),
        rule(&["update"], &[CORE], &["secrets", "serviceaccounts"]),
    ];
    manager.extend(reviews());
    manager.push(rule(&["list", "watch"], &["*"], &["*"]));
    manager.push(rule(&["create"], &[CORE], &["serviceaccounts/token"]));
    let mut scheduler = vec![
        events(),
        rule(&["create"], &[COORDINATION], &["leases"]),
        named(
            &["get", "list", "update", "watch"],
            COORDINATION,
            "leases",
            &["kube-scheduler"],
        ),
        rule(READ, &[CORE], &["nodes"]),
        rule(&["delete", "get", "list", "watch"], &[CORE], &["pods"]),
        rule(&["create"], &[CORE], &["bindings", "pods/binding"]),
        rule(&["patch", "update"], &[CORE], &["pods/status"]),
        rule(READ, &[CORE], &["replicationcontrollers", "services"]),
        rule(READ, &[APPS, EXTENSIONS], &["replicasets"]),
        rule(READ, &[APPS], &["statefulsets"]),
        rule(READ, &[POLICY], &["poddisruptionbudgets"]),
        rule(
            READ,
            &[CORE],
            &["persistentvolumeclaims", "persistentvolumes"],
        ),
    ];
    scheduler.extend(reviews());
    scheduler.extend([
        rule(READ, &[STORAGE], &["csinodes"]),
        rule(READ, &[STORAGE], &["volumeattachments"]),
        rule(READ, &[CORE], &["namespaces"]),
        rule(READ, &[STORAGE], &["csidrivers"]),
        rule(READ, &[STORAGE], &["csistoragecapacities"]),
        rule(READ, &[RESOURCE], &["deviceclasses"]),
        rule(READ_UPDATE, &[RESOURCE], &["resourceclaims"]),
        rule(&["create", "delete"], &[RESOURCE], &["resourceclaims"]),
        rule(READ_UPDATE, &[RESOURCE], &["resourceclaims/status"]),
        rule(READ_UPDATE, &[CORE], &["pods/finalizers"]),
        rule(READ, &[RESOURCE], &["resourceslices"]),
        rule(READ, &[RESOURCE], &["devicetaintrules"]),
        rule(
            &["patch", "update"],
            &[RESOURCE],
            &["resourceclaims/binding"],
        ),
    ]);
    vec![
        role("system:node", node_rules()),
        role(
            "system:node-proxier",
            [
                rule(&["list", "watch"], &[CORE], &["endpoints", "services"]),
                rule(READ, &[CORE], &["nodes"]),
                events(),
                rule(&["list", "watch"], &[DISCOVERY], &["endpointslices"]),
                rule(&["list", "watch"], &[NETWORKING], &["servicecidrs"]),
            ],
        ),
        // Skep's nodes need this for their network. Upstream's nodes leave it to an add-on with a
        // service account. In an upgraded cluster, the role also has pods and nodes until all nodes
        // follow the network stream (ADR 314).
        role(
            "skep:node-network",
            [
                rule(READ, &[CORE], &["endpoints", "namespaces", "services"]),
                rule(READ, &[DISCOVERY], &["endpointslices"]),
                rule(READ, &[NETWORKING], &["networkpolicies"]),
                // For the UID in an Event about one.
                rule(
                    &["list"],
                    &["policy.networking.k8s.io"],
                    &["clusternetworkpolicies"],
                ),
                rule(&["list"], &["skep.io"], &["nodenetworkpolicies"]),
            ],
        ),
        // Bound in one namespace, to the nodes that serve Gateways and Ingresses (ADR 325).
        role(
            "skep:ingress-proxy",
            [rule(&["list", "watch"], &[CORE], &["secrets"])],
        ),
        role(CONTROLLER_MANAGER, manager),
        role(SCHEDULER, scheduler),
        role(
            "system:volume-scheduler",
            [
                rule(READ_UPDATE, &[CORE], &["persistentvolumes"]),
                rule(READ, &[STORAGE], &["storageclasses"]),
                rule(READ_UPDATE, &[CORE], &["persistentvolumeclaims"]),
            ],
        ),
        role(
            "system:kubelet-api-admin",
            [
                rule(READ, &[CORE], &["nodes"]),
                rule(&["proxy"], &[CORE], &["nodes"]),
                rule(
                    &["*"],
                    &[CORE],
                    &["nodes/log", "nodes/metrics", "nodes/proxy", "nodes/stats"],
                ),
                rule(
                    &["*"],
                    &[CORE],
                    &["nodes/configz", "nodes/healthz", "nodes/pods"],
                ),
            ],
        ),
    ]
}

fn signing() -> Vec<ClusterRole> {
    const REQUESTS: &str = "certificatesigningrequests";
    let requested = |part: &str| {
        let resource = format!("{REQUESTS}/{part}");
        role(
            &format!("system:{CERTIFICATES}:{REQUESTS}:{part}"),
            [rule(&["create"], &[CERTIFICATES], &[&resource])],
        )
    };
    let approver = |name: &str, signer: &str| {
        let signer = format!("kubernetes.io/{signer}");
        role(
            &format!("system:{CERTIFICATES}:{name}"),
            [named(&["approve"], CERTIFICATES, "signers", &[&signer])],
        )
    };
    vec![
        role(
            "system:node-bootstrapper",
            [rule(
                &["create", "get", "list", "watch"],
                &[CERTIFICATES],
                &["certificatesigningrequests"],
            )],
        ),
        requested("nodeclient"),
        requested("selfnodeclient"),
        approver("legacy-unknown-approver", "legacy-unknown"),
        approver("kubelet-serving-approver", "kubelet-serving"),
        approver("kube-apiserver-client-approver", "kube-apiserver-client"),
        approver(
            "kube-apiserver-client-kubelet-approver",
            "kube-apiserver-client-kubelet",
        ),
        role(
            TRUST_BUNDLE_DISCOVERY,
            [rule(READ, &[CERTIFICATES], &["clustertrustbundles"])],
        ),
    ]
}

fn add_ons() -> Vec<ClusterRole> {
    vec![
        role("system:auth-delegator", reviews()),
        role(
            "system:kube-aggregator",
            [rule(READ, &[CORE], &["endpoints", "services"])],
        ),
        role(
            "system:kube-dns",
            [rule(
                &["list", "watch"],
                &[CORE],
                &["endpoints", "services"],
            )],
        ),
        role(
            "system:heapster",
            [
                rule(READ, &[CORE], &["events", "namespaces", "nodes", "pods"]),
                rule(READ, &[EXTENSIONS], &["deployments"]),
            ],
        ),
        role(
            "system:node-problem-detector",
            [
                rule(&["get"], &[CORE], &["nodes"]),
                rule(&["patch"], &[CORE], &["nodes/status"]),
                events(),
            ],
        ),
        role(
            "system:persistent-volume-provisioner",
            [
                rule(
                    &["create", "delete", "get", "list", "watch"],
                    &[CORE],
                    &["persistentvolumes"],
                ),
                rule(
                    &["get", "list", "update", "watch"],
                    &[CORE],
                    &["persistentvolumeclaims"],
                ),
                rule(READ, &[STORAGE], &["storageclasses"]),
                rule(&["watch"], &[CORE], &["events"]),
                events(),
            ],
        ),
    ]
}

pub(super) fn bindings() -> Vec<ClusterRoleBinding> {
    vec![
        binding(
            "system:node-proxier",
            "system:node-proxier",
            [user("system:kube-proxy")],
        ),
        binding(
            CONTROLLER_MANAGER,
            CONTROLLER_MANAGER,
            [user(CONTROLLER_MANAGER)],
        ),
        binding(
            "system:kube-dns",
            "system:kube-dns",
            [service_account("kube-system", "kube-dns")],
        ),
        binding(SCHEDULER, SCHEDULER, [user(SCHEDULER)]),
        binding(
            "system:volume-scheduler",
            "system:volume-scheduler",
            [user(SCHEDULER)],
        ),
        binding(
            TRUST_BUNDLE_DISCOVERY,
            TRUST_BUNDLE_DISCOVERY,
            [group("system:serviceaccounts")],
        ),
        // Nodes get this role from the node authorizer, which limits it to their own objects.
        binding("system:node", "system:node", []),
        binding(
            "skep:node-network",
            "skep:node-network",
            [group("system:nodes")],
        ),
        binding(
            "skep:node-bootstrapper",
            "system:node-bootstrapper",
            [group("system:bootstrappers")],
        ),
    ]
}
