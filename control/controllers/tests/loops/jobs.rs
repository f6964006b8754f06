//! Jobs and CronJobs.

use k8s_openapi::api::batch::v1::{CronJob, Job, JobStatus};
use k8s_openapi::api::core::v1::{Event, Pod};
use kube::api::{DeleteParams, ListParams, Patch, PatchParams, PostParams};
use kube::{Api, Client};
use serde_json::{Value, json};
use skep_codec::from_value;

use crate::cluster::{Cluster, FAILS, SUCCEEDS, eventually};

/// Its pods run until they are deleted.
const RUNS: &str = "runs";

fn spec(image: &str, more: &Value) -> Value {
    let pod = json!({"restartPolicy": "Never", "containers": [{"name": "c", "image": image}]});
    let mut spec = json!({"template": {"spec": pod}});
    spec.as_object_mut()
        .unwrap()
        .extend(more.as_object().unwrap().clone());
    spec
}

async fn create(client: &Client, name: &str, image: &str, more: Value) {
    let job: Job =
        from_value(json!({"metadata": {"name": name}, "spec": spec(image, &more)})).unwrap();
    jobs(client)
        .create(&PostParams::default(), &job)
        .await
        .unwrap();
}

fn jobs(client: &Client) -> Api<Job> {
    Api::default_namespaced(client.clone())
}

fn pods(client: &Client) -> Api<Pod> {
    Api::default_namespaced(client.clone())
}

async fn pods_of(client: &Client, job: &str) -> Vec<Pod> {
    pods(client)
        .list(&ListParams::default().labels(&format!("job-name={job}")))
        .await
        .unwrap()
        .items
}

async fn status(client: &Client, name: &str) -> JobStatus {
    jobs(client)
        .get(name)
        .await
        .unwrap()
        .status
        .unwrap_or_default()
}

/// Waits for a true condition of this type, and returns its reason.
async fn condition(client: &Client, name: &str, kind: &str) -> String {
    let mut reason = String::new();
    eventually(&format!("{name} is {kind}"), async || {
        let conditions = status(client, name).await.conditions.unwrap_or_default();
        let found = conditions
            .into_iter()
            .find(|condition| condition.type_ == kind && condition.status == "True");
        reason = found
            .as_ref()
            .and_then(|found| found.reason.clone())
            .unwrap_or_default();
        found.is_some()
    })
    .await;
    reason
}

fn is_tracked(pod: &Pod) -> bool {
    pod.metadata
        .finalizers
        .iter()
        .flatten()
        .any(|finalizer| finalizer == "batch.kubernetes.io/job-tracking")
}

/// `[sig-apps] Job should create pods for an Indexed job with completion indexes and specified
/// hostname`, `[sig-apps] Job with successPolicy should succeeded when all indexes succeeded`,
/// `[sig-apps] Job should terminate job execution when the number of failed indexes exceeds
/// maxFailedIndexes`.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn jobs_complete_or_fail_and_say_why() {
    let cluster = Cluster::start().await;
    let client = cluster.client();
    create(
        &client,
        "plain",
        SUCCEEDS,
        json!({"completions": 5, "parallelism": 2}),
    )
    .await;
    assert_eq!(
        condition(&client, "plain", "Complete").await,
        "CompletionsReached"
    );
    let done = status(&client, "plain").await;
    assert_eq!(
        (done.succeeded, done.failed, done.active, done.terminating),
        (Some(5), None, None, Some(0))
    );
    assert!(done.completion_time.is_some());
    let left = pods_of(&client, "plain").await;
    assert!(left.len() == 5 && !left.iter().any(is_tracked), "{left:?}");

    let indexed = json!({"completionMode": "Indexed", "completions": 4, "parallelism": 4});
    create(&client, "indexed", SUCCEEDS, indexed).await;
    condition(&client, "indexed", "Complete").await;
    assert_eq!(
        status(&client, "indexed")
            .await
            .completed_indexes
            .as_deref(),
        Some("0-3")
    );
    let mut names: Vec<_> = pods_of(&client, "indexed")
        .await
        .into_iter()
        .map(|pod| pod.spec.unwrap().hostname)
        .collect();
    names.sort();
    assert_eq!(
        names,
        ["indexed-0", "indexed-1", "indexed-2", "indexed-3"].map(|name| Some(name.to_owned()))
    );

    create(&client, "broken", FAILS, json!({"backoffLimit": 0})).await;
    assert_eq!(
        condition(&client, "broken", "Failed").await,
        "BackoffLimitExceeded"
    );
    assert_eq!(status(&client, "broken").await.failed, Some(1));
    let limits = json!({
        "completionMode": "Indexed",
        "completions": 3,
        "backoffLimitPerIndex": 0,
        "maxFailedIndexes": 1,
    });
    create(&client, "indexes", FAILS, limits).await;
    assert_eq!(
        condition(&client, "indexes", "Failed").await,
        "MaxFailedIndexesExceeded"
    );
    assert_eq!(
        status(&client, "indexes").await.failed_indexes.as_deref(),
        Some("0,1")
    );

    let events: Api<Event> = Api::default_namespaced(client.clone());
    eventually("events tell it", async || {
        let of_jobs = ListParams::default().fields("involvedObject.kind=Job");
        let events = events.list(&of_jobs).await.unwrap().items;
        let has = |name: &str, reason: &str| {
            events.iter().any(|e| {
                e.involved_object.name.as_deref() == Some(name)
                    && e.reason.as_deref() == Some(reason)
            })
        };
        has("plain", "SuccessfulCreate")
            && has("plain", "Completed")
            && has("broken", "BackoffLimitExceeded")
    })
    .await;
    cluster.stop().await;
}

