//! Rotation status, and the transition to the next phase.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Debug;

use anyhow::{Context as _, Result};
use http::StatusCode;
use jiff::Timestamp;
use k8s_openapi::api::coordination::v1::Lease;
use k8s_openapi::api::core::v1::{Node, Secret};
use kube::api::ListParams;
use kube::{Api, ResourceExt as _};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use skep_controllers::IssuedCertificate;
use skep_https::TRUST_ANNOTATION;

use super::Rotation;
use super::record::{self, Record};
use crate::discovery::ca_hash;
use crate::pki::{Ca, Phase, Version};
use crate::site::Refusal;
use crate::store::owner_update;

/// Objects in one page of a list.
const PAGE_LEN: u32 = 100;

/// The cluster's keys, and the progress of their latest rotation.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct RotationStatus {
    /// `None` before the first rotation.
    pub version: Option<Version>,
    /// Whether that rotation is over, so that the next step begins another.
    pub is_finished: bool,
    /// The expiry of each CA that signs, by its file in `pki/`.
    pub cas: BTreeMap<String, Timestamp>,
    /// Servers that have not entered the phase, by their addresses or identities.
    pub waiting_servers: Vec<String>,
    /// Ready nodes that have not completed the phase.
    pub waiting_nodes: Vec<String>,
    /// Secrets with a service account token of the old key, as `NAMESPACE/NAME`.
    pub waiting_secrets: Vec<String>,
    /// Nodes that have not completed the phase and are not ready. They catch up when they return.
    pub offline_nodes: Vec<String>,
}

/// A request for the next phase, for the end of a rotation, or for a new one.
#[derive(Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct Step {
    /// The version that the client has seen. Any other one is a conflict.
    pub(crate) from: Option<Version>,
    /// Whether to wait for servers only.
    pub(crate) force: bool,
}

impl RotationStatus {
    /// Whether the next phase may begin. With `force`, only servers count.
    #[must_use]
    pub fn is_ready(&self, force: bool) -> bool {
        self.waiting_servers.is_empty()
            && (force || (self.waiting_nodes.is_empty() && self.waiting_secrets.is_empty()))
    }
}

impl Rotation {
    pub(crate) async fn status(&self) -> Result<RotationStatus> {
        self.status_of(self.sync().await?.0.as_ref()).await
    }

    /// Begins the next phase, if the current one is complete.
    pub(crate) async fn step(&self, Step { from, force }: Step) -> Result<RotationStatus, Refusal> {
        let (current, revision) = self.sync().await?;
        let status = self.status_of(current.as_ref()).await?;
        let conflict = |why: &str| Err(Refusal(StatusCode::CONFLICT, why.to_owned()));
        if status.version != from {
            return conflict("another client has advanced the rotation");
        }
        if !status.is_ready(force) {
            return conflict("the current phase is not complete");
        }
        let mut next = current.clone().filter(|it| !it.is_finished);
        let mut more = Vec::new();
        match &mut next {
            Some(record) if record.version.phase == Phase::Trust => {
                (record.version.phase, record.transfers) = (Phase::Issue, BTreeMap::new());
            }
            Some(record) if record.version.phase == Phase::Issue => {
                record.late_nodes = self
                    .fingerprints(status.waiting_nodes.iter().chain(&status.offline_nodes))
                    .await?;
                record.version.phase = Phase::Drop;
                if self.members.is_none() {
                    more.push(owner_update(ca_hash(
                        &self.pki.authority(Ca::Cluster)?.bundle_pem(),
                    )?));
                }
            }
            Some(record) => record.is_finished = true,
            None => {}
        }
        let next = next.unwrap_or_else(|| {
            let id = Timestamp::now()
                .as_second()
                .max(self.pki.version().map_or(0, |last| last.id + 1));
            let late_nodes = current.map(|it| it.late_nodes).unwrap_or_default();
            Record {
                late_nodes,
                ..Record::new(
                    Version {
                        id,
                        phase: Phase::Trust,
                    },
                    &self.server,
                )
            }
        });
        if !record::replace(&*self.store, revision, &next, more).await? {
            return conflict("the rotation state changed concurrently");
        }
        tracing::info!(
            version = %next.version,
            finished = next.is_finished,
            force,
            "advanced the rotation of the cluster's keys"
        );
        Ok(self.status().await?)
    }

