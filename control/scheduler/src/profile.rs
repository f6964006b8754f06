//! Profiles: the plugins for the pods of one `schedulerName`, as the configuration selects them.

use std::fmt::Display;
use std::ops::RangeInclusive;
use std::sync::Arc;

use serde::de::DeserializeOwned;
use serde_json::{Map, Value};

use crate::config::{Config, ConfigError, DEFAULT_SCHEDULER, PluginSet, ProfileConfig};
use crate::framework::{CycleState, Plugin};
use crate::handle::Handle;
use crate::plugins::{PREEMPTION, RESOURCES_FIT};
use crate::pod_info::PodInfo;
use crate::preemption::PreemptionArgs;

/// An extension point. A plugin's PreFilter and PreScore run if its Filter and Score do.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[allow(missing_docs)]
pub enum Point {
    PreEnqueue,
    QueueSort,
    Filter,
    PostFilter,
    Score,
    Reserve,
    Permit,
    PreBind,
    Bind,
    PostBind,
}

/// The points in the order of [`Point`], with their names in the configuration.
const POINTS: [(Point, &str); 10] = [
    (Point::PreEnqueue, "preEnqueue"),
    (Point::QueueSort, "queueSort"),
    (Point::Filter, "filter"),
    (Point::PostFilter, "postFilter"),
    (Point::Score, "score"),
    (Point::Reserve, "reserve"),
    (Point::Permit, "permit"),
    (Point::PreBind, "preBind"),
    (Point::Bind, "bind"),
    (Point::PostBind, "postBind"),
];
const MULTI_POINT: &str = "multiPoint";
/// Their plugins must exist, but the lists change nothing.
const OTHER_POINTS: [&str; 4] = [
    "preFilter",
    "preScore",
    "placementGenerate",
    "placementScore",
];

/// A plugin, or its invalid argument.
pub type Made = Result<Arc<dyn Plugin>, String>;
/// Creates a plugin for a profile.
pub type Make = fn(&Args, &Handle) -> Made;

/// A plugin that is enabled in every profile by default.
#[derive(Clone, Copy)]
pub struct Registration {
    /// Its name in kube-scheduler.
    pub name: &'static str,
    /// The points at which it runs.
    pub points: &'static [Point],
    /// The default weight of its score.
    pub weight: u32,
    /// The plugin's constructor.
    pub make: Make,
}

/// The `args` of a plugin in `pluginConfig`, without `apiVersion` and `kind`.
#[derive(Default)]
pub struct Args(Map<String, Value>);

impl Args {
    /// Deserializes the arguments.
    ///
    /// # Errors
    /// The arguments do not match the type.
    pub fn parse<T: DeserializeOwned>(&self) -> Result<T, String> {
        serde_json::from_value(Value::Object(self.0.clone())).map_err(|error| error.to_string())
    }

    /// Creates a plugin that takes no arguments.
    ///
    /// # Errors
    /// Arguments were given.
    pub fn none(&self, plugin: impl Plugin) -> Made {
        match self.0.keys().next() {
            Some(field) => Err(format!("{field}: this plugin has no arguments")),
            None => Ok(Arc::new(plugin)),
        }
    }
}

/// Checks the range of a configuration value.
pub(crate) fn within<T: PartialOrd + Display>(
    field: &str,
    value: T,
    range: RangeInclusive<T>,
) -> Result<(), String> {
    if range.contains(&value) {
        return Ok(());
    }
    Err(format!(
        "{field}: is {value}, but must be from {} to {}",
        range.start(),
        range.end()
    ))
}

/// A plugin at one point of a profile.
#[derive(Clone)]
pub(crate) struct Enabled {
    pub(crate) name: &'static str,
    pub(crate) weight: i64,
    pub(crate) plugin: Arc<dyn Plugin>,
}

