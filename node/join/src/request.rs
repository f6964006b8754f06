//! Requests a certificate from the cluster and waits for it.

use std::time::Duration;

use k8s_openapi::ByteString;
use k8s_openapi::api::certificates::v1::{
    CertificateSigningRequest, CertificateSigningRequestSpec,
};
use kube::Client;
use kube::api::{Api, ObjectMeta, PostParams};
use kube::runtime::wait::await_condition;
use rcgen::{CertificateParams, DistinguishedName, DnType, SanType};

use crate::error::Error;
use crate::keypair::KeyPair;
use crate::options::Options;

/// An administrator may have to approve the request.
const ANSWER_WITHIN: Duration = Duration::from_secs(900);
/// The duration of one watch. A watch alone cannot tell a pending request from a dead server.
const WATCH_TIMEOUT: Duration = Duration::from_secs(10);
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

/// A request that the cluster has stored. Any of its servers can give the answer.
pub(crate) struct Pending {
    name: String,
    key_pem: String,
}

/// Requests a certificate and waits until it is signed, with a client that fails over by itself.
pub(crate) async fn obtain(
    client: &Client,
    server: &str,
    options: &Options,
    purpose: Purpose,
) -> Result<KeyPair, Error> {
    let pending = &submit(client, server, options, purpose).await?;
    let poll = || async move {
        match pending.poll(client, server).await {
            Err(error) if error.is_transient() => Ok(None),
            outcome => outcome,
        }
    };
    pending.wait(poll).await
}

/// Creates a key, and requests a certificate for it.
pub(crate) async fn submit(
    client: &Client,
    server: &str,
    options: &Options,
    purpose: Purpose,
) -> Result<Pending, Error> {
    let node = &options.node;
    let key = rcgen::KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256)?;
    let request = params(options, purpose)?.serialize_request(&key)?.pem()?;
    let csr = CertificateSigningRequest {
        metadata: ObjectMeta {
            generate_name: Some("csr-".to_owned()),
            ..ObjectMeta::default()
        },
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
    let created = api
        .create(&PostParams::default(), &csr)
        .await
        .map_err(ask)?;
    let name = created.metadata.name.unwrap_or_default();
    tracing::info!(
        node,
        request = name,
        signer = purpose.signer(),
        "certificate requested"
    );
    Ok(Pending {
        name,
        key_pem: key.serialize_pem(),
    })
}

fn params(options: &Options, purpose: Purpose) -> Result<CertificateParams, Error> {
    let node = &options.node;
    let mut params = CertificateParams::default();
    if purpose == Purpose::Serving {
        params = CertificateParams::new([node.clone()])?;
        params.subject_alt_names.extend(
            options
                .addresses
                .iter()
                .map(|address| SanType::IpAddress(*address)),
        );
    }
    params.distinguished_name = DistinguishedName::new();
    params
        .distinguished_name
        .push(DnType::OrganizationName, "system:nodes");
    params
        .distinguished_name
        .push(DnType::CommonName, format!("system:node:{node}"));
    Ok(params)
}

impl Pending {
    /// Repeats `poll` until it returns the certificate or fails.
    pub(crate) async fn wait<F>(&self, mut poll: impl FnMut() -> F) -> Result<KeyPair, Error>
    where
        F: Future<Output = Result<Option<String>, Error>>,
    {
        let began = tokio::time::Instant::now();
        let mut interval = tokio::time::interval(RETRY);
        interval.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
        while let Some(left) = ANSWER_WITHIN.checked_sub(began.elapsed()) {
            interval.tick().await;
            let Ok(polled) = tokio::time::timeout(left, poll()).await else {
                break;
            };
            if let Some(chain_pem) = polled? {
                tracing::info!(request = self.name, "certificate received");
                return Ok(KeyPair {
                    key_pem: self.key_pem.clone(),
                    chain_pem,
                });
            }
        }
        Err(Error::Unanswered {
            name: self.name.clone(),
        })
    }

    /// Reads the request, and watches it briefly. `None` if it is still pending.
    pub(crate) async fn poll(
        &self,
        client: &Client,
        server: &str,
    ) -> Result<Option<String>, Error> {
        let api = Api::<CertificateSigningRequest>::all(client.clone());
        let read = api.get_opt(&self.name).await;
        let mut csr =
            read.map_err(|error| Error::api(server, "read the certificate request", error))?;
        if !is_decided(csr.as_ref()) {
            // If the watch fails, the next read reports why.
            let watched =
                tokio::time::timeout(WATCH_TIMEOUT, await_condition(api, &self.name, is_decided))
                    .await;
            let Ok(Ok(decided)) = watched else {
                return Ok(None);
            };
            csr = decided;
        }
        let refused = |why: String| Error::RequestRefused {
            name: self.name.clone(),
            why,
        };
        let csr = csr.ok_or_else(|| refused("the request was deleted".to_owned()))?;
        refusal(&csr).map_or_else(|| Ok(certificate(&csr)), |why| Err(refused(why)))
    }
}

fn is_decided(csr: Option<&CertificateSigningRequest>) -> bool {
    csr.is_none_or(|csr| certificate(csr).is_some() || refusal(csr).is_some())
}

fn certificate(csr: &CertificateSigningRequest) -> Option<String> {
    let pem = csr
        .status
        .as_ref()?
        .certificate
        .as_ref()
        .filter(|pem| !pem.0.is_empty())?;
    String::from_utf8(pem.0.clone()).ok()
}

fn refusal(csr: &CertificateSigningRequest) -> Option<String> {
    let mut conditions = csr.status.as_ref()?.conditions.iter().flatten();
    let refusal =
        conditions.find(|condition| condition.type_ == "Denied" || condition.type_ == "Failed")?;
    Some(format!(
        "{}: {}",
        refusal.type_,
        refusal.message.as_deref().unwrap_or_default()
    ))
}
