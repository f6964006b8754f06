//! Writers that create, update and delete ConfigMaps through random servers, and compare what the
//! servers list with their [`Ledger`].

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, Result};
use k8s_openapi::api::core::v1::ConfigMap;
use kube::api::{DeleteParams, ListParams, ObjectMeta, PostParams, Preconditions};
use kube::{Api, ResourceExt as _};
use rand::RngExt as _;
use rand::rngs::StdRng;
use tokio::time::timeout;

use crate::ledger::{Ledger, Version};
use crate::report::Check;
use crate::run::{HOSTS, Run};

const REQUEST_TIMEOUT: Duration = Duration::from_secs(3);
const REQUEST_INTERVAL: Duration = Duration::from_millis(150);
/// The number of objects that a writer keeps, on average.
const OBJECTS: usize = 16;

pub(crate) struct Writer {
    id: usize,
    ledger: Ledger,
    rng: StdRng,
    /// The value of the last write.
    sequence: u64,
}

/// Sends one request at a time until the load ends.
pub(crate) async fn write(run: Arc<Run>, id: usize) -> Writer {
    let mut writer = Writer {
        id,
        ledger: Ledger::default(),
        rng: run.rng(&format!("writer {id}")),
        sequence: 0,
    };
    while !run.load_ended.is_set() {
        tokio::time::sleep(REQUEST_INTERVAL).await;
        let host = writer.rng.random_range(0..HOSTS);
        if writer.rng.random_bool(0.15) {
            let _unavailable = writer.audit(&run, host).await;
        } else if let Some(client) = run.client(host) {
            writer
                .write(&run, host, &Api::default_namespaced(client))
                .await;
        }
    }
    writer
}

impl Writer {
    /// Audits every server.
    pub(crate) fn audit_all(mut self, run: &Run) -> Result<()> {
        (0..HOSTS).try_for_each(|host| {
            run.eventually("a list", || run.runtime.block_on(self.audit(run, host)))
        })
    }

    async fn write(&mut self, run: &Run, host: usize, api: &Api<ConfigMap>) {
        self.sequence += 1;
        let existing = self
            .ledger
            .known()
            .iter()
            .nth(self.rng.random_range(0..OBJECTS * 5 / 4));
        let (name, resource_version) = match existing {
            Some((name, version)) => (name.clone(), Some(version.resource_version.clone())),
            None => (format!("writer-{}-{}", self.id, self.sequence), None),
        };
        let value =
            (resource_version.is_none() || self.rng.random_bool(0.75)).then_some(self.sequence);
        match timeout(
            REQUEST_TIMEOUT,
            self.send(api, &name, resource_version, value),
        )
        .await
        {
            Ok(Ok(state)) => {
                self.ledger.acknowledged(&name, state);
                run.tally().acknowledged_by_server[host] += 1;
            }
            // The write had no effect. The next audit decides whether a pending write explains it.
            Ok(Err(kube::Error::Api(status))) if matches!(status.code, 404 | 409) => {}
            Ok(Err(_)) | Err(_) => {
                self.ledger.unknown(&name, value);
                run.tally().unknown_writes += 1;
            }
        }
    }

    /// Deletes if there is no `value`, and creates if there is no `resource_version`.
    async fn send(
        &self,
        api: &Api<ConfigMap>,
        name: &str,
        resource_version: Option<String>,
        value: Option<u64>,
    ) -> kube::Result<Option<Version>> {
        let Some(value) = value else {
            let params = DeleteParams::default().preconditions(Preconditions {
                resource_version,
                uid: None,
            });
            return api.delete(name, &params).await.map(|_| None);
        };
        let labels = Some([("writer".to_owned(), self.id.to_string())].into());
        let metadata = ObjectMeta {
            name: Some(name.to_owned()),
            labels,
            resource_version,
            ..ObjectMeta::default()
        };
        let data = Some([("value".to_owned(), value.to_string())].into());
        let object = ConfigMap {
            metadata,
            data,
            ..ConfigMap::default()
        };
        let stored = match object.metadata.resource_version {
            Some(_) => api.replace(name, &PostParams::default(), &object).await?,
            None => api.create(&PostParams::default(), &object).await?,
        };
        Ok(Some(Version {
            value,
            resource_version: stored.resource_version().unwrap_or_default(),
        }))
    }

    async fn audit(&mut self, run: &Run, host: usize) -> Result<()> {
        let api: Api<ConfigMap> =
            Api::default_namespaced(run.client(host).context("the server is down")?);
        let selector = ListParams::default().labels(&format!("writer={}", self.id));
        let list = timeout(REQUEST_TIMEOUT, api.list(&selector)).await??;
        let listed: BTreeMap<_, _> = list
            .iter()
            .map(|object| (object.name_any(), version(object)))
            .collect();
        for difference in self.ledger.audit(&listed) {
            run.violation(
                Check::Writes,
                format!("on {}, {difference}", run.servers[host]),
            );
        }
        run.tally().audits += 1;
        Ok(())
    }
}

/// A damaged value becomes 0, which no write has.
fn version(object: &ConfigMap) -> Version {
    let value = object
        .data
        .as_ref()
        .and_then(|data| data.get("value")?.parse().ok());
    Version {
        value: value.unwrap_or(0),
        resource_version: object.resource_version().unwrap_or_default(),
    }
}
