//! Pages over a real API server, without nodes.
#![allow(clippy::unwrap_used)]

use std::sync::Arc;
use std::time::{Duration, Instant};

use http::{Request, Response, StatusCode, header};
use http_body_util::{BodyExt, Full};
use serde_json::{Value, json};
use skep_apiserver::{ApiServer, Body, Options, Site, UserInfo};
use skep_dashboard::Dashboard;
use skep_raft::Store;
use skep_registry::Registry;
use tokio_util::sync::CancellationToken;

const SOON: Duration = Duration::from_secs(60);

struct Test {
    api: ApiServer,
    dashboard: Dashboard,
    _dir: tempfile::TempDir,
}

fn body(text: &str) -> Body {
    Full::new(text.to_owned().into())
        .map_err(|never| match never {})
        .boxed_unsync()
}

fn admin() -> UserInfo {
    UserInfo::authenticated("root", &["system:masters"])
}

async fn text(response: Response<Body>) -> String {
    String::from_utf8(
        response
            .into_body()
            .collect()
            .await
            .unwrap()
            .to_bytes()
            .to_vec(),
    )
    .unwrap()
}

impl Test {
    async fn start() -> Self {
        let dir = tempfile::tempdir().unwrap();
        let store = Store::open(skep_raft::Options::new(dir.path(), 1))
            .await
            .unwrap();
        let options = Options {
            disabled_admission: vec!["ServiceAccount".to_owned()],
            ..Options::new()
        };
        let api = ApiServer::start(options, Arc::new(Registry::builtin()), store)
            .await
            .unwrap();
        let dashboard = Dashboard::start(
            &api.client("test", &["system:masters"]),
            &CancellationToken::new(),
        );
        Self {
            api,
            dashboard,
            _dir: dir,
        }
    }

    async fn create(&self, path: &str, object: &Value) -> Value {
        let request = Request::post(path)
            .header("content-type", "application/json")
            .body(body(&object.to_string()));
        let response = self.api.caller(admin()).send(request.unwrap()).await;
        let created = response.status();
        let text = text(response).await;
        assert_eq!(created, StatusCode::CREATED, "{text}");
        serde_json::from_str(&text).unwrap()
    }

    async fn pod(&self, namespace: &str, name: &str) {
        let spec = json!({"containers": [{"name": "main", "image": "busybox:1"}]});
        let pod =
            json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": name}, "spec": spec});
        self.create(&format!("/api/v1/namespaces/{namespace}/pods"), &pod)
            .await;
    }

    async fn send(&self, user: UserInfo, request: Request<Body>) -> Response<Body> {
        self.dashboard.answer(request, self.api.caller(user)).await
    }

    async fn get(&self, user: UserInfo, path: &str) -> (StatusCode, String) {
        let response = self
            .send(user, Request::get(path).body(body("")).unwrap())
            .await;
        (response.status(), text(response).await)
    }

    async fn post(&self, user: UserInfo, path: &str, form: &str, site: &str) -> Response<Body> {
        let request = Request::post(path)
            .header("sec-fetch-site", site)
            .body(body(form))
            .unwrap();
        self.send(user, request).await
    }

