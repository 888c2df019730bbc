//! Checks what the relays say about themselves during a chaos walk.
//!
//! | Verdict | Check |
//! |---|---|
//! | `silent` | While a whole sink or table delivers nothing, no view is healthy, and an alert fires |
//! | `stale` | After a settle point, no instance lists an ended problem or a waiting event, and all name the same active instance |
//! | `miscount` | While a sink is paused, every instance counts exactly the events that were written for it |
//! | `false alarm` | Ordinary operations fire no critical alert, no topic is ever reported to have lost records, and no table to have lost rows that nobody deleted |
//!
//! The default alert rules stay unchanged. Those that take long to fire get a *quick copy* with a
//! timer of a few seconds. A slow machine can fire a quick copy, so that is never a false alarm.
//!
//! A check waits for the state that it expects, and fails only after `CHAOS_TIMEOUT`.

use std::collections::BTreeSet;
use std::fs;

use pgoutbox_config::AlertRule;
use serde_json::{Value, json};
use tokio::time::Instant;

use crate::Result;
use crate::common::blocking::pause_ms;
use crate::ledger::Kind;
use crate::options::required_env;
use crate::relay::{Instance, Shard};
use crate::walk::Walk;

// These are sections of the final report.
const CHECKS: &str = "reporting checks";
pub const EXEMPTIONS: &str = "reporting exemptions";
const WAITS: &str = "reporting waits in milliseconds";

const QUICK_PREFIX: &str = "Quick";
const QUICK_NOTHING_DELIVERED: &str = "QuickNothingDelivered";
/// How a relay states a possible loss in a table.
const POSSIBLE_LOSS: &str = "may have lost events";
const POLL_INTERVAL_MS: u64 = 200;
const COUNTED_EVENTS_PER_SOURCE: usize = 5;

/// Each value of `PGOUTBOX_SABOTAGE` that targets one of the checks, with that check's verdict.
const SABOTAGES: [(&str, &str); 3] = [
    ("mute_critical_alerts", "silent"),
    ("keep_ended_problem", "stale"),
    ("page_while_starting", "false alarm"),
];

/// What delivers nothing.
#[derive(Clone, Copy, PartialEq)]
pub enum Stopped {
    /// Every event of the relay waits for its sink or its database.
    Relay,
    /// The events of a table wait for an operator. That must be critical even if they are parked,
    /// and even if other tables keep delivering.
    Table,
}

/// The waiting events that a relay reports, added up over its shards.
#[derive(Debug, Default)]
struct WaitingCount {
    /// `lowest` and `highest` differ if the instances of a shard disagree.
    lowest: u64,
    highest: u64,
    /// Whether a full window may keep further events from being read.
    is_lower_bound: bool,
}

/// Returns the quick copies of the default rules that can report a stoppage. A copy has its
/// original's severity. Each original must fire no later than `PgoutboxNothingDelivered`, so a copy
/// that fires shows that its original would be in time.
pub fn quick_alert_rules() -> Vec<Value> {
    let defaults = AlertRule::defaults(/* runbooks */ "");
    let original = |name: &str| {
        let name = name.replacen(QUICK_PREFIX, "Pgoutbox", 1);
        defaults.iter().find(|rule| rule.name == name).expect("a default rule is missing")
    };
    let latest_seconds = original(QUICK_NOTHING_DELIVERED).threshold;
    let copy = |name: &str, threshold: Value| {
        let AlertRule { metric, bound, severity, fire_after, .. } = original(name);
        assert!(fire_after.as_secs_f64() <= latest_seconds, "the original of {name} is too slow");
        json!({metric.name(): {
            "name": name, bound.name(): threshold, "severity": severity.name(),
            "for": "2s", "clear_after": "0s",
        }})
    };
    vec![
        copy(QUICK_NOTHING_DELIVERED, json!("1s")),
        copy("QuickBrokerUnreachable", json!(0)),
        copy("QuickNoRelayActive", json!(1)),
        copy("QuickTableGap", json!(0)),
    ]
}

