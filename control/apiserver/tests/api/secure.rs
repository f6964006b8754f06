//! Connections: authentication and responses.

use k8s_openapi::api::core::v1::{ConfigMap, Namespace};
use kube::api::{Api, ListParams};

use crate::harness::{SOON, Server, refusal};
use crate::listening::Listening;
use crate::pki::Pki;

#[tokio::test]
async fn a_client_certificate_authenticates() {
    let listening = Listening::start().await;
    let admin = listening
        .client(&listening.pki, Some(("root", Some("system:masters"))))
        .await;
    let namespaces: Api<Namespace> = Api::all(admin);
    assert_eq!(
        namespaces
            .list(&ListParams::default())
            .await
            .unwrap()
            .items
            .len(),
        4
    );

    let jane = listening.client(&listening.pki, Some(("jane", None))).await;
    let maps: Api<ConfigMap> = Api::namespaced(jane, "default");
    let status = refusal(maps.get("a").await);
    assert_eq!((status.code, status.reason.as_str()), (403, "Forbidden"));
    assert_eq!(
        status.message,
        "configmaps \"a\" is forbidden: User \"jane\" cannot get resource \"configmaps\" in API group \"\" in the \
         namespace \"default\""
    );
}

#[tokio::test]
async fn anonymous_users_see_only_health_and_version() {
    let listening = Listening::start().await;
    let nobody = listening.client(&listening.pki, None).await;
    assert_eq!(nobody.apiserver_version().await.unwrap().minor, "37");
    for path in ["/livez", "/readyz?verbose", "/healthz"] {
        let request = http::Request::get(path).body(Vec::new()).unwrap();
        assert!(
            nobody.request_text(request).await.unwrap().contains("ok"),
            "{path}"
        );
    }
    let namespaces: Api<Namespace> = Api::all(nobody);
    let status = refusal(namespaces.list(&ListParams::default()).await);
    assert_eq!((status.code, status.reason.as_str()), (403, "Forbidden"));
    assert!(
        status
            .message
            .contains("User \"system:anonymous\" cannot list resource"),
        "{}",
        status.message
    );
}

#[tokio::test]
async fn without_anonymous_access_only_health_is_public() {
    let listening = Listening::of(Server::start_closed().await).await;
    let nobody = listening.client(&listening.pki, None).await;
    for path in ["/livez", "/readyz", "/healthz"] {
        let request = http::Request::get(path).body(Vec::new()).unwrap();
        assert_eq!(nobody.request_text(request).await.unwrap(), "ok", "{path}");
    }
    let status = refusal(nobody.apiserver_version().await);
    assert_eq!((status.code, status.reason.as_str()), (401, "Unauthorized"));
    let jane = listening.client(&listening.pki, Some(("jane", None))).await;
    assert_eq!(jane.apiserver_version().await.unwrap().minor, "37");
}

#[tokio::test]
async fn a_certificate_of_another_ca_is_refused() {
    let listening = Listening::start().await;
    let other = Pki::new().unwrap();
    let stranger = listening
        .client(&other, Some(("root", Some("system:masters"))))
        .await;
    let namespaces: Api<Namespace> = Api::all(stranger);
    let error = namespaces.list(&ListParams::default()).await.unwrap_err();
    assert!(!matches!(error, kube::Error::Api(_)), "{error:?}");
}

#[tokio::test]
async fn stopping_a_listener_ends_only_its_watches() {
    use futures::StreamExt;
    let listening = Listening::start().await;
    let admin = listening
        .client(&listening.pki, Some(("root", Some("system:masters"))))
        .await;
    let maps: Api<ConfigMap> = Api::namespaced(admin, "default");
    let mut watch = maps
        .watch(&kube::api::WatchParams::default(), "0")
        .await
        .unwrap()
        .boxed();
    listening.stop.cancel();
    let ended = async { while let Some(Ok(_)) = watch.next().await {} };
    tokio::time::timeout(SOON, ended).await.unwrap();
    tokio::time::timeout(SOON, listening.serving)
        .await
        .unwrap()
        .unwrap();
    listening
        .server
        .config_maps()
        .list(&ListParams::default())
        .await
        .unwrap();
}