/// The plugins for the pods of one `schedulerName`.
pub struct Profile {
    /// `spec.schedulerName` of its pods.
    pub scheduler_name: String,
    /// 0 selects a default by cluster size.
    pub(crate) percentage_of_nodes_to_score: usize,
    /// `None` if its pods preempt no others.
    pub(crate) preemption: Option<PreemptionArgs>,
    /// Each plugin once.
    pub(crate) plugins: Vec<Enabled>,
    points: [Vec<Enabled>; POINTS.len()],
}

impl Profile {
    /// Builds the profiles of a configuration.
    ///
    /// # Errors
    /// [`ConfigError`] if a plugin is unknown, or its arguments are invalid.
    pub fn all(
        config: &Config,
        registry: &[Registration],
        handle: &Handle,
    ) -> Result<Vec<Self>, ConfigError> {
        let make = |(index, own)| {
            Self::new(config, own, registry, handle)
                .map_err(|problem| format!("profiles[{index}].{problem}").into())
        };
        config.profiles.iter().enumerate().map(make).collect()
    }

    /// Lets the plugins read the state that they need for a pod from informers.
    pub fn observe(&self, pod: &PodInfo) -> CycleState {
        let mut state = CycleState::default();
        self.plugins
            .iter()
            .for_each(|enabled| enabled.plugin.observe(pod, &mut state));
        state
    }

    /// The plugins of a point, in order.
    pub(crate) fn at(&self, point: Point) -> &[Enabled] {
        &self.points[point as usize]
    }

    fn new(
        config: &Config,
        own: &ProfileConfig,
        registry: &[Registration],
        handle: &Handle,
    ) -> Result<Self, String> {
        check_names(own, registry)?;
        let in_args = |name: &str, problem: String| format!("pluginConfig[{name}].args: {problem}");
        let mut plugins: Vec<Enabled> = Vec::new();
        let mut points: [Vec<Enabled>; POINTS.len()] = Default::default();
        for ((point, point_name), enabled) in POINTS.into_iter().zip(&mut points) {
            for Registration {
                name, weight, make, ..
            } in select(own, registry, point, point_name)
            {
                let known = plugins
                    .iter()
                    .find(|known| known.name == name)
                    .map(|known| Arc::clone(&known.plugin));
                let plugin = match &known {
                    Some(plugin) => Arc::clone(plugin),
                    None => make(&args_of(config, own, name), handle)
                        .map_err(|problem| in_args(name, problem))?,
                };
                enabled.push(Enabled {
                    name,
                    weight: weight.max(1).into(),
                    plugin,
                });
                plugins.extend(enabled.last().filter(|_| known.is_none()).cloned());
            }
            if enabled.is_empty() && matches!(point, Point::QueueSort | Point::Bind) {
                return Err(format!("plugins.{point_name}: needs a plugin"));
            }
        }
        let preemption = PreemptionArgs::new(&args_of(config, own, PREEMPTION))
            .map_err(|problem| in_args(PREEMPTION, problem))?;
        let percentage = own
            .percentage_of_nodes_to_score
            .unwrap_or(config.percentage_of_nodes_to_score);
        Ok(Self {
            scheduler_name: own
                .scheduler_name
                .clone()
                .unwrap_or_else(|| DEFAULT_SCHEDULER.to_owned()),
            percentage_of_nodes_to_score: percentage as usize,
            preemption: plugins
                .iter()
                .any(|enabled| enabled.name == PREEMPTION)
                .then_some(preemption),
            plugins,
            points,
        })
    }
}

/// The profile that is responsible for a pod.
pub(crate) fn profile_of<'a>(
    profiles: &'a [Arc<Profile>],
    pod: &k8s_openapi::api::core::v1::Pod,
) -> Option<&'a Arc<Profile>> {
    let named = pod
        .spec
        .as_ref()
        .and_then(|spec| spec.scheduler_name.as_deref())
        .filter(|name| !name.is_empty());
    profiles
        .iter()
        .find(|profile| profile.scheduler_name == named.unwrap_or(DEFAULT_SCHEDULER))
}

