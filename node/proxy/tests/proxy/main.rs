//! Real proxy processes, with clients and backends on the loopback interface. Needs root.
#![allow(clippy::unwrap_used)]

mod implicit;
mod limits;
mod peers;
mod policy;
mod process;
mod protocols;
mod transport;

use std::net::SocketAddr;
use std::process::ExitCode;

use futures::future::LocalBoxFuture;
use libtest_mimic::{Arguments, Trial};
use nix::sys::resource::{Resource, setrlimit};
use serde_json::{Value, from_value, json};
use skep_ingress_annotations::Annotations;
use skep_proxy::{Input, Options, Process};

use self::peers::{Client, WITHIN};

/// The open files of each proxy, from which its other limits follow.
const FILES_MAX: u64 = 1_024;

/// A proxy with one port. It is killed with this value.
struct Proxy {
    process: Process,
    options: Options,
    /// The listeners' part.
    gateway: Value,
    address: SocketAddr,
    dir: tempfile::TempDir,
}

macro_rules! tests {
    ($($module:ident::$name:ident),+ $(,)?) => {
        [$((stringify!($name), (|| Box::pin($module::$name())) as fn() -> LocalBoxFuture<'static, ()>)),+]
    };
}

fn main() -> ExitCode {
    if skep_proxy::is_server(&std::env::args_os().next().unwrap_or_default()) {
        setrlimit(Resource::RLIMIT_NOFILE, FILES_MAX, FILES_MAX).unwrap();
        return skep_proxy::server_main();
    }
    let _raised = skep_https::within_file_limit(usize::MAX, 1);
    let tests = tests![
        limits::a_connection_beyond_the_limit_evicts_an_idle_one,
        limits::no_source_route_or_namespace_takes_all_requests,
        limits::a_buffered_body_has_a_length_and_can_be_sent_again,
        limits::a_namespace_has_a_budget_for_bodies,
        transport::no_tenant_replaces_the_default_certificate_of_another,
        transport::a_host_is_passed_through_for_its_source_ranges,
        transport::a_reset_response_is_complete_only_after_its_end,
        process::a_proxy_that_hangs_is_killed,
        process::every_thread_is_confined,
        process::no_request_is_lost_when_proxies_take_over,
        process::requests_are_counted_and_logged,
        protocols::an_unsent_request_goes_to_another_endpoint,
        protocols::an_http2_preface_may_arrive_in_parts,
        protocols::http2_calls_do_not_wait_for_each_other,
        protocols::unusual_clients_get_their_responses,
        protocols::a_mirror_gets_the_body,
        protocols::a_namespace_cannot_take_all_mirrors,
        protocols::only_trusted_proxies_name_the_client,
        protocols::certificates_are_validated_in_both_directions,
        policy::annotations_limit_requests,
        policy::annotations_authenticate_requests,
        implicit::only_ingresses_get_the_behavior_of_nginx,
        implicit::targets_are_rewritten_as_in_nginx,
        implicit::a_query_keeps_its_quotes,
        implicit::a_key_keeps_its_endpoint,
        implicit::credentials_reach_only_those_who_check_them,
        policy::a_cookie_keeps_its_endpoint,
        policy::rules_beyond_their_budgets_answer_500,
    ];
    let trials = tests.map(|(name, test)| {
        Trial::test(name, move || {
            let runtime = tokio::runtime::Builder::new_multi_thread()
                .worker_threads(2)
                .enable_all()
                .build()?;
            Ok(runtime.block_on(async { tokio::time::timeout(WITHIN, test()).await })?)
        })
    });
    libtest_mimic::run(&Arguments::from_args(), trials.into()).exit_code()
}

fn listener() -> Value {
    json!({"socket": {"gateway": "a/front", "port": 80}, "hostname": "", "tls": false})
}

fn target(service: &str) -> Value {
    json!({"service": service, "port": "", "h2c": false})
}

/// The policy for these annotations of ingress-nginx.
fn policy(annotations: &[(&str, &str)]) -> Value {
    let all = annotations.iter().map(|(name, value)| {
        (
            format!("nginx.ingress.kubernetes.io/{name}"),
            (*value).to_owned(),
        )
    });
    let parsed = Annotations::parse(&all.collect());
    assert!(
        parsed
            .findings
            .iter()
            .all(|finding| finding.warning().is_none()),
        "{:?}",
        parsed.findings
    );
    json!(parsed.policy)
}

impl Proxy {
    async fn start(edge: Value) -> Self {
        Self::with(json!({"listeners": [listener()], "frontend": {"edge": edge}})).await
    }

    async fn with(gateway: Value) -> Self {
        let dir = tempfile::tempdir().unwrap();
        let options = Options {
            addresses: vec![[127, 0, 0, 1].into()],
            dir: dir.path().to_owned(),
            traces: None,
        };
        let process = Process::start(&options).await.unwrap();
        let address = ([0; 4], 0).into();
        let mut proxy = Self {
            process,
            options,
            gateway: gateway.clone(),
            address,
            dir,
        };
        proxy.set("gateway-1", gateway).await;
        proxy
    }

    async fn set(&mut self, name: &str, part: Value) {
        self.process
            .apply(Input::Part(name.to_owned(), from_value(part).unwrap()))
            .await
            .unwrap();
        let synced = self.process.sync(Default::default()).await.unwrap();
        self.address = synced.report.values().next().unwrap()[0];
    }

    async fn set_endpoints(&mut self, service: &str, endpoints: &[SocketAddr]) {
        let ports = [(String::new(), endpoints.to_vec())].into();
        self.process
            .apply(Input::Endpoints(service.to_owned(), ports))
            .await
            .unwrap();
    }

    /// A part with one rule for all requests, to the Service `a/web`, on the first listener.
    fn route(&self) -> Value {
        let rule = json!({"matches": [{}], "backends": [{"weight": 1, "target": target("a/web")}]});
        json!({
            "rank": [0, "a/web"],
            "routes": [{
                "listeners": [self.gateway["listeners"][0]],
                "hostnames": [""],
                "rules": [rule],
            }],
        })
    }

    /// Sets [`Proxy::route`], with further fields.
    async fn serve(&mut self, endpoints: &[SocketAddr], fields: Value) {
        let mut part = self.route();
        part.as_object_mut()
            .unwrap()
            .extend(fields.as_object().unwrap().clone());
        self.set_endpoints("a/web", endpoints).await;
        self.set("ingress-1", part).await;
    }

    /// The response to one request on a new connection. `lines` are further headers, each with
    /// CRLF.
    async fn get(&self, path: &str, lines: &str) -> String {
        Client::connect(self.address)
            .await
            .request(&format!("GET {path}"), lines, "")
            .await
    }
}

impl Drop for Proxy {
    fn drop(&mut self) {
        let id = self
            .process
            .id()
            .map(|id| nix::unistd::Pid::from_raw(id.cast_signed()));
        id.into_iter()
            .for_each(|id| _ = nix::sys::signal::kill(id, nix::sys::signal::Signal::SIGKILL));
        skep_proxy::stop(self.dir.path()).unwrap();
    }
}

#[track_caller]
fn assert_has(response: &str, parts: &[&str]) {
    assert!(
        parts.iter().all(|part| response.contains(part)),
        "expected {parts:?} in:\n{response}"
    );
}
