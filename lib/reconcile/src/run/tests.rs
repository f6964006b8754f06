use std::collections::BTreeMap;

use parking_lot::Mutex;

use super::*;

/// Records when each key was observed. The results come from a script.
#[derive(Default)]
struct Script {
    seen: Mutex<BTreeMap<u32, Vec<Duration>>>,
    answers: Mutex<BTreeMap<u32, Vec<Answer>>>,
    in_flight: Mutex<(usize, usize)>,
    began: Mutex<Option<Instant>>,
    events: Mutex<Vec<String>>,
}

#[derive(Clone, Copy)]
enum Answer {
    Requeue(Requeue),
    Fail,
    Panic,
    Take(Duration),
}

#[derive(Debug, thiserror::Error)]
#[error("scripted")]
struct Scripted;

impl crate::ReconcileError for Scripted {
    fn is_transient(&self) -> bool {
        false
    }
}

impl Script {
    fn with(answers: &[(u32, Vec<Answer>)]) -> Arc<Self> {
        let script = Self::default();
        *script.answers.lock() = answers.iter().cloned().collect();
        *script.began.lock() = Some(Instant::now());
        Arc::new(script)
    }

    fn times(&self, key: u32) -> Vec<u64> {
        let seen = self.seen.lock();
        seen.get(&key)
            .map(|times| {
                times
                    .iter()
                    .map(|t| u64::try_from(t.as_millis()).unwrap())
                    .collect()
            })
            .unwrap_or_default()
    }
}

impl crate::Key for u32 {}

impl Reconciler for Script {
    type Key = u32;
    type Observed = Answer;
    type Plan = Answer;
    type Applied = Requeue;
    type Error = Scripted;

    fn keys(&self) -> Vec<u32> {
        self.answers.lock().keys().copied().collect()
    }

    fn regarding(&self, key: &u32) -> Option<ObjectReference> {
        Some(ObjectReference {
            name: Some(key.to_string()),
            ..ObjectReference::default()
        })
    }

    async fn observe(&self, key: &u32) -> Result<Option<Answer>, Scripted> {
        let at = self.began.lock().unwrap().elapsed();
        self.seen.lock().entry(*key).or_default().push(at);
        let mut answers = self.answers.lock();
        let script = answers.entry(*key).or_default();
        Ok((!script.is_empty()).then(|| script.remove(0)))
    }

    fn plan(observed: &Answer) -> Answer {
        *observed
    }

    async fn apply(&self, _: &u32, _: &Answer, plan: &Answer) -> Result<Requeue, Scripted> {
        match plan {
            Answer::Requeue(next) => Ok(*next),
            Answer::Fail => Err(Scripted),
            Answer::Panic => panic!("scripted"),
            Answer::Take(time) => {
                {
                    let mut in_flight = self.in_flight.lock();
                    in_flight.0 += 1;
                    in_flight.1 = in_flight.1.max(in_flight.0);
                }
                tokio::time::sleep(*time).await;
                self.in_flight.lock().0 -= 1;
                Ok(Requeue::No)
            }
        }
    }

    async fn report(
        &self,
        _: &u32,
        _: &Answer,
        _: &Answer,
        applied: &Result<Requeue, Scripted>,
    ) -> Result<Requeue, Scripted> {
        Ok(*applied.as_ref().unwrap_or(&Requeue::No))
    }
}

