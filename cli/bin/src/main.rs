//! The `skep` binary. Its code is in the package `skep-cli`, which is optimised for size (ADR 361).

use std::process::ExitCode;

/// The allocator for the whole process, including C++. Writes spent a third of their time in
/// glibc's allocator, which also returned little memory to the kernel.
#[cfg(feature = "jemalloc")]
#[global_allocator]
static ALLOCATOR: tikv_jemallocator::Jemalloc = tikv_jemallocator::Jemalloc;

/// Returns free memory to the kernel after 250 ms. With the default of ten seconds, temporary
/// allocations from startup count as in use.
#[cfg(feature = "jemalloc")]
#[unsafe(export_name = "malloc_conf")]
static ALLOCATOR_OPTIONS: &[u8; 36] = b"dirty_decay_ms:250,muzzy_decay_ms:0\0";

fn main() -> ExitCode {
    // kubectl treats an empty value as unset, but clap rejects it.
    if std::env::var_os("KUBECONFIG").is_some_and(|list| list.is_empty()) {
        // SAFETY: no thread has been started.
        unsafe { std::env::remove_var("KUBECONFIG") };
    }
    // This thread returns an idle daemon's free memory. With the option `background_thread`, it
    // would start before `main`, when a static glibc 2.36 still makes stacks executable. The
    // server's `MemoryDenyWriteExecute` refuses that.
    #[cfg(feature = "jemalloc")]
    if let Err(error) = tikv_jemalloc_ctl::background_thread::write(true) {
        eprintln!(
            "skep: failed to start the allocator's thread, so free memory is returned late: {error}"
        );
    }
    skep::main()
}
