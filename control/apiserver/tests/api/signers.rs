//! ClusterTrustBundles and PodCertificateRequests: who may write them, and what they must hold.

use std::time::Duration;

use jiff::Timestamp;
use k8s_openapi::ByteString;
use k8s_openapi::api::certificates::v1::{ClusterTrustBundle, PodCertificateRequest};
use kube::api::{Api, ListParams, Patch, PatchParams, PostParams};
use rcgen::{BasicConstraints, CertificateParams, IsCa, KeyPair, date_time_ymd};
use serde_json::{Value, json};
use skep_clock::TimestampExt as _;
use skep_codec::from_value;

use crate::harness::{Server, refused};

const SIGNER: &str = "example.com/pods";

fn certificate(is_ca: IsCa) -> String {
    let mut params = CertificateParams::default();
    params.is_ca = is_ca;
    params
        .self_signed(&KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap())
        .unwrap()
        .pem()
}

/// Gives a user one more rule in `certificates.k8s.io`.
async fn grant(server: &Server, user: &str, verb: &str, resource: &str, names: &[&str]) {
    const RBAC: &str = "/apis/rbac.authorization.k8s.io/v1";
    let rule = json!({
        "apiGroups": ["certificates.k8s.io"],
        "verbs": [verb],
        "resources": [resource],
        "resourceNames": names,
    });
    let meta = json!({"name": verb});
    server
        .create(
            &format!("{RBAC}/clusterroles"),
            &json!({"metadata": meta, "rules": [rule]}),
        )
        .await;
    let binding = json!({"metadata": meta, "roleRef": {"kind": "ClusterRole", "name": verb},
        "subjects": [{"kind": "User", "name": user}]});
    server
        .create(&format!("{RBAC}/clusterrolebindings"), &binding)
        .await;
}

#[track_caller]
fn assert_refused<T: std::fmt::Debug>(result: kube::Result<T>, code: u16, part: &str) {
    let (actual, message) = refused(result);
    assert!(
        actual == code && message.contains(part),
        "{part}: {actual} {message}"
    );
}

#[tokio::test]
async fn a_bundle_holds_distinct_cas_and_its_author_attests_for_its_signer() {
    let server = Server::start().await;
    let bundles: Api<ClusterTrustBundle> = Api::all(server.api.client("jane", &[]));
    let create = async |name: &str, signer: &str, text: &str| {
        let bundle = json!({
            "metadata": {"name": name},
            "spec": {"signerName": signer, "trustBundle": text},
        });
        bundles
            .create(&PostParams::default(), &from_value(bundle).unwrap())
            .await
    };
    let ca = certificate(IsCa::Ca(BasicConstraints::Unconstrained));
    let name = "example.com:pods:a";
    grant(&server, "jane", "create", "clustertrustbundles", &[]).await;
    grant(&server, "jane", "patch", "clustertrustbundles", &[]).await;
    assert_refused(create("a", "", "").await, 422, "at least one trust anchor");
    assert_refused(
        create("a", "", &ca.repeat(2)).await,
        422,
        "duplicate trust anchor (indices [0 1])",
    );
    assert_refused(
        create("a", "", &certificate(IsCa::NoCa)).await,
        422,
        "entry 0 does not have the CA bit set",
    );
    assert_refused(
        create(
            "a",
            "",
            &KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256)
                .unwrap()
                .serialize_pem(),
        )
        .await,
        422,
        "bad block type",
    );
    assert_refused(
        create(name, "", &ca).await,
        422,
        "must not have \":\" in its name",
    );
    assert_refused(
        create("a", SIGNER, &ca).await,
        422,
        "must be named with prefix example.com:pods:",
    );
    assert_refused(
        create(name, SIGNER, &ca).await,
        403,
        "not permitted to attest",
    );
    create("a", "", &ca).await.unwrap();
    grant(&server, "jane", "attest", "signers", &["example.com/*"]).await;
    create(name, SIGNER, &ca).await.unwrap();

    server
        .code(
            "DELETE",
            "/apis/rbac.authorization.k8s.io/v1/clusterroles/attest",
        )
        .await;
    let patch = async |meta: Value| {
        bundles
            .patch(
                name,
                &PatchParams::default(),
                &Patch::Merge(json!({"metadata": meta})),
            )
            .await
    };
    assert_refused(
        patch(json!({"labels": {"a": "b"}})).await,
        403,
        "not permitted to attest",
    );
    patch(json!({"finalizers": ["example.com/f"]}))
        .await
        .unwrap();
    let of_pod: Api<ClusterTrustBundle> = Api::all(
        server
            .api
            .client("system:serviceaccount:a:b", &["system:serviceaccounts"]),
    );
    let listed = of_pod
        .list(&ListParams::default().fields(&format!("spec.signerName={SIGNER}")))
        .await
        .unwrap();
    assert_eq!(listed.items.len(), 1);
}