fn check_names(own: &ProfileConfig, registry: &[Registration]) -> Result<(), String> {
    let find = |field: &str, name: &str| {
        registry
            .iter()
            .find(|known| known.name == name)
            .ok_or_else(|| {
                let known: Vec<_> = registry.iter().map(|known| known.name).collect();
                format!(
                    "{field}: there is no plugin {name:?}, only {}",
                    known.join(", ")
                )
            })
    };
    for (name, set) in &own.plugins {
        let point = POINTS
            .iter()
            .find(|(_, known)| known == name)
            .map(|(point, _)| point);
        if point.is_none() && name != MULTI_POINT && !OTHER_POINTS.contains(&name.as_str()) {
            let known = [
                &[MULTI_POINT][..],
                &OTHER_POINTS,
                &POINTS.map(|(_, name)| name),
            ]
            .concat();
            return Err(format!(
                "plugins.{name}: the extension points are {}",
                known.join(", ")
            ));
        }
        for (index, plugin) in set.enabled.iter().enumerate() {
            let field = format!("plugins.{name}.enabled[{index}]");
            let points = find(&field, &plugin.name)?.points;
            if point.is_some_and(|point| !points.contains(point)) {
                return Err(format!(
                    "{field}: {} has only the points {points:?}",
                    plugin.name
                ));
            }
            if set.enabled[..index]
                .iter()
                .any(|earlier| earlier.name == plugin.name)
            {
                return Err(format!("{field}: {} is listed twice", plugin.name));
            }
        }
    }
    for (index, plugin) in own.plugin_config.iter().enumerate() {
        find(&format!("pluginConfig[{index}].name"), &plugin.name)?;
        if own.plugin_config[..index]
            .iter()
            .any(|earlier| earlier.name == plugin.name)
        {
            return Err(format!(
                "pluginConfig[{index}].name: {} is listed twice",
                plugin.name
            ));
        }
    }
    Ok(())
}

/// The plugins of a point: the default ones, changed by `multiPoint`, and then by the point's own
/// set.
fn select(
    own: &ProfileConfig,
    registry: &[Registration],
    point: Point,
    name: &str,
) -> Vec<Registration> {
    let mut selected = registry.to_vec();
    for PluginSet { enabled, disabled } in [MULTI_POINT, name]
        .iter()
        .filter_map(|name| own.plugins.get(*name))
    {
        selected.retain(|plugin| {
            !disabled
                .iter()
                .any(|one| one.name == "*" || one.name == plugin.name)
        });
        for one in enabled {
            let Some(known) = registry.iter().find(|known| known.name == one.name) else {
                continue;
            };
            let plugin = Registration {
                weight: one.weight,
                ..*known
            };
            match selected
                .iter_mut()
                .find(|selected| selected.name == one.name)
            {
                Some(selected) => *selected = plugin,
                None => selected.push(plugin),
            }
        }
    }
    selected.retain(|plugin| plugin.points.contains(&point));
    selected
}

fn args_of(config: &Config, own: &ProfileConfig, name: &str) -> Args {
    let given = own.plugin_config.iter().find(|plugin| plugin.name == name);
    let mut args = given.map(|plugin| plugin.args.clone()).unwrap_or_default();
    args.retain(|field, _| field != "apiVersion" && field != "kind");
    if name == "DynamicResources" {
        // Upstream writes them into every configuration. They have no effect here.
        args.retain(|field, _| field != "filterTimeout" && field != "bindingTimeout");
    }
    if name == RESOURCES_FIT
        && let Value::Array(ignored) = args
            .entry("ignoredResources")
            .or_insert(Value::Array(Vec::new()))
    {
        let managed = config
            .extenders
            .iter()
            .flat_map(|extender| &extender.managed_resources);
        ignored.extend(
            managed
                .filter(|one| one.ignored_by_scheduler)
                .map(|one| one.name.as_str().into()),
        );
    }
    Args(args)
}

#[cfg(test)]
mod tests;
