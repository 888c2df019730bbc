//! The `pgoutbox` binary, which configures the memory allocator and then runs the command line
//! interface.

mod cli;

use std::process::ExitCode;

// librdkafka allocates an event on one thread and frees it on another, which is slow with glibc's
// malloc. jemalloc is built without a symbol prefix, so it also replaces `malloc` for C libraries
// such as librdkafka.
#[cfg(not(target_env = "msvc"))]
#[global_allocator]
static ALLOCATOR: tikv_jemallocator::Jemalloc = tikv_jemallocator::Jemalloc;

// These settings make jemalloc release freed pages after 500 ms instead of its default of ten
// seconds. During a broker outage, events fill the window, and the broker's client library holds a
// second copy of them. Most of that memory is freed when the outage ends. If jemalloc kept those
// pages for long, new allocations would come on top of them and raise the peak memory use. A single
// arena lets every thread reuse pages that another has freed.
#[cfg(not(target_env = "msvc"))]
#[expect(unsafe_code, reason = "jemalloc finds its settings by this name")]
#[unsafe(export_name = "malloc_conf")]
static MALLOC_CONF: &[u8; 48] = b"narenas:1,dirty_decay_ms:500,muzzy_decay_ms:500\0";

fn main() -> ExitCode {
    cli::main()
}