/// A right request for a new pod on the node `a`.
async fn request(server: &Server, key: &KeyPair) -> PodCertificateRequest {
    let node = server
        .create("/api/v1/nodes", &json!({"metadata": {"name": "a"}}))
        .await;
    let account = server
        .create(
            "/api/v1/namespaces/default/serviceaccounts",
            &json!({"metadata": {"name": "bot"}}),
        )
        .await;
    let source =
        json!({"podCertificate": {"signerName": SIGNER, "keyType": "ECDSAP256", "keyPath": "key"}});
    let spec = json!({
        "nodeName": "a",
        "serviceAccountName": "bot",
        "containers": [{"name": "c", "image": "i"}],
        "volumes": [{"name": "v", "projected": {"sources": [source]}}],
    });
    let pod = server
        .create(
            "/api/v1/namespaces/default/pods",
            &json!({"metadata": {"name": "p"}, "spec": spec}),
        )
        .await;
    let stub = ByteString(
        CertificateParams::default()
            .serialize_request(key)
            .unwrap()
            .der()
            .to_vec(),
    );
    let spec = json!({
        "signerName": SIGNER,
        "stubPKCS10Request": stub,
        "podName": "p",
        "podUID": pod["metadata"]["uid"],
        "nodeName": "a",
        "nodeUID": node["metadata"]["uid"],
        "serviceAccountName": "bot",
        "serviceAccountUID": account["metadata"]["uid"],
    });
    from_value(json!({"metadata": {"name": "r"}, "spec": spec})).unwrap()
}

#[tokio::test]
async fn a_node_requests_and_reads_only_the_certificates_of_its_pods() {
    let server = Server::start().await;
    let right = json!(
        request(
            &server,
            &KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap()
        )
        .await
    );
    let [a, b]: [Api<PodCertificateRequest>; 2] = ["system:node:a", "system:node:b"]
        .map(|node| Api::default_namespaced(server.api.client(node, &["system:nodes"])));
    let create = async |api: &Api<PodCertificateRequest>, field: &str, value: Value| {
        let mut request = right.clone();
        request["spec"][field] = value;
        api.create(&PostParams::default(), &from_value(request).unwrap())
            .await
    };
    for field in [
        "nodeName",
        "nodeUID",
        "podUID",
        "serviceAccountName",
        "serviceAccountUID",
    ] {
        assert_refused(
            create(&a, field, json!("other")).await,
            403,
            &format!("spec.{field} is"),
        );
    }
    assert_refused(
        create(&a, "signerName", json!("example.com/other")).await,
        403,
        "no podCertificate projection",
    );
    let other = server
        .create("/api/v1/nodes", &json!({"metadata": {"name": "b"}}))
        .await;
    let mut stolen: PodCertificateRequest = from_value(right.clone()).unwrap();
    (stolen.spec.node_name, stolen.spec.node_uid) = (
        "b".to_owned(),
        from_value(other["metadata"]["uid"].clone()).unwrap(),
    );
    assert_refused(
        b.create(&PostParams::default(), &stolen).await,
        403,
        "is not running on node \"b\"",
    );
    assert_refused(
        create(&a, "maxExpirationSeconds", json!(3599)).await,
        422,
        "must be in the range [3600, 7862400]",
    );
    let mut forged = stolen.spec.stub_pkc_s10_request;
    *forged.0.last_mut().unwrap() ^= 1;
    assert_refused(
        create(&a, "stubPKCS10Request", json!(forged)).await,
        422,
        "invalid signature",
    );

    grant(
        &server,
        "system:node:a",
        "request-podcertificate-signer",
        "example.com/other",
        &[],
    )
    .await;
    let created = create(&a, "signerName", json!("example.com/other"))
        .await
        .unwrap();
    assert_eq!(created.spec.max_expiration_seconds, Some(86_400));
    a.get("r").await.unwrap();
    assert_refused(b.get("r").await, 403, "no relationship");
    assert_eq!(
        a.list(&ListParams::default().fields("spec.nodeName=a"))
            .await
            .unwrap()
            .items
            .len(),
        1
    );
    for fields in ["", "spec.nodeName=a", "spec.nodeName!=b", "metadata.name=r"] {
        assert_refused(
            b.list(&ListParams::default().fields(fields)).await,
            403,
            "with nodeName field selector",
        );
    }
    assert_refused(
        a.patch_status("r", &PatchParams::default(), &Patch::Merge(json!({})))
            .await,
        403,
        "cannot patch",
    );
}

