use proptest::prelude::*;
use serde_json::{Value, json};
use skep_codec::from_value;

use super::*;

/// A CronJob that was created at midnight, and its Jobs.
struct World {
    cron_job: CronJob,
    jobs: Vec<Job>,
    events: Vec<&'static str>,
}

fn time(text: &str) -> Timestamp {
    format!("2026-01-01T{text}Z").parse().unwrap()
}

impl World {
    fn new(spec: Value) -> Self {
        let mut cron_job = json!({
            "metadata": {
                "name": "c",
                "namespace": "n",
                "uid": "u",
                "creationTimestamp": "2026-01-01T00:00:00Z",
            },
            "spec": {
                "schedule": "@hourly",
                "successfulJobsHistoryLimit": 3,
                "failedJobsHistoryLimit": 1,
                "jobTemplate": {},
            },
        });
        cron_job["spec"]
            .as_object_mut()
            .unwrap()
            .extend(spec.as_object().unwrap().clone());
        Self {
            cron_job: from_value(cron_job).unwrap(),
            jobs: Vec::new(),
            events: Vec::new(),
        }
    }

    fn plan(&self, now: Timestamp) -> Plan {
        let jobs = self.jobs.iter().cloned().map(Arc::new).collect();
        let cron_job = Arc::new(self.cron_job.clone());
        plan(&Observed {
            cron_job,
            jobs,
            rescheduled: None,
            local_zone: TimeZone::UTC,
            now,
        })
    }

    /// One reconcile, which stops after this many writes. Returns the names of new Jobs.
    fn step(&mut self, now: Timestamp, writes: usize) -> Vec<String> {
        let plan = self.plan(now);
        let mut left = writes;
        let mut may_write = || {
            let may = left > 0;
            left = left.saturating_sub(1);
            may
        };
        for job in plan.delete.iter().filter(|_| may_write()) {
            self.jobs
                .retain(|other| other.metadata.uid != job.metadata.uid);
        }
        let mut created = Vec::new();
        for mut job in plan.create.into_iter().filter(|_| may_write()) {
            let name = name(&job).to_owned();
            assert!(
                self.jobs
                    .iter()
                    .all(|other| *other.metadata.name.as_ref().unwrap() != name),
                "{name} exists"
            );
            job.metadata.uid = Some(name.clone());
            created.push(name);
            self.jobs.push(job);
        }
        if may_write() {
            self.cron_job.status = Some(plan.status);
            self.events
                .extend(plan.events.iter().map(|(_, reason, _)| *reason));
        }
        created
    }

    fn run(&mut self, now: Timestamp) -> Vec<String> {
        let created = self.step(now, usize::MAX);
        assert_eq!(self.step(now, usize::MAX), [""; 0]);
        created
    }

    fn end(&mut self, index: usize, kind: &str, at: Timestamp) {
        let condition = json!({"type": kind, "status": "True", "lastTransitionTime": Time(at)});
        let end = (kind == "Complete").then_some(Time(at));
        let status =
            json!({"startTime": Time(at), "completionTime": end, "conditions": [condition]});
        self.jobs[index].status = from_value(status).unwrap();
    }

    fn active(&self) -> usize {
        self.cron_job
            .status
            .as_ref()
            .and_then(|status| status.active.as_ref())
            .map_or(0, Vec::len)
    }
}

#[test]
fn each_scheduled_time_creates_one_job() {
    let mut world = World::new(json!({"timeZone": "Europe/Berlin"}));
    assert_eq!(world.run(time("00:59:59")), [""; 0]);
    assert_eq!(
        world.plan(time("00:59:59")).next_in,
        Some(SignedDuration::from_secs(1))
    );
    assert_eq!(world.run(time("01:00:00")), ["c-29453820"]);
    let annotations = world.jobs[0].metadata.annotations.clone().unwrap();
    assert_eq!(
        annotations["batch.kubernetes.io/cronjob-scheduled-timestamp"],
        "2026-01-01T02:00:00+01:00"
    );
    let owner = &world.jobs[0].metadata.owner_references.as_ref().unwrap()[0];
    assert_eq!(
        (owner.kind.as_str(), owner.controller),
        ("CronJob", Some(true))
    );
    let status = world.cron_job.status.clone().unwrap();
    assert_eq!(
        (world.active(), status.last_schedule_time),
        (1, Some(Time(time("01:00:00"))))
    );

    world.end(0, "Complete", time("01:02:00"));
    world.run(time("01:02:00"));
    let status = world.cron_job.status.clone().unwrap();
    assert_eq!(
        (world.active(), status.last_successful_time),
        (0, Some(Time(time("01:02:00"))))
    );
    assert_eq!(world.events, ["SawCompletedJob"]);
    // Of several missed times, only the latest counts.
    assert_eq!(world.run(time("05:30:00")), ["c-29454060"]);
}

#[test]
fn a_job_that_the_status_does_not_know_is_not_created_again() {
    let mut world = World::new(json!({}));
    assert_eq!(world.step(time("01:00:00"), 1).len(), 1);
    assert_eq!((world.run(time("01:00:01")), world.active()), (vec![], 1));
    world.jobs.clear();
    world.run(time("01:00:02"));
    assert_eq!(
        (world.active(), world.events.as_slice()),
        (0, &["MissingJob"][..])
    );
}

