//! Pod certificates and trust bundles. The test is the signer.

use std::time::Duration;

use k8s_openapi::api::certificates::v1::PodCertificateRequest;
use k8s_openapi::jiff::Timestamp;
use rcgen::{
    BasicConstraints, CertificateParams, CertificateSigningRequestParams, CertifiedIssuer, IsCa,
    KeyPair, PublicKeyData as _, date_time_ymd,
};
use serde_json::json;
use skep_e2e::{TestCluster, WITHIN};
use skep_testkit::wait_until;

const SIGNER: &str = "example.com/e2e";
const BUNDLE: &str = "example.com:e2e:a";

pub(crate) struct Signer(CertifiedIssuer<'static, KeyPair>);

impl Signer {
    pub(crate) fn new() -> anyhow::Result<Self> {
        let mut params = CertificateParams::default();
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        Ok(Self(CertifiedIssuer::self_signed(
            params,
            KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256)?,
        )?))
    }

    /// The manifest of the signer's ClusterTrustBundle.
    pub(crate) fn bundle(&self) -> String {
        let bundle = json!({
            "apiVersion": "certificates.k8s.io/v1",
            "kind": "ClusterTrustBundle",
            "metadata": {"name": BUNDLE},
            "spec": {"signerName": SIGNER, "trustBundle": self.0.pem()},
        });
        bundle.to_string()
    }

    /// Waits for a request, and issues its certificate. Returns the public key and the chain.
    pub(crate) fn issue(
        &self,
        kubectl: impl Fn(&[&str]) -> anyhow::Result<String>,
    ) -> anyhow::Result<(Vec<u8>, String)> {
        wait_until("a request", WITHIN, || {
            Ok(!kubectl(&["get", "podcertificaterequests", "-o", "name"])?.is_empty())
        })?;
        let request = kubectl(&[
            "get",
            "podcertificaterequests",
            "-o",
            "jsonpath={.items[0]}",
        ])?;
        let request: PodCertificateRequest = serde_json::from_str(&request)?;
        let mut stub =
            CertificateSigningRequestParams::from_der(&request.spec.stub_pkc_s10_request.0.into())?;
        let start = Timestamp::now().as_second();
        stub.params.not_before =
            date_time_ymd(1970, 1, 1) + Duration::from_secs(start.unsigned_abs());
        stub.params.not_after = stub.params.not_before + Duration::from_hours(1);
        let chain = stub.signed_by(&self.0)?.pem();
        let at = |minutes: i64| {
            Timestamp::from_second(start + 60 * minutes)
                .unwrap()
                .to_string()
        };
        let issued = json!({
            "type": "Issued",
            "status": "True",
            "reason": "R",
            "message": "",
            "lastTransitionTime": at(0),
        });
        let patch = json!({"status": {"conditions": [issued], "certificateChain": chain,
            "notBefore": at(0), "beginRefreshAt": at(30), "notAfter": at(60)}});
        let name = request.metadata.name.unwrap();
        let patch = patch.to_string();
        kubectl(&[
            "patch",
            "podcertificaterequest",
            &name,
            "--subresource=status",
            "--type=merge",
            "-p",
            &patch,
        ])?;
        Ok((stub.public_key.der_bytes().to_vec(), chain))
    }
}

#[test]
fn a_pod_starts_with_its_key_its_certificate_and_the_signers_bundle() -> anyhow::Result<()> {
    let test = TestCluster::shared("e2e-certificates")?;
    let signer = Signer::new()?;
    test.apply(&signer.bundle())?;
    let sources = json!([
        {
            "podCertificate": {
                "signerName": SIGNER,
                "keyType": "ED25519",
                "keyPath": "key",
                "credentialBundlePath": "all",
            },
        },
        {"clusterTrustBundle": {"signerName": SIGNER, "labelSelector": {}, "path": "ca"}},
    ]);
    let container = json!({"name": "c", "image": "busybox:1", "command": ["sleep", "1000"],
        "volumeMounts": [{"name": "tls", "mountPath": "/tls"}]});
    let spec = json!({
        "terminationGracePeriodSeconds": 0,
        "securityContext": {"runAsUser": 1000},
        "containers": [container],
        "volumes": [{"name": "tls", "projected": {"sources": sources}}],
    });
    test.apply(
        &json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": "p"}, "spec": spec})
            .to_string(),
    )?;

    let kubectl = |args: &[&str]| test.cluster.kubectl(args);
    let (public_key, chain) = signer.issue(kubectl)?;

    test.wait_for(&["pod", "p", "-o", "jsonpath={.status.phase}"], |phase| {
        phase == "Running"
    })?;
    let read = |file: &str| {
        kubectl(&["exec", "p", "--", "cat", file]).map(|text| format!("{}\n", text.trim()))
    };
    let key = read("/tls/key")?;
    assert_eq!(KeyPair::from_pem(&key)?.der_bytes(), public_key);
    assert_eq!(
        (read("/tls/all")?, read("/tls/ca")?),
        (format!("{key}{chain}"), signer.0.pem())
    );
    assert_eq!(
        kubectl(&["exec", "p", "--", "stat", "-L", "-c", "%a %u", "/tls/key"])?.trim(),
        "600 1000"
    );
    kubectl(&["delete", "clustertrustbundle", BUNDLE]).map(drop)
}
