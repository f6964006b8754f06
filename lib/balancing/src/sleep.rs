//! Scale to zero (ADR 354): a Service's annotations, its state, and what nodes report about it.
//!
//! The state is in the Service's status, where neither a replaced manifest nor its author can
//! change it. The API server adds it when it has authorized the annotations, which do nothing
//! without it.

mod exclusions;
pub mod report;

use std::collections::BTreeMap;
use std::fmt;

use k8s_openapi::api::core::v1::Service;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{Condition, Time};
use k8s_openapi::jiff::Timestamp;
use serde::Serialize;

pub use self::exclusions::{Exclusions, IGNORED_PORTS, IGNORED_SOURCES};
use crate::{FORWARDING_MODE, Invalid};

/// Annotation of a Service: the seconds without use until its workload is scaled to zero.
pub const IDLE: &str = "service.skep.io/idle-seconds";
/// Annotation of a Service: its workload, as a [`Target`].
pub const TARGET: &str = "service.skep.io/scale-target";
/// Annotation of a Service: the seconds that a connection waits for a backend.
pub const WAKE_TIMEOUT: &str = "service.skep.io/wake-timeout-seconds";
/// Annotation of a Service: `true` keeps its workload from being scaled in either direction.
pub const PAUSED: &str = "service.skep.io/scale-paused";
/// Annotation of a Service: whether to `count` an open connection without data as use, or to
/// `ignore` it.
pub const IDLE_CONNECTIONS: &str = "service.skep.io/idle-connections";
/// Annotation of a Service: whether TCP connections from outside `wake` it at once, or nodes
/// `answer` their handshakes, so that only data wakes it.
pub const EMPTY_CONNECTIONS: &str = "service.skep.io/empty-connections";
/// All annotations of a Service for scaling to zero.
pub const ANNOTATIONS: [&str; 8] = [
    IDLE,
    TARGET,
    WAKE_TIMEOUT,
    PAUSED,
    IDLE_CONNECTIONS,
    EMPTY_CONNECTIONS,
    IGNORED_PORTS,
    IGNORED_SOURCES,
];
/// Annotation that the controller gives a workload at zero: its replicas and its pod template from
/// before. It outlives the Service.
pub const BEFORE_SLEEP: &str = "service.skep.io/before-sleep";
/// The types of the conditions in which a Service has its [`State`].
pub const CONDITIONS: [&str; 3] = [ASLEEP, WAKE_REQUESTED, READINESS_UNKNOWN];
/// The longest wake timeout of a Service, in seconds. Linux gives up a `connect()` soon after.
#[doc(alias = "limit")]
pub const WAKE_TIMEOUT_MAX_S: u32 = 120;

const WAKE_TIMEOUT_DEFAULT_S: u32 = 60;
const IDLE_MAX_S: u32 = 30 * 24 * 3_600;
/// Nodes get no more of an annotation.
const VALUE_LEN_MAX: usize = 256;
/// For this many seconds after a wake, requests come from nodes that have not seen it yet.
const JUST_AWAKE_S: std::ops::Range<i64> = 0..2;
const ASLEEP: &str = "Asleep";
const WAKE_REQUESTED: &str = "WakeRequested";
const READINESS_UNKNOWN: &str = "ReadinessUnknown";

/// A workload with the `scale` subresource, in the Service's namespace.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Target {
    /// Empty for the core group.
    pub group: String,
    /// The plural name.
    pub resource: String,
    /// The object's name.
    pub name: String,
}

/// A Service's annotations.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Settings {
    /// [`TARGET`]
    pub target: Target,
    /// [`IDLE`]
    pub idle_s: u32,
    /// [`WAKE_TIMEOUT`]
    pub wake_timeout_s: u32,
    /// [`PAUSED`]
    pub is_paused: bool,
    /// [`IDLE_CONNECTIONS`] is `ignore`.
    pub ignores_idle_connections: bool,
    /// [`EMPTY_CONNECTIONS`] is `answer`.
    pub answers_empty_connections: bool,
    /// The traffic that is no use of the Service.
    pub exclusions: Exclusions,
}

/// What nodes do with a new connection. In all phases it waits if there is no backend.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
pub enum Phase {
    /// It goes to a backend.
    Awake,
    /// It waits, since the backends may be about to stop.
    Draining,
    /// It goes to a ready backend, and not to a terminating one.
    Asleep,
    /// The workload has replicas, and none is ready. Nodes get this as `Asleep`.
    Waking,
}

