//! PID 1 of a pod sandbox. Holds the pod's namespaces until it is terminated.
//!
//! `build.rs` compiles this file as a standalone binary without dependencies.

const SIGINT: i32 = 2;
const SIGTERM: i32 = 15;
const SIGCHLD: i32 = 17;
const SIG_IGN: usize = 1;

unsafe extern "C" {
    fn signal(number: i32, handler: usize) -> usize;
    safe fn pause() -> i32;
    safe fn _exit(code: i32) -> !;
}

extern "C" fn end(_: i32) {
    _exit(0)
}

fn main() {
    // SAFETY: the handler calls only `_exit`, which is async-signal-safe.
    unsafe {
        // The kernel then reaps the orphans that this process inherits.
        signal(SIGCHLD, SIG_IGN);
        // PID 1 receives only the signals that it has handlers for.
        signal(SIGINT, end as *const () as usize);
        signal(SIGTERM, end as *const () as usize);
    }
    loop {
        pause();
    }
}
