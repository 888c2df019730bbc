//! Metrics of the relay's own alerts.

use prometheus::{IntCounterVec, IntGaugeVec, Opts, Registry};

use super::register;

#[derive(Debug)]
pub struct AlertMetrics {
    pub firing: IntGaugeVec,
    /// By `target`: `alertmanager` or `webhook`.
    pub sent: IntCounterVec,
    pub failed: IntCounterVec,
}

impl AlertMetrics {
    pub(super) fn new(r: &Registry) -> Result<Self, prometheus::Error> {
        let counter = |name: &str, help: &str| {
            register(r, IntCounterVec::new(Opts::new(name, help), &["target"])?)
        };
        let firing = Opts::new("alert_firing", "1 while the alert fires");
        Ok(Self {
            firing: register(r, IntGaugeVec::new(firing, &["alert", "severity"])?)?,
            sent: counter("alert_notifications_total", "Notifications sent")?,
            failed: counter("alert_notification_failures_total", "Failed notification attempts")?,
        })
    }
}
