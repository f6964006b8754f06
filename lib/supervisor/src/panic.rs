//! Catching, logging and counting panics.

use std::any::Any;
use std::backtrace::Backtrace;
use std::collections::HashSet;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::atomic::{AtomicBool, Ordering};

use futures::FutureExt as _;
use parking_lot::Mutex;
use skep_telemetry::Registry;

/// Panic messages can quote input, so they are truncated to this many characters.
const MESSAGE_CHARS_MAX: usize = 512;

static IS_DAEMON: AtomicBool = AtomicBool::new(false);

/// A caught panic. The panic hook has already logged and counted it.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("panicked: {message}")]
pub struct Panic {
    message: String,
}

impl From<Box<dyn Any + Send>> for Panic {
    fn from(payload: Box<dyn Any + Send>) -> Self {
        Self {
            message: message(&*payload),
        }
    }
}

/// Runs `work`. State that it changed before a panic stays changed, so the caller must discard or
/// rebuild that state.
///
/// # Errors
/// `work` panicked.
pub fn catch<T>(work: impl FnOnce() -> T) -> Result<T, Panic> {
    catch_unwind(AssertUnwindSafe(work)).map_err(Panic::from)
}

/// Like [`catch`], for a future.
pub fn catch_future<F: Future>(work: F) -> impl Future<Output = Result<F::Output, Panic>> {
    AssertUnwindSafe(work)
        .catch_unwind()
        .map(|result| result.map_err(Panic::from))
}

/// Runs `work`, whose state must not be used after a panic. A daemon then aborts. In a process
/// without the panic hook, such as a test, the panic propagates.
pub fn fail_stop<T>(component: &'static str, work: impl FnOnce() -> T) -> T {
    catch_unwind(AssertUnwindSafe(work)).unwrap_or_else(|panic| {
        if !IS_DAEMON.load(Ordering::Relaxed) {
            std::panic::resume_unwind(panic);
        }
        tracing::error!(
            component,
            error = message(&*panic),
            "state may be inconsistent after a panic; aborting"
        );
        std::process::abort()
    })
}

/// Like [`fail_stop`], for a future.
pub async fn fail_stop_future<F: Future>(component: &'static str, work: F) -> F::Output {
    let mut work = std::pin::pin!(work);
    std::future::poll_fn(|context| fail_stop(component, || work.as_mut().poll(context))).await
}

/// Logs each panic, and counts it in `skep_panics_total`. The first panic at each source location
/// has a backtrace; resolving one is too slow to repeat for every request.
pub fn install_panic_hook() {
    IS_DAEMON.store(true, Ordering::Relaxed);
    let panics = Registry::global().counters("skep_panics", "Panics; each one is a bug in Skep");
    let panics = panics.get_or_create(&Vec::new()).clone();
    let seen = Mutex::new(HashSet::new());
    std::panic::set_hook(Box::new(move |info| {
        panics.inc();
        let location = info.location().map(ToString::to_string).unwrap_or_default();
        let is_first = seen.lock().insert(location.clone());
        let backtrace = is_first
            .then(Backtrace::force_capture)
            .map(tracing::field::display);
        let error = message(info.payload());
        tracing::error!(
            location,
            error,
            backtrace,
            "panicked; this is a bug in Skep, please report it"
        );
    }));
}

fn message(payload: &(dyn Any + Send)) -> String {
    let text = payload
        .downcast_ref::<&str>()
        .copied()
        .or_else(|| payload.downcast_ref::<String>().map(String::as_str));
    text.unwrap_or("no message")
        .chars()
        .take(MESSAGE_CHARS_MAX)
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_panic_becomes_an_error_with_a_bounded_message() {
        assert_eq!(catch(|| 1), Ok(1));
        assert_eq!(
            catch::<()>(|| panic!("planted")).unwrap_err().to_string(),
            "panicked: planted"
        );
        let long = catch_future(async { panic!("{}", "é".repeat(MESSAGE_CHARS_MAX + 1)) }).await;
        assert_eq!(long.unwrap_err().message.chars().count(), MESSAGE_CHARS_MAX);
    }
}
