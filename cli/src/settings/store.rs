//! Options of the embedded store and of an external etcd.

use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context as _, Result};
use skep_flags::duration;

use super::address::cannot_listen;

/// Storage options.
#[derive(clap::Args)]
#[command(next_help_heading = "Store")]
#[command(group = clap::ArgGroup::new("etcd").args(["endpoints", "store_overrides"]).multiple(true))]
pub(crate) struct Store {
    /// Endpoints of an external etcd to use instead of the embedded store, e.g.
    /// https://192.0.2.1:2379,https://192.0.2.2:2379.
    #[arg(long = "store", value_delimiter = ',', value_name = "URL,…")]
    endpoints: Vec<String>,
    /// Keep resources in an etcd of their own, e.g.
    /// '/events#https://192.0.2.5:2379;https://192.0.2.6:2379'. Existing objects are not moved. All
    /// servers need the same resources here.
    #[arg(long, value_delimiter = ',', value_parser = store_override, value_name = "GROUP/RESOURCE#URL;…,…")]
    store_overrides: Vec<(String, Vec<String>)>,
    /// CA certificate of the external etcd.
    #[arg(long, requires = "etcd", value_name = "FILE")]
    store_ca: Option<PathBuf>,
    /// Client certificate for the external etcd.
    #[arg(long, requires_all = ["etcd", "store_key"], value_name = "FILE")]
    store_cert: Option<PathBuf>,
    /// Client key for the external etcd.
    #[arg(long, requires_all = ["etcd", "store_cert"], value_name = "FILE")]
    store_key: Option<PathBuf>,
    /// Compact the external etcd's history. If false, etcd needs --auto-compaction-retention.
    #[arg(long, default_value_t = true, action = clap::ArgAction::Set, value_name = "BOOL")]
    store_compaction: bool,
    #[command(flatten)]
    embedded: EmbeddedStore,
}

/// Options of the embedded store.
#[derive(clap::Args)]
pub(crate) struct EmbeddedStore {
    /// Reject writes when the store exceeds this size, of which one namespace can use 3/8. 0 means
    /// no quota.
    #[arg(long, default_value_t = skep_shares::STORED_BY_NAMESPACE.total >> 20, value_name = "MIB")]
    store_quota_mib: u64,
    /// Back up the store to a directory or to s3://BUCKET/PREFIX, with AWS_ACCESS_KEY_ID,
    /// AWS_SECRET_ACCESS_KEY, AWS_REGION and AWS_ENDPOINT_URL in the environment.
    #[arg(long, conflicts_with = "endpoints", value_name = "LOCATION")]
    backup_to: Option<skep_server::Place>,
    /// Interval between backups.
    #[arg(long, default_value = "6h", value_parser = duration, value_name = "DURATION")]
    backup_interval: Duration,
    /// Number of backups to keep.
    #[arg(long, default_value_t = 28, value_name = "NUMBER")]
    backup_keep: usize,
}

impl Store {
    /// `listen` is where the embedded store serves etcd's API.
    pub(crate) fn options(
        &self,
        state_dir: &Path,
        listen: Option<SocketAddr>,
        names: &[String],
    ) -> Result<skep_server::StoreOptions> {
        if self.endpoints.is_empty() {
            return Ok(skep_server::StoreOptions::Embedded(
                self.embedded.options(state_dir, listen, names)?,
            ));
        }
        Ok(skep_server::StoreOptions::Etcd {
            client: self.client(&self.endpoints),
            compact: self.store_compaction,
        })
    }

    /// One for each distinct list of endpoints.
    pub(crate) fn overrides(&self) -> Vec<skep_server::OverrideOptions> {
        let mut by_endpoints = std::collections::BTreeMap::<_, Vec<_>>::new();
        for (resource, endpoints) in self
            .store_overrides
            .iter()
            .filter(|(_, endpoints)| *endpoints != self.endpoints)
        {
            by_endpoints
                .entry(endpoints)
                .or_default()
                .push(resource.clone());
        }
        let options = |(endpoints, resources): (&Vec<String>, _)| skep_server::OverrideOptions {
            resources,
            client: self.client(endpoints),
            compact: self.store_compaction,
        };
        by_endpoints.into_iter().map(options).collect()
    }

    fn client(&self, endpoints: &[String]) -> skep_server::ClientOptions {
        let identity = self.store_cert.clone().zip(self.store_key.clone());
        let credentials = skep_server::Credentials {
            ca: self.store_ca.clone(),
            identity,
        };
        skep_server::ClientOptions {
            endpoints: endpoints.to_vec(),
            credentials,
        }
    }
}

/// Parses an item of kube-apiserver's `--etcd-servers-overrides`.
fn store_override(text: &str) -> Result<(String, Vec<String>), &'static str> {
    let parts = text
        .split_once('#')
        .filter(|(resource, urls)| resource.contains('/') && !urls.split(';').any(str::is_empty));
    let (resource, urls) =
        parts.ok_or("expected GROUP/RESOURCE#URL;URL, such as /events#https://192.0.2.5:2379")?;
    Ok((
        resource.to_owned(),
        urls.split(';').map(str::to_owned).collect(),
    ))
}

impl EmbeddedStore {
    pub(crate) fn options(
        &self,
        state_dir: &Path,
        listen: Option<SocketAddr>,
        names: &[String],
    ) -> Result<skep_server::Embedded> {
        Ok(skep_server::Embedded {
            quota_bytes: self.store_quota_mib.saturating_mul(1 << 20),
            listener: listen
                .map(|at| std::net::TcpListener::bind(at).with_context(|| cannot_listen(at)))
                .transpose()?,
            names: names.to_vec(),
            backup: self.backup_to.clone().map(|place| skep_server::Schedule {
                place,
                interval: self.backup_interval,
                keep: self.backup_keep,
                scratch: state_dir.join("store"),
            }),
        })
    }
}