    /// Waits until a page has a text.
    async fn wait_for(&self, user: &UserInfo, path: &str, wanted: &str) -> String {
        let started = Instant::now();
        loop {
            let (_, page) = self.get(user.clone(), path).await;
            if page.contains(wanted) {
                return page;
            }
            assert!(started.elapsed() < SOON, "no {wanted:?} in {page}");
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    }

    async fn namespace(&self, name: &str) {
        let object = json!({"apiVersion": "v1", "kind": "Namespace", "metadata": {"name": name}});
        self.create("/api/v1/namespaces", &object).await;
    }

    /// A Service for the pods with the label `app`. An empty one stands for no selector.
    async fn service(&self, namespace: &str, name: &str, app: &str) {
        let selector = (!app.is_empty()).then(|| json!({"app": app}));
        let service = json!({
            "apiVersion": "v1",
            "kind": "Service",
            "metadata": {"name": name},
            "spec": {"selector": selector, "ports": [{"port": 80}]},
        });
        let path = format!("/api/v1/namespaces/{namespace}/services");
        self.create(&path, &service).await;
    }

    /// Lets a user read some core resources in a namespace.
    async fn let_read(&self, user: &str, namespace: &str, resources: &[&str]) {
        let rule = json!({"apiGroups": [""], "resources": resources, "verbs": ["get", "list"]});
        let role = json!({"apiVersion": "rbac.authorization.k8s.io/v1", "kind": "ClusterRole",
            "metadata": {"name": user}, "rules": [rule]});
        self.create("/apis/rbac.authorization.k8s.io/v1/clusterroles", &role)
            .await;
        let binding = json!({
            "apiVersion": "rbac.authorization.k8s.io/v1",
            "kind": "RoleBinding",
            "metadata": {"name": user},
            "roleRef": {
                "apiGroup": "rbac.authorization.k8s.io",
                "kind": "ClusterRole",
                "name": user,
            },
            "subjects": [{
                "apiGroup": "rbac.authorization.k8s.io",
                "kind": "User",
                "name": user,
            }],
        });
        self.create(
            &format!("/apis/rbac.authorization.k8s.io/v1/namespaces/{namespace}/rolebindings"),
            &binding,
        )
        .await;
    }
}

fn location(response: &Response<Body>) -> &str {
    response
        .headers()
        .get(header::LOCATION)
        .map(|to| to.to_str().unwrap())
        .unwrap_or_default()
}

#[tokio::test]
async fn users_see_only_what_they_may_list() {
    let test = Test::start().await;
    for namespace in ["blue", "green"] {
        test.namespace(namespace).await;
        test.pod(namespace, &format!("pod-of-{namespace}")).await;
    }
    test.let_read("jane", "blue", &["pods"]).await;
    let jane = UserInfo::authenticated("jane", &[]);
    let all = test.wait_for(&admin(), "/ui/", "<strong>2</strong>").await;
    assert!(
        all.contains(">green</option>") && all.contains("Nodes"),
        "{all}"
    );

    // The overview of a namespace, because she may not list the pods of all.
    let own = test.wait_for(&jane, "/ui/", "<strong>1</strong>").await;
    assert!(
        own.contains("<h1>blue</h1>") && !own.contains("green"),
        "{own}"
    );
    let (_, own) = test.get(jane.clone(), "/ui/pods").await;
    assert!(
        own.contains("pod-of-blue") && !own.contains("pod-of-green"),
        "{own}"
    );
    for path in [
        "/ui/pods?namespace=green",
        "/ui/pods/green/pod-of-green",
        "/ui/?namespace=green",
    ] {
        let (_, refused) = test.get(jane.clone(), path).await;
        assert!(
            !refused.contains("containers") && !refused.contains("<strong>"),
            "{path}: {refused}"
        );
    }
    // All users with access to `nodes/proxy` share the nodes' flows.
    let (code, refused) = test.get(jane.clone(), "/ui/network/live").await;
    assert_eq!(
        (code, refused.contains("nodes/proxy")),
        (StatusCode::FORBIDDEN, true),
        "{refused}"
    );
    let (code, refused) = test.get(jane, "/ui/pods/green/pod-of-green").await;
    assert_eq!(code, StatusCode::FORBIDDEN);
    assert!(refused.contains("cannot get resource"), "{refused}");
}

/// The row of a Service in a list.
fn row<'a>(page: &'a str, name: &str) -> &'a str {
    let (_, table) = page.split_once("<tbody>").unwrap();
    let (_, rest) = table.split_once(&format!(">{name}</a></th>")).unwrap();
    rest.split_once("</tr>").unwrap().0
}