/// Runs a script for this long, in paused time.
async fn play(
    script: &Arc<Script>,
    options: Options,
    time: Duration,
    then: impl AsyncFnOnce(&WorkQueue<u32>),
) {
    let queue = WorkQueue::new("script", &options);
    let stop = CancellationToken::new();
    let events = Arc::clone(script);
    let on_failing = move |object: ObjectReference, message| {
        events
            .events
            .lock()
            .push(format!("{}: {message}", object.name.unwrap()));
    };
    let task = tokio::spawn(run(
        Arc::clone(script),
        queue.clone(),
        options,
        on_failing,
        stop.clone(),
    ));
    then(&queue).await;
    tokio::time::sleep(time).await;
    stop.cancel();
    task.await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn failures_back_off_and_success_forgets_them() {
    use Answer::{Fail, Panic};
    let script = Script::with(&[(
        1,
        vec![Fail, Panic, Fail, Answer::Requeue(Requeue::No), Fail],
    )]);
    play(
        &script,
        Options::default(),
        Duration::from_secs(2),
        async |queue| {
            tokio::time::sleep(Duration::from_secs(1)).await;
            queue.add(1, "test");
        },
    )
    .await;
    assert_eq!(script.times(1), [0, 5, 15, 35, 1000, 1005]);
}

#[tokio::test(start_paused = true)]
async fn a_requeue_comes_when_it_was_asked_for() {
    let script = Script::with(&[(
        1,
        vec![Answer::Requeue(Requeue::After(Duration::from_secs(30)))],
    )]);
    play(
        &script,
        Options::default(),
        Duration::from_secs(100),
        async |_| {},
    )
    .await;
    assert_eq!(script.times(1), [0, 30_000]);
}

#[tokio::test(start_paused = true)]
async fn workers_are_bounded_and_a_key_never_runs_concurrently() {
    let second = Duration::from_secs(1);
    let answers: Vec<_> = (0..6)
        .map(|key| (key, vec![Answer::Take(second), Answer::Take(second)]))
        .collect();
    let script = Script::with(&answers);
    let options = Options {
        workers: 3,
        ..Options::default()
    };
    play(&script, options, Duration::from_secs(20), async |queue| {
        tokio::task::yield_now().await;
        (0..6).for_each(|key| queue.add(key, "test"));
    })
    .await;
    assert_eq!(script.in_flight.lock().1, 3);
    for key in 0..6 {
        let times = script.times(key);
        assert!(
            times.windows(2).all(|pair| pair[1] - pair[0] >= 1000),
            "key {key} at {times:?}"
        );
    }
}

#[tokio::test(start_paused = true)]
async fn a_reconcile_that_hangs_is_ended() {
    let script = Script::with(&[(1, vec![Answer::Take(Duration::from_secs(3600))])]);
    play(
        &script,
        Options::default(),
        Duration::from_secs(200),
        async |_| {},
    )
    .await;
    assert_eq!(script.times(1), [0, 120_005]);
}

#[tokio::test(start_paused = true)]
async fn resyncs_come_periodically() {
    let script = Script::with(&[(1, vec![])]);
    let options = Options {
        resync: Duration::from_secs(10),
        ..Options::default()
    };
    play(&script, options, Duration::from_secs(25), async |_| {}).await;
    assert_eq!(script.times(1), [0, 10_000, 20_000]);
}

#[tokio::test(start_paused = true)]
async fn an_overflow_loses_no_key() {
    let answers: Vec<_> = (0..50)
        .map(|key| (key, vec![Answer::Requeue(Requeue::No); 3]))
        .collect();
    let script = Script::with(&answers);
    let options = Options {
        queue_len_max: 4,
        workers: 1,
        ..Options::default()
    };
    play(&script, options, Duration::from_secs(1), async |queue| {
        tokio::time::sleep(Duration::from_millis(1)).await;
        (0..50).for_each(|key| queue.add(key, "test"));
    })
    .await;
    assert!((0..50).all(|key| script.times(key).len() >= 2));
}

#[tokio::test(start_paused = true)]
async fn the_longest_delay_is_cut() {
    let script = Script::with(&[(1, vec![Answer::Requeue(Requeue::After(Duration::MAX))])]);
    play(&script, Options::default(), DELAY_MAX * 2, async |_| {}).await;
    assert_eq!(script.times(1), [0, 3_600_000]);
}

#[tokio::test(start_paused = true)]
async fn a_key_that_panics_is_set_aside_and_others_are_served() {
    let script = Script::with(&[(1, vec![Answer::Panic]), (2, vec![Answer::Fail])]);
    let options = Options {
        backoff_min: Duration::from_secs(10),
        ..Options::default()
    };
    play(&script, options, Duration::from_secs(20), async |queue| {
        tokio::time::sleep(Duration::from_secs(1)).await;
        assert_eq!(queue.with(|state| state.failing()), 1);
        [1, 2].into_iter().for_each(|key| queue.add(key, "test"));
        queue.resync();
        tokio::time::sleep(Duration::from_secs(10)).await;
        assert_eq!(queue.with(|state| state.failing()), 0);
    })
    .await;
    assert_eq!(script.times(1), [0, 10_000]);
    assert_eq!(script.times(2)[..2], [0, 1000]);
    assert_eq!(
        *script.events.lock(),
        ["1: The script controller failed and will retry: panicked: scripted"]
    );
}

#[tokio::test(start_paused = true)]
async fn errors_are_reported_from_the_limit_on() {
    let failing = |times: u32| vec![Answer::Fail; times as usize];
    let script = Script::with(&[(1, failing(FAILURES_MAX - 1)), (2, failing(FAILURES_MAX))]);
    play(
        &script,
        Options::default(),
        Duration::from_secs(60),
        async |_| {},
    )
    .await;
    assert_eq!(
        *script.events.lock(),
        ["2: The script controller failed and will retry: scripted"]
    );
}
