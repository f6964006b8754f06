//! API clients from kubeconfigs, for the commands that administer a cluster.

use std::path::PathBuf;

use anyhow::{Context as _, Result};
use kube::config::{KubeConfigOptions, Kubeconfig};
use kube::{Client, Config};

use crate::settings::default_state_dir;

/// Flags that select the cluster to administer.
#[derive(clap::Args)]
pub(crate) struct Admin {
    /// Path to the admin kubeconfig [default: the kubeconfig of cluster NAME].
    #[arg(long, env = "KUBECONFIG", global = true)]
    kubeconfig: Option<PathBuf>,
    /// The cluster's name.
    #[arg(long, default_value = "skep", global = true)]
    pub(crate) name: String,
}

impl Admin {
    pub(crate) fn read(&self) -> Result<Kubeconfig> {
        let path = self.kubeconfig.clone().unwrap_or_else(|| default_state_dir(&self.name).join("admin.kubeconfig"));
        Kubeconfig::read_from(&path).with_context(|| format!("read {}", path.display()))
    }

    /// Returns a client with admin credentials.
    pub(crate) async fn client(&self) -> Result<Client> {
        client(self.read()?).await
    }
}

pub(crate) async fn client(kubeconfig: Kubeconfig) -> Result<Client> {
    let config = Config::from_custom_kubeconfig(kubeconfig, &KubeConfigOptions::default()).await?;
    Ok(Client::try_from(config)?)
}