#[tokio::test]
async fn broken_services_are_marked_and_backends_are_counted() {
    let test = Test::start().await;
    test.namespace("blue").await;
    test.service("blue", "typo", "wbe").await;
    test.service("blue", "manual", "").await;
    for (family, prefix) in [("IPv4", "192.0.2."), ("IPv6", "2001:db8::")] {
        let endpoint = |host: u8, ready: bool, terminating: bool| {
            let conditions = json!({"ready": ready, "terminating": terminating});
            json!({"addresses": [format!("{prefix}{host}")], "conditions": conditions})
        };
        let slice = json!({
            "apiVersion": "discovery.k8s.io/v1",
            "kind": "EndpointSlice",
            "metadata": {
                "name": family.to_lowercase(),
                "labels": {"kubernetes.io/service-name": "manual"},
            },
            "addressType": family,
            "ports": [{"port": 80}],
            "endpoints": [
                endpoint(1, true, false),
                endpoint(2, true, false),
                endpoint(3, false, false),
                endpoint(4, false, true),
            ],
        });
        let path = "/apis/discovery.k8s.io/v1/namespaces/blue/endpointslices";
        test.create(path, &slice).await;
    }

    let overview = test.wait_for(&admin(), "/ui/", "1 broken").await;
    let first = overview.split_once("<section").unwrap().1;
    let first = first.split_once("</section>").unwrap().0;
    assert!(first.contains("SelectorMatchesNothing"), "{first}");
    assert!(first.contains("/ui/services/blue/typo"), "{first}");
    assert!(
        !first.contains("manual") && !first.contains("without"),
        "{first}"
    );

    let (_, list) = test.get(admin(), "/ui/services").await;
    let typo = row(&list, "typo");
    assert!(
        typo.contains("state bad") && typo.contains("0 ready"),
        "{typo}"
    );
    let manual = row(&list, "manual");
    for text in ["state good", ">2 ready", ">1 not ready", " 1 terminating"] {
        assert!(manual.contains(text), "no {text:?} in {manual}");
    }

    let (_, page) = test.get(admin(), "/ui/services/blue/typo").await;
    assert!(page.contains("Remedy: "), "{page}");
}

#[tokio::test]
async fn findings_come_only_from_objects_that_the_user_may_list() {
    let test = Test::start().await;
    for namespace in ["blue", "green"] {
        test.namespace(namespace).await;
        test.service(namespace, &format!("of-{namespace}"), "wbe")
            .await;
    }
    let pod = json!({
        "apiVersion": "v1",
        "kind": "Pod",
        "metadata": {"name": "confidential", "labels": {"app": "web"}},
        "spec": {"containers": [{"name": "main", "image": "busybox:1"}]},
    });
    test.create("/api/v1/namespaces/blue/pods", &pod).await;
    test.let_read("pods", "blue", &["pods"]).await;
    test.let_read("services", "blue", &["services"]).await;
    test.let_read("both", "blue", &["pods", "services"]).await;
    let user = |name| UserInfo::authenticated(name, &[]);

    // The administrator's reports exist first, so that others could be given them.
    let blue = "/ui/?namespace=blue";
    test.wait_for(&admin(), "/ui/", "of-green").await;
    test.wait_for(&admin(), blue, "confidential").await;

    let own = test.wait_for(&user("both"), "/ui/", "confidential").await;
    assert!(!own.contains("of-green"), "{own}");
    let partial = test
        .wait_for(&user("services"), blue, "you may not list")
        .await;
    assert!(!partial.contains("confidential"), "{partial}");
    for (name, path) in [
        ("pods", blue),
        ("both", "/ui/?namespace=green"),
        ("both", "/ui/services?namespace=green"),
        ("services", "/ui/"),
    ] {
        let (_, page) = test.get(user(name), path).await;
        assert!(!page.contains("Network check"), "{name} at {path}: {page}");
    }

    // A cached report does not outlast the permission.
    let binding = "/apis/rbac.authorization.k8s.io/v1/namespaces/blue/rolebindings/both";
    let request = Request::delete(binding).body(body("")).unwrap();
    assert!(
        test.api
            .caller(admin())
            .send(request)
            .await
            .status()
            .is_success()
    );
    let refused = test.wait_for(&user("both"), blue, "not allowed").await;
    assert!(!refused.contains("of-blue"), "{refused}");
}

#[tokio::test]
async fn a_namespace_with_many_findings_hides_no_other() {
    let test = Test::start().await;
    for namespace in ["a-hog", "quiet"] {
        test.namespace(namespace).await;
    }
    for number in 0..30 {
        test.service("a-hog", &format!("s{number}"), "none").await;
    }
    test.service("quiet", "victim", "none").await;

    let page = test.wait_for(&admin(), "/ui/", "23 more findings").await;
    assert!(page.contains("victim"), "{page}");
}

#[tokio::test]
async fn a_namespace_that_is_too_large_to_check_hides_no_other() {
    let test = Test::start().await;
    for namespace in ["a-hog", "quiet"] {
        test.namespace(namespace).await;
    }
    let container = json!({"name": "main", "image": "busybox:1", "args": ["a".repeat(1 << 20)]});
    for number in 0..129 {
        let pod = json!({
            "apiVersion": "v1",
            "kind": "Pod",
            "metadata": {"name": format!("p{number}")},
            "spec": {"containers": [container]},
        });
        test.create("/api/v1/namespaces/a-hog/pods", &pod).await;
    }
    test.service("quiet", "victim", "none").await;

    let page = test.wait_for(&admin(), "/ui/", "victim").await;
    let warning = "Too large to check here: namespace a-hog.";
    assert!(page.contains(warning), "{page}");
}

