//! The default flow schemas and priority levels, as in
//! `k8s.io/apiserver/pkg/apis/flowcontrol/bootstrap`.
//!
//! Only Skep has `node-leases`. In `node-high`, a renewal would queue behind the lists of all nodes
//! that reconnect.

use k8s_openapi::api::flowcontrol::v1::{
    ExemptPriorityLevelConfiguration, FlowDistinguisherMethod, FlowSchema, FlowSchemaSpec,
    GroupSubject, LimitResponse, LimitedPriorityLevelConfiguration, NonResourcePolicyRule,
    PolicyRulesWithSubjects, PriorityLevelConfiguration, PriorityLevelConfigurationReference,
    PriorityLevelConfigurationSpec, QueuingConfiguration, ResourcePolicyRule,
    ServiceAccountSubject, Subject, UserSubject,
};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;

use super::{CATCH_ALL, EXEMPT};

/// Administrators set this to `false` to keep their own changes.
const AUTO_UPDATE: &str = "apf.kubernetes.io/autoupdate-spec";

const BY_USER: Option<&str> = Some("ByUser");
const BY_NAMESPACE: Option<&str> = Some("ByNamespace");

/// Limited levels: name, shares, lendable percent, queues and hand size.
const LIMITED: [(&str, i32, i32, Option<(i32, i32)>); 8] = [
    (CATCH_ALL, 5, 0, None),
    ("global-default", 20, 50, Some((128, 6))),
    ("leader-election", 10, 0, Some((16, 4))),
    ("node-high", 40, 25, Some((64, 6))),
    ("node-leases", 20, 0, Some((128, 6))),
    ("system", 30, 33, Some((64, 6))),
    ("workload-high", 40, 50, Some((128, 6))),
    ("workload-low", 100, 90, Some((128, 6))),
];

fn metadata(name: &str) -> ObjectMeta {
    let annotations = [(AUTO_UPDATE.to_owned(), "true".to_owned())].into();
    ObjectMeta {
        name: Some(name.to_owned()),
        annotations: Some(annotations),
        ..ObjectMeta::default()
    }
}

/// The priority levels.
#[must_use]
pub fn priority_levels() -> Vec<PriorityLevelConfiguration> {
    let limited = LIMITED.into_iter().map(|(name, shares, lendable, queues)| {
        let queuing = queues.map(|(queues, hand_size)| QueuingConfiguration {
            queues: Some(queues),
            hand_size: Some(hand_size),
            queue_length_limit: Some(50),
        });
        let limited = LimitedPriorityLevelConfiguration {
            nominal_concurrency_shares: Some(shares),
            lendable_percent: Some(lendable),
            borrowing_limit_percent: None,
            limit_response: LimitResponse {
                type_: if queues.is_some() { "Queue" } else { "Reject" }.into(),
                queuing,
            },
        };
        (
            name,
            PriorityLevelConfigurationSpec {
                type_: "Limited".into(),
                limited: Some(limited),
                exempt: None,
            },
        )
    });
    let exempt = ExemptPriorityLevelConfiguration {
        nominal_concurrency_shares: Some(0),
        lendable_percent: Some(0),
    };
    let exempt = PriorityLevelConfigurationSpec {
        type_: "Exempt".into(),
        limited: None,
        exempt: Some(exempt),
    };
    let all = limited.chain([(EXEMPT, exempt)]);
    all.map(|(name, spec)| PriorityLevelConfiguration {
        metadata: metadata(name),
        spec,
        status: None,
    })
    .collect()
}

