//! HTTP extenders: servers that filter and score nodes, choose among victims, and bind.
//!
//! The messages are those of `k8s.io/kube-scheduler/extender/v1`.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use k8s_openapi::api::core::v1::{Node, Pod};
use kube::Client;
use kube::config::Kubeconfig;
use serde::de::DeserializeOwned;
use serde_json::{Map, Value, json};
use skep_informer::Informer;
use tracing::warn;

use crate::config::{Config, ConfigError, ExtenderConfig};
use crate::framework::{Refusal, SCORE_MAX};
use crate::plan::Extended;
use crate::pod_info::{PodInfo, PodResources};
use crate::preemption::Candidate;

const TIMEOUT_DEFAULT: Duration = Duration::from_secs(5);
/// The best score that an extender can give a node.
const EXTENDER_SCORE_MAX: i64 = 10;

/// The extenders of a configuration, in order.
pub(crate) struct Extenders {
    all: Vec<Extender>,
    nodes: Informer<Node>,
    pods: Informer<Pod>,
}

struct Extender {
    config: ExtenderConfig,
    client: Client,
}

impl Extenders {
    pub(crate) async fn new(
        config: &Config,
        nodes: Informer<Node>,
        pods: Informer<Pod>,
    ) -> Result<Self, ConfigError> {
        let mut all = Vec::new();
        for (index, config) in config.extenders.iter().enumerate() {
            let client = connect(config)
                .await
                .map_err(|error| format!("extenders[{index}]: {error:#}"))?;
            all.push(Extender {
                config: config.clone(),
                client,
            });
        }
        Ok(Self { all, nodes, pods })
    }

    /// Whether any of them filters or scores nodes for a pod.
    pub(crate) fn filter_or_prioritize(&self, pod: &PodInfo) -> bool {
        self.of(pod, |config| &config.filter_verb)
            .chain(self.of(pod, |config| &config.prioritize_verb))
            .next()
            .is_some()
    }

    /// Calls the extenders to filter and score nodes. An extender that fails to score is skipped.
    pub(crate) async fn filter_and_prioritize(
        &self,
        pod: &PodInfo,
        mut nodes: Vec<String>,
    ) -> Result<Extended, String> {
        let mut extended = Extended::new();
        for (extender, verb) in self.of(pod, |config| &config.filter_verb) {
            if nodes.is_empty() {
                break;
            }
            let answer = extender.call(verb, self.args(extender, pod, &nodes)).await;
            let Some(answer) = extender.unless_ignorable(answer)? else {
                continue;
            };
            let passed = passed_nodes(&answer);
            for node in nodes.extract_if(.., |node| !passed.contains(node.as_str())) {
                let reason = |list| Some(field(&answer, list).get(&node)?.as_str()?.to_owned());
                let refusal = reason("FailedAndUnresolvableNodes").map(Refusal::unresolvable);
                let refusal = refusal.or_else(|| reason("FailedNodes").map(Refusal::unschedulable));
                extended.extend(refusal.map(|refusal| (node, Err(refusal))));
            }
        }
        extended.extend(nodes.iter().map(|node| (node.clone(), Ok(0))));
        let scorers = self
            .of(pod, |config| &config.prioritize_verb)
            .filter(|_| nodes.len() > 1);
        let calls = scorers.map(async |(extender, verb)| {
            (
                extender,
                extender.call(verb, self.args(extender, pod, &nodes)).await,
            )
        });
        for (extender, answer) in futures::future::join_all(calls.collect::<Vec<_>>()).await {
            let answer = answer
                .inspect_err(|error| {
                    warn!(error, "extender failed to score nodes; ignoring its scores");
                })
                .unwrap_or_default();
            for rated in items(&answer) {
                let score = field(rated, "Score")
                    .as_i64()
                    .unwrap_or(0)
                    .clamp(0, EXTENDER_SCORE_MAX);
                if let Some(Ok(total)) = field(rated, "Host")
                    .as_str()
                    .and_then(|node| extended.get_mut(node))
                {
                    *total += score
                        * i64::from(extender.config.weight)
                        * (SCORE_MAX / EXTENDER_SCORE_MAX);
                }
            }
        }
        Ok(extended)
    }

