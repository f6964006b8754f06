use serde_json::json;

use super::*;
use crate::plugins::default_plugins;
use crate::testing::{config, profile_with};

#[test]
fn the_example_of_the_documentation_is_valid() {
    let page = include_str!("../../../../docs/guides/workloads/scheduling.md");
    let (example, _) = page
        .rsplit_once("```yaml\n")
        .unwrap()
        .1
        .split_once("```")
        .unwrap();
    let profiles = Profile::all(
        &Config::parse(example).unwrap(),
        &default_plugins(),
        &Handle::default(),
    )
    .unwrap();
    assert_eq!(
        Vec::from_iter(profiles.iter().map(|one| &one.scheduler_name)),
        ["default-scheduler", "packer"]
    );
}

/// `kube-scheduler --write-config-to` of 1.36 has them.
#[test]
fn settings_without_effect_are_accepted() {
    let args = json!([{
        "name": "DynamicResources",
        "args": {"filterTimeout": "10s", "bindingTimeout": "10m0s"},
    }]);
    let profile =
        json!({"plugins": {"placementGenerate": {}, "placementScore": {}}, "pluginConfig": args});
    profile_with(&profile, &Handle::default()).unwrap();
}

#[test]
fn a_point_changes_what_multi_point_says() {
    let plugins = json!({
        "multiPoint": {
            "enabled": [{"name": "ImageLocality", "weight": 5}],
            "disabled": [{"name": PREEMPTION}],
        },
        "filter": {
            "enabled": [{"name": "NodePorts"}, {"name": "NodeName"}],
            "disabled": [{"name": "*"}],
        },
        "score": {
            "enabled": [{"name": "NodeAffinity", "weight": 7}],
            "disabled": [{"name": "TaintToleration"}],
        },
    });
    let profile = profile_with(&json!({"plugins": plugins}), &Handle::default()).unwrap();
    assert_eq!(
        Vec::from_iter(profile.at(Point::Filter).iter().map(|one| one.name)),
        ["NodePorts", "NodeName"]
    );
    let weight = |name| {
        profile
            .at(Point::Score)
            .iter()
            .find(|one| one.name == name)
            .map(|one| one.weight)
    };
    let weights = [
        "ImageLocality",
        "NodeAffinity",
        "InterPodAffinity",
        "TaintToleration",
    ]
    .map(weight);
    assert_eq!(weights, [Some(5), Some(7), Some(2), None]);
    assert!(profile.preemption.is_none());
}

#[test]
fn an_error_names_its_field() {
    let plugins = |plugins| json!({"profiles": [{"plugins": plugins}]});
    let args = |name, args| json!({"profiles": [{"pluginConfig": [{"name": name, "args": args}]}]});
    let falling =
        json!({"shape": [{"utilization": 50, "score": 1}, {"utilization": 50, "score": 2}]});
    let ratio = json!({
        "scoringStrategy": {
            "type": "RequestedToCapacityRatio",
            "requestedToCapacityRatio": falling,
        },
    });
    let constraint =
        json!({"topologyKey": "zone", "maxSkew": 1, "whenUnsatisfiable": "ScheduleAnyway"});
    let added = json!({"addedAffinity": {"requiredDuringSchedulingIgnoredDuringExecution": {}}});
    for (expected, fields) in [
        (
            "Execution.nodeSelectorTerms: Required value",
            args("NodeAffinity", added),
        ),
        (
            "apiVersion and kind: must be",
            json!({"apiVersion": "kubescheduler.config.k8s.io/v1beta3"}),
        ),
        ("unknown field `profile`", json!({"profile": []})),
        (
            "percentageOfNodesToScore: is 101, but must be from 0 to 100",
            json!({"percentageOfNodesToScore": 101}),
        ),
        (
            "podInitialBackoffSeconds: is 20",
            json!({"podInitialBackoffSeconds": 20}),
        ),
        (
            "profiles[1].schedulerName",
            json!({"profiles": [{"schedulerName": "a"}, {"schedulerName": "a"}]}),
        ),
        (
            "extenders[0].urlPrefix",
            json!({"extenders": [{"urlPrefix": "example.com"}]}),
        ),
        (
            "extenders[0].weight",
            json!({"extenders": [{"urlPrefix": "http://example.com", "prioritizeVerb": "p"}]}),
        ),
        (
            "profiles[0].plugins.scores: the extension points are",
            plugins(json!({"scores": {}})),
        ),
        (
            "enabled[0]: there is no plugin \"Best\"",
            plugins(json!({"score": {"enabled": [{"name": "Best"}]}})),
        ),
        (
            "NodePorts has only the points [Filter]",
            plugins(json!({"score": {"enabled": [{"name": "NodePorts"}]}})),
        ),
        (
            "plugins.bind: needs a plugin",
            plugins(json!({"bind": {"disabled": [{"name": "*"}]}})),
        ),
        (
            "pluginConfig[NodePorts].args: a: this plugin has no",
            args("NodePorts", json!({"a": 1})),
        ),
        (
            "unknown field `weight`",
            args("InterPodAffinity", json!({"weight": 1})),
        ),
        (
            "shape[1].utilization: is 50, but must be from 51 to 100",
            args(RESOURCES_FIT, ratio),
        ),
        (
            "needs defaultingType: List",
            args(
                "PodTopologySpread",
                json!({"defaultConstraints": [constraint]}),
            ),
        ),
        (
            "minCandidateNodesPercentage: is 101",
            args(PREEMPTION, json!({"minCandidateNodesPercentage": 101})),
        ),
    ] {
        let profiles = |config| {
            Profile::all(&config, &default_plugins(), &Handle::default()).map_err(|e| e.to_string())
        };
        let problem = config(&fields).and_then(profiles).err().unwrap_or_default();
        assert!(problem.contains(expected), "{fields}: {problem}");
    }
}
