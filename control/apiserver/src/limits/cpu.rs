//! Keeps the expensive work of an account off the async workers.
//!
//! The unit is one poll of a future or a stream. Polls of large or unpredictable requests, and all
//! polls of an account that is over its budget, run on threads with a low priority. The account
//! that has used them least goes first. It gets at most half of them, and holds none while it waits
//! for a webhook, the store or its client.

use std::cell::RefCell;
use std::pin::Pin;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, LazyLock};
use std::task::{Context, Poll, Wake, Waker, ready};
use std::time::{Duration, Instant};

use futures::future::BoxFuture;
use futures::{Stream, StreamExt as _};
use skep_fair::FairPool;
use skep_https::Refusal;
use thread_priority::{ThreadPriority, ThreadPriorityValue, set_current_thread_priority};
use tokio::runtime::{Builder, Runtime};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio_util::sync::CancellationToken;
use tokio_util::task::AbortOnDropHandle;

use super::Meter;

/// Requests of one user that run at once, not counting gets of small objects. A large request
/// counts as 32, and any request of a user who is over the CPU budget as 4. Further ones wait.
#[doc(alias = "limit")]
const USER_REQUESTS_MAX: usize = 128;
const LARGE_WEIGHT: u32 = 32;
const OVER_BUDGET_WEIGHT: u32 = 4;

/// How long a request waits for other requests of the same user. Then it gets 429.
#[doc(alias = "limit")]
const TURN_TIMEOUT: Duration = Duration::from_secs(30);

/// An account's budget on the async workers is one CPU divided by this.
const BUDGET_DIVISOR: u64 = 10;
/// How far ahead of its budget an account may be: 10 ms of work.
const BURST_NS: u64 = 100_000_000;
/// An account is within its budget again at most this long after its last work.
const DEBT_NS_MAX: u64 = 10_000_000_000;

/// On the scale of `thread_priority`, from 0 to 99. This is nice 10: a tenth of a contended CPU.
const PRIORITY: u8 = 22;

static THREADS: LazyLock<usize> = LazyLock::new(|| {
    std::thread::available_parallelism()
        .map_or(2, usize::from)
        .max(2)
});

/// Polls run on its blocking threads. It is a runtime of its own because threads inherit their
/// priority: those that a poll starts must not serve the store's other work.
static BACKGROUND: LazyLock<Option<Runtime>> = LazyLock::new(|| {
    let mut builder = Builder::new_multi_thread();
    let built = builder
        .worker_threads(1)
        .max_blocking_threads(*THREADS)
        .thread_name("skep:api-low")
        .enable_all()
        .build();
    built
        .inspect_err(
            |error| tracing::error!(%error, "failed to start threads for expensive requests"),
        )
        .ok()
});

thread_local! {
    /// Canceled when the request that this background thread polls is dropped.
    static DROPPED: RefCell<Option<CancellationToken>> = const { RefCell::new(None) };
}

/// Whether the client of the current request has gone, or its time is up. Dropping a future ends it
/// only between polls, so work that computes for long in one poll asks this between its steps.
pub(crate) fn is_abandoned() -> bool {
    DROPPED.with_borrow(|token| token.as_ref().is_some_and(CancellationToken::is_cancelled))
}

/// The expected cost of a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Size {
    /// Runs on the async workers while its account is within its budget.
    Small,
    /// Small, but evaluates CEL or regular expressions. Never runs on the async workers, because
    /// the budget notices a long poll only after it has blocked one.
    Unpredictable,
    /// Never runs on the async workers.
    Large,
}

/// The CPU use of an account.
pub(super) struct Usage {
    created: Instant,
    /// When the budget has paid for all work so far, in nanoseconds since `created`.
    paid_at_ns: AtomicU64,
    turns: Arc<Semaphore>,
    /// The account's name in `threads`, which all accounts share.
    tenant: String,
    threads: FairPool,
}

/// The limits on requests and watches bound the waiters.
pub(super) fn threads() -> FairPool {
    FairPool::new(skep_shares::API_THREADS.with_permits(*THREADS))
}

impl Usage {
    pub(super) fn new(tenant: String, threads: FairPool) -> Self {
        let turns = Arc::new(Semaphore::new(USER_REQUESTS_MAX));
        Self {
            created: Instant::now(),
            paid_at_ns: AtomicU64::new(0),
            turns,
            tenant,
            threads,
        }
    }

    fn now_ns(&self) -> u64 {
        u64::try_from(self.created.elapsed().as_nanos()).unwrap_or_default()
    }

    pub(super) fn is_over_budget(&self) -> bool {
        self.paid_at_ns.load(Ordering::Relaxed) > self.now_ns() + BURST_NS
    }

    /// Runs `work`, and charges its duration.
    fn charge<T>(&self, work: impl FnOnce() -> T) -> T {
        let began = self.now_ns();
        let result = work();
        let now = self.now_ns();
        let later = |paid_at: u64| {
            Some((paid_at.max(began) + (now - began) * BUDGET_DIVISOR).min(now + DEBT_NS_MAX))
        };
        let _always = self
            .paid_at_ns
            .try_update(Ordering::Relaxed, Ordering::Relaxed, later);
        result
    }
}

