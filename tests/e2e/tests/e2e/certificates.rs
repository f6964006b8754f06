//! Pod certificates and trust bundles. The test is the signer.

use std::time::Duration;

use k8s_openapi::api::certificates::v1::PodCertificateRequest;
use k8s_openapi::jiff::Timestamp;
use rcgen::{
    BasicConstraints, CertificateParams, CertificateSigningRequestParams, CertifiedIssuer, IsCa, KeyPair,
    PublicKeyData as _, date_time_ymd,
};
use serde_json::json;
use skep_e2e::TestCluster;

const SIGNER: &str = "example.com/e2e";
const BUNDLE: &str = "example.com:e2e:a";

#[test]
fn a_pod_starts_with_its_key_its_certificate_and_the_signers_bundle() -> anyhow::Result<()> {
    let test = TestCluster::shared("e2e-certificates")?;
    let mut params = CertificateParams::default();
    params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    let ca = CertifiedIssuer::self_signed(params, KeyPair::generate()?)?;
    let bundle = json!({"apiVersion": "certificates.k8s.io/v1", "kind": "ClusterTrustBundle",
        "metadata": {"name": BUNDLE}, "spec": {"signerName": SIGNER, "trustBundle": ca.pem()}});
    test.apply(&bundle.to_string())?;
    let sources = json!([
        {"podCertificate": {"signerName": SIGNER, "keyType": "ED25519", "keyPath": "key", "credentialBundlePath": "all"}},
        {"clusterTrustBundle": {"signerName": SIGNER, "labelSelector": {}, "path": "ca"}},
    ]);
    let container = json!({"name": "c", "image": "busybox:1", "command": ["sleep", "1000"],
        "volumeMounts": [{"name": "tls", "mountPath": "/tls"}]});
    let spec = json!({"terminationGracePeriodSeconds": 0, "securityContext": {"runAsUser": 1000},
        "containers": [container], "volumes": [{"name": "tls", "projected": {"sources": sources}}]});
    test.apply(&json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": "p"}, "spec": spec}).to_string())?;

    test.wait_for(&["podcertificaterequests", "-o", "name"], |names| !names.is_empty())?;
    let kubectl = |args: &[&str]| test.cluster.kubectl(args);
    let request = kubectl(&["get", "podcertificaterequests", "-o", "jsonpath={.items[0]}"])?;
    let request: PodCertificateRequest = serde_json::from_str(&request)?;
    let mut stub = CertificateSigningRequestParams::from_der(&request.spec.stub_pkc_s10_request.0.into())?;
    let start = Timestamp::now().as_second();
    stub.params.not_before = date_time_ymd(1970, 1, 1) + Duration::from_secs(start.unsigned_abs());
    stub.params.not_after = stub.params.not_before + Duration::from_hours(1);
    let chain = stub.signed_by(&ca)?.pem();
    let at = |minutes: i64| Timestamp::from_second(start + 60 * minutes).unwrap().to_string();
    let issued = json!({"type": "Issued", "status": "True", "reason": "R", "message": "", "lastTransitionTime": at(0)});
    let patch = json!({"status": {"conditions": [issued], "certificateChain": chain,
        "notBefore": at(0), "beginRefreshAt": at(30), "notAfter": at(60)}});
    let (name, patch) = (request.metadata.name.unwrap(), patch.to_string());
    kubectl(&["patch", "podcertificaterequest", &name, "--subresource=status", "--type=merge", "-p", &patch])?;

    test.wait_for(&["pod", "p", "-o", "jsonpath={.status.phase}"], |phase| phase == "Running")?;
    let read = |file: &str| kubectl(&["exec", "p", "--", "cat", file]).map(|text| format!("{}\n", text.trim()));
    let key = read("/tls/key")?;
    assert_eq!(KeyPair::from_pem(&key)?.der_bytes(), stub.public_key.der_bytes());
    assert_eq!((read("/tls/all")?, read("/tls/ca")?), (format!("{key}{chain}"), ca.pem()));
    assert_eq!(kubectl(&["exec", "p", "--", "stat", "-L", "-c", "%a %u", "/tls/key"])?.trim(), "600 1000");
    kubectl(&["delete", "clustertrustbundle", BUNDLE]).map(drop)
}
