//! Turns on our patch to librdkafka, which lets a producer send the batches of several partitions
//! in one Produce request.
//!
//! librdkafka-patch/README.md explains the patch. Delivery reports are the same with and without
//! it.

use pgoutbox_primitives::log;
use rdkafka::ClientContext;
use rdkafka::client::Client;

/// Whether this build has the patch. It does not if it links another librdkafka, such as the
/// system's.
pub(super) const IS_PATCHED: bool = cfg!(patched_librdkafka);

// This makes the compiled patch an input of the crate. sccache would otherwise reuse the crate with
// an older patch, because it does not hash a library that is linked with `+whole-archive`.
#[cfg(patched_librdkafka)]
const _: &[u8] = include_bytes!(concat!(env!("OUT_DIR"), "/librdkafka_patch.a"));

/// Makes a producer merge its requests. Call this before the producer is given an event.
#[cfg(patched_librdkafka)]
#[expect(unsafe_code, reason = "the patch is written in C")]
pub(super) fn enable(producer: &Client<impl ClientContext>) {
    unsafe extern "C" {
        fn pgoutbox_merge_requests(client: *mut rdkafka_sys::RDKafka);
    }
    // SAFETY: the pointer is valid while the client is borrowed, and the call only sets an atomic
    // field.
    unsafe { pgoutbox_merge_requests(producer.native_ptr()) };
}

/// Does nothing, because this build has a librdkafka that cannot be patched.
#[cfg(not(patched_librdkafka))]
pub(super) fn enable(_producer: &Client<impl ClientContext>) {}

/// Warns that `sink` is configured to merge its requests, if this build cannot do that. The build
/// script's warning is not enough, because Cargo hides it in `cargo install --git`.
pub(super) fn warn_if_unpatched(sink: &str) {
    if IS_PATCHED {
        return;
    }
    let fix = "build pgoutbox without rdkafka's features `dynamic-linking`, `static-linking` and \
               `cmake-build`, or set the sink's `merge_requests: false`";
    log::warn!(
        %sink,
        fix,
        "sending one request per partition, because this build lacks pgoutbox's patch to librdkafka"
    );
}