    /// Calls the extenders to drop candidates and change their victims. `victim` finds a pod of a
    /// node by its UID.
    pub(crate) async fn process_preemption(
        &self,
        pod: &PodInfo,
        mut candidates: Vec<Candidate>,
        victim: impl Fn(&str, &str) -> Option<Arc<PodResources>>,
    ) -> Result<Vec<Candidate>, String> {
        for (extender, verb) in self.of(pod, |config| &config.preempt_verb) {
            if candidates.is_empty() {
                break;
            }
            let is_meta = extender.config.node_cache_capable;
            let describe = |victim: &Arc<PodResources>| match is_meta {
                true => Some(json!({"UID": victim.uid})),
                false => self
                    .pods
                    .get(&victim.class.namespace, &victim.name)
                    .map(|pod| json!(pod)),
            };
            let of_node = |candidate: &Candidate| {
                let pods: Vec<_> = candidate.victims.iter().filter_map(describe).collect();
                (
                    candidate.node.clone(),
                    json!({"Pods": pods, "NumPDBViolations": candidate.violations}),
                )
            };
            let key = if is_meta {
                "NodeNameToMetaVictims"
            } else {
                "NodeNameToVictims"
            };
            let args =
                json!({"Pod": pod.pod, key: candidates.iter().map(of_node).collect::<Map<_, _>>()});
            let Some(answer) = extender.unless_ignorable(extender.call(verb, args).await)? else {
                continue;
            };
            candidates.retain_mut(|candidate| {
                let victims = &field(&answer, "NodeNameToMetaVictims")[&candidate.node];
                let uids = items(field(victims, "Pods"))
                    .iter()
                    .map(|pod| field(pod, "UID").as_str());
                let found: Option<Vec<_>> = uids.map(|uid| victim(&candidate.node, uid?)).collect();
                candidate.victims = found.unwrap_or_default();
                candidate.violations =
                    field(victims, "NumPDBViolations").as_u64().unwrap_or(0) as usize;
                !candidate.victims.is_empty()
            });
        }
        Ok(candidates)
    }

    /// Lets an extender bind the pod. Returns whether there is one that does.
    pub(crate) async fn bind(&self, pod: &PodInfo, node: &str) -> Result<bool, String> {
        let Some((extender, verb)) = self.of(pod, |config| &config.bind_verb).next() else {
            return Ok(false);
        };
        let args = json!({
            "PodName": pod.name(),
            "PodNamespace": pod.namespace(),
            "PodUID": pod.uid(),
            "Node": node,
        });
        Ok(extender
            .unless_ignorable(extender.call(verb, args).await)?
            .is_some())
    }

    /// The extenders that have a verb and are interested in a pod, with that verb.
    fn of<'a>(
        &'a self,
        pod: &'a PodInfo,
        verb: fn(&ExtenderConfig) -> &String,
    ) -> impl Iterator<Item = (&'a Extender, &'a str)> {
        let all = self
            .all
            .iter()
            .map(move |extender| (extender, verb(&extender.config).as_str()));
        all.filter(|(extender, verb)| !verb.is_empty() && extender.cares_about(pod))
    }

    fn args(&self, extender: &Extender, pod: &PodInfo, nodes: &[String]) -> Value {
        if extender.config.node_cache_capable {
            return json!({"Pod": pod.pod, "NodeNames": nodes});
        }
        let items: Vec<_> = nodes
            .iter()
            .filter_map(|name| self.nodes.get("", name))
            .collect();
        json!({"Pod": pod.pod, "Nodes": {"items": items}})
    }
}

