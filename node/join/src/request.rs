//! Requests a certificate from the cluster and waits for it.

use std::time::Duration;

use k8s_openapi::ByteString;
use k8s_openapi::api::certificates::v1::{CertificateSigningRequest, CertificateSigningRequestSpec};
use kube::Client;
use kube::api::{Api, ObjectMeta, PostParams};
use kube::runtime::wait::{self, await_condition};
use kube::runtime::watcher;
use rcgen::{CertificateParams, DistinguishedName, DnType, SanType};

use crate::error::Error;
use crate::keypair::KeyPair;
use crate::options::Options;

/// An administrator may have to approve the request.
const ANSWER_WITHIN: Duration = Duration::from_secs(900);
const RETRY: Duration = Duration::from_secs(1);

/// The purpose of a certificate.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Purpose {
    /// The node's client certificate for the API server.
    Client,
    /// The certificate of the kubelet API.
    Serving,
}

impl Purpose {
    fn signer(self) -> &'static str {
        match self {
            Self::Client => "kubernetes.io/kube-apiserver-client-kubelet",
            Self::Serving => "kubernetes.io/kubelet-serving",
        }
    }

    fn usages(self) -> Vec<String> {
        let purpose = match self {
            Self::Client => "client auth",
            Self::Serving => "server auth",
        };
        ["digital signature", purpose].map(str::to_owned).to_vec()
    }
}

/// Creates a key, requests a certificate for it, and waits until it is signed.
pub(crate) async fn obtain(
    client: &Client,
    server: &str,
    options: &Options,
    purpose: Purpose,
) -> Result<KeyPair, Error> {
    let node = &options.node;
    let key = rcgen::KeyPair::generate()?;
    let request = params(options, purpose)?.serialize_request(&key)?.pem()?;
    let csr = CertificateSigningRequest {
        metadata: ObjectMeta { generate_name: Some("csr-".to_owned()), ..ObjectMeta::default() },
        spec: CertificateSigningRequestSpec {
            request: ByteString(request.into_bytes()),
            signer_name: purpose.signer().to_owned(),
            usages: Some(purpose.usages()),
            ..CertificateSigningRequestSpec::default()
        },
        status: None,
    };
    let api = Api::<CertificateSigningRequest>::all(client.clone());
    let ask = |error| Error::api(server, "request a certificate", error);
    let created = api.create(&PostParams::default(), &csr).await.map_err(ask)?;
    let name = created.metadata.name.unwrap_or_default();
    tracing::info!(node, request = name, signer = purpose.signer(), "certificate requested");
    let chain_pem = answer(&api, server, &name).await?;
    tracing::info!(node, request = name, "certificate received");
    Ok(KeyPair { key_pem: key.serialize_pem(), chain_pem })
}

fn params(options: &Options, purpose: Purpose) -> Result<CertificateParams, Error> {
    let node = &options.node;
    let mut params = CertificateParams::default();
    if purpose == Purpose::Serving {
        params = CertificateParams::new([node.clone()])?;
        params.subject_alt_names.extend(options.addresses.iter().map(|address| SanType::IpAddress(*address)));
    }
    params.distinguished_name = DistinguishedName::new();
    params.distinguished_name.push(DnType::OrganizationName, "system:nodes");
    params.distinguished_name.push(DnType::CommonName, format!("system:node:{node}"));
    Ok(params)
}

async fn answer(api: &Api<CertificateSigningRequest>, server: &str, name: &str) -> Result<String, Error> {
    let decided = |csr: Option<&CertificateSigningRequest>| {
        csr.is_none_or(|csr| certificate(csr).is_some() || refusal(csr).is_some())
    };
    let watch = async {
        let mut interval = tokio::time::interval(RETRY);
        interval.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
        // The server may restart while an administrator decides.
        loop {
            interval.tick().await;
            match await_condition(api.clone(), name, decided).await {
                Ok(csr) => return Ok(csr),
                Err(wait::Error::ProbeFailed(
                    watcher::Error::InitialListFailed(error) | watcher::Error::WatchStartFailed(error),
                )) => {
                    let error = Error::api(server, "watch the certificate request", error);
                    if !error.is_transient() {
                        return Err(error);
                    }
                }
                Err(error) => tracing::debug!(%error, "watch of the certificate request ended; retrying"),
            }
        }
    };
    let waited = tokio::time::timeout(ANSWER_WITHIN, watch).await;
    let refused = |why: String| Error::RequestRefused { name: name.to_owned(), why };
    let csr = match waited {
        Err(_) => return Err(Error::Unanswered { name: name.to_owned() }),
        Ok(Err(error)) => return Err(error),
        Ok(Ok(None)) => return Err(refused("the request was deleted".to_owned())),
        Ok(Ok(Some(csr))) => csr,
    };
    match (certificate(&csr), refusal(&csr)) {
        (_, Some(why)) => Err(refused(why)),
        (Some(pem), None) => Ok(pem),
        (None, None) => Err(Error::Unanswered { name: name.to_owned() }),
    }
}

fn certificate(csr: &CertificateSigningRequest) -> Option<String> {
    let pem = csr.status.as_ref()?.certificate.as_ref().filter(|pem| !pem.0.is_empty())?;
    String::from_utf8(pem.0.clone()).ok()
}

fn refusal(csr: &CertificateSigningRequest) -> Option<String> {
    let mut conditions = csr.status.as_ref()?.conditions.iter().flatten();
    let refusal = conditions.find(|condition| condition.type_ == "Denied" || condition.type_ == "Failed")?;
    Some(format!("{}: {}", refusal.type_, refusal.message.as_deref().unwrap_or_default()))
}