/// A Service's conditions.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct State {
    /// The workload that the Service's author may scale.
    pub target: Target,
    /// The phase.
    pub phase: Phase,
    /// When the phase began.
    pub since: Timestamp,
    /// The replicas before the controller scaled the workload to zero, or before a pause; else 0.
    pub replicas: i32,
    /// When a node reported a waiting connection, until the controller has acted on it.
    pub wake_requested: Option<Timestamp>,
    /// Whether an endpoint may be ready before its server listens. Nodes then keep connections
    /// waiting until the port is open.
    pub is_readiness_unknown: bool,
}

/// What a node's service tables and its ingress proxy need of the settings and the state.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
pub struct Sleep {
    /// [`WAKE_TIMEOUT`]
    pub wake_timeout_s: u32,
    /// Never `Waking`.
    pub phase: Phase,
    /// [`Settings::answers_empty_connections`]
    pub answers_empty_connections: bool,
}

impl Target {
    /// Parses the value of [`TARGET`]. Each part is safe as a segment of a URL.
    pub fn parse(text: &str) -> Option<Self> {
        let is_label = |label: &str| {
            !label.is_empty()
                && label
                    .bytes()
                    .all(|byte| matches!(byte, b'a'..=b'z' | b'0'..=b'9' | b'-'))
        };
        let (kind, name) = text.split_once('/')?;
        let (resource, group) = match kind {
            "deployment" | "deployment.apps" => ("deployments", "apps"),
            "statefulset" | "statefulset.apps" => ("statefulsets", "apps"),
            "replicationcontrollers" => (kind, ""),
            _ => kind.split_once('.')?,
        };
        let is_short = resource.len() + group.len() + name.len() + 2 <= VALUE_LEN_MAX;
        let is_valid = is_short && kind.split('.').chain(name.split('.')).all(is_label);
        is_valid.then(|| Self {
            group: group.to_owned(),
            resource: resource.to_owned(),
            name: name.to_owned(),
        })
    }
}

impl fmt::Display for Target {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let dot = if self.group.is_empty() { "" } else { "." };
        write!(f, "{}{dot}{}/{}", self.resource, self.group, self.name)
    }
}

impl Settings {
    /// `None` if the Service has none of the annotations.
    ///
    /// # Errors
    /// An annotation is invalid or missing, or the Service is of a kind that cannot wake.
    pub fn parse(service: &Service) -> Result<Option<Self>, Invalid> {
        let is_used =
            |all: &&BTreeMap<String, String>| ANNOTATIONS.iter().any(|key| all.contains_key(*key));
        let Some(all) = service.metadata.annotations.as_ref().filter(is_used) else {
            return Ok(None);
        };
        let value = |key: &str| all.get(key).map_or("", String::as_str);
        let seconds = |key: &'static str, max: u32| {
            let number = value(key)
                .parse::<u32>()
                .ok()
                .filter(|number| (1..=max).contains(number));
            number.ok_or_else(|| {
                Invalid::new(
                    key,
                    value(key),
                    format!("must be a number of seconds from 1 to {max}"),
                )
            })
        };
        let idle_s = seconds(IDLE, IDLE_MAX_S)?;
        let detail = "must be the workload to scale: deployment/NAME, statefulset/NAME or RESOURCE.GROUP/NAME";
        let target = Target::parse(value(TARGET))
            .ok_or_else(|| Invalid::new(TARGET, value(TARGET), detail))?;
        let wake_timeout_s = match all.contains_key(WAKE_TIMEOUT) {
            true => seconds(WAKE_TIMEOUT, WAKE_TIMEOUT_MAX_S)?,
            false => WAKE_TIMEOUT_DEFAULT_S,
        };
        // The first value is the default.
        let is_second = |key: &'static str, [first, second]: [&str; 2]| match all.get(key) {
            Some(text) if text != first && text != second => {
                let detail = format!("must be {first} or {second}");
                Err(Invalid::new(key, text, detail))
            }
            text => Ok(text.is_some_and(|text| text == second)),
        };
        let settings = Self {
            target,
            idle_s,
            wake_timeout_s,
            is_paused: is_second(PAUSED, ["false", "true"])?,
            ignores_idle_connections: is_second(IDLE_CONNECTIONS, ["count", "ignore"])?,
            answers_empty_connections: is_second(EMPTY_CONNECTIONS, ["wake", "answer"])?,
            exclusions: Exclusions::parse(all)?,
        };

        // The node that has answered a handshake must see the backend's replies.
        if settings.answers_empty_connections && value(FORWARDING_MODE) == "dsr" {
            let detail = format!("must be wake if {FORWARDING_MODE} is dsr");
            return Err(Invalid::new(EMPTY_CONNECTIONS, "answer", detail));
        }
        match obstacle(service) {
            Some(detail) => Err(Invalid::new(IDLE, value(IDLE), detail)),
            None => Ok(Some(settings)),
        }
    }

    /// The settings, if they are valid.
    pub fn of(service: &Service) -> Option<Self> {
        Self::parse(service).ok()?
    }
}

