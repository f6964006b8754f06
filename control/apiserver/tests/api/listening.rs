//! A server with a listener, and clients that connect to it.

use std::net::{Ipv4Addr, TcpListener};

use kube::config::{AuthInfo, KubeConfigOptions, Kubeconfig};
use tokio_util::sync::CancellationToken;

use crate::harness::Server;
use crate::pki::{Client, Pki};

pub(crate) struct Listening {
    pub(crate) server: Server,
    pub(crate) pki: Pki,
    pub(crate) stop: CancellationToken,
    pub(crate) serving: tokio::task::JoinHandle<()>,
    pub(crate) url: String,
}

impl Listening {
    pub(crate) async fn start() -> Self {
        Self::of(Server::start().await).await
    }

    pub(crate) async fn of(server: Server) -> Self {
        let pki = Pki::new().unwrap();
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).unwrap();
        let url = format!("https://{}", listener.local_addr().unwrap());
        let stop = CancellationToken::new();
        let serving = tokio::spawn({
            let api = server.api.clone();
            let tls = pki.server_tls().unwrap();
            let stop = stop.clone();
            async move { api.serve(listener, tls, stop).await.unwrap() }
        });
        Self {
            server,
            pki,
            stop,
            serving,
            url,
        }
    }

    /// A client with a certificate of `pki` for a user and a group, or without one.
    pub(crate) async fn client(
        &self,
        pki: &Pki,
        user: Option<(&str, Option<&str>)>,
    ) -> kube::Client {
        let client = user.map(|(user, group)| pki.client(user, group).unwrap());
        self.client_as(client.as_ref()).await
    }

    /// A client with this certificate.
    pub(crate) async fn client_as(&self, client: Option<&Client>) -> kube::Client {
        self.connect(Kubeconfig::from_yaml(&self.pki.kubeconfig(&self.url, client)).unwrap())
            .await
    }

    /// A client with only a bearer token.
    pub(crate) async fn client_with(&self, token: &str) -> kube::Client {
        let mut kubeconfig = Kubeconfig::from_yaml(&self.pki.kubeconfig(&self.url, None)).unwrap();
        kubeconfig.auth_infos[0].auth_info = Some(AuthInfo {
            token: Some(token.to_owned().into()),
            ..AuthInfo::default()
        });
        self.connect(kubeconfig).await
    }

    async fn connect(&self, kubeconfig: Kubeconfig) -> kube::Client {
        let config =
            kube::Config::from_custom_kubeconfig(kubeconfig, &KubeConfigOptions::default())
                .await
                .unwrap();
        kube::Client::try_from(config).unwrap()
    }
}
