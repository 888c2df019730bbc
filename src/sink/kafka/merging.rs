//! Turns on our patch to librdkafka, which lets a producer send the batches of several partitions
//! in one Produce request.
//!
//! librdkafka-patch/README.md explains the patch. Delivery reports are the same with and without
//! it.

use rdkafka::ClientContext;
use rdkafka::client::Client;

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

/// Does nothing, because this build has a librdkafka that cannot be patched. The build script has
/// warned about that.
#[cfg(not(patched_librdkafka))]
pub(super) fn enable(_producer: &Client<impl ClientContext>) {}
