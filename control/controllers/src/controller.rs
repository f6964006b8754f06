//! The table of controllers.

use std::str::FromStr;

use futures::FutureExt as _;
use futures::future::BoxFuture;
use k8s_openapi::api::apps::v1::ReplicaSet;
use k8s_openapi::api::core::v1::ReplicationController;

use crate::cloud::{self, Cloud};
use crate::context::Context;
use crate::csr::Stage;
use crate::options::Options;
use crate::{
    admissionpolicy, attachdetach, bootstrap, clusterrole, credential, cronjob, csr, daemonset,
    deployment, devicetaint, disruption, endpoints, endpointslice, ephemeral, garbagecollector,
    gateway, job, legacytoken, loadbalancer, localvolume, multicluster, namespace, nodeipam,
    nodelifecycle, persistentvolume, podautoscaler, podcertificate, podgc, protection, replicaset,
    resourceclaim, resourcequota, rootca, scaletozero, serviceaccount, servicecidr, statefulset,
    storagemigration, trustbundle, ttlafterfinished,
};

/// A controller's task, which runs until it is stopped.
type Task = BoxFuture<'static, ()>;

/// Declares [`Controller`]. A row is a variant, its name, and the function that creates its task.
/// The function returns `None` if the options lack what the controller needs.
macro_rules! controllers {
    ($($controller:ident, $name:literal, $task:expr;)+) => {
        /// A controller. The names are those of kube-controller-manager.
        #[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
        pub enum Controller {
            $(#[doc = concat!("`", $name, "`")] $controller,)+
        }

        impl Controller {
            /// All controllers.
            pub const ALL: [Self; [$($name),+].len()] = [$(Self::$controller),+];

            /// The name in kube-controller-manager.
            pub const fn name(self) -> &'static str {
                match self {
                    $(Self::$controller => $name,)+
                }
            }

            /// The task of the controller. `None` if the options lack what it needs.
            pub(crate) fn task(self, context: Context, options: &Options) -> Option<Task> {
                let task: fn(Context, &Options) -> Option<Task> = match self {
                    $(Self::$controller => $task,)+
                };
                task(context, options)
            }
        }
    };
}