    async fn status_of(&self, record: Option<&Record>) -> Result<RotationStatus> {
        let version = record.map(|record| record.version);
        let is_finished = record.is_none_or(|record| record.is_finished);
        let mut status = RotationStatus {
            version,
            is_finished,
            ..RotationStatus::default()
        };
        for (ca, authority) in self.pki.authorities()? {
            status
                .cas
                .insert(ca.certificate_file(), authority.expiry()?);
        }
        let version = status.version.map(|version| version.to_string());
        let each_node = |node: Node| {
            let conditions = node
                .status
                .iter()
                .flat_map(|status| status.conditions.iter().flatten());
            let is_ready = conditions
                .into_iter()
                .any(|one| one.type_ == "Ready" && one.status == "True");
            match version.as_ref() {
                Some(version) if node.annotations().get(TRUST_ANNOTATION) == Some(version) => {}
                _ if !is_ready => status.offline_nodes.push(node.name_any()),
                _ if is_finished => {}
                _ => status.waiting_nodes.push(node.name_any()),
            }
        };
        self.for_each(ListParams::default(), each_node).await?;
        let Some(version) = status.version.filter(|_| !is_finished) else {
            return Ok(status);
        };
        for (id, name) in self.servers().await? {
            if !record::has_acknowledged(&*self.store, &id, version).await? {
                status.waiting_servers.push(name);
            }
        }
        if version.phase == Phase::Issue {
            let trust = self.trust.borrow().clone();
            let each_secret = |secret: Secret| {
                if secret
                    .data
                    .as_ref()
                    .and_then(|data| data.get("token"))
                    .is_some_and(|token| trust.is_stale_token(&token.0))
                {
                    status.waiting_secrets.push(format!(
                        "{}/{}",
                        secret.namespace().unwrap_or_default(),
                        secret.name_any()
                    ));
                }
            };
            self.for_each(
                ListParams::default().fields("type=kubernetes.io/service-account-token"),
                each_secret,
            )
            .await?;
        }
        Ok(status)
    }

    /// The IDs and names of the servers that must follow: all members of the embedded store, or
    /// else the running API servers.
    pub(super) async fn servers(&self) -> Result<BTreeMap<String, String>> {
        if let Some(members) = &self.members {
            let members = members
                .members()
                .await
                .context("list the members of the store")?;
            return Ok(members
                .into_iter()
                .map(|member| (member.id.to_string(), member.address))
                .collect());
        }
        let leases = Api::<Lease>::namespaced(self.client.clone(), "kube-system");
        let leases = leases
            .list(&ListParams::default().labels("apiserver.kubernetes.io/identity=kube-apiserver"))
            .await;
        let holders = leases
            .context("list the API servers")?
            .into_iter()
            .filter_map(|lease| lease.spec?.holder_identity);
        Ok(holders.map(|holder| (holder.clone(), holder)).collect())
    }

    /// The fingerprints of the certificates that were issued to these nodes and are not revoked.
    async fn fingerprints(
        &self,
        nodes: impl Iterator<Item = &String>,
    ) -> Result<BTreeMap<String, Vec<String>>> {
        let nodes = nodes.collect::<BTreeSet<_>>();
        let mut found = BTreeMap::<_, Vec<_>>::new();
        let each = |IssuedCertificate { spec, .. }: IssuedCertificate| {
            let node = spec.user.strip_prefix("system:node:").map(str::to_owned);
            if let Some(node) = node.filter(|node| nodes.contains(node) && !spec.revoked) {
                found.entry(node).or_default().extend(spec.fingerprints);
            }
        };
        self.for_each(ListParams::default(), each).await?;
        Ok(found)
    }

    async fn for_each<K>(&self, params: ListParams, mut each: impl FnMut(K)) -> Result<()>
    where
        K: kube::Resource<DynamicType = ()> + Clone + Debug + DeserializeOwned,
    {
        let api = Api::<K>::all(self.client.clone());
        let mut params = params.limit(PAGE_LEN);
        loop {
            let page = api
                .list(&params)
                .await
                .with_context(|| format!("list the {}", K::plural(&())))?;
            page.items.into_iter().for_each(&mut each);
            params.continue_token = page.metadata.continue_.filter(|token| !token.is_empty());
            if params.continue_token.is_none() {
                return Ok(());
            }
        }
    }
}
