//! The containers' environment, arguments, exit, hooks and probes.

use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use k8s_openapi::api::core::v1::Pod;
use skep_e2e::TestCluster;

use super::{check, create};

/// More Services than a namespace may have before their variables are omitted.
const SERVICES: u32 = 200;

/// Objects that the pods refer to, and a pod that records requests.
const BEFORE: &str = r#"
{apiVersion: v1, kind: ConfigMap, metadata: {name: things}, data: {one: "1"}}
---
{apiVersion: v1, kind: Secret, metadata: {name: secrets}, stringData: {one: s1}}
---
{apiVersion: v1, kind: Service, metadata: {name: web}, spec: {clusterIP: 10.96.77.7, ports: [{port: 8765}]}}
---
{apiVersion: node.k8s.io/v1, kind: RuntimeClass, metadata: {name: runc}, handler: runc}
---
apiVersion: v1
kind: Pod
metadata: {name: ears}
spec:
  terminationGracePeriodSeconds: 1
  containers:
  - name: c
    image: busybox:1
    command: [sh, -c, mkdir /tmp/w; cd /tmp/w; for s in started stopped; do for h in command request; do touch $s-by-$h; done; done; httpd -f -vv -p 8080]
    readinessProbe: {tcpSocket: {port: 8080}, periodSeconds: 1}
"#;

