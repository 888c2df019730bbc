//! Tests the delivery guarantees and the lifecycle of a relay, with real databases and brokers.
//!
//! | Submodule | Tests |
//! |---|---|
//! | `delivery_checks` | Random workloads, whose committed events are compared with the delivered ones |
//! | `failure_modes` | Failures that are known from other outbox relays and change data capture tools |
//! | `lifecycle` | Stops, reloads, takeovers and server failures |
//! | `parking` | Undeliverable events, which must hold back only their own keys |
//! | `pausing` | Sinks that an operator pauses and resumes |
//! | `replicas` | An active instance and its standby, which must behave as one relay |
//! | `startup` | Invalid configurations, the defaults, and a missing slot or stored state |
//! | `loss_prevention` | Migrations, failovers and retention, which must lose no events |
//! | `wal_budget` | Sink outages in which the slot retains so much WAL that the relay parks events |
//! | `catch_up` | The delivery of the parked events and the WAL backlog after a sink outage |
//! | `slot_recovery` | The automatic replacement of an invalidated slot |

pub(crate) mod delivery_checks;
pub(crate) mod failure_modes;
pub(crate) mod lifecycle;
pub(crate) mod parking;
pub(crate) mod pausing;
pub(crate) mod replicas;
pub(crate) mod startup;
pub(crate) mod loss_prevention;
pub(crate) mod wal_budget;
pub(crate) mod catch_up;
pub(crate) mod slot_recovery;