fn obstacle(service: &Service) -> Option<&'static str> {
    let spec = service.spec.as_ref()?;
    let address = spec
        .cluster_ips
        .iter()
        .flatten()
        .next()
        .or(spec.cluster_ip.as_ref());
    if spec.type_.as_deref() == Some("ExternalName")
        || address.is_some_and(|address| address == "None")
    {
        Some("must not be set without a cluster IP, at which connections wait")
    } else if spec.selector.as_ref().is_none_or(BTreeMap::is_empty) {
        Some("must not be set without spec.selector")
    } else if [&spec.internal_traffic_policy, &spec.external_traffic_policy]
        .iter()
        .any(|it| it.as_deref() == Some("Local"))
    {
        Some("must not be set if internalTrafficPolicy or externalTrafficPolicy is Local")
    } else {
        None
    }
}

impl Phase {
    /// All phases.
    pub const ALL: [Self; 4] = [Self::Awake, Self::Draining, Self::Asleep, Self::Waking];

    /// The reason of the condition.
    pub const fn name(self) -> &'static str {
        match self {
            Self::Awake => "Awake",
            Self::Draining => "Draining",
            Self::Asleep => "Asleep",
            Self::Waking => "Waking",
        }
    }

    fn of(condition: &Condition) -> Option<Self> {
        Self::ALL
            .into_iter()
            .find(|phase| phase.name() == condition.reason)
    }
}

impl State {
    /// The state of a Service that has just got its annotations.
    pub fn new(target: Target, now: Timestamp) -> Self {
        Self {
            target,
            phase: Phase::Awake,
            since: now,
            replicas: 0,
            wake_requested: None,
            is_readiness_unknown: false,
        }
    }

    /// Records that a connection waits. Returns whether that is a change.
    pub fn request_wake(&mut self, now: Timestamp) -> bool {
        let age_s = now.as_second() - self.since.as_second();
        let is_late = self.phase == Phase::Awake && JUST_AWAKE_S.contains(&age_s);
        let is_new = !is_late && self.wake_requested.is_none();
        if is_new {
            self.wake_requested = Some(now);
        }
        is_new
    }

    /// `None` if the Service has no valid one.
    pub fn of(service: &Service) -> Option<Self> {
        let own = condition(service, ASLEEP)?;
        let (target, replicas) = own
            .message
            .split_once(", replicas when awake: ")
            .unwrap_or((&own.message, "0"));
        Some(Self {
            target: Target::parse(target)?,
            phase: Phase::of(own)?,
            since: own.last_transition_time.0,
            replicas: replicas.parse().ok().filter(|replicas| *replicas >= 0)?,
            wake_requested: condition(service, WAKE_REQUESTED).map(|it| it.last_transition_time.0),
            is_readiness_unknown: condition(service, READINESS_UNKNOWN).is_some(),
        })
    }

    /// Sets or removes a Service's state. Other conditions stay.
    pub fn set(service: &mut Service, state: Option<&Self>) {
        let status = service.status.get_or_insert_default();
        let mut all = status.conditions.take().unwrap_or_default();
        all.retain(|one| !CONDITIONS.contains(&one.type_.as_str()));
        let new = |type_: &str, is_true: bool, reason: &str, message: String, time: Timestamp| {
            Condition {
                type_: type_.to_owned(),
                status: if is_true { "True" } else { "False" }.to_owned(),
                reason: reason.to_owned(),
                message,
                last_transition_time: Time(time),
                observed_generation: None,
            }
        };
        if let Some(Self {
            target,
            phase,
            since,
            replicas,
            wake_requested,
            is_readiness_unknown,
        }) = state
        {
            let message = match replicas {
                0 => target.to_string(),
                _ => format!("{target}, replicas when awake: {replicas}"),
            };
            all.push(new(
                ASLEEP,
                *phase == Phase::Asleep,
                phase.name(),
                message,
                *since,
            ));
            all.extend(
                wake_requested
                    .map(|time| new(WAKE_REQUESTED, true, "ConnectionWaits", String::new(), time)),
            );
            if *is_readiness_unknown {
                let message = "connections wait until a pod's port is open".to_owned();
                all.push(new(READINESS_UNKNOWN, true, "NotProbed", message, *since));
            }
        }
        status.conditions = (!all.is_empty()).then_some(all);
    }
}