#[tokio::test]
async fn services_beyond_the_first_chunk_are_found_by_name_type_address_and_port() {
    let test = Test::start().await;
    test.namespace("blue").await;
    let create = async |name: String, spec: Value| {
        let service = json!({
            "apiVersion": "v1",
            "kind": "Service",
            "metadata": {"name": name},
            "spec": spec,
        });
        test.create("/api/v1/namespaces/blue/services", &service)
            .await
    };
    for batch in 0..25 {
        let filler = |number| {
            create(
                format!("filler-{batch}-{number}"),
                json!({"clusterIP": "None"}),
            )
        };
        futures::future::join_all((0..20).map(filler)).await;
    }
    let wanted = create(
        "wanted-one".to_owned(),
        json!({"type": "NodePort", "ports": [{"port": 5432}]}),
    )
    .await;
    for text in [
        "WANTED",
        "nodeport",
        wanted["spec"]["clusterIP"].as_str().unwrap(),
        "5432",
    ] {
        let path = format!("/ui/services?namespace=blue&q={text}");
        let page = test.wait_for(&admin(), &path, "wanted-one").await;
        assert!(!page.contains("filler"), "{text}: {page}");
        let (_, refused) = test.get(UserInfo::authenticated("jane", &[]), &path).await;
        assert!(!refused.contains("wanted-one"), "{text}: {refused}");
    }
    // Only the rendered rows have this word.
    test.wait_for(
        &admin(),
        "/ui/services?kind=services&q=none",
        "No services with this text",
    )
    .await;
}

#[tokio::test]
async fn only_own_pages_can_change_something() {
    let test = Test::start().await;
    test.pod("default", "web").await;
    let path = "/ui/pods/default/web/delete";
    let (code, question) = test.get(admin(), path).await;
    assert!(
        code == StatusCode::OK && question.contains("Delete this Pod?"),
        "{question}"
    );
    for site in ["cross-site", "same-site", "none"] {
        assert_eq!(
            test.post(admin(), path, "", site).await.status(),
            StatusCode::FORBIDDEN,
            "{site}"
        );
    }
    assert_eq!(
        test.get(admin(), "/ui/pods/default/web").await.0,
        StatusCode::OK
    );
    let refused = test
        .post(
            UserInfo::authenticated("jane", &[]),
            path,
            "",
            "same-origin",
        )
        .await;
    assert_eq!(refused.status(), StatusCode::FORBIDDEN);
    let done = test.post(admin(), path, "", "same-origin").await;
    assert_eq!(
        (done.status(), location(&done)),
        (StatusCode::SEE_OTHER, "/ui/pods")
    );
    assert_eq!(
        test.get(admin(), "/ui/pods/default/web").await.0,
        StatusCode::NOT_FOUND
    );
}

#[tokio::test]
async fn workloads_are_scaled_restarted_and_edited() {
    let test = Test::start().await;
    let template = json!({
        "metadata": {"labels": {"a": "b"}},
        "spec": {"containers": [{"name": "c", "image": "i:1"}]},
    });
    let deployment = json!({
        "apiVersion": "apps/v1",
        "kind": "Deployment",
        "metadata": {"name": "web"},
        "spec": {"replicas": 1, "selector": {"matchLabels": {"a": "b"}}, "template": template},
    });
    test.create("/apis/apps/v1/namespaces/default/deployments", &deployment)
        .await;
    let page = "/ui/deployments/default/web";
    let post = async |action: &str, form: &str| {
        let response = test
            .post(admin(), &format!("{page}/{action}"), form, "same-origin")
            .await;
        (response.status(), text(response).await)
    };
    assert_eq!(post("scale", "replicas=4").await.0, StatusCode::SEE_OTHER);
    assert_eq!(post("restart", "").await.0, StatusCode::SEE_OTHER);
    assert_eq!(
        post("scale", "replicas=many").await.0,
        StatusCode::BAD_REQUEST
    );
    assert_eq!(post("explode", "").await.0, StatusCode::NOT_FOUND);
    let (_, yaml) = test.get(admin(), &format!("{page}/yaml")).await;
    assert!(
        yaml.contains("replicas: 4")
            && yaml.contains("restartedAt")
            && !yaml.contains("managedFields"),
        "{yaml}"
    );

    let text = yaml
        .split_once("<textarea")
        .unwrap()
        .1
        .split_once(">\n")
        .unwrap()
        .1
        .split_once("</textarea>")
        .unwrap()
        .0;
    let text = text
        .replace("&quot;", "\"")
        .replace("&lt;", "<")
        .replace("&amp;", "&")
        .replace("&gt;", ">");
    let form = |text: &str| {
        format!(
            "yaml={}",
            form_urlencoded::byte_serialize(text.as_bytes()).collect::<String>()
        )
    };
    assert_eq!(
        post("yaml", &form(&text.replace("replicas: 4", "replicas: 2")))
            .await
            .0,
        StatusCode::SEE_OTHER
    );
    // The text is now out of date. It stays in the editor, with the reason.
    let (code, refused) = post("yaml", &form(&text)).await;
    assert!(
        code == StatusCode::OK && refused.contains("the object has been modified"),
        "{refused}"
    );
    assert!(refused.contains("replicas: 4"), "{refused}");
}

