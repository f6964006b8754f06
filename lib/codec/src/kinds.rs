//! The kinds that are compiled here: those that any crate besides the registry decodes.
//!
//! This crate is optimized for size, so crates that are optimized for speed link only to its `cold`
//! kinds. Their decoders of the `hot` kinds are in `skep-kubernetes`.

macro_rules! kinds {
    ($($instances:ident { $($($module:ident)::+: $($kind:ident),+;)+ })+) => {
        /// Names the non-generic instances for each kind, which makes rustc emit and export them.
        /// Nothing needs to call this.
        #[doc(hidden)]
        #[inline(never)]
        pub fn instantiate() {
            $($({
                use k8s_openapi::$($module)::+ as group;
                $($instances::<group::$kind>();)+
            })+)+
        }
    };
}

kinds! {
    hot {
        api::coordination::v1: Lease;
        api::core::v1: Binding, ConfigMap, Node, Pod, Service;
        api::discovery::v1: EndpointSlice;
    }
    cold {
        api::admissionregistration::v1: MutatingAdmissionPolicy, MutatingAdmissionPolicyBinding,
            ValidatingAdmissionPolicy, ValidatingAdmissionPolicyBinding;
        api::apps::v1: ControllerRevision, DaemonSet, Deployment, ReplicaSet, StatefulSet;
        api::authentication::v1: TokenRequest, TokenReview;
        api::authorization::v1: SubjectAccessReview;
        api::autoscaling::v1: Scale;
        api::autoscaling::v2: HorizontalPodAutoscaler;
        api::batch::v1: CronJob, Job;
        api::certificates::v1: CertificateSigningRequest, ClusterTrustBundle, PodCertificateRequest;
        api::core::v1: Endpoints, Event, LimitRange, Namespace, PersistentVolume, PersistentVolumeClaim,
            ReplicationController, ResourceQuota, Secret, ServiceAccount;
        api::flowcontrol::v1: FlowSchema, PriorityLevelConfiguration;
        api::networking::v1: Ingress, IngressClass, IPAddress, NetworkPolicy, ServiceCIDR;
        api::node::v1: RuntimeClass;
        api::policy::v1: Eviction, PodDisruptionBudget;
        api::rbac::v1: ClusterRole, ClusterRoleBinding, Role, RoleBinding;
        api::resource::v1: DeviceClass, DeviceTaintRule, ResourceClaim, ResourceClaimTemplate, ResourceSlice;
        api::scheduling::v1: PriorityClass;
        api::storage::v1: CSIDriver, CSINode, CSIStorageCapacity, StorageClass, VolumeAttachment, VolumeAttributesClass;
        api::storagemigration::v1: StorageVersionMigration;
        apiextensions_apiserver::pkg::apis::apiextensions::v1: CustomResourceDefinition;
        apimachinery::pkg::apis::meta::v1: Status;
        kube_aggregator::pkg::apis::apiregistration::v1: APIService;
    }
}

fn cold<K: serde::de::DeserializeOwned + serde::Serialize + Clone + PartialEq>() {
    hot::<K>();
    std::hint::black_box((
        crate::from_str::<K> as fn(&'static str) -> _,
        crate::to_value::<K> as fn(&K) -> _,
    ));
}

/// Derived methods are inline, and so are compiled for each caller, but those of an `Option` are
/// shared.
fn hot<K: serde::de::DeserializeOwned + serde::Serialize + Clone + PartialEq>() {
    std::hint::black_box((
        (|text| serde_json::from_str(text)) as fn(&str) -> serde_json::Result<K>,
        serde_json::to_vec as fn(&K) -> _,
        (|object| serde_json::to_value(object)) as fn(&K) -> _,
        Option::clone as fn(&Option<K>) -> _,
        Option::eq as fn(&Option<K>, &Option<K>) -> _,
    ));
}