impl Extender {
    fn cares_about(&self, pod: &PodInfo) -> bool {
        let managed = &self.config.managed_resources;
        let resources = pod
            .containers()
            .filter_map(|container| container.resources.as_ref());
        let mut names = resources
            .flat_map(|all| all.requests.iter().chain(&all.limits))
            .flat_map(BTreeMap::keys);
        managed.is_empty() || names.any(|name| managed.iter().any(|managed| managed.name == *name))
    }

    async fn call(&self, verb: &str, args: Value) -> Result<Value, String> {
        let url = self.config.url_prefix.trim_end_matches('/');
        let answer = self
            .post(verb, &args)
            .await
            .map_err(|error| format!("extender {url}/{verb}: {error:#}"))?;
        match field(&answer, "Error").as_str() {
            Some(error) if !error.is_empty() => Err(error.to_owned()),
            _ => Ok(answer),
        }
    }

    async fn post<T: DeserializeOwned>(&self, verb: &str, args: &Value) -> anyhow::Result<T> {
        let request = http::Request::post(format!("/{verb}"))
            .header(http::header::CONTENT_TYPE, "application/json");
        let request = request.body(serde_json::to_vec(args)?)?;
        let timeout = self
            .config
            .http_timeout
            .filter(|timeout| timeout.is_positive());
        let timeout = timeout.map_or(TIMEOUT_DEFAULT, jiff::SignedDuration::unsigned_abs);
        Ok(tokio::time::timeout(timeout, self.client.request(request)).await??)
    }

    /// Turns the error of an ignorable extender into `Ok(None)`.
    fn unless_ignorable(&self, answer: Result<Value, String>) -> Result<Option<Value>, String> {
        match answer {
            Err(error) if self.config.ignorable => {
                warn!(error, "ignorable extender failed; skipping it");
                Ok(None)
            }
            answer => answer.map(Some),
        }
    }
}

async fn connect(config: &ExtenderConfig) -> anyhow::Result<Client> {
    let tls = &config.tls_config;
    // Upstream's meaning of `enableHTTPS` without a CA.
    let is_unchecked = config.enable_https && tls.ca_file.is_none() && tls.ca_data.is_none();
    let cluster = json!({
        "server": config.url_prefix.trim_end_matches('/'),
        "insecure-skip-tls-verify": tls.insecure || is_unchecked,
        "tls-server-name": tls.server_name,
        "certificate-authority": tls.ca_file,
        "certificate-authority-data": tls.ca_data,
    });
    let user = json!({
        "client-certificate": tls.cert_file,
        "client-certificate-data": tls.cert_data,
        "client-key": tls.key_file,
        "client-key-data": tls.key_data,
    });
    let kubeconfig: Kubeconfig = serde_json::from_value(json!({
        "clusters": [{"name": "extender", "cluster": cluster}],
        "users": [{"name": "scheduler", "user": user}],
        "contexts": [{"name": "only", "context": {"cluster": "extender", "user": "scheduler"}}],
        "current-context": "only",
    }))?;
    Ok(skep_kubeconfig::client(skep_kubeconfig::config(
        kubeconfig,
    )?)?)
}

/// A field of an object. Go ignores the case of its name, and extenders rely on that.
fn field<'a>(object: &'a Value, name: &str) -> &'a Value {
    let mut fields = object.as_object().into_iter().flatten();
    fields
        .find(|(key, _)| key.eq_ignore_ascii_case(name))
        .map_or(&Value::Null, |(_, value)| value)
}

fn items(list: &Value) -> &[Value] {
    list.as_array().map_or(&[], Vec::as_slice)
}

fn passed_nodes(answer: &Value) -> BTreeSet<&str> {
    let nodes = items(&field(answer, "Nodes")["items"])
        .iter()
        .map(|node| &node["metadata"]["name"]);
    let names = field(answer, "NodeNames");
    let names: Vec<&Value> = if names.is_array() {
        items(names).iter().collect()
    } else {
        nodes.collect()
    };
    names.into_iter().filter_map(Value::as_str).collect()
}