#[tokio::test]
async fn custom_resources_have_pages() {
    let test = Test::start().await;
    let schema = json!({
        "openAPIV3Schema": {"type": "object", "x-kubernetes-preserve-unknown-fields": true},
    });
    let definition = json!({
        "apiVersion": "apiextensions.k8s.io/v1",
        "kind": "CustomResourceDefinition",
        "metadata": {"name": "pods.example.com"},
        "spec": {
            "group": "example.com",
            "scope": "Namespaced",
            "names": {"plural": "pods", "kind": "Pod"},
            "versions": [{"name": "v1", "served": true, "storage": true, "schema": schema}],
        },
    });
    test.create(
        "/apis/apiextensions.k8s.io/v1/customresourcedefinitions",
        &definition,
    )
    .await;
    let list = "/ui/more?kind=pods.example.com";
    let more = test
        .wait_for(&admin(), "/ui/more", "kind=pods.example.com")
        .await;
    assert!(
        more.contains("roles.rbac.authorization.k8s.io") && !more.contains("deployments.apps"),
        "{more}"
    );
    let seal = json!({
        "apiVersion": "example.com/v1",
        "kind": "Pod",
        "metadata": {"name": "of-seals"},
        "spec": {"size": 7},
    });
    test.create("/apis/example.com/v1/namespaces/default/pods", &seal)
        .await;
    let page = "/ui/pods.example.com/default/of-seals";
    let (_, rows) = test.get(admin(), list).await;
    assert!(rows.contains(page), "{rows}");
    let (code, shown) = test.get(admin(), page).await;
    // This is not a Kubernetes Pod.
    assert!(
        code == StatusCode::OK && shown.contains(list) && !shown.contains("/logs"),
        "{shown}"
    );
    assert!(
        test.get(admin(), &format!("{page}/yaml"))
            .await
            .1
            .contains("size: 7")
    );
    let done = test
        .post(admin(), &format!("{page}/delete"), "", "same-origin")
        .await;
    assert_eq!(
        (done.status(), location(&done)),
        (StatusCode::SEE_OTHER, list)
    );
    assert_eq!(test.get(admin(), page).await.0, StatusCode::NOT_FOUND);
}

#[tokio::test]
async fn values_of_secrets_are_sent_only_on_demand() {
    let test = Test::start().await;
    let secret = json!({"apiVersion": "v1", "kind": "Secret", "metadata": {"name": "key"},
        "stringData": {"password": "</pre>hunter2", "user": "jane"}});
    test.create("/api/v1/namespaces/default/secrets", &secret)
        .await;
    let page = "/ui/secrets/default/key";
    for path in [
        page.to_owned(),
        format!("{page}/yaml"),
        "/ui/configuration".to_owned(),
    ] {
        let (_, hidden) = test.get(admin(), &path).await;
        assert!(
            hidden.contains("key") && !hidden.contains("hunter2") && !hidden.contains("PC9wcmU"),
            "{hidden}"
        );
    }
    let (_, shown) = test.get(admin(), &format!("{page}?show=password")).await;
    assert!(
        shown.contains("&lt;/pre&gt;hunter2") && !shown.contains(">jane<"),
        "{shown}"
    );
}

