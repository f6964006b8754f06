//! Probes: one task per running container and probe kind. The pod worker reads their results.

mod counts;
mod grpc;
mod http;
mod prober;
mod run;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use k8s_openapi::api::core::v1::{Pod, Probe};
use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::task::AbortHandle;

pub(crate) use counts::ProbeCounts;
pub(crate) use http::HttpTarget;
pub(crate) use run::output;

use crate::context::SharedContext;
use crate::pod::{Container, Runtime, State, Unhealthy, container_id, containers, host_network};
use prober::Prober;

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Kind {
    Startup,
    Liveness,
    Readiness,
}

impl Kind {
    fn name(self) -> &'static str {
        match self {
            Self::Startup => "Startup",
            Self::Liveness => "Liveness",
            Self::Readiness => "Readiness",
        }
    }

    fn probe(self, container: &k8s_openapi::api::core::v1::Container) -> Option<&Probe> {
        match self {
            Self::Startup => container.startup_probe.as_ref(),
            Self::Liveness => container.liveness_probe.as_ref(),
            Self::Readiness => container.readiness_probe.as_ref(),
        }
    }
}

const KINDS: [Kind; 3] = [Kind::Startup, Kind::Liveness, Kind::Readiness];

/// Whether a probe succeeds, by container id and kind, once it has reached its threshold.
pub(crate) type Verdicts = Arc<Mutex<BTreeMap<(String, Kind), bool>>>;

/// The probes of one pod.
pub(crate) struct Probes {
    context: SharedContext,
    wake: Arc<Notify>,
    verdicts: Verdicts,
    tasks: BTreeMap<(String, Kind), AbortHandle>,
    /// The probes of each running container, with the grace period that a probe sets for its kill.
    running: BTreeMap<String, Vec<(Kind, Option<i64>)>>,
}

impl Probes {
    pub(crate) fn new(context: SharedContext, wake: Arc<Notify>) -> Self {
        Self {
            context,
            wake,
            verdicts: Verdicts::default(),
            tasks: BTreeMap::new(),
            running: BTreeMap::new(),
        }
    }

    /// Starts the probes of new containers and ends those of containers that no longer run. An
    /// ending pod keeps its readiness probes only. Until its `postStart` hook has returned, a
    /// container that is `starting` is not probed, and is neither started nor ready.
    pub(crate) fn sync(
        &mut self,
        pod: &Arc<Pod>,
        runtime: &Runtime,
        starting: &BTreeSet<String>,
        stop: bool,
    ) {
        self.running.clear();
        for container in containers(pod) {
            let has_hook = container
                .lifecycle
                .as_ref()
                .is_some_and(|hooks| hooks.post_start.is_some());
            if has_hook && starting.contains(&container.name) {
                continue;
            }
            let Some(instance) = runtime.latest(&container.name).filter(|it| it.running()) else {
                continue;
            };
            let kinds: Vec<_> = KINDS
                .into_iter()
                .filter_map(|kind| {
                    Some((
                        kind,
                        kind.probe(container)?.termination_grace_period_seconds,
                    ))
                })
                .collect();
            self.adopt(pod, instance, &kinds);
            self.running.insert(instance.id.clone(), kinds.clone());
            let started = self.is_started(&instance.id);
            for (kind, _) in kinds {
                let due = match kind {
                    Kind::Startup => !started && !stop,
                    Kind::Liveness => started && !stop,
                    Kind::Readiness => started,
                };
                let key = (instance.id.clone(), kind);
                if due && !self.tasks.contains_key(&key) {
                    self.spawn(pod, container, instance, runtime, kind);
                } else if !due && let Some(task) = self.tasks.remove(&key) {
                    task.abort();
                }
            }
        }
        let running = &self.running;
        self.tasks.retain(|(id, _), task| {
            let keep = running.contains_key(id);
            if !keep {
                task.abort();
            }
            keep
        });
        self.verdicts
            .lock()
            .retain(|(id, _), _| running.contains_key(id));
    }

