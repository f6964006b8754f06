//! Plausible and boundary values, by the type or the name of a field.

pub(crate) const INT32: &[i64] = &[
    0,
    1,
    1,
    2,
    3,
    -1,
    100,
    65_535,
    65_536,
    i32::MAX as i64 - 1,
    i32::MAX as i64,
    i32::MIN as i64,
];

/// With the largest number of seconds that fits into 64 bits of nanoseconds, and the next.
pub(crate) const INT64: &[i64] = &[
    0,
    1,
    2,
    -1,
    600,
    1 << 31,
    1 << 32,
    9_223_372_036,
    9_223_372_037,
    1 << 53,
    i64::MAX - 1,
    i64::MAX,
    i64::MAX,
    i64::MIN,
];

pub(crate) const QUANTITIES: &[&str] = &[
    "0",
    "1",
    "1n",
    "100m",
    "1Mi",
    "1Gi",
    "7Ei",
    "8Ei",
    "1e18",
    "1e30",
    "1e-30",
    "9223372036854775807",
    "-1",
];

pub(crate) const PERCENTAGES: &[&str] = &["0%", "1%", "100%", "101%", "2147483647%", "n0"];

pub(crate) const TIMES: &[&str] = &[
    "0001-01-01T00:00:00.000000Z",
    "1970-01-01T00:00:00.000000Z",
    "2038-01-19T03:14:08.000000Z",
    "2262-04-12T00:00:00.000000Z",
    "9999-12-30T22:00:00.000000Z",
];

/// Pieces that a long string repeats: before, in the middle, and after.
const REPEATED: &[[&str; 3]] = &[
    ["a", "", ""],
    ["é", "", ""],
    ["a.", "a", ""],
    ["/a", "", ""],
    ["1,", "1", ""],
    ["$(n1)", "", ""],
];
const REPEATED_CEL: &[[&str; 3]] = &[
    ["(", "true", ")"],
    ["true || ", "true", ""],
    ["", "device", ".a"],
    ["", "1", "+1"],
];

/// Names of fields, in lower case, end in one of the first words. The first match counts.
const STRINGS: &[(&[&str], &[&str])] = &[
    (
        &["cidr", "ranges", "except"],
        &[
            "198.19.0.0/16",
            "198.19.0.1/32",
            "0.0.0.0/0",
            "2001:db8::/32",
            "::/0",
        ],
    ),
    (
        &["ip", "ips", "addresses", "nameservers"],
        &["198.19.0.1", "198.19.255.255", "2001:db8::1", "None"],
    ),
    (
        &["image", "reference"],
        &["busybox:1", "busybox:1", "missing:1"],
    ),
    (&["secretname"], &["tls", "chain", "a"]),
    (
        &["mountpath", "workingdir", "messagepath"],
        &["/", "/n0", "/data", "/data/n0", "/etc/hosts", "/dev/null"],
    ),
    (&["subpath", "subpathexpr"], &["n0", "n0/n1", "$(n1)", "."]),
    (
        &["fieldpath"],
        &[
            "metadata.name",
            "metadata.labels",
            "metadata.annotations['n0']",
            "status.podIPs",
        ],
    ),
    (&["path"], &["/", "/n0", "n0", "n0/n1", "/%2f", "/(a+)+"]),
    (
        &[
            "host",
            "hosts",
            "hostname",
            "hostnames",
            "searches",
            "externalname",
        ],
        &["n0", "n0.test", "*.n0.test"],
    ),
    (
        &["schedule"],
        &[
            "* * * * *",
            "0 0 31 2 *",
            "0 0 29 2 1",
            "@every 1ns",
            "@every 2562047h",
            "*/2147483647 * * * *",
        ],
    ),
    (
        &["timezone"],
        &["UTC", "Pacific/Kiritimati", "America/Sao_Paulo"],
    ),
    (
        &["expression", "rule"],
        &[
            "true",
            "device.driver == 'a'",
            "[1, 2].all(a, [1, 2].all(b, a < b))",
            "1 / 0 == 1",
        ],
    ),
    (
        &["operator"],
        &["In", "NotIn", "Exists", "DoesNotExist", "Gt", "Equal"],
    ),
    (
        &["resource"],
        &["limits.cpu", "requests.memory", "limits.ephemeral-storage"],
    ),
    (&["request", "duration"], &["0s", "1ms", "99999h"]),
    (&["indexes"], &["0", "0-1", "0,2147483646", "0-2147483646"]),
    (
        &["finalizers"],
        &["example.test/n0", "orphan", "foregroundDeletion"],
    ),
    (&["apiversion"], &["v1", "apps/v1", "batch/v1"]),
    (
        &["kind"],
        &[
            "Pod",
            "Service",
            "Secret",
            "Deployment",
            "ReplicaSet",
            "Job",
        ],
    ),
    (&["storageclassname"], &["local", "a", ""]),
    (
        &["key", "keys"],
        &[
            "n0",
            "key",
            "app",
            "kubernetes.io/hostname",
            "example.test/n0",
        ],
    ),
    (
        &["type"],
        &[
            "Resource",
            "Pods",
            "Percent",
            "External",
            "Utilization",
            "AverageValue",
            "Container",
            "Opaque",
        ],
    ),
    (
        &["policy"],
        &[
            "Always",
            "Delete",
            "Retain",
            "Max",
            "Disabled",
            "NotRequired",
        ],
    ),
];

const ANY: &[&str] = &[
    "n0",
    "n0",
    "n1",
    "web",
    "data",
    "large",
    "cpu",
    "",
    "0",
    "9223372036854775807",
    "$(n1)",
    "é\u{0}\n",
];

/// Keys of maps: resources, labels, and annotations that Skep reads.
pub(crate) fn keys(field: &str) -> &'static [&'static str] {
    match field {
        "requests" | "limits" | "hard" | "overhead" | "max" | "min" | "default"
        | "defaultRequest" => &[
            "cpu",
            "memory",
            "storage",
            "ephemeral-storage",
            "hugepages-2Mi",
            "example.test/n0",
        ],
        "annotations" => &[
            "n0",
            "deployment.kubernetes.io/revision",
            "deployment.kubernetes.io/revision-history",
            "deployment.kubernetes.io/max-replicas",
            "controller.kubernetes.io/pod-deletion-cost",
            "batch.kubernetes.io/job-completion-index",
            "service.skep.io/lb-algorithm",
        ],
        _ => &["n0", "app", "example.test/n0"],
    }
}

pub(crate) fn strings(field: &str) -> &'static [&'static str] {
    let field = field.to_ascii_lowercase();
    let found = STRINGS
        .iter()
        .find(|(endings, _)| endings.iter().any(|ending| field.ends_with(ending)));
    found.map_or(ANY, |(_, words)| words)
}

pub(crate) fn repeated(field: &str) -> &'static [[&'static str; 3]] {
    if field == "expression" {
        REPEATED_CEL
    } else {
        REPEATED
    }
}