#[test]
fn concurrency_policy_forbids_replaces_or_allows() {
    let mut forbids = World::new(json!({"concurrencyPolicy": "Forbid"}));
    forbids.run(time("01:00:00"));
    assert_eq!(
        (forbids.run(time("02:00:00")), forbids.events[0]),
        (vec![], "JobAlreadyActive")
    );
    forbids.end(0, "Complete", time("02:10:00"));
    assert_eq!(
        forbids.run(time("02:10:00")).len(),
        1,
        "late, but without a deadline"
    );

    let mut replaces = World::new(json!({"concurrencyPolicy": "Replace"}));
    replaces.run(time("01:00:00"));
    assert_eq!(
        (
            replaces.run(time("02:00:00")).len(),
            replaces.jobs.len(),
            replaces.active()
        ),
        (1, 1, 1)
    );
    assert!(replaces.events.is_empty());

    let mut allows = World::new(json!({"concurrencyPolicy": "Allow"}));
    allows.run(time("01:00:00"));
    assert_eq!(
        (allows.run(time("02:00:00")).len(), allows.active()),
        (1, 2)
    );
}

#[test]
fn a_time_is_missed_after_its_deadline() {
    let mut world = World::new(json!({"startingDeadlineSeconds": 60}));
    assert_eq!(
        (world.run(time("01:01:01")), world.events.first()),
        (vec![], Some(&"MissSchedule"))
    );
    assert_eq!(world.run(time("02:01:00")).len(), 1);

    let mut world = World::new(json!({"schedule": "* * * * *"}));
    assert_eq!(
        (world.run(time("01:40:00")).len(), world.events.len()),
        (1, 0)
    );
    assert_eq!(
        (world.run(time("03:21:00")).len(), world.events[0]),
        (1, "TooManyMissedTimes")
    );
}

#[test]
fn a_new_schedule_does_not_count_earlier_times() {
    let world = World::new(json!({"schedule": "0 9 * * *"}));
    let observed = |rescheduled: Option<Timestamp>| Observed {
        cron_job: Arc::new(world.cron_job.clone()),
        jobs: Vec::new(),
        rescheduled,
        local_zone: TimeZone::UTC,
        now: time("10:00:00"),
    };
    assert!(plan(&observed(None)).create.is_some());
    let changed = plan(&observed(Some(time("09:59:00"))));
    assert!(changed.create.is_none());
    assert_eq!(changed.next_in, Some(SignedDuration::from_hours(23)));
}

#[test]
fn histories_keep_the_latest() {
    let mut world = World::new(json!({"successfulJobsHistoryLimit": 1}));
    for (hour, kind) in [
        (1, "Complete"),
        (2, "Failed"),
        (3, "Failed"),
        (4, "Complete"),
        (5, "Complete"),
    ] {
        let at = time(&format!("0{hour}:00:00"));
        world.run(at);
        let last = world.jobs.len() - 1;
        world.end(last, kind, at);
        world.run(at);
    }
    let left: Vec<_> = world
        .jobs
        .iter()
        .map(|job| scheduled_at(job).unwrap())
        .collect();
    assert_eq!(left, [time("03:00:00"), time("05:00:00")]);
}

/// `kubectl create job --from=cronjob/c` makes such a Job.
#[test]
fn jobs_of_users_count_only_for_the_history() {
    let mut world =
        World::new(json!({"concurrencyPolicy": "Forbid", "successfulJobsHistoryLimit": 0}));
    let annotations = json!({"cronjob.kubernetes.io/instantiate": "manual"});
    let manual = json!({"metadata": {"name": "by-hand", "uid": "b", "annotations": annotations}});
    world.jobs.push(from_value(manual).unwrap());
    assert_eq!((world.run(time("01:00:00")).len(), world.active()), (1, 1));
    world.end(0, "Complete", time("01:10:00"));
    world.run(time("01:10:00"));
    assert_eq!((world.jobs.len(), world.events.len()), (1, 0));
}

#[test]
fn suspended_deleted_and_invalid_cron_jobs_create_nothing() {
    for (spec, event) in [
        (json!({"suspend": true}), None),
        (json!({"schedule": "0 0 31 2 *"}), Some("InvalidSchedule")),
        (json!({"schedule": "x"}), Some("UnparseableSchedule")),
        (json!({"timeZone": "Mars/Base"}), Some("UnknownTimeZone")),
    ] {
        let plan = World::new(spec).plan(time("23:00:00"));
        assert!(plan.create.is_none() && plan.next_in.is_none());
        assert_eq!(plan.events.first().map(|(_, reason, _)| *reason), event);
    }
    let mut deleted = World::new(json!({}));
    deleted.cron_job.metadata.deletion_timestamp = Some(Time(time("00:30:00")));
    assert!(deleted.plan(time("23:00:00")).create.is_none());
}

proptest! {
    /// No scheduled time starts two Jobs and the last one starts one, whenever the controller runs
    /// or is killed.
    #[test]
    fn each_time_starts_at_most_one_job(
        policy in prop::sample::select(vec!["Allow", "Forbid", "Replace"]),
        looks in proptest::collection::vec((0..3_000_i64, 0..5_usize, any::<bool>()), 1..30),
    ) {
        let mut world = World::new(json!({
            "schedule": "*/10 * * * *",
            "concurrencyPolicy": policy,
        }));
        let mut now = time("00:00:00");
        let mut created = Vec::new();
        for (passed, writes, ends) in looks {
            now += SignedDuration::from_secs(passed);
            created.extend(world.step(now, writes));
            if ends && !world.jobs.is_empty() {
                world.end(0, "Complete", now);
            }
            if policy != "Allow" {
                prop_assert!(world.jobs.iter().filter(|job| is_active(job)).count() <= 1);
            }
        }
        for job in 0..world.jobs.len() {
            world.end(job, "Complete", now);
        }
        created.extend(world.run(now));
        let names: std::collections::BTreeSet<_> = created.iter().collect();
        prop_assert_eq!(names.len(), created.len());
        let last = now.as_second() / 600 * 10;
        if last > time("00:00:00").as_second() / 60 {
            prop_assert_eq!(created.last(), Some(&format!("c-{last}")));
        }
    }
}