impl Meter {
    /// Waits until the account's earlier requests leave room. This keeps requests that wait for a
    /// thread from taking all seats of their priority level.
    pub(crate) async fn turn(&self) -> Result<OwnedSemaphorePermit, Refusal> {
        let weight = match self.size {
            Size::Large => LARGE_WEIGHT,
            _ if self.usage.is_over_budget() => OVER_BUDGET_WEIGHT,
            _ => 1,
        };
        let turn = tokio::time::timeout(
            TURN_TIMEOUT,
            Arc::clone(&self.usage.turns).acquire_many_owned(weight),
        )
        .await;
        let refusal = || {
            Refusal::new(
                "concurrent requests",
                "account",
                &self.account,
                USER_REQUESTS_MAX,
            )
        };
        turn.ok().and_then(Result::ok).ok_or_else(refusal)
    }

    /// Runs a future at the account's cost. If the caller is dropped, `work` is dropped once its
    /// current poll has ended.
    pub(crate) async fn run<T: Send + 'static>(
        &self,
        work: impl Future<Output = T> + Send + 'static,
    ) -> T {
        match self
            .metered(Box::pin(futures::stream::once(work)))
            .next()
            .await
        {
            Some(output) => output,
            None => std::future::pending().await,
        }
    }

    pub(super) fn metered<S: Stream>(&self, stream: S) -> Metered<S> {
        Metered {
            usage: Arc::clone(&self.usage),
            size: self.size,
            here: Some(stream),
            away: None,
        }
    }
}