/// If a pod was not counted, another would run for it. If one was counted twice, there would be too
/// few.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn each_pod_is_counted_once_though_the_controllers_are_killed() {
    let mut cluster = Cluster::start().await;
    let client = cluster.client();
    create(
        &client,
        "killed",
        SUCCEEDS,
        json!({"completions": 60, "parallelism": 7}),
    )
    .await;
    let mut counted = 0;
    while counted < 60 {
        eventually("more pods are counted", async || {
            let now = status(&client, "killed").await.succeeded.unwrap_or(0);
            let more = now > counted;
            counted = now;
            more
        })
        .await;
        cluster.restart().await;
    }
    condition(&client, "killed", "Complete").await;
    assert_eq!(status(&client, "killed").await.succeeded, Some(60));
    let pods = pods_of(&client, "killed").await;
    assert!(
        pods.len() == 60 && !pods.iter().any(is_tracked),
        "{} pods",
        pods.len()
    );
    cluster.stop().await;
}

/// `[sig-apps] Job should manage the lifecycle of a job`
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_job_is_suspended_resumed_and_scaled() {
    let cluster = Cluster::start().await;
    let client = cluster.client();
    create(
        &client,
        "waits",
        RUNS,
        json!({"suspend": true, "parallelism": 2, "completions": 9}),
    )
    .await;
    assert_eq!(
        condition(&client, "waits", "Suspended").await,
        "JobSuspended"
    );
    assert_eq!(status(&client, "waits").await.start_time, None);
    let patch = async |spec: Value| {
        jobs(&client)
            .patch(
                "waits",
                &PatchParams::default(),
                &Patch::Merge(json!({"spec": spec})),
            )
            .await
            .unwrap();
    };
    // Until it runs, its pods may get other resources.
    let more = json!([{"name": "c", "image": RUNS, "resources": {"requests": {"cpu": "20m"}}}]);
    patch(json!({"template": {"spec": {"containers": more}}})).await;
    // Terminating pods are not active, so wait for them too.
    let active = async |count: usize| {
        eventually(
            &format!("{count} pods run, and no others are left"),
            async || {
                let status = status(&client, "waits").await;
                status.active.unwrap_or(0) == i32::try_from(count).unwrap()
                    && status.ready == Some(status.active.unwrap_or(0))
                    && pods_of(&client, "waits").await.len() == count
            },
        )
        .await;
    };
    patch(json!({"suspend": false})).await;
    active(2).await;
    assert!(status(&client, "waits").await.start_time.is_some());
    patch(json!({"parallelism": 4})).await;
    active(4).await;
    patch(json!({"parallelism": 1})).await;
    active(1).await;
    patch(json!({"suspend": true})).await;
    active(0).await;
    condition(&client, "waits", "Suspended").await;
    let status = status(&client, "waits").await;
    assert_eq!(
        (status.failed, status.start_time),
        (None, None),
        "pods that the Job does not need do not count"
    );
    cluster.stop().await;
}