/// Inverts the result of a walk that runs with one of the [`SABOTAGES`], because such a walk tests
/// the check. It passes only if that check has failed.
pub fn expect_sabotage_to_be_caught(result: Result) -> Result {
    let sabotage = required_env("PGOUTBOX_SABOTAGE").unwrap_or_default();
    let Some((_, verdict)) = SABOTAGES.iter().find(|(name, _)| *name == sabotage) else {
        return result;
    };
    match result {
        Ok(()) => Err(format!("missed: no check has noticed `{sabotage}`").into()),
        Err(error) if error.to_string().starts_with(verdict) => {
            println!("caught `{sabotage}`: {error}");
            Ok(())
        }
        Err(error) => Err(error),
    }
}

impl Walk<'_> {
    /// Waits until `relay` reports that `backlog` is stuck. The caller has written those events
    /// behind a fault that lasts, and has paused nothing. `cause` names the fault in the totals.
    pub fn check_stoppage_is_reported(
        &mut self,
        relay: usize,
        stopped: Stopped,
        cause: &str,
        backlog: &[usize],
    ) -> Result {
        let started = Instant::now();
        loop {
            self.start_missing_instances(relay)?;
            self.read_available_deliveries()?;
            let events = || backlog.iter().map(|&number| &self.events[number]);
            let mut obligations = events().filter_map(|event| event.obligations.get(&relay));
            let has_delivered = obligations.any(|it| !it.delivered_to_sinks.is_empty());
            let pending = events().filter(|event| event.is_pending(relay));
            let pending: Vec<_> = pending.map(|event| (relay, event.number)).collect();
            if has_delivered || pending.is_empty() {
                self.totals.add(EXEMPTIONS, format!("stoppage: no backlog after all, {cause}"), 1);
                return Ok(());
            }

            let parked = self.read_parked_events()?;
            let is_parked = pending.iter().all(|event| parked.contains_key(event));
            let (silent_shards, alerts) = self.read_stoppage_report(relay);
            let suffices = |alert: &&Value| match stopped {
                Stopped::Relay => is_parked || alert["severity"] == "critical",
                // Any delivery from another table would keep the excluded rule from firing.
                Stopped::Table => {
                    alert["severity"] == "critical" && alert["name"] != QUICK_NOTHING_DELIVERED
                }
            };
            // The ledger does not know a key's shard, so one shard that reports is enough.
            let has_reporting_shard = silent_shards < usize::from(self.relays[relay].shards);
            if has_reporting_shard && let Some(alert) = alerts.iter().find(suffices) {
                let name = text(&alert["name"]);
                self.totals.add(CHECKS, format!("stoppage: {cause}, reported by {name}"), 1);
                let has_standby = self.has_running_standby(relay);
                self.totals.add(CHECKS, "stoppages with a standby", has_standby.into());
                self.totals.add(
                    EXEMPTIONS,
                    "stoppage: shards that may have no backlog",
                    silent_shards,
                );
                self.totals.add(WAITS, "stoppages", started.elapsed().as_millis().try_into()?);
                return Ok(());
            }

            if started.elapsed() > self.options.timeout {
                let names = Vec::from_iter(alerts.iter().map(|alert| text(&alert["name"])));
                let what = format!(
                    "silent: nothing is delivered ({cause}, parked: {is_parked}), but \
                     {silent_shards} shards have a healthy view, and the alerts are {names:?}"
                );
                return self.fail_if_any(&what, &pending);
            }
            pause_ms(POLL_INTERVAL_MS);
        }
    }

    /// Returns how many shards have an instance that shows no trouble, and the alerts whose
    /// condition holds on any instance.
    fn read_stoppage_report(&self, relay: usize) -> (usize, Vec<Value>) {
        let relay = &self.relays[relay];
        let is_silent = |shard: &Shard| !relay.instances_of(*shard).all(shows_trouble);
        let silent_shards = relay.all_shards().into_iter().filter(is_silent).count();

        let mut alerts = Vec::new();
        for status in relay.instances.iter().filter_map(Instance::status) {
            // The alert of an earlier fault fires until it is resolved, but no problem lists it.
            let listed = items(&status["problems"]).iter().flat_map(|it| items(&it["alerts"]));
            let is_listed = |alert: &&Value| listed.clone().any(|name| *name == alert["name"]);
            alerts.extend(items(&status["alerts"]).iter().filter(is_listed).cloned());
        }
        (silent_shards, alerts)
    }

    /// Writes a backlog, and waits until every instance of `relay` counts exactly those events. The
    /// caller has paused the relay's sink right after a settle point, so the truth does not move.
    pub fn check_waiting_count(&mut self, relay: usize) -> Result {
        let sessions = self.describe_sessions(relay);
        for source in self.sources() {
            self.write_to(source, Kind::Plain, COUNTED_EVENTS_PER_SOURCE)?;
        }

        let started = Instant::now();
        // A count that is too high may pass through the truth, so two samples in a row must agree.
        let mut previous_match = None;
        loop {
            self.read_available_deliveries()?;
            let mut pending = self.pending_deliveries();
            pending.retain(|&(owner, _)| owner == relay);
            // A new session can read delivered events again, and those wait too.
            let is_same_session = self.describe_sessions(relay) == sessions;
            let count = if is_same_session { self.read_waiting_count(relay) } else { None };
            let Some(count) = count else {
                self.totals.add(EXEMPTIONS, "waiting count: not comparable", 1);
                return Ok(());
            };

            let truth = u64::try_from(pending.len())?;
            let is_enough = count.lowest == truth || count.is_lower_bound;
            let is_match = count.lowest == count.highest && count.highest <= truth && is_enough;
            if is_match && previous_match == Some(count.highest) {
                self.totals.add(CHECKS, "waiting counts", 1);
                return Ok(());
            }
            previous_match = is_match.then_some(count.highest);
            if !is_match && started.elapsed() > self.options.timeout {
                return Err(format!("miscount: r{relay} has {truth} events, but {count:?}").into());
            }
            pause_ms(POLL_INTERVAL_MS);
        }
    }

    /// Returns a value for each instance that changes when it restarts, reloads or reconnects.
    fn describe_sessions(&self, relay: usize) -> Vec<Value> {
        let statuses = self.relays[relay].instances.iter().filter_map(Instance::status);
        statuses
            .map(|it| json!([it["active"]["name"], it["started_at"], it["reconnects"]]))
            .collect()
    }

    /// Returns `None` if an instance has no count, as in an earlier release, or if a resend adds
    /// events that the ledger does not expect.
    fn read_waiting_count(&self, relay: usize) -> Option<WaitingCount> {
        let relay = &self.relays[relay];
        let mut total = WaitingCount::default();
        for shard in relay.all_shards() {
            let mut counts = Vec::new();
            for instance in relay.instances_of(shard) {
                let status = instance.status()?;
                if !status["monitor"]["resend"].is_null() {
                    return None;
                }
                counts.push(status["active"]["undelivered_events"].as_u64()?);
                total.is_lower_bound |= status["active"]["window_at_limit"] == true;
            }
            total.lowest += counts.iter().min()?;
            total.highest += counts.iter().max()?;
        }
        Some(total)
    }

    /// Waits until no instance lists an ended problem, and the instances of each shard agree on the
    /// active one. Every fault must have ended, and every event must be delivered or skipped.
    pub fn check_problems_have_ended(&mut self) -> Result {
        self.check_no_loss_is_reported()?;
        let started = Instant::now();
        for relay in self.live_relays() {
            let mut exemptions = BTreeSet::new();
            while let Some(complaint) = self.find_stale_statement(relay, &mut exemptions) {
                if started.elapsed() > self.options.timeout {
                    return Err(format!("stale: r{relay}: {complaint}").into());
                }
                pause_ms(POLL_INTERVAL_MS);
                self.start_missing_instances(relay)?;
                // A halted instance may take a minute to retry, and is halted until then.
                if self.relays[relay].instances.iter().any(|it| it.is_in_state("halted")) {
                    exemptions.insert("a halted instance was restarted");
                    self.repair_relay(relay)?;
                }
            }

            self.totals.add(CHECKS, "ended problems: relays", 1);
            let has_standby = self.has_running_standby(relay);
            self.totals.add(CHECKS, "ended problems: relays with a standby", has_standby.into());
            for reason in exemptions {
                self.totals.add(EXEMPTIONS, format!("ended problems: {reason}"), 1);
            }
        }
        self.totals.add(WAITS, "ended problems", started.elapsed().as_millis().try_into()?);
        Ok(())
    }

    /// Describes a statement of the relay that is untrue after a settle point, if there is one.
    /// Adds the reason for each problem that may remain to `exemptions`.
    fn find_stale_statement(
        &self,
        relay: usize,
        exemptions: &mut BTreeSet<&'static str>,
    ) -> Option<String> {
        for shard in self.relays[relay].all_shards() {
            let mut statuses = Vec::new();
            for instance in self.relays[relay].instances_of(shard) {
                let process = instance.number;
                let Some(status) = instance.status() else {
                    return Some(format!("process {process} does not answer"));
                };
                statuses.push((process, status));
            }

            let streaming = statuses.iter().filter(|(_, status)| status["state"] == "streaming");
            let streaming = Vec::from_iter(streaming.map(|(_, status)| text(&status["instance"])));
            let keeps_expired_rows = statuses
                .iter()
                .any(|(_, status)| status["state"] == "streaming" && status["overdue_rows"] != 0);
            for (process, status) in &statuses {
                // The section `warnings` has risks that no fault has caused, such as a setting.
                let entries = items(&status["attention"]).iter();
                for entry in entries.filter(|entry| entry["section"] != "warnings") {
                    let Some(reason) = self.reason_to_remain(entry, keeps_expired_rows) else {
                        return Some(format!("process {process} still lists {entry}"));
                    };
                    exemptions.insert(reason);
                }

                if let Some(events @ 1..) = status["active"]["undelivered_events"].as_u64() {
                    return Some(format!("process {process} still counts {events} waiting events"));
                }

                let active =
                    items(&status["instances"]).iter().filter(|it| it["is_active"] == true);
                let active = Vec::from_iter(active.map(|it| text(&it["name"])));
                let reporter = text(&status["active"]["name"]);
                if active != streaming || streaming != [reporter] {
                    return Some(format!(
                        "process {process} calls {active:?} active and shows the report of \
                         {reporter:?}, but {streaming:?} streams"
                    ));
                }
            }
        }
        None
    }

    /// Returns why an entry of `attention` may outlast a settle point, if it may.
    /// `keeps_expired_rows` says whether the active instance's last pass of retention has kept any.
    fn reason_to_remain(&self, entry: &Value, keeps_expired_rows: bool) -> Option<&'static str> {
        let has_replaced_column = self.tables.iter().any(|table| table.former_columns.is_some());
        match text(&entry["kind"]) {
            "incomplete_keys" => Some("incomplete keys remain until they are resent"),
            "gap" if text(&entry["cause"]).contains(POSSIBLE_LOSS) => {
                Some("a possible loss is detected late, and remains until it is acknowledged")
            }
            "receipts_discarded" => Some("discarded receipts remain lost"),
            "reload_refused" => Some("a reload remains refused until the next one"),
            "retention" if entry["detail"].is_string() => {
                Some("a failure is shown until the next pass of retention")
            }
            "retention" if keeps_expired_rows => {
                Some("expired rows are counted until the next pass of retention")
            }
            "stale_schemas" => Some("a subject is stale until its next refresh"),
            "renamed_column" if has_replaced_column => {
                Some("the configuration keeps the name of a replaced column")
            }
            "alert" => match text(&entry["alerts"][0]) {
                "PgoutboxPublishErrors" => Some("failures are counted for a minute"),
                "PgoutboxWalStatusExtended" => Some("PostgreSQL keeps WAL until a checkpoint"),
                _ => None,
            },
            _ => None,
        }
    }

    /// Runs `operations` from a settle point, and fails if a critical alert fires meanwhile.
    /// Like `operations`, this returns whether they were possible.
    pub fn check_no_false_alarm(
        &mut self,
        operations: impl FnOnce(&mut Self) -> Result<bool>,
    ) -> Result<bool> {
        let earlier_alerts = self.logged_critical_alerts()?;
        let has_earlier_loss = self.may_report_earlier_loss()?;
        if !operations(self)? {
            return Ok(false);
        }
        // A condition that lasts would fire a rule whose timer is longer than the operations.
        self.check_problems_have_ended()?;

        let action = self.action;
        for line in self.logged_critical_alerts()?.difference(&earlier_alerts) {
            let is_earlier_loss = has_earlier_loss && line.contains("PgoutboxTableGap");
            if !is_earlier_loss {
                return Err(format!("false alarm: `{action}` has fired {line}").into());
            }
            self.totals.add(EXEMPTIONS, "false alarm: the possible loss of an earlier gap", 1);
        }
        self.totals.add(CHECKS, format!("no false alarm: {action}"), 1);
        Ok(true)
    }

    /// Returns whether a relay has stored a possible loss, or still watches the deletions after a
    /// gap. Either can fire an alert during later operations, which have not caused it.
    fn may_report_earlier_loss(&self) -> Result<bool> {
        let sql = "SELECT 1 FROM pgoutbox.relay \
                   WHERE resend @? '$.possible_losses' OR resend @? '$.deletions.*.gap'";
        Ok(!self.sql.rows(sql)?.is_empty())
    }

    /// Fails if `relay` blames a possible loss on deletions, although only retention has deleted
    /// rows of that table. The retention of an earlier release does not count its deletions.
    pub fn check_reported_deletions_are_real(&mut self, relay: usize) -> Result {
        if self.options.old_binary.is_some() {
            return Ok(());
        }
        let statuses = self.relays[relay].instances.iter().filter_map(Instance::status);
        for status in Vec::from_iter(statuses) {
            for gap in items(&status["monitor"]["gaps"]) {
                if !text(&gap["reason"]).starts_with("rows were deleted") {
                    continue;
                }
                // A table that was renamed since cannot be identified, so any table counts.
                let is_named = |name: &str| text(&gap["table"]).rsplit('.').next() == Some(name);
                let table = self.tables.iter().position(|it| is_named(&it.name));
                let mut deleted = self.events.iter().filter(|it| it.is_row_deleted);
                if !deleted.any(|event| table.is_none() || event.source == table) {
                    return Err(format!("false alarm: no row was deleted, but {gap}").into());
                }
                self.totals.add(CHECKS, "possible losses with real deletions", 1);
            }
        }
        Ok(())
    }

    /// Fails if a relay has reported that a topic has lost records, which no action causes.
    fn check_no_loss_is_reported(&self) -> Result {
        match self.logged_alerts(|fields| fields["alert"] == "PgoutboxTopicRecreated")?.first() {
            Some(line) => Err(format!("false alarm: no record was lost, but {line}").into()),
            None => Ok(()),
        }
    }

    /// Returns the log line of each critical default alert that has fired during the walk.
    fn logged_critical_alerts(&self) -> Result<BTreeSet<String>> {
        self.logged_alerts(|fields| {
            let is_quick = text(&fields["alert"]).starts_with(QUICK_PREFIX);
            fields["severity"] == "critical" && !is_quick
        })
    }

    /// Returns the log line of each alert that has fired during the walk, if its fields are wanted.
    /// Unlike a status, the logs also show a brief alert, and that of a process that has exited.
    fn logged_alerts(&self, is_wanted: impl Fn(&Value) -> bool) -> Result<BTreeSet<String>> {
        let mut alerts = BTreeSet::new();
        for path in fs::read_dir(&self.log_dir)?.flatten().map(|it| it.path()) {
            if !path.to_string_lossy().ends_with("-run.log") {
                continue;
            }
            let log = fs::read(path)?;
            for line in String::from_utf8_lossy(&log).lines() {
                if !line.contains("alert firing") {
                    continue;
                }
                // The last line may still be incomplete.
                let fields: Value = serde_json::from_str(line).unwrap_or_default();
                if is_wanted(&fields) {
                    alerts.insert(line.to_owned());
                }
            }
        }
        Ok(alerts)
    }

    fn has_running_standby(&self, relay: usize) -> bool {
        self.relays[relay].instances.len() > usize::from(self.relays[relay].shards)
    }
}

/// Whether both the instance's status and its web UI show a warning or something worse.
fn shows_trouble(instance: &Instance) -> bool {
    let status = instance.status().unwrap_or_default();
    let is_trouble = |entry: &Value| entry["section"] == "problems" && entry["severity"] != "info";
    let page = instance.http_get("/page.json").unwrap_or_default();
    let page: Value = serde_json::from_str(&page).unwrap_or_default();
    items(&status["attention"]).iter().any(is_trouble)
        && ["warning", "bad"].contains(&text(&page["headline"]["tone"]))
}

/// Returns the elements of a JSON array, or none for any other value.
fn items(value: &Value) -> &[Value] {
    value.as_array().map_or(&[], Vec::as_slice)
}

/// Returns a JSON string, or an empty one for any other value.
fn text(value: &Value) -> &str {
    value.as_str().unwrap_or_default()
}
