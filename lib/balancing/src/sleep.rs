//! Scale from zero (ADR 354): a Service's annotations, its state, and what nodes report about it.
//!
//! The state is in the Service's status, where neither a replaced manifest nor its author can
//! change it. The API server adds it when it has authorized the annotations, which do nothing
//! without it.

use std::collections::BTreeMap;
use std::fmt;

use k8s_openapi::api::core::v1::Service;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{Condition, Time};
use k8s_openapi::jiff::Timestamp;
use serde::{Deserialize, Serialize};

use crate::Invalid;

/// Annotation of a Service: the seconds without a connection until its workload is scaled to zero.
pub const IDLE: &str = "service.skep.io/idle-seconds";
/// Annotation of a Service: its workload, as a [`Target`].
pub const TARGET: &str = "service.skep.io/scale-target";
/// Annotation of a Service: the seconds that a connection waits for a backend.
pub const WAKE_TIMEOUT: &str = "service.skep.io/wake-timeout-seconds";
/// Annotation of a Service: `true` keeps its workload from being scaled in either direction.
pub const PAUSED: &str = "service.skep.io/scale-paused";
/// All annotations for scaling to zero.
pub const ANNOTATIONS: [&str; 4] = [IDLE, TARGET, WAKE_TIMEOUT, PAUSED];
/// The path at which a node answers a posted list of `namespace/name` with an optional
/// [`Activity`] for each.
pub const ACTIVITY_PATH: &str = "/skep/net/activity";
/// The Services whose connections a node is asked about in one request. Further ones wait for the
/// next.
#[doc(alias = "limit")]
pub const ACTIVITY_SERVICES_MAX: usize = 4_096;
/// The longest wake timeout of a Service, in seconds. Linux gives up a `connect()` soon after.
#[doc(alias = "limit")]
pub const WAKE_TIMEOUT_MAX_S: u32 = 120;

const WAKE_TIMEOUT_DEFAULT_S: u32 = 60;
const IDLE_MAX_S: u32 = 30 * 24 * 3_600;
/// Nodes get no more of an annotation.
const TARGET_LEN_MAX: usize = 256;
/// The types of the conditions.
const ASLEEP: &str = "Asleep";
const WAKE_REQUESTED: &str = "WakeRequested";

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
}

/// What a node needs of the settings and the state.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
pub struct Sleep {
    /// [`IDLE`]
    pub idle_s: u32,
    /// [`WAKE_TIMEOUT`]
    pub wake_timeout_s: u32,
    /// Never `Waking`.
    pub phase: Phase,
    /// When the phase began, in seconds since the Unix epoch. It tells one drain from the next.
    pub since_s: i64,
}

/// A node's connections to a Service.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Activity {
    /// Seconds since the last one; 0 if one is open or waits.
    pub idle_s: u32,
    /// The same, but datagrams count at their backend's node, once they have passed all policies.
    /// 0 if the node cannot tell. A Service is idle if either number says so on all nodes.
    #[serde(default)]
    pub delivered_idle_s: u32,
    /// [`Sleep::since_s`], if [`Phase::Draining`] was in the kernel before the node looked.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub draining_since_s: Option<i64>,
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
        let is_short = resource.len() + group.len() + name.len() + 2 <= TARGET_LEN_MAX;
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
        let is_paused = all.get(PAUSED).map_or(Ok(false), |text| {
            let invalid = |_| Invalid::new(PAUSED, text, "must be true or false");
            text.parse().map_err(invalid)
        })?;
        match obstacle(service) {
            Some(detail) => Err(Invalid::new(IDLE, value(IDLE), detail)),
            None => Ok(Some(Self {
                target,
                idle_s,
                wake_timeout_s,
                is_paused,
            })),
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
        }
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
        })
    }

    /// Sets or removes a Service's state. Other conditions stay.
    pub fn set(service: &mut Service, state: Option<&Self>) {
        let status = service.status.get_or_insert_default();
        let mut all = status.conditions.take().unwrap_or_default();
        all.retain(|one| one.type_ != ASLEEP && one.type_ != WAKE_REQUESTED);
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
        }
        status.conditions = (!all.is_empty()).then_some(all);
    }
}

impl Sleep {
    /// `None` if the Service does not scale to zero, or if that is paused.
    pub fn of(service: &Service) -> Option<Self> {
        let own = condition(service, ASLEEP)?;
        let Settings {
            idle_s,
            wake_timeout_s,
            ..
        } = Settings::of(service).filter(|settings| !settings.is_paused)?;
        let phase = Phase::of(own).map(|phase| {
            if phase == Phase::Waking {
                Phase::Asleep
            } else {
                phase
            }
        })?;
        Some(Self {
            idle_s,
            wake_timeout_s,
            phase,
            since_s: own.last_transition_time.0.as_second(),
        })
    }

    /// The part of a Service's conditions that [`Sleep::of`] reads. Its size is bounded.
    pub fn conditions(service: &Service) -> Option<Vec<Condition>> {
        let own = condition(service, ASLEEP).filter(|own| Phase::of(own).is_some())?;
        Some(vec![Condition {
            status: String::new(),
            message: String::new(),
            ..own.clone()
        }])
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
        };
        State::set(&mut web, Some(&state));
        assert_eq!(State::of(&web), Some(state));
        web.status.as_mut().unwrap().conditions = Sleep::conditions(&web);
        assert_eq!(
            Sleep::of(&web),
            Some(Sleep {
                idle_s: 5,
                wake_timeout_s: 60,
                phase: Phase::Asleep,
                since_s: 7
            })
        );
    }
}
