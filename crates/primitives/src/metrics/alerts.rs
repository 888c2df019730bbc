//! Defines the metrics of the alerts that the relay itself evaluates and sends.

use prometheus::{IntCounterVec, IntGaugeVec, Opts, Registry};

use super::{Counters, register};

#[derive(Debug)]
pub struct AlertMetrics {
    /// Is 1 while an alert fires. Its labels are `alert` and `severity`.
    pub firing: IntGaugeVec,
    /// Counts the notifications that were sent. The label `target` is `alertmanager` or `webhook`.
    pub sent: IntCounterVec,
    /// Counts the failed attempts to send a notification, also by `target`.
    pub failed: IntCounterVec,
}

impl AlertMetrics {
    pub(super) fn new(registry: &Registry, counters: &Counters) -> Result<Self, prometheus::Error> {
        let counter = |name: &str, help: &str| {
            counters.register(registry, IntCounterVec::new(Opts::new(name, help), &["target"])?)
        };
        let firing = Opts::new("alert_firing", "1 while the alert fires");
        Ok(Self {
            firing: register(registry, IntGaugeVec::new(firing, &["alert", "severity"])?)?,
            sent: counter("alert_notifications_total", "Notifications sent")?,
            failed: counter("alert_notification_failures_total", "Failed notification attempts")?,
        })
    }
}