/// Covered by pods that run to completion: `[sig-node] ConfigMap should be
/// consumable via environment variable [NodeConformance]`, `[sig-node] ConfigMap should be
/// consumable via the environment [NodeConformance]`, `[sig-node] Secrets should be consumable from
/// pods in env vars [NodeConformance]`, `[sig-node] Secrets should be consumable via the
/// environment [NodeConformance]`, `[sig-node] Downward API should provide container's
/// limits.cpu/memory and requests.cpu/memory as env vars [NodeConformance]`, `[sig-node] Downward
/// API should provide default limits.cpu/memory from node allocatable [NodeConformance]`,
/// `[sig-node] Downward API should provide host IP as an env var [NodeConformance]`, `[sig-node]
/// Downward API should provide pod UID as env vars [NodeConformance]`, `[sig-node] Downward API
/// should provide pod name, namespace and IP address as env vars [NodeConformance]`, `[sig-node]
/// Pods should contain environment variables for services [NodeConformance]`, `[sig-node] Pods
/// should get a host IP [NodeConformance]`, `[sig-node] Containers should be able to override the
/// image's default arguments (container cmd) [NodeConformance]`, `[sig-node] Containers should be
/// able to override the image's default command (container entrypoint) [NodeConformance]`,
/// `[sig-node] Containers should be able to override the image's default command and arguments
/// [NodeConformance]`, `[sig-node] Containers should use the image defaults if command and args are
/// blank [NodeConformance]`, `[sig-node] Variable Expansion should allow composing env vars into
/// new env vars [NodeConformance]`, `[sig-node] Variable Expansion should allow substituting values
/// in a container's args [NodeConformance]`, `[sig-node] Variable Expansion should allow
/// substituting values in a container's command [NodeConformance]`, `[sig-node] Variable Expansion
/// should allow substituting values in a volume subpath`, `[sig-node] Variable Expansion should
/// fail substituting values in a volume subpath with absolute path`, `[sig-node] Variable Expansion
/// should fail substituting values in a volume subpath with backticks`, `[sig-node] Variable
/// Expansion should succeed in writing subpaths in container`, `[sig-node] Variable Expansion
/// should verify that a failing subpath expansion can be modified during the lifecycle of a
/// container [Slow]`, `[sig-node] Container Runtime blackbox test on terminated container should
/// report termination message as empty when pod succeeds and TerminationMessagePolicy
/// FallbackToLogsOnError is set [NodeConformance]`, `[sig-node] Container Runtime blackbox test on
/// terminated container should report termination message from file when pod succeeds and
/// TerminationMessagePolicy FallbackToLogsOnError is set [NodeConformance]`, `[sig-node] Container
/// Runtime blackbox test on terminated container should report termination message from log output
/// if TerminationMessagePolicy FallbackToLogsOnError is set [NodeConformance]`, `[sig-node]
/// Container Runtime blackbox test on terminated container should report termination message if
/// TerminationMessagePath is set as non-root user and at a non-default path [NodeConformance]`,
/// `[sig-node] Container Runtime blackbox test when starting a container that exits should run with
/// the expected status [NodeConformance]`, `[sig-node] InitContainer [NodeConformance] should
/// invoke init containers on a RestartAlways pod`, `[sig-node] InitContainer [NodeConformance]
/// should invoke init containers on a RestartNever pod`, `[sig-node] InitContainer
/// [NodeConformance] should not start app containers and fail the pod if init containers fail on a
/// RestartNever pod`, `[sig-node] InitContainer [NodeConformance] should not start app containers
/// if init containers fail on a RestartAlways pod`, `[sig-node] Kubelet when scheduling a busybox
/// command in a pod should print the output to logs [NodeConformance]`, `[sig-node] Kubelet when
/// scheduling a busybox command that always fails in a pod should be possible to delete
/// [NodeConformance]`, `[sig-node] Kubelet when scheduling a busybox command that always fails in a
/// pod should have an terminated reason [NodeConformance]`, `[sig-node] Kubelet when scheduling a
/// read only busybox container should not write to root filesystem [LinuxOnly] [NodeConformance]`,
/// `[sig-node] Kubelet when scheduling an agnhost Pod with hostAliases should write entries to
/// /etc/hosts [NodeConformance]`, `[sig-node] KubeletManagedEtcHosts should test kubelet managed
/// /etc/hosts file [NodeConformance]`, `[sig-network] DNS should provide /etc/hosts entries for the
/// cluster`, `[sig-network] DNS should support configurable pod DNS nameservers`, `[sig-node]
/// RuntimeClass should schedule a Pod requesting a RuntimeClass without PodOverhead
/// [NodeConformance]`, `[sig-node] Security Context When creating a container with runAsUser should
/// run the container with uid 65534 [LinuxOnly] [NodeConformance]`, `[sig-node] Security Context
/// When creating a pod with privileged should run the container as unprivileged when false
/// [LinuxOnly] [NodeConformance]`, `[sig-node] Security Context When creating a pod with
/// readOnlyRootFilesystem should run the container with writable rootfs when
/// readOnlyRootFilesystem=false [NodeConformance]`, `[sig-node] Security Context should support
/// container.SecurityContext.RunAsUser And container.SecurityContext.RunAsGroup [LinuxOnly]`,
/// `[sig-node] Security Context should support pod.Spec.SecurityContext.RunAsUser And
/// pod.Spec.SecurityContext.RunAsGroup [LinuxOnly]`, `[sig-node] Security Context when creating
/// containers with AllowPrivilegeEscalation should not allow privilege escalation when false
/// [LinuxOnly] [NodeConformance]`, `[sig-node] Sysctls [LinuxOnly] [NodeConformance] should support
/// sysctls [MinimumKubeletVersion:1.21] [Environment:NotInUserNS]`.
///
/// Covered by pods that keep running: `[sig-node] Container Lifecycle Hook when
/// create a pod with lifecycle hook should execute poststart exec hook properly [NodeConformance]`,
/// `[sig-node] Container Lifecycle Hook when create a pod with lifecycle hook should execute
/// poststart http hook properly [NodeConformance]`, `[sig-node] Container Lifecycle Hook when
/// create a pod with lifecycle hook should execute prestop exec hook properly [NodeConformance]`,
/// `[sig-node] Container Lifecycle Hook when create a pod with lifecycle hook should execute
/// prestop http hook properly [NodeConformance]`, `[sig-node] PreStop should call prestop when
/// killing a pod`, `[sig-node] Pods should allow activeDeadlineSeconds to be updated
/// [NodeConformance]`, `[sig-node] Pods should be submitted and removed [NodeConformance]`,
/// `[sig-node] Pods should be updated [NodeConformance]`, `[sig-node] Probing container should
/// *not* be restarted with a /healthz http liveness probe [NodeConformance]`, `[sig-node] Probing
/// container should *not* be restarted with a exec "cat /tmp/health" liveness probe
/// [NodeConformance]`, `[sig-node] Probing container should *not* be restarted with a tcp:8080
/// liveness probe [NodeConformance]`, `[sig-node] Probing container should *not* be restarted with
/// a GRPC liveness probe [NodeConformance]`, `[sig-node] Probing container should be restarted with
/// a /healthz http liveness probe [NodeConformance]`, `[sig-node] Probing container should be
/// restarted with a GRPC liveness probe [NodeConformance]`, `[sig-node] Probing container should
/// have monotonically increasing restart count [NodeConformance]`, `[sig-node] Probing container
/// with readiness probe should not be ready before initial delay and never restart
/// [NodeConformance]`, `[sig-node] Probing container with readiness probe that fails should never
/// be ready and never restart [NodeConformance]`.
#[test]
fn containers_get_what_their_pods_say() -> Result<()> {
    let test = TestCluster::start("e2e-containers")?;
    let kubectl = |args: &[&str]| test.cluster.kubectl(args);
    test.apply(BEFORE)?;
    kubectl(&["wait", "--for=condition=Ready", "pod/ears", "--timeout=60s"])?;
    let get =
        |what: &str, path: &str| kubectl(&["get", what, "-o", &format!("jsonpath={{{path}}}")]);
    let cases = include_str!("containers.yaml")
        .replace("$EARS", &get("pod/ears", ".status.podIP")?)
        .replace(
            "$CPU ",
            &format!("{} ", get("node", ".items[0].status.allocatable.cpu")?),
        )
        .replace(
            "$MEMORY\n",
            &format!("{}\n", get("node", ".items[0].status.allocatable.memory")?),
        )
        .replace("$VERSION", env!("CARGO_PKG_VERSION"));
    let cases: Vec<super::Case> = serde_saphyr::from_str(&cases)?;
    create(&test, &cases)?;

    let refused = [
        "pod",
        "path-of-annotation",
        "-o",
        "jsonpath={.status.containerStatuses[0].state.waiting.reason}",
    ];
    test.wait_for(&refused, |reason| reason == "CreateContainerConfigError")?;
    kubectl(&["annotate", "pod", "path-of-annotation", "where=there"])?;
    kubectl(&[
        "wait",
        "--for=jsonpath={.status.phase}=Running",
        "pod/runs-too-long",
        "--timeout=60s",
    ])?;
    kubectl(&[
        "patch",
        "pod",
        "runs-too-long",
        "-p",
        r#"{"spec":{"activeDeadlineSeconds":1}}"#,
    ])?;
    check(&test, &cases)?;

    let late: Pod = serde_json::from_str(&kubectl(&["get", "pod", "ready-late", "-o", "json"])?)?;
    let waited = ready_after(&late).context("no times")?;
    ensure!(waited >= Duration::from_secs(4), "ready after {waited:?}");
    healthy_containers_are_not_restarted(&test)?;

    kubectl(&["label", "pod", "ready-never", "updated=yes"])?;
    assert_eq!(
        kubectl(&["get", "pods", "-l", "updated=yes", "-o", "name"])?,
        "pod/ready-never\n"
    );
    let hooks = ["hooks-by-command", "hooks-by-request"];
    kubectl(
        &[
            &["delete", "pod", "ends-badly", "--timeout=60s"],
            &hooks[..],
        ]
        .concat(),
    )?;
    assert_eq!(
        kubectl(&[
            "get",
            "pods",
            "--ignore-not-found",
            "-o",
            "name",
            hooks[0],
            hooks[1],
            "ends-badly"
        ])?,
        ""
    );
    let requests = [
        "/started-by-command",
        "/started-by-request",
        "/stopped-by-command",
        "/stopped-by-request",
    ];
    test.wait_until("all hooks to be called", || {
        kubectl(&["logs", "ears"])
            .is_ok_and(|heard| requests.iter().all(|request| heard.contains(request)))
    })?;
    only_an_invalid_annotation_is_reported(&test)?;
    a_crowded_namespace_sets_no_service_links(&test)
}