/// The flow schemas, in matching order.
#[must_use]
pub fn flow_schemas() -> Vec<FlowSchema> {
    let everybody = || groups(&["system:unauthenticated", "system:authenticated"]);
    let leases = |verbs: &[&str]| resource_rule(verbs, "coordination.k8s.io", &["leases"], false);
    let health = Rules {
        resources: Vec::new(),
        paths: vec![path_rule("get", &["/healthz", "/readyz", "/livez"])],
    };
    let mut leaders = users(&["system:kube-controller-manager", "system:kube-scheduler"]);
    leaders.extend(system_accounts());
    let elections = Rules {
        resources: vec![leases(&["get", "create", "update"])],
        paths: Vec::new(),
    };
    let nodes = resource_rule(&["*"], "", &["nodes", "nodes/status"], true);
    let node_health = Rules {
        resources: vec![nodes, leases(&["*"])],
        paths: Vec::new(),
    };
    let renewals = Rules {
        resources: vec![leases(&["get", "create", "update", "patch"])],
        paths: Vec::new(),
    };
    vec![
        schema(
            EXEMPT,
            EXEMPT,
            1,
            None,
            groups(&["system:masters"]),
            Rules::all(),
        ),
        schema("probes", EXEMPT, 2, None, everybody(), health),
        schema(
            "system-leader-election",
            "leader-election",
            100,
            BY_USER,
            leaders,
            elections,
        ),
        schema(
            "system-node-leases",
            "node-leases",
            300,
            BY_USER,
            groups(&["system:nodes"]),
            renewals,
        ),
        schema(
            "system-node-high",
            "node-high",
            400,
            BY_USER,
            groups(&["system:nodes"]),
            node_health,
        ),
        schema(
            "system-nodes",
            "system",
            500,
            BY_USER,
            groups(&["system:nodes"]),
            Rules::all(),
        ),
        schema(
            "kube-controller-manager",
            "workload-high",
            800,
            BY_NAMESPACE,
            users(&["system:kube-controller-manager"]),
            Rules::all(),
        ),
        schema(
            "kube-scheduler",
            "workload-high",
            800,
            BY_NAMESPACE,
            users(&["system:kube-scheduler"]),
            Rules::all(),
        ),
        schema(
            "kube-system-service-accounts",
            "workload-high",
            900,
            BY_NAMESPACE,
            system_accounts(),
            Rules::all(),
        ),
        schema(
            "service-accounts",
            "workload-low",
            9000,
            BY_USER,
            groups(&["system:serviceaccounts"]),
            Rules::all(),
        ),
        schema(
            "global-default",
            "global-default",
            9900,
            BY_USER,
            everybody(),
            Rules::all(),
        ),
        schema(
            CATCH_ALL,
            CATCH_ALL,
            10_000,
            BY_USER,
            everybody(),
            Rules::all(),
        ),
    ]
}

/// The requests that a schema matches.
struct Rules {
    resources: Vec<ResourcePolicyRule>,
    paths: Vec<NonResourcePolicyRule>,
}

impl Rules {
    fn all() -> Self {
        Self {
            resources: vec![resource_rule(&["*"], "*", &["*"], true)],
            paths: vec![path_rule("*", &["*"])],
        }
    }
}

fn schema(
    name: &str,
    level: &str,
    precedence: i32,
    distinguisher: Option<&str>,
    subjects: Vec<Subject>,
    Rules { resources, paths }: Rules,
) -> FlowSchema {
    let rules = PolicyRulesWithSubjects {
        subjects,
        resource_rules: Some(resources).filter(|rules| !rules.is_empty()),
        non_resource_rules: Some(paths).filter(|rules| !rules.is_empty()),
    };
    let spec = FlowSchemaSpec {
        priority_level_configuration: PriorityLevelConfigurationReference {
            name: level.to_owned(),
        },
        matching_precedence: Some(precedence),
        distinguisher_method: distinguisher.map(|kind| FlowDistinguisherMethod {
            type_: kind.to_owned(),
        }),
        rules: Some(vec![rules]),
    };
    FlowSchema {
        metadata: metadata(name),
        spec,
        status: None,
    }
}

fn list(words: &[&str]) -> Vec<String> {
    words.iter().map(|word| (*word).to_owned()).collect()
}

fn resource_rule(
    verbs: &[&str],
    group: &str,
    resources: &[&str],
    cluster: bool,
) -> ResourcePolicyRule {
    ResourcePolicyRule {
        verbs: list(verbs),
        api_groups: list(&[group]),
        resources: list(resources),
        namespaces: Some(list(&["*"])),
        cluster_scope: cluster.then_some(true),
    }
}

fn path_rule(verb: &str, paths: &[&str]) -> NonResourcePolicyRule {
    NonResourcePolicyRule {
        verbs: list(&[verb]),
        non_resource_urls: list(paths),
    }
}

fn groups(names: &[&str]) -> Vec<Subject> {
    let group = |name: &&str| {
        Some(GroupSubject {
            name: (*name).to_owned(),
        })
    };
    names
        .iter()
        .map(|name| Subject {
            kind: "Group".into(),
            group: group(name),
            ..Subject::default()
        })
        .collect()
}

fn users(names: &[&str]) -> Vec<Subject> {
    let user = |name: &&str| {
        Some(UserSubject {
            name: (*name).to_owned(),
        })
    };
    names
        .iter()
        .map(|name| Subject {
            kind: "User".into(),
            user: user(name),
            ..Subject::default()
        })
        .collect()
}

/// All service accounts in `kube-system`.
fn system_accounts() -> Vec<Subject> {
    let account = ServiceAccountSubject {
        namespace: "kube-system".into(),
        name: "*".into(),
    };
    vec![Subject {
        kind: "ServiceAccount".into(),
        service_account: Some(account),
        ..Subject::default()
    }]
}
