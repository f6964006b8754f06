//! Jobs and CronJobs with real containers and `kubectl`.

use anyhow::Result;
use skep_e2e::TestCluster;

const MANIFEST: &str = include_str!("jobs.yaml");

#[test]
fn jobs_run_to_completion_fail_and_repeat() -> Result<()> {
    let test = TestCluster::shared("e2e-jobs")?;
    let kubectl = |args: &[&str]| test.cluster.kubectl(args);
    let ends = |job: &str, condition: &str| {
        kubectl(&[
            "wait",
            &format!("--for=condition={condition}"),
            &format!("job/{job}"),
            "--timeout=60s",
        ])
    };
    test.apply(MANIFEST)?;

    // Each pod knows its index.
    ends("indexed", "complete")?;
    for index in ["0", "1", "2"] {
        let pods = format!("job-name=indexed,batch.kubernetes.io/job-completion-index={index}");
        assert_eq!(
            kubectl(&["logs", "-l", &pods])?,
            format!("{index} of indexed-{index}\n")
        );
    }
    assert_eq!(
        kubectl(&[
            "get",
            "job",
            "indexed",
            "-o",
            "jsonpath={.status.completedIndexes}"
        ])?,
        "0-2"
    );

    // An exit code that the failure policy names ends the Job at once.
    ends("refuses", "failed")?;
    let event = [
        "events",
        "--field-selector",
        "reason=PodFailurePolicy",
        "-o",
        "jsonpath={.items[*].message}",
    ];
    test.wait_for(&event, |message| message.contains("exit code 42"))?;

    // A deleted pod is replaced once it has ended.
    let running = [
        "pods",
        "-l",
        "job-name=serves",
        "-o",
        "jsonpath={.items[*].metadata.name} {.items[*].status.phase}",
    ];
    let first = test.wait_for(&running, |text| text.ends_with(" Running"))?;
    kubectl(&["delete", "pods", "-l", "job-name=serves", "--timeout=60s"])?;
    test.wait_for(&running, |text| text.ends_with(" Running") && text != first)?;
    let counted = [
        "job",
        "serves",
        "-o",
        "jsonpath={.status.active} {.status.failed}",
    ];
    test.wait_for(&counted, |counts| counts == "1 1")?;
    kubectl(&["delete", "job", "serves", "--timeout=60s"])?;
    test.wait_for(
        &["pods", "-l", "job-name=serves", "-o", "name"],
        str::is_empty,
    )?;

    kubectl(&[
        "create",
        "cronjob",
        "tick",
        "--image=busybox:1",
        "--schedule=@every 5s",
        "--",
        "echo",
        "tick",
    ])?;
    let ticked = [
        "cronjob",
        "tick",
        "-o",
        "jsonpath={.status.lastScheduleTime} {.status.lastSuccessfulTime}",
    ];
    test.wait_for(&ticked, |times| times.split_whitespace().count() == 2)?;
    kubectl(&["create", "job", "by-hand", "--from=cronjob/tick"])?;
    ends("by-hand", "complete")?;
    assert_eq!(kubectl(&["logs", "job/by-hand"])?, "tick\n");
    kubectl(&["delete", "cronjob", "tick", "--timeout=60s"])?;
    test.wait_for(&["jobs", "-o", "name"], |jobs| {
        jobs == "job.batch/indexed\njob.batch/refuses\n"
    })?;
    Ok(())
}