#[tokio::test]
async fn a_token_signs_in() {
    let test = Test::start().await;
    let nobody = UserInfo::anonymous();
    let response = test
        .send(
            nobody.clone(),
            Request::get("/ui/pods?q=a").body(body("")).unwrap(),
        )
        .await;
    assert_eq!(location(&response), "/ui/sign-in?to=%2Fui%2Fpods%3Fq%3Da");
    let policy = response.headers()[header::CONTENT_SECURITY_POLICY]
        .to_str()
        .unwrap();
    assert!(
        policy.starts_with("default-src 'none'") && !policy.contains("unsafe"),
        "{policy}"
    );
    let refused = test
        .post(nobody.clone(), "/ui/sign-in", "token=wrong", "same-origin")
        .await;
    assert_eq!(
        (refused.status(), refused.headers().get(header::SET_COOKIE)),
        (StatusCode::FORBIDDEN, None)
    );

    let account =
        json!({"apiVersion": "v1", "kind": "ServiceAccount", "metadata": {"name": "jane"}});
    test.create("/api/v1/namespaces/default/serviceaccounts", &account)
        .await;
    let request =
        json!({"apiVersion": "authentication.k8s.io/v1", "kind": "TokenRequest", "spec": {}});
    let path = "/api/v1/namespaces/default/serviceaccounts/jane/token";
    let token = test.create(path, &request).await["status"]["token"]
        .as_str()
        .unwrap()
        .to_owned();
    let form = format!("token={token}&to=//example.com");
    let response = test
        .post(nobody.clone(), "/ui/sign-in", &form, "same-origin")
        .await;
    assert_eq!(
        (response.status(), location(&response)),
        (StatusCode::SEE_OTHER, "/ui/")
    );
    let cookies = response
        .headers()
        .get_all(header::SET_COOKIE)
        .iter()
        .map(|cookie| cookie.to_str().unwrap());
    let cookies: Vec<&str> = cookies
        .filter(|cookie| !cookie.contains("Max-Age=0"))
        .collect();
    let [cookie] = cookies.as_slice() else {
        panic!("{cookies:?}")
    };
    assert!(
        ["HttpOnly", "SameSite=Strict", "Secure", "Path=/ui"]
            .iter()
            .all(|word| cookie.contains(word)),
        "{cookie}"
    );

    let cookie = cookie.split(';').next().unwrap();
    // The token wins over the connection's certificate.
    for user in [nobody, admin()] {
        let request = Request::get("/ui/")
            .header("cookie", cookie)
            .body(body(""))
            .unwrap();
        let page = text(test.send(user, request).await).await;
        assert!(
            page.contains("system:serviceaccount:default:jane") && page.contains("Sign out"),
            "{page}"
        );
    }
    let request = Request::get("/ui/")
        .header("cookie", "skep-token-0=x.y.z")
        .body(body(""))
        .unwrap();
    let expired = test.send(UserInfo::anonymous(), request).await;
    assert!(
        location(&expired).contains("why=expired")
            && expired.headers().contains_key(header::SET_COOKIE)
    );
}

#[tokio::test]
async fn only_a_short_form_is_read_before_sign_in() {
    let test = Test::start().await;
    let token = |bytes: usize| format!("token={}", "a".repeat(bytes - 6));
    let response = test
        .post(
            UserInfo::anonymous(),
            "/ui/sign-in",
            &token(32 << 10),
            "same-origin",
        )
        .await;
    assert_ne!(response.status(), StatusCode::PAYLOAD_TOO_LARGE);
    let response = test
        .post(
            UserInfo::anonymous(),
            "/ui/sign-in",
            &token((32 << 10) + 1),
            "same-origin",
        )
        .await;
    assert_eq!(response.status(), StatusCode::PAYLOAD_TOO_LARGE);

    let stalled = |path: &str| {
        let never = Body::new(http_body_util::StreamBody::new(futures::stream::pending()));
        test.send(
            UserInfo::anonymous(),
            Request::post(path)
                .header("sec-fetch-site", "same-origin")
                .body(never)
                .unwrap(),
        )
    };
    assert!(location(&stalled("/ui/pods/default/a/yaml").await).starts_with("/ui/sign-in"));
    tokio::time::pause();
    assert_eq!(
        stalled("/ui/sign-in").await.status(),
        StatusCode::REQUEST_TIMEOUT
    );
}
