//! Tests the patch that makes librdkafka send the batches of several partitions in one *merged*
//! Produce request.
//!
//! | Module | Purpose |
//! |---|---|
//! | `fixture` | Provides a sink behind a proxy, and a way to get given events into one request |
//! | `requests` | Tests how many requests the sink sends, and how large they are |
//! | `responses` | Tests that each batch gets its own result, even if other batches fail or the response is damaged |
//! | `memory_safety` | Runs the whole relay under valgrind, through rejections and damaged responses |

mod fixture;
mod requests;
mod responses;
mod memory_safety;
