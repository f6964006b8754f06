//! The hostile user: creates, patches, reads and deletes generated objects.

use std::collections::{BTreeMap, HashMap, VecDeque};
use std::io::Write as _;
use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use http::{Method, StatusCode};
use parking_lot::{Mutex, MutexGuard};
use rand::RngExt as _;
use rand::seq::{IndexedRandom as _, IteratorRandom as _};
use serde_json::{Value, json};

use crate::api::{Api, JSON, MERGE_PATCH};
use crate::generate::{Generator, fill_in};
use crate::namespace::Namespace;
use crate::schema::{Kind, Schemas};

/// The objects that one worker keeps, so that the controllers and the node get to see them.
const LIVE_LEN_MAX: usize = 16;
/// Accepted objects of a kind that later ones are derived from.
const CORPUS_LEN_MAX: usize = 32;
/// How many requests are kept, to find the cause of a failure.
const RECENT_LEN_MAX: usize = 256;
/// The pause between the requests of the worker whose pods run.
const NODE_INTERVAL: Duration = Duration::from_millis(300);
/// That worker also deletes an object after this many requests. Otherwise its pods could fill the
/// quota, and never stop.
const NODE_DELETION_STEPS: u64 = 5;
/// The kinds that a node acts on, each as often as it is to be chosen.
const NODE_KINDS: &[&str] = &[
    "Pod",
    "Pod",
    "Pod",
    "Pod",
    "Service",
    "Service",
    "NetworkPolicy",
    "Ingress",
    "Job",
    "StatefulSet",
    "DaemonSet",
];
const REPLICA_COUNTS: [&str; 4] = [
    "/spec/replicas",
    "/spec/minReplicas",
    "/spec/parallelism",
    "/spec/jobTemplate/spec/parallelism",
];
const REPRESENTATIONS: &[&str] = &[
    JSON,
    "application/yaml",
    "application/vnd.kubernetes.protobuf,application/json",
    "application/json;as=Table;g=meta.k8s.io;v=v1",
];

/// State shared by the workers of a run.
pub(crate) struct Tenant<'a> {
    pub(crate) api: Api,
    /// For dry runs with cluster-scoped kinds, which the tenant cannot write.
    pub(crate) admin: &'a Api,
    pub(crate) schemas: &'a Schemas,
    /// The kinds to generate.
    pub(crate) kinds: Vec<&'a Kind>,
    /// The share of requests with long lists or strings.
    pub(crate) large: f64,
    pub(crate) history: Mutex<History>,
}

#[derive(Default)]
pub(crate) struct History {
    /// Stored objects by kind: one for each accepted create, update or patch.
    pub(crate) stored: BTreeMap<String, u64>,
    pub(crate) refused: u64,
    pub(crate) sent_bytes: u64,
    /// The request that took longest.
    pub(crate) slowest: (Duration, String),
    recent: VecDeque<(String, Vec<u8>)>,
}

impl History {
    pub(crate) fn objects(&self) -> u64 {
        self.stored.values().sum()
    }

    /// Writes the last requests, oldest first: a line for each, and a line for its body.
    pub(crate) fn write_recent(&self, path: &Path) -> Result<()> {
        let mut file = std::fs::File::create(path)?;
        for (request, body) in &self.recent {
            writeln!(file, "{request}\n{}", String::from_utf8_lossy(body))?;
        }
        Ok(())
    }
}

impl Tenant<'_> {
    pub(crate) fn history(&self) -> MutexGuard<'_, History> {
        self.history.lock()
    }

    /// Sends requests until the run has stored this many objects.
    pub(crate) async fn work(&self, namespace: &Namespace, seed: u64, objects: u64) -> Result<()> {
        if namespace.runs_pods
            && !self
                .kinds
                .iter()
                .any(|kind| NODE_KINDS.contains(&kind.name.as_str()))
        {
            return Ok(());
        }
        let generator = Generator::new(self.schemas, seed);
        let mut worker = Worker {
            tenant: self,
            namespace,
            generator,
            live: VecDeque::new(),
            corpus: HashMap::new(),
        };
        for number in 0_u64.. {
            if self.history().objects() >= objects {
                break;
            }
            ensure!(!skep_testkit::stopping(), "interrupted");
            worker.step(&format!("o{seed}-{number}")).await?;
            if namespace.runs_pods {
                tokio::time::sleep(NODE_INTERVAL).await;
                if number.is_multiple_of(NODE_DELETION_STEPS)
                    && worker.live.len() > LIVE_LEN_MAX / 4
                {
                    worker.delete_oldest().await?;
                }
            }
        }
        Ok(())
    }

    /// Returns whether the request was accepted. Any refusal is fine, but no server error.
    async fn send(
        &self,
        api: &Api,
        method: Method,
        path: &str,
        media_type: &str,
        body: Option<&Value>,
    ) -> Result<bool> {
        let request = format!("{method} {path} {media_type}");
        let body = body.map(serde_json::to_vec).transpose()?;
        let body = body.unwrap_or_default();
        let began = Instant::now();
        {
            let mut history = self.history();
            history.sent_bytes += body.len() as u64;
            if history.recent.len() == RECENT_LEN_MAX {
                history.recent.pop_front();
            }
            history.recent.push_back((request.clone(), body.clone()));
        }
        let answer = api.send(method, path, media_type, body).await?;
        // Upstream also answers 500 to an applied configuration that does not fit the schema.
        let is_expected = || {
            answer.status == StatusCode::GATEWAY_TIMEOUT
                || answer.text().contains("failed to create typed")
        };
        ensure!(
            !answer.status.is_server_error() || is_expected(),
            "{request}: {}",
            answer.text()
        );
        let mut history = self.history();
        history.refused += u64::from(!answer.status.is_success());
        if began.elapsed() > history.slowest.0 {
            history.slowest = (began.elapsed(), request);
        }
        Ok(answer.status.is_success())
    }
}