controllers! {
    DaemonSet, "daemonset-controller", |context, _| task(daemonset::run(context));
    Deployment, "deployment-controller", |context, _| task(deployment::run(context));
    ReplicaSet, "replicaset-controller", |context, _| task(replicaset::run::<ReplicaSet>(context));
    ReplicationController, "replicationcontroller-controller",
        |context, _| task(replicaset::run::<ReplicationController>(context));
    Job, "job-controller", |context, _| task(job::run(context));
    CronJob, "cronjob-controller", |context, _| task(cronjob::run(context));
    TtlAfterFinished, "ttl-after-finished-controller", |context, _| task(ttlafterfinished::run(context));
    Disruption, "disruption-controller", |context, _| task(disruption::run(context));
    HorizontalPodAutoscaler, "horizontal-pod-autoscaler-controller", |context, _| task(podautoscaler::run(context));
    ScaleToZero, "scale-to-zero-controller",
        |context, options| task(scaletozero::run(context, options.scale_to_zero_addon.clone()));
    EndpointSlice, "endpointslice-controller", |context, _| task(endpointslice::run(context));
    EndpointSliceMirroring, "endpointslice-mirroring-controller", |context, _| task(endpointslice::mirror(context));
    Endpoints, "endpoints-controller", |context, _| task(endpoints::run(context));
    ServiceLb, "service-lb-controller", |context, options| task(loadbalancer::run(context, options.cloud.clone()));
    CloudNode, "cloud-node-controller",
        |context, options| task(cloud::node::run(context.clone(), Cloud::new(&context, options.cloud.clone()?)));
    NodeRoute, "node-route-controller",
        |context, options| task(cloud::route::run(context.clone(), Cloud::new(&context, options.cloud.clone()?)));
    Gateway, "gateway-controller", |context, options| task(gateway::run(options.ingress.then_some(context)?));
    MultiCluster, "multicluster-controller", |context, options| task(multicluster::run(context, options.pod_ranges.clone()));
    Namespace, "namespace-controller", |context, _| task(namespace::run(context));
    GarbageCollector, "garbage-collector-controller", |context, _| task(garbagecollector::run(context));
    NodeLifecycle, "node-lifecycle-controller",
        |context, options| task(nodelifecycle::run(context, options.node_health));
    PodGarbageCollector, "pod-garbage-collector-controller", |context, _| task(podgc::run(context));
    ClusterRoleAggregation, "clusterrole-aggregation-controller", |context, _| task(clusterrole::run(context));
    ServiceAccount, "serviceaccount-controller", |context, _| task(serviceaccount::run(context));
    LegacyToken, "serviceaccount-token-controller",
        |context, options| task(legacytoken::run(context, options.token_signer.clone()?, options.trust.clone()));
    BootstrapSigner, "bootstrap-signer-controller", |context, _| task(bootstrap::sign(context));
    TokenCleaner, "token-cleaner-controller", |context, _| task(bootstrap::clean(context));
    RootCaPublisher, "root-ca-certificate-publisher-controller",
        |context, options| task(rootca::run(context, options.trust.clone()?));
    VolumeBinder, "persistentvolume-binder-controller", |context, _| task(persistentvolume::run(context));
    AttachDetach, "persistentvolume-attach-detach-controller", |context, _| task(attachdetach::run(context));
    LocalVolume, "local-volume-controller", |context, _| task(localvolume::run(context));
    EphemeralVolume, "ephemeral-volume-controller", |context, _| task(ephemeral::run(context));
    ClaimProtection, "persistentvolumeclaim-protection-controller", |context, _| task(protection::run_claims(context));
    StatefulSet, "statefulset-controller", |context, _| task(statefulset::run(context));
    VolumeProtection, "persistentvolume-protection-controller", |context, _| task(protection::run_volumes(context));
    AttributesClassProtection, "volumeattributesclass-protection-controller",
        |context, _| task(protection::run_classes(context));
    ResourceClaim, "resourceclaim-controller", |context, _| task(resourceclaim::run(context));
    DeviceTaintEviction, "device-taint-eviction-controller", |context, _| task(devicetaint::run(context));
    ServiceCidr, "service-cidr-controller", |context, _| task(servicecidr::run(context));
    ResourceQuota, "resourcequota-controller", |context, _| task(resourcequota::run(context));
    NodeIpam, "node-ipam-controller", |context, options| task(nodeipam::run(context, options.pod_ranges.clone()));
    CsrApproving, "certificatesigningrequest-approving-controller",
        |context, _| task(csr::run(context, Stage::Approve));
    CsrSigning, "certificatesigningrequest-signing-controller",
        |context, options| task(csr::run(context, Stage::Sign(options.signer.clone()?)));
    CsrCleaner, "certificatesigningrequest-cleaner-controller", |context, _| task(csr::run(context, Stage::Clean));
    PodCertificateRequestCleaner, "podcertificaterequest-cleaner-controller",
        |context, _| task(podcertificate::run(context));
    TrustBundlePublisher, "kube-apiserver-serving-clustertrustbundle-publisher-controller",
        |context, options| task(trustbundle::run(context, options.trust.clone()?));
    StorageVersionMigrator, "storage-version-migrator-controller", |context, _| task(storagemigration::run(context));
    IssuedCertificate, "issued-certificate-controller", |context, _| task(credential::run(context));
    AdmissionPolicyStatus, "validatingadmissionpolicy-status-controller", |context, _| task(admissionpolicy::run(context));
}

fn task(work: impl Future<Output = ()> + Send + 'static) -> Option<Task> {
    Some(work.boxed())
}

/// There is no controller with this name.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("unknown controller {0:?}")]
pub struct UnknownController(pub String);

impl FromStr for Controller {
    type Err = UnknownController;

    fn from_str(name: &str) -> Result<Self, UnknownController> {
        Self::ALL
            .into_iter()
            .find(|controller| controller.name() == name)
            .ok_or_else(|| UnknownController(name.to_owned()))
    }
}