    /// Keeps the API's result for a container that predates this process, until its probes report.
    fn adopt(&self, pod: &Pod, instance: &Container, kinds: &[(Kind, Option<i64>)]) {
        if kinds
            .iter()
            .any(|(kind, _)| self.tasks.contains_key(&(instance.id.clone(), *kind)))
        {
            return;
        }
        let status = pod.status.as_ref();
        let lists =
            status.map(|status| [&status.container_statuses, &status.init_container_statuses]);
        let id = container_id(&instance.id);
        let known = lists
            .into_iter()
            .flatten()
            .flat_map(|list| list.iter().flatten())
            .find(|status| status.container_id.as_deref() == Some(&id));
        let Some(known) = known else { return };
        let mut verdicts = self.verdicts.lock();
        for (kind, _) in kinds {
            let passed_before = match kind {
                Kind::Startup => known.started == Some(true),
                Kind::Readiness => known.ready,
                Kind::Liveness => false,
            };
            if passed_before {
                verdicts.entry((instance.id.clone(), *kind)).or_insert(true);
            }
        }
    }

    fn spawn(
        &mut self,
        pod: &Arc<Pod>,
        container: &k8s_openapi::api::core::v1::Container,
        instance: &Container,
        runtime: &Runtime,
        kind: Kind,
    ) {
        let Some(probe) = kind.probe(container).cloned() else {
            return;
        };
        let State::Running { started } = instance.state else {
            return;
        };
        let sandbox_ip = runtime
            .ready_sandbox()
            .and_then(|sandbox| sandbox.ips.first().copied());
        let ip = if host_network(pod) {
            Some(self.context.options.node_ip)
        } else {
            sandbox_ip
        };
        let prober = Prober {
            context: self.context.clone(),
            pod: pod.clone(),
            container: container.clone(),
            container_id: instance.id.clone(),
            started,
            ip,
            kind,
            probe,
            verdicts: self.verdicts.clone(),
            wake: self.wake.clone(),
        };
        let task = tokio::spawn(prober.run());
        self.tasks
            .insert((instance.id.clone(), kind), task.abort_handle());
    }

    fn verdict(&self, id: &str, kind: Kind) -> Option<bool> {
        self.verdicts.lock().get(&(id.to_owned(), kind)).copied()
    }

    fn probed(&self, id: &str, kind: Kind) -> bool {
        self.running
            .get(id)
            .is_some_and(|kinds| kinds.iter().any(|(it, _)| *it == kind))
    }

    fn is_started(&self, id: &str) -> bool {
        !self.probed(id, Kind::Startup) || self.verdict(id, Kind::Startup) == Some(true)
    }

    /// Ids of running containers that have passed their startup probe or have none.
    pub(crate) fn started(&self) -> BTreeSet<String> {
        self.running
            .keys()
            .filter(|id| self.is_started(id))
            .cloned()
            .collect()
    }

    /// Ids of running containers that pass their readiness probe or have none.
    pub(crate) fn ready(&self) -> BTreeSet<String> {
        let passes = |id: &String| {
            !self.probed(id, Kind::Readiness) || self.verdict(id, Kind::Readiness) == Some(true)
        };
        self.running
            .keys()
            .filter(|id| self.is_started(id) && passes(id))
            .cloned()
            .collect()
    }

    /// Running containers that have failed their startup or liveness probe.
    pub(crate) fn unhealthy(&self) -> BTreeMap<String, Unhealthy> {
        let mut unhealthy = BTreeMap::new();
        for (id, kinds) in &self.running {
            for (kind, grace_s) in kinds {
                if *kind != Kind::Readiness && self.verdict(id, *kind) == Some(false) {
                    unhealthy.insert(
                        id.clone(),
                        Unhealthy {
                            probe: kind.name(),
                            grace_s: *grace_s,
                        },
                    );
                }
            }
        }
        unhealthy
    }
}

impl Drop for Probes {
    fn drop(&mut self) {
        for task in self.tasks.values() {
            task.abort();
        }
    }
}
