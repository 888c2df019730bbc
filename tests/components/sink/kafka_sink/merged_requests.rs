//! Tests the patch that makes librdkafka send the batches of several partitions in one *merged*
//! Produce request.
//!
//! | Module | Purpose |
//! |---|---|
//! | `fixture` | Provides a sink behind a proxy, and a way to get given events into one request |
//! | `requests` | Tests how many requests the sink sends, and how large they are |
//! | `responses` | Tests that each batch gets its own result, even if other batches fail or the response is damaged |
//! | `slow_path` | Tests that requests shrink until they cross a slow path, and grow again |
//! | `gateway` | Tests what the sink blames when a gateway rejects a whole request |
//! | `gateway_policies` | Runs the whole relay behind such a gateway, with each `refused` policy |
//! | `memory_safety` | Runs the whole relay under valgrind, through rejections and damaged responses |

mod fixture;
mod requests;
mod responses;
mod slow_path;
mod gateway;
mod gateway_policies;
mod memory_safety;