impl Sleep {
    /// `None` if the Service does not scale to zero, or if that is paused.
    pub fn of(service: &Service) -> Option<Self> {
        let own = condition(service, ASLEEP)?;
        let settings = Settings::of(service).filter(|settings| !settings.is_paused)?;
        let phase = match Phase::of(own)? {
            Phase::Waking => Phase::Asleep,
            phase => phase,
        };
        Some(Self {
            wake_timeout_s: settings.wake_timeout_s,
            phase,
            answers_empty_connections: settings.answers_empty_connections,
        })
    }

    /// The conditions of a Service that nodes read. Their size is bounded.
    pub fn conditions(service: &Service) -> Option<Vec<Condition>> {
        let state = State {
            wake_requested: None,
            ..State::of(service)?
        };
        let mut bare = Service::default();
        State::set(&mut bare, Some(&state));
        bare.status?.conditions
    }
}

fn condition<'a>(service: &'a Service, type_: &str) -> Option<&'a Condition> {
    service
        .status
        .as_ref()?
        .conditions
        .as_ref()?
        .iter()
        .find(|one| one.type_ == type_)
}

#[cfg(test)]
mod tests {
    use k8s_openapi::serde_json::{Value, from_value, json};

    use super::*;

    fn service(annotations: &Value, spec: &Value) -> Service {
        from_value(json!({"metadata": {"annotations": annotations}, "spec": spec})).unwrap()
    }

    #[test]
    fn a_target_has_one_form_and_cannot_leave_its_path() {
        let parse = |text| Target::parse(text).map(|target| target.to_string());
        assert_eq!(parse("deployment/web").unwrap(), "deployments.apps/web");
        for text in [
            "statefulsets.apps/db",
            "replicationcontrollers/a",
            "rollouts.example.com/a.b",
        ] {
            assert_eq!(parse(text).unwrap(), text);
        }
        for text in [
            "web",
            "pods/a",
            "pods./a",
            "deployment/",
            "deployment/..",
            "deployment/a/b",
            "deployment/a?b",
        ] {
            assert_eq!(parse(text), None, "{text}");
        }
    }

    #[test]
    fn an_error_names_the_annotation_that_is_wrong_or_missing() {
        let valid = json!({IDLE: "5", TARGET: "deployment/a"});
        let spec = json!({"selector": {"a": "b"}});
        for (annotations, spec, wrong) in [
            (&json!({IDLE: "5"}), &spec, TARGET),
            (&json!({TARGET: "deployment/a"}), &spec, IDLE),
            (
                &json!({IDLE: "5", TARGET: "deployment/a", WAKE_TIMEOUT: "121"}),
                &spec,
                WAKE_TIMEOUT,
            ),
            (
                &json!({IDLE: "5", TARGET: "deployment/a", PAUSED: "yes"}),
                &spec,
                PAUSED,
            ),
            (
                &json!({IDLE: "5", TARGET: "deployment/a", IDLE_CONNECTIONS: "false"}),
                &spec,
                IDLE_CONNECTIONS,
            ),
            (
                &json!({
                    IDLE: "5",
                    TARGET: "deployment/a",
                    EMPTY_CONNECTIONS: "answer",
                    FORWARDING_MODE: "dsr",
                }),
                &spec,
                EMPTY_CONNECTIONS,
            ),
            (&json!({IGNORED_PORTS: "80"}), &spec, IDLE),
            (&valid, &json!({}), IDLE),
            (
                &valid,
                &json!({"selector": {"a": "b"}, "clusterIP": "None"}),
                IDLE,
            ),
            (
                &valid,
                &json!({"selector": {"a": "b"}, "internalTrafficPolicy": "Local"}),
                IDLE,
            ),
        ] {
            assert_eq!(
                Settings::parse(&service(annotations, spec))
                    .unwrap_err()
                    .annotation,
                wrong
            );
        }
    }

    #[test]
    fn the_annotations_do_nothing_without_a_state() {
        let mut web = service(
            &json!({IDLE: "5", TARGET: "deployment/a"}),
            &json!({"selector": {"a": "b"}}),
        );
        assert_eq!(Sleep::of(&web), None);
        let target = Settings::of(&web).unwrap().target;
        let since = Timestamp::from_second(7).unwrap();
        let state = State {
            target,
            phase: Phase::Waking,
            since,
            replicas: 3,
            wake_requested: Some(since),
            is_readiness_unknown: true,
        };
        State::set(&mut web, Some(&state));
        assert_eq!(State::of(&web).as_ref(), Some(&state));

        web.status.as_mut().unwrap().conditions = Sleep::conditions(&web);
        let at_node = State {
            wake_requested: None,
            ..state
        };
        assert_eq!(State::of(&web), Some(at_node));
        assert_eq!(
            Sleep::of(&web),
            Some(Sleep {
                wake_timeout_s: 60,
                phase: Phase::Asleep,
                answers_empty_connections: false,
            })
        );
    }
}