fn healthy_containers_are_not_restarted(test: &TestCluster) -> Result<()> {
    // The second error shows that the first one was not counted as a failure.
    let selector = "--field-selector=involvedObject.name=probe-errors,reason=Unhealthy";
    test.wait_for(
        &["events", selector, "-o", "jsonpath={.items[*].message}"],
        |messages| {
            messages
                .matches("Liveness probe errored and resulted in unknown state: ")
                .count()
                > 1
        },
    )?;
    for pod in ["probes-pass", "probe-errors", "ready-late", "ready-never"] {
        let restarts = "jsonpath={.status.containerStatuses[?(@.restartCount>0)].name}";
        let restarted = test.cluster.kubectl(&["get", "pod", pod, "-o", restarts])?;
        ensure!(
            restarted.is_empty(),
            "restarted: {restarted}\n{}",
            test.cluster.kubectl(&["describe", "pod", pod])?
        );
    }
    Ok(())
}

fn only_an_invalid_annotation_is_reported(test: &TestCluster) -> Result<()> {
    let lines =
        r#"jsonpath={range .items[*]}{.type} {.involvedObject.name}: {.message}{"\n"}{end}"#;
    let events = [
        "events",
        "--field-selector=reason=InvalidAnnotation",
        "-o",
        lines,
    ];
    let expected = "Warning mistyped-translation: ignoring annotation network.skep.io/service-translation: \
                    invalid service translation \"packets\": expected socket or packet\n";
    test.wait_for(&events, |events| events == expected)
        .map(drop)
}