/// `[sig-apps] Job should adopt matching orphans and release non-matching pods`
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn pods_of_jobs_are_adopted_and_released() {
    let cluster = Cluster::start().await;
    let client = cluster.client();
    create(&client, "adopts", RUNS, json!({"parallelism": 1})).await;
    let mut name = String::new();
    eventually("its pod is there", async || {
        let pods = pods_of(&client, "adopts").await;
        name = pods
            .first()
            .and_then(|pod| pod.metadata.name.clone())
            .unwrap_or_default();
        !pods.is_empty()
    })
    .await;
    let patch = async |meta: Value| {
        let patch = Patch::Merge(json!({"metadata": meta}));
        pods(&client)
            .patch(&name, &PatchParams::default(), &patch)
            .await
            .unwrap();
    };
    let owned = async || {
        let pod = pods(&client).get(&name).await.unwrap();
        (pod.metadata.owner_references.is_some(), is_tracked(&pod))
    };
    patch(json!({"ownerReferences": null})).await;
    eventually("it is adopted", async || owned().await == (true, true)).await;
    patch(json!({"labels": null})).await;
    eventually("it is released", async || owned().await == (false, false)).await;
    eventually("another takes its place", async || {
        pods_of(&client, "adopts").await.len() == 1
    })
    .await;
    cluster.stop().await;
}

/// `[sig-apps] Job should delete a job`
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_deleted_job_takes_its_pods_or_leaves_them() {
    let cluster = Cluster::start().await;
    let client = cluster.client();
    let policies = [
        ("background", DeleteParams::background(), 0),
        ("foreground", DeleteParams::foreground(), 0),
        ("orphan", DeleteParams::orphan(), 2),
        // As in upstream, this is the default.
        ("default", DeleteParams::default(), 2),
    ];
    for (name, _, _) in &policies {
        create(
            &client,
            name,
            RUNS,
            json!({"parallelism": 2, "completions": 2}),
        )
        .await;
    }
    for (name, params, left) in &policies {
        eventually(&format!("{name} runs"), async || {
            status(&client, name).await.ready == Some(2)
        })
        .await;
        jobs(&client).delete(name, params).await.unwrap();
        eventually(&format!("{name} is gone"), async || {
            jobs(&client).get_opt(name).await.unwrap().is_none()
        })
        .await;
        eventually(&format!("{left} pods are left"), async || {
            let pods = pods_of(&client, name).await;
            pods.len() == *left
                && !pods
                    .iter()
                    .any(|pod| is_tracked(pod) || pod.metadata.owner_references.is_some())
        })
        .await;
    }
    create(
        &client,
        "passing",
        SUCCEEDS,
        json!({"ttlSecondsAfterFinished": 1}),
    )
    .await;
    eventually("it is deleted after its time", async || {
        jobs(&client).get_opt("passing").await.unwrap().is_none()
    })
    .await;
    assert!(pods_of(&client, "passing").await.is_empty());
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_cron_job_creates_jobs_and_forgets_old_ones() {
    let cluster = Cluster::start().await;
    let client = cluster.client();
    let template =
        json!({"metadata": {"labels": {"of": "tick"}}, "spec": spec(SUCCEEDS, &json!({}))});
    let cron_job = json!({
        "metadata": {"name": "tick"},
        "spec": {"schedule": "@every 1s", "jobTemplate": template, "successfulJobsHistoryLimit": 0},
    });
    let cron_jobs: Api<CronJob> = Api::default_namespaced(client.clone());
    cron_jobs
        .create(&PostParams::default(), &from_value(cron_job).unwrap())
        .await
        .unwrap();
    eventually("a job has succeeded, and is gone", async || {
        let status = cron_jobs
            .get("tick")
            .await
            .unwrap()
            .status
            .unwrap_or_default();
        status.last_schedule_time.is_some()
            && status.last_successful_time.is_some()
            && status.active.is_none()
    })
    .await;
    cron_jobs
        .delete("tick", &DeleteParams::background())
        .await
        .unwrap();
    let of_tick = ListParams::default().labels("of=tick");
    eventually("its jobs are gone", async || {
        jobs(&client).list(&of_tick).await.unwrap().items.is_empty()
    })
    .await;
    eventually("and their pods", async || {
        pods(&client)
            .list(&ListParams::default())
            .await
            .unwrap()
            .items
            .is_empty()
    })
    .await;
    cluster.stop().await;
}