struct Worker<'a> {
    tenant: &'a Tenant<'a>,
    namespace: &'a Namespace,
    generator: Generator<'a>,
    /// Objects with their paths, oldest first.
    live: VecDeque<(&'a Kind, String, Value)>,
    corpus: HashMap<String, Vec<Value>>,
}

impl<'a> Worker<'a> {
    async fn step(&mut self, name: &str) -> Result<()> {
        // The node gets few objects, so more of them are large.
        let large = if self.namespace.runs_pods {
            (self.tenant.large * 40.0).min(0.8)
        } else {
            self.tenant.large
        };
        let is_large = self.generator.random.random_bool(large);
        let target = self.generator.random.random_range(0..2 * LIVE_LEN_MAX);
        match self.live.get(target).cloned() {
            Some((kind, path, object)) => self.patch(kind, &path, object, is_large).await,
            None => self.create(name, is_large).await,
        }
    }

    async fn create(&mut self, name: &str, is_large: bool) -> Result<()> {
        let tenant = self.tenant;
        let kind = self.choose_kind();
        let collection = kind.path(&self.namespace.name);
        let known = self
            .corpus
            .get(&collection)
            .and_then(|known| known.choose(&mut self.generator.random))
            .cloned();
        // The seeds have the lists that are worth growing, and the corpus loses some of them.
        let known = known.filter(|_| {
            self.generator
                .random
                .random_bool(if is_large { 0.2 } else { 0.8 })
        });
        let example = kind.examples.values().choose(&mut self.generator.random);
        let example =
            example.filter(|_| kind.seeds.is_empty() || self.generator.random.random_bool(0.4));
        let mut object = known
            .or_else(|| example.cloned())
            .unwrap_or_else(|| self.generator.seed(kind));
        self.change(kind, &mut object, is_large);
        (object["apiVersion"], object["kind"]) =
            (kind.api_version.as_str().into(), kind.name.as_str().into());
        object["metadata"]["name"] = name.into();
        if !kind.is_namespaced {
            let path = format!("{collection}?dryRun=All");
            if tenant
                .send(tenant.admin, Method::POST, &path, JSON, Some(&object))
                .await?
                && !is_large
            {
                self.remember(collection, object);
            }
            return Ok(());
        }
        if !tenant
            .send(&tenant.api, Method::POST, &collection, JSON, Some(&object))
            .await?
        {
            return Ok(());
        }
        let path = format!("{collection}/{name}");
        self.stored(kind, &path, is_large).await?;
        // The garbage collector deletes objects with made-up owners at once.
        if !is_large && object["metadata"]["ownerReferences"].is_null() {
            self.remember(collection, object.clone());
        }
        self.live.push_back((kind, path, object));
        if self.live.len() > LIVE_LEN_MAX {
            self.delete_oldest().await?;
        }
        Ok(())
    }

    async fn delete_oldest(&mut self) -> Result<()> {
        let Some((_, path, _)) = self.live.pop_front() else {
            return Ok(());
        };
        let policy = self
            .generator
            .pick(&["Background", "Background", "Foreground"]);
        let url = format!("{path}?propagationPolicy={policy}");
        self.tenant
            .send(&self.tenant.api, Method::DELETE, &url, JSON, None)
            .await
            .map(drop)
    }