/// In a namespace with very many Services, a pod gets only the variables of the `kubernetes`
/// Service, and an event that says so.
fn a_crowded_namespace_sets_no_service_links(test: &TestCluster) -> Result<()> {
    let service = |number: u32| {
        format!(
            "apiVersion: v1\nkind: Service\nmetadata: {{name: s{number}, namespace: crowded}}\n\
             spec: {{ports: [{{port: 80}}]}}\n---\n"
        )
    };
    test.cluster.kubectl(&["create", "namespace", "crowded"])?;
    test.apply(&(0..SERVICES).map(service).collect::<String>())?;
    // Only the second pod has the event, because the first one has `enableServiceLinks: false`.
    for (name, links) in [("unlinked", false), ("linked", true)] {
        let spec = format!("--overrides={{\"spec\":{{\"enableServiceLinks\":{links}}}}}");
        let run = [
            "-n",
            "crowded",
            "run",
            name,
            "--image=busybox:1",
            "--restart=Never",
            &spec,
            "--command",
            "--",
        ];
        test.cluster
            .kubectl(&[&run[..], &["sh", "-c", "env | grep -c _SERVICE_HOST="]].concat())?;
        test.wait_for(
            &[
                "-n",
                "crowded",
                "pod",
                name,
                "-o",
                "jsonpath={.status.phase}",
            ],
            |phase| phase == "Succeeded",
        )?;
        assert_eq!(
            test.cluster.kubectl(&["-n", "crowded", "logs", name])?,
            "1\n",
            "{name}"
        );
    }
    let pods = "jsonpath={.items[*].involvedObject.name}";
    let events = [
        "-n",
        "crowded",
        "events",
        "--field-selector=reason=ServiceLinksOmitted",
        "-o",
        pods,
    ];
    test.wait_for(&events, |pods| !pods.is_empty())?;
    assert_eq!(
        test.cluster.kubectl(&[&["get"], &events[..]].concat())?,
        "linked"
    );
    Ok(())
}

/// The time from the pod's start until its container was ready, in whole seconds.
fn ready_after(pod: &Pod) -> Option<Duration> {
    let status = pod.status.as_ref()?;
    let ready = status
        .conditions
        .as_ref()?
        .iter()
        .find(|condition| condition.type_ == "Ready")?;
    let running = status
        .container_statuses
        .as_ref()?
        .first()?
        .state
        .as_ref()?
        .running
        .as_ref()?;
    let waited = ready
        .last_transition_time
        .as_ref()?
        .0
        .duration_since(running.started_at.as_ref()?.0);
    Duration::try_from(waited).ok()
}