/// A stream whose polls are charged to an account.
pub(super) struct Metered<S: Stream> {
    usage: Arc<Usage>,
    size: Size,
    here: Option<S>,
    /// The poll in progress on another thread.
    away: Option<(Arc<Signal>, BoxFuture<'static, (S, Poll<Option<S::Item>>)>)>,
}

/// Records a wakeup that arrives while another thread polls the stream.
struct Signal {
    woken: AtomicBool,
    task: Waker,
}

impl Wake for Signal {
    fn wake(self: Arc<Self>) {
        self.woken.store(true, Ordering::SeqCst);
        self.task.wake_by_ref();
    }
}

impl<S> Stream for Metered<S>
where
    S: Stream<Item: Send + 'static> + Send + Unpin + 'static,
{
    type Item = S::Item;

    fn poll_next(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<S::Item>> {
        let Self {
            usage,
            size,
            here,
            away,
        } = self.get_mut();
        loop {
            if let Some((signal, poll)) = away {
                let (stream, polled) = ready!(poll.as_mut().poll(cx));
                let is_stale =
                    signal.woken.load(Ordering::SeqCst) || !signal.task.will_wake(cx.waker());
                (*here, *away) = (Some(stream), None);
                if polled.is_ready() || !is_stale {
                    return polled;
                }
            }
            let is_expensive = *size != Size::Small || usage.is_over_budget();
            let Some(runtime) = is_expensive.then(|| BACKGROUND.as_ref()).flatten() else {
                return here.as_mut().map_or(Poll::Ready(None), |stream| {
                    usage.charge(|| stream.poll_next_unpin(cx))
                });
            };
            let Some(stream) = here.take() else {
                return Poll::Ready(None);
            };
            let signal = Arc::new(Signal {
                woken: AtomicBool::new(false),
                task: cx.waker().clone(),
            });
            let poll = poll_away(
                runtime,
                Arc::clone(usage),
                stream,
                Waker::from(Arc::clone(&signal)),
            );
            *away = Some((signal, Box::pin(poll)));
        }
    }
}

async fn poll_away<S>(
    runtime: &Runtime,
    usage: Arc<Usage>,
    mut stream: S,
    waker: Waker,
) -> (S, Poll<Option<S::Item>>)
where
    S: Stream<Item: Send + 'static> + Send + Unpin + 'static,
{
    let dropped = CancellationToken::new();
    let _cancels = dropped.clone().drop_guard();
    // A task of its own takes the permit. This future may not be polled when its turn comes: if it
    // is nested in another metered one, that one needs the same permit first.
    let polled = AbortOnDropHandle::new(runtime.spawn(async move {
        let thread = usage.threads.acquire(&usage.tenant).await;
        let polled = tokio::task::spawn_blocking(move || {
            // Held here, so that a client cannot get further threads by resetting its requests.
            let _thread = thread;
            thread_local!(static LOWERED: () = lower_priority());
            LOWERED.with(|()| ());
            DROPPED.set(Some(dropped));
            let polled = usage.charge(|| stream.poll_next_unpin(&mut Context::from_waker(&waker)));
            DROPPED.set(None);
            (stream, polled)
        });
        polled.await
    }));
    // The runtime never shuts down, so the error is a panic.
    polled
        .await
        .flatten()
        .unwrap_or_else(|error| std::panic::resume_unwind(error.into_panic()))
}

fn lower_priority() {
    let priority = ThreadPriorityValue::try_from(PRIORITY)
        .map_or(ThreadPriority::Min, ThreadPriority::Crossplatform);
    // This also fails if the whole process has a lower priority.
    if let Err(error) = set_current_thread_priority(priority) {
        tracing::debug!(
            ?error,
            "failed to lower the priority of a thread for expensive requests"
        );
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt as _;
    use skep_https::Account;
    use skep_supervisor::catch_future;

    use super::*;
    use crate::limits::Limits;

    fn meter(limits: &Arc<Limits>, user: &str, size: Size) -> Meter {
        limits.meter(Account::User(user.into()), size)
    }

    fn is_background() -> bool {
        std::thread::current().name() == Some("skep:api-low")
    }

    fn nice() -> i32 {
        let stat = std::fs::read_to_string("/proc/thread-self/stat").unwrap();
        stat.rsplit(") ")
            .next()
            .unwrap()
            .split(' ')
            .nth(16)
            .unwrap()
            .parse()
            .unwrap()
    }

    #[tokio::test]
    async fn large_requests_and_accounts_over_their_budget_leave_the_workers() {
        let limits = Arc::new(Limits::new());
        let large = meter(&limits, "a", Size::Large);
        let seen = large.run(async {
            for _ in 0..100 {
                tokio::task::yield_now().await;
            }
            tokio::time::sleep(Duration::from_micros(1)).await;
            (is_background(), nice())
        });
        assert_eq!(seen.await, (true, nice().max(10)));
        assert!(
            meter(&limits, "d", Size::Unpredictable)
                .run(async { is_background() })
                .await
        );

        let small = meter(&limits, "b", Size::Small);
        assert!(!small.run(async { is_background() }).await);
        // Work is charged until the budget is used up, however fast the machine is.
        while !small.run(async { is_background() }).await {
            small.run(async { (0..1_000).map(|_| nice()).max() }).await;
        }
        assert!(
            !meter(&limits, "c", Size::Small)
                .run(async { is_background() })
                .await
        );
    }

    #[tokio::test]
    async fn an_account_that_blocks_its_threads_delays_no_other() {
        let limits = Arc::new(Limits::new());
        let hog = meter(&limits, "a", Size::Large);
        let gate = Arc::new(tokio::sync::RwLock::new(()));
        let closed = gate.write().await;
        for _ in 0..4 * *THREADS {
            let gate = Arc::clone(&gate);
            // Starts the request and drops it, as after a reset.
            assert!(
                hog.run(async move { drop(futures::executor::block_on(gate.read())) })
                    .now_or_never()
                    .is_none()
            );
        }
        let other = meter(&limits, "b", Size::Large);
        assert!(
            tokio::time::timeout(
                Duration::from_secs(60),
                other.run(async { is_background() })
            )
            .await
            .unwrap()
        );
        drop(closed);
    }

    #[tokio::test]
    async fn a_poll_in_progress_learns_that_its_request_was_dropped() {
        let large = meter(&Arc::new(Limits::new()), "a", Size::Large);
        let (began, has_begun) = tokio::sync::oneshot::channel();
        let work = large.run(async {
            began.send(is_abandoned()).unwrap();
            while !is_abandoned() {
                std::thread::yield_now();
            }
        });
        tokio::select! {
            () = work => panic!("the work has ended before it was dropped"),
            was_abandoned = has_begun => assert!(!was_abandoned.unwrap()),
        }

        // With two threads, the account has one, so this waits for the end of that poll.
        let next =
            tokio::time::timeout(Duration::from_secs(60), large.run(async { is_abandoned() }));
        assert!(!next.await.unwrap());
    }

    #[tokio::test]
    async fn a_panic_reaches_the_caller_and_frees_the_thread() {
        let large = meter(&Arc::new(Limits::new()), "a", Size::Large);
        for _ in 0..=*THREADS {
            let error = catch_future(large.run::<()>(async { panic!("planted") }))
                .await
                .unwrap_err()
                .to_string();
            assert!(error.contains("planted"), "{error}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn four_large_requests_of_an_account_run_at_once() {
        let limits = Arc::new(Limits::new());
        let large = meter(&limits, "a", Size::Large);
        let _held = futures::future::try_join_all([(); 4].map(|()| large.turn()))
            .await
            .unwrap();
        let refusal = large.turn().await.unwrap_err().to_string();
        assert_eq!(
            refusal,
            "too many concurrent requests: the limit for user \"a\" is 128"
        );
        assert!(meter(&limits, "b", Size::Large).turn().await.is_ok());
    }

    /// A page of the dashboard is metered, and so are its requests to the API.
    #[tokio::test]
    async fn metered_work_can_be_nested_with_one_thread() {
        let threads = FairPool::new(skep_shares::API_THREADS.with_permits(1));
        let usage = Arc::new(Usage::new(String::new(), threads));
        let inner = futures::stream::iter([1, 2]);
        let inner = Metered {
            usage: Arc::clone(&usage),
            size: Size::Large,
            here: Some(inner),
            away: None,
        };
        let outer = Metered {
            usage,
            size: Size::Large,
            here: Some(inner),
            away: None,
        };
        let items = tokio::time::timeout(Duration::from_secs(120), outer.collect::<Vec<_>>()).await;
        assert_eq!(items.ok(), Some(vec![1, 2]));
    }
}
