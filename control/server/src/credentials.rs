//! Client certificates of users, and their revocation (ADR 293).

use std::path::Path;
use std::time::Duration;

use anyhow::{Context as _, Result, bail};
use k8s_openapi::ByteString;
use k8s_openapi::api::certificates::v1::CertificateSigningRequest;
use k8s_openapi::apiextensions_apiserver::pkg::apis::apiextensions::v1::CustomResourceDefinition;
use kube::api::{Patch, PatchParams, PostParams};
use kube::runtime::wait::await_condition;
use kube::{Api, Client, ResourceExt as _};
use serde_json::json;
use skep_codec::from_value;
use skep_controllers::IssuedCertificate;
use skep_https::Revoked;

use crate::pki::{self, CertificateAuthority, Identity, Subject, write_private};
use crate::storage::unless_present;

/// The file with the UID that this server's admin certificates share.
const ADMIN_UID_FILE: &str = "admin.uid";
const ESTABLISH_TIMEOUT: Duration = Duration::from_secs(5);
const SIGNING_TIMEOUT: Duration = Duration::from_secs(30);

/// Creates the IssuedCertificate CRD if it is missing.
pub(crate) async fn publish(client: &Client) -> Result<()> {
    let api = Api::<CustomResourceDefinition>::all(client.clone());
    let definition = IssuedCertificate::definition()?;
    let name = definition.name_any();
    // Admission webhooks cannot be reached yet, so an existing definition is not sent again.
    if api
        .get_metadata_opt(&name)
        .await
        .with_context(|| format!("read CRD {name}"))?
        .is_none()
    {
        let created = api.create(&PostParams::default(), &definition).await;
        unless_present(created).with_context(|| format!("create CRD {name}"))?;
        // Otherwise the first watch of the resource fails.
        let established =
            await_condition(api, &name, kube::runtime::conditions::is_crd_established());
        let _retried_by_the_watch = tokio::time::timeout(ESTABLISH_TIMEOUT, established).await;
    }
    Ok(())
}

/// Issues and records a certificate for the administrator. It is a renewal of this server's earlier
/// ones, unless those are revoked.
pub(crate) async fn issue_admin(
    client: &Client,
    authority: &CertificateAuthority,
    dir: &Path,
    revoked: &Revoked,
) -> Result<Identity> {
    let api = Api::<IssuedCertificate>::all(client.clone());
    let path = dir.join(ADMIN_UID_FILE);
    let issue = |uid: &str| {
        let identity = authority.issue_user(Subject {
            user: "kubernetes-admin",
            groups: &["system:masters"],
            uid,
        })?;
        let record = IssuedCertificate::of_pem(identity.certificate_pem.as_bytes())
            .context("parse a certificate")?;
        anyhow::Ok((identity, record))
    };
    let uid = std::fs::read_to_string(&path).unwrap_or_default();
    let (mut identity, mut record) = issue(uid.trim())?;
    let is_revoked = revoked
        .borrow()
        .as_ref()
        .is_some_and(|ids| ids.contains(&record.name_any()));
    if uid.trim().is_empty() || is_revoked {
        let uid = uuid::Uuid::new_v4().to_string();
        write_private(&path, &format!("{uid}\n"))?;
        (identity, record) = issue(&uid)?;
    }
    // The kubeconfig is needed most when the cluster refuses writes.
    if let Err(error) =
        write_record(&api, &record, json!({"notAfter": record.spec.not_after})).await
    {
        tracing::warn!(
            %error,
            "failed to record the admin certificate; it can be revoked by its file"
        );
    }
    Ok(identity)
}

/// Changes these fields of a record's spec, or creates the record with them.
async fn write_record(
    api: &Api<IssuedCertificate>,
    record: &IssuedCertificate,
    fields: serde_json::Value,
) -> kube::Result<()> {
    let patch = Patch::Merge(json!({"spec": fields}));
    match api
        .patch(&record.name_any(), &PatchParams::default(), &patch)
        .await
    {
        Err(kube::Error::Api(status)) if status.code == 404 => {
            api.create(&PostParams::default(), record).await.map(drop)
        }
        patched => patched.map(drop),
    }
}

/// Revokes a certificate and its renewals, whether or not it is recorded.
///
/// # Errors
/// The API rejects the write of the IssuedCertificate, or is unreachable.
pub async fn revoke_certificate(client: &Client, mut record: IssuedCertificate) -> Result<()> {
    record.spec.revoked = true;
    let revoked = write_record(&Api::all(client.clone()), &record, json!({"revoked": true})).await;
    revoked.with_context(|| format!("revoke the certificate {}", record.name_any()))
}

/// Generates a key and requests a certificate for a user. `client` must be allowed to create and
/// approve requests for the signer `kubernetes.io/kube-apiserver-client`.
///
/// # Errors
/// The API or the signer refuses, for example the group `system:masters`.
pub async fn request_user(
    client: &Client,
    user: &str,
    groups: &[&str],
    lifetime: Duration,
) -> Result<Identity> {
    let (request, key_pem) = pki::request(user, groups)?;
    let request: CertificateSigningRequest =
        from_value(json!({"metadata": {"generateName": "user-"}, "spec": {
            "request": ByteString(request.into_bytes()),
            "signerName": "kubernetes.io/kube-apiserver-client",
            "usages": ["client auth", "digital signature"],
            "expirationSeconds": lifetime.as_secs().min(i32::MAX as u64),
        }}))?;
    let api = Api::<CertificateSigningRequest>::all(client.clone());
    let name = api
        .create(&PostParams::default(), &request)
        .await
        .context("request a certificate")?
        .name_any();
    let approval = json!({
        "status": {
            "conditions": [{"type": "Approved", "status": "True", "reason": "SkepKubeconfig"}],
        },
    });
    let approved = api
        .patch_subresource(
            "approval",
            &name,
            &PatchParams::default(),
            &Patch::Merge(approval),
        )
        .await;
    approved.with_context(|| format!("approve the request {name}"))?;
    let answered = await_condition(api, &name, |csr: Option<&CertificateSigningRequest>| {
        csr.and_then(answer).is_some()
    });
    let answered = tokio::time::timeout(SIGNING_TIMEOUT, answered).await;
    match answered
        .ok()
        .transpose()?
        .flatten()
        .as_ref()
        .and_then(answer)
    {
        Some(Ok(certificate_pem)) => Ok(Identity {
            certificate_pem,
            key_pem,
        }),
        Some(Err(why)) => bail!("the signer refused the request {name}: {why}"),
        None => bail!(
            "timed out waiting for request {name} to be signed: check that the controllers are running"
        ),
    }
}

/// The certificate, or the signer's error. `None` while the request is pending.
fn answer(csr: &CertificateSigningRequest) -> Option<Result<String, String>> {
    let status = csr.status.as_ref()?;
    match status
        .conditions
        .iter()
        .flatten()
        .find(|condition| condition.type_ == "Failed")
    {
        Some(failed) => Some(Err(failed.message.clone().unwrap_or_default())),
        None => Some(Ok(
            String::from_utf8_lossy(&status.certificate.as_ref()?.0).into_owned()
        )),
    }
}
