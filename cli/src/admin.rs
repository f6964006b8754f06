//! API clients from kubeconfigs, for the commands that administer a cluster.

use std::path::PathBuf;

use anyhow::Result;
use kube::Client;
use kube::config::Kubeconfig;

use crate::settings::default_state_dir;

/// Flags that select the cluster to administer.
#[derive(clap::Args)]
pub(crate) struct Admin {
    /// Path to the admin kubeconfig [default: the kubeconfig of cluster NAME, else ~/.kube/config].
    #[arg(long, env = "KUBECONFIG", global = true)]
    kubeconfig: Option<PathBuf>,
    /// The cluster's name.
    #[arg(long, default_value = "skep", global = true)]
    pub(crate) name: String,
}

impl Admin {
    /// Reads the kubeconfig's current context.
    pub(crate) fn read(&self) -> Result<Kubeconfig> {
        Ok(skep_kubeconfig::current(skep_kubeconfig::read(
            find(self.kubeconfig.clone(), &self.name).as_deref(),
        )?))
    }

    /// Returns a client with admin credentials.
    pub(crate) async fn client(&self) -> Result<Client> {
        client(self.read()?).await
    }
}

/// Returns `kubeconfig`, else that of the cluster `name`. `None` selects the user's default, which
/// never stands in for a cluster that was named, or whose kubeconfig is only unreadable.
fn find(kubeconfig: Option<PathBuf>, name: &str) -> Option<PathBuf> {
    let own = default_state_dir(name).join("admin.kubeconfig");
    kubeconfig.or_else(|| (name != "skep" || own.try_exists().unwrap_or(true)).then_some(own))
}

/// Async because the client starts a task.
pub(crate) async fn client(kubeconfig: Kubeconfig) -> Result<Client> {
    Ok(skep_kubeconfig::client(skep_kubeconfig::config(
        kubeconfig,
    )?)?)
}