/// The status of a certificate for a key. The times are in minutes after the start.
fn issued(key: &KeyPair, start: Timestamp, refresh: u64, end: u64) -> Value {
    let start = Timestamp::from_second(start.as_second()).unwrap();
    let at = |minutes| start.plus(Duration::from_mins(minutes));
    let mut params = CertificateParams::default();
    let x509 = |time: Timestamp| {
        date_time_ymd(1970, 1, 1).saturating_add(
            Duration::from_secs(time.as_second().unsigned_abs())
                .try_into()
                .unwrap(),
        )
    };
    (params.not_before, params.not_after) = (x509(start), x509(at(end)));
    let condition = json!({
        "type": "Issued",
        "status": "True",
        "reason": "R",
        "message": "",
        "lastTransitionTime": start.to_string(),
    });
    json!({
        "conditions": [condition],
        "certificateChain": params.self_signed(key).unwrap().pem(),
        "notBefore": start.to_string(),
        "beginRefreshAt": at(refresh).to_string(),
        "notAfter": at(end).to_string(),
    })
}

#[tokio::test]
async fn a_signer_issues_one_certificate_that_fits_the_request() {
    let server = Server::start().await;
    let key = KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap();
    let now = Timestamp::now();
    let request = request(&server, &key).await;
    Api::default_namespaced(server.client())
        .create(&PostParams::default(), &request)
        .await
        .unwrap();
    let requests: Api<PodCertificateRequest> =
        Api::default_namespaced(server.api.client("signer", &[]));
    let write = async |status: Value| {
        requests
            .patch_status(
                "r",
                &PatchParams::default(),
                &Patch::Merge(json!({"status": status})),
            )
            .await
    };
    grant(
        &server,
        "signer",
        "patch",
        "podcertificaterequests/status",
        &[],
    )
    .await;
    let right = issued(&key, now, 30, 60);
    assert_refused(
        write(right.clone()).await,
        422,
        "is not permitted to \"sign\"",
    );
    grant(&server, "signer", "sign", "signers", &[SIGNER]).await;
    let with = |pointer: &str, value: Value| {
        let mut status = right.clone();
        *status.pointer_mut(pointer).unwrap() = value;
        status
    };
    for (status, part) in [
        (
            issued(
                &KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap(),
                now,
                30,
                60,
            ),
            "not issued to the requested public key",
        ),
        (
            issued(&key, now.plus(Duration::from_hours(1)), 30, 60),
            "within 5 minutes",
        ),
        (issued(&key, now, 30, 59), "lifetime must be >= 1 hour"),
        (
            issued(&key, now, 30, 24 * 60 + 1),
            "lifetime must be <= spec.maxExpirationSeconds",
        ),
        (
            issued(&key, now, 9, 60),
            "10 minutes after status.notBefore",
        ),
        (
            issued(&key, now, 51, 60),
            "10 minutes before status.notAfter",
        ),
        (
            with("/notAfter", right["beginRefreshAt"].clone()),
            "the NotAfter time encoded in the leaf",
        ),
        (
            with("/conditions/0/type", json!("Denied")),
            "non-condition status fields must be empty",
        ),
        (
            with("/conditions/0/type", json!("Approved")),
            "Unsupported value",
        ),
        (
            with("/conditions", Value::Null),
            "status is immutable unless",
        ),
    ] {
        assert_refused(write(status).await, 422, part);
    }
    write(right.clone()).await.unwrap();
    assert_refused(
        write(issued(&key, now, 31, 60)).await,
        422,
        "immutable after",
    );
}