    async fn patch(
        &mut self,
        kind: &'a Kind,
        path: &str,
        before: Value,
        is_large: bool,
    ) -> Result<()> {
        let mut object = before.clone();
        self.change(kind, &mut object, is_large);
        object["metadata"]["name"] = before["metadata"]["name"].clone();
        (object["apiVersion"], object["kind"]) =
            (before["apiVersion"].clone(), before["kind"].clone());
        let mut method = Method::PATCH;
        let mut url = path.to_owned();
        let (media_type, body) = match self.generator.random.random_range(0..5) {
            _ if is_large && self.generator.random.random_bool(0.1) => {
                ("application/json-patch+json", self.generator.self_copies())
            }
            0 => (MERGE_PATCH, object),
            1 => ("application/strategic-merge-patch+json", object),
            2 => {
                let changed = object
                    .as_object()
                    .into_iter()
                    .flatten()
                    .filter(|(key, value)| before[key] != **value);
                let changed = changed.filter(|(key, _)| *key != "metadata");
                let operations = changed.map(
                    |(key, value)| json!({"op": "add", "path": format!("/{key}"), "value": value}),
                );
                ("application/json-patch+json", operations.collect())
            }
            3 => {
                url += "?fieldManager=fuzzer&force=true";
                ("application/apply-patch+yaml", object)
            }
            _ => {
                method = Method::PUT;
                (JSON, object)
            }
        };
        if self
            .tenant
            .send(&self.tenant.api, method, &url, media_type, Some(&body))
            .await?
        {
            self.stored(kind, path, is_large).await?;
        }
        Ok(())
    }

    /// Counts an object, and checks that large ones and some others can be read and written back.
    async fn stored(&mut self, kind: &Kind, path: &str, is_large: bool) -> Result<()> {
        *self
            .tenant
            .history()
            .stored
            .entry(format!("{} {}", kind.api_version, kind.name))
            .or_default() += 1;
        if is_large || self.generator.random.random_bool(0.05) {
            let representation = self.generator.pick(REPRESENTATIONS);
            self.tenant
                .send(&self.tenant.api, Method::GET, path, representation, None)
                .await?;
            let unchanged = format!("{path}?dryRun=All");
            let answer = self
                .tenant
                .api
                .send(Method::PATCH, &unchanged, MERGE_PATCH, b"{}".into())
                .await?;
            ensure!(
                answer.status != StatusCode::UNPROCESSABLE_ENTITY,
                "an empty patch of {path}: {}",
                answer.text()
            );
        }
        Ok(())
    }

    fn choose_kind(&mut self) -> &'a Kind {
        loop {
            let name = self
                .namespace
                .runs_pods
                .then(|| self.generator.pick(NODE_KINDS));
            let is_namespaced = name.is_some() || self.generator.random.random_bool(0.95);
            let is_wanted = |kind: &&Kind| {
                kind.is_namespaced == is_namespaced && name.is_none_or(|it| it == kind.name)
            };
            let kinds: Vec<&Kind> = self
                .tenant
                .kinds
                .iter()
                .copied()
                .filter(is_wanted)
                .collect();
            if let Some(kind) = kinds.choose(&mut self.generator.random) {
                return kind;
            }
        }
    }

    fn change(&mut self, kind: &'a Kind, object: &mut Value, is_large: bool) {
        for _ in 0..self
            .generator
            .pick(if is_large { &[0, 0, 1] } else { &[1, 1, 2] })
        {
            self.generator.mutate(&kind.schema, "", object);
        }
        if self.generator.random.random_bool(0.3) {
            self.generator.mutate_text(kind, object);
        }
        if is_large {
            self.generator.grow(object);
        }
        // A high replica count makes thousands of pods, so it counts as large.
        for count in REPLICA_COUNTS {
            match object.pointer_mut(count) {
                Some(count) if is_large && self.generator.random.random_bool(0.2) => {
                    *count = i32::MAX.into();
                }
                Some(count) if !is_large && count.as_i64() > Some(3) => *count = 3.into(),
                _ => {}
            }
        }
        fill_in(object, &self.namespace.name, "web");
        if !self.namespace.runs_pods {
            keep_pending(object);
        }
    }

    fn remember(&mut self, collection: String, object: Value) {
        let known = self.corpus.entry(collection).or_default();
        if known.len() == CORPUS_LEN_MAX {
            known.swap_remove(self.generator.random.random_range(0..CORPUS_LEN_MAX));
        }
        known.push(object);
    }
}

/// Keeps the pods of an object off the node.
fn keep_pending(value: &mut Value) {
    let Value::Object(fields) = value else { return };
    if fields.contains_key("containers") {
        fields.entry("nodeSelector").or_insert_with(|| json!({}))["no"] = "node".into();
    }
    fields.values_mut().for_each(keep_pending);
}
