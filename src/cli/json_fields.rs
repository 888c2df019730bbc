//! Tests that the conditional JSON fields match `tests/surface/json-conditional.txt`. Such a field
//! appears only in a state that the integration tests of `tests/surface/json.txt` do not produce.
//!
//! The test serializes a fully populated value of each response that has one. A sample has to set
//! only what would otherwise be left out: optional objects, the items of lists, and the fields with
//! `skip_serializing_if`.

use pgoutbox_admin::trace::{EventOutcome, StoredRecord, TracedEvent};
use pgoutbox_admin::verify::migration::{
    Difference, DifferenceSummary, MigrationReport, RecordExample,
};
use pgoutbox_admin::verify::{EarlierDestination, ElsewhereResult, VerifyExample, VerifyReport};
use pgoutbox_report::cleaning::{CleaningReport, KeepReason, UndeletedRows};
use pgoutbox_service::fleet_status::FleetStatus;
use pgoutbox_service::status::{ReloadReport, StatusSnapshot};
use pgoutbox_testkit::support::surface_list::{
    Entries, assert_matches_list, member_paths, read_list,
};
use serde_json::value::RawValue;
use serde_json::{Value, json};

const TIME: &str = "2026-01-02T03:04:05Z";

#[test]
fn conditional_fields_match_the_list() {
    let responses = [
        ("/reload ", json!(ReloadReport::default())),
        ("/status ", json!(status())),
        ("clean ", json!({"tables": [cleaning_report()]})),
        ("directory /status ", json!(fleet_status())),
        ("status ", super::status::set::populated_json()),
        ("tail ", super::tail::event::populated_json()),
        ("trace ", json!({"events": [traced_event()]})),
        ("verify ", json!(verify_report())),
        ("verify --migration ", json!(migration_report())),
    ];
    let serialized: Entries =
        responses.iter().flat_map(|(origin, json)| member_paths(origin, json)).collect();

    let conditional = &serialized - &read_list("json.txt");
    assert_matches_list("json-conditional.txt", &conditional);
}

fn status() -> StatusSnapshot {
    let origins = [
        json!({"kind": "destination", "sink": "", "destination": "", "code": ""}),
        json!({"kind": "column", "column": ""}),
    ];
    let attention = origins.map(|origin| {
        json!({
            "section": "problems", "origin": origin, "severity": "info", "cause": "", "alerts": [],
            "consequences": [{"section": "gaps", "text": ""}], "instance": "",
        })
    });
    let blocked = json!([{"reason": "", "fix": ""}]);

    let status = json!({
        "state": "streaming",
        "active": {
            "alerts": [{}], "attention": attention, "parked": {"obstacles": [{}]}, "paused": [{}],
        },
        "attention": attention,
        "blocked_by": {"failed_event": ""},
        "database_fingerprint": "",
        "group": "",
        "is_redacted": true,
        "late_events": 1,
        "monitor": monitor(),
        "paused": [{}],
        "pgoutput": {"protocol": 1, "fallbacks": 1},
        "sinks": [{
            "blocked": blocked, "open_breakers": blocked, "changed_topics": [""],
            "recreated_exchanges": [""], "recreated_topics": [""], "throttled": "",
        }],
        "stale_schemas": {"subjects": 1, "subject": "", "reason": "", "fix": ""},
        "state_error": {"reason": "", "stops_delivery": true},
        "wal_budget": {"max_outage_seconds": 1},
        "window_at_limit": true,
    });
    serde_json::from_value(status).unwrap()
}

fn monitor() -> Value {
    json!({
        "backfill": {},
        "disk_filled_by": {"other_slot": ""},
        "gaps": [{}],
        "holding": [{"age_seconds": 1}],
        "inbox_duplicates": 1,
        "incomplete_keys": [{"table": "", "cause": "failed", "description": ""}],
        "is_error_from_database": true,
        "is_forecast_pending": true,
        "is_lag_lower_bound": true,
        "is_login_refused": true,
        "is_preview": true,
        "is_synchronous": true,
        "receipts": {"exemptions": [{"cause": "failover", "since": TIME, "until": TIME}]},
        "resend": {"events": 1, "sent": 1, "is_canceled": true},
        "schedules": [{"subscription": ""}],
        "seconds_to_full_parking": 1,
        "shards": {},
        "standbys": [{"server": "", "copy": "missing"}],
        "streams_large_transactions": true,
        "unread": {},
        "walsender": {"busy_seconds": 1},
    })
}

fn fleet_status() -> FleetStatus {
    let problem = json!({"severity": "info", "cause": ""});
    let relay = json!({
        "name": "", "state": "running", "restarts": 0, "is_file_refused": false, "problem": problem,
    });
    let status = json!({
        "fleet": true, "version": "", "directory": "", "scan": {"started": 1, "settled": 1},
        "problem": problem, "relays": [relay],
    });
    serde_json::from_value(status).unwrap()
}

fn cleaning_report() -> CleaningReport {
    let rows = UndeletedRows {
        by: String::new(),
        rows: 1,
        fix: String::new(),
        reason: KeepReason::Parked,
    };
    CleaningReport { undeleted: vec![rows], ..CleaningReport::default() }
}

fn traced_event() -> TracedEvent {
    let mut event = TracedEvent::default();
    event.other_outcomes = vec![EventOutcome::default()];
    event.deliver_at = Some(String::new());
    event.record_error = Some(String::new());
    event.record = Some(StoredRecord {
        key: None,
        headers: Vec::new(),
        value: None,
        is_base64: false,
        decoded_key: Some(RawValue::NULL.to_owned()),
        decoded_value: Some(RawValue::NULL.to_owned()),
    });
    event
}

fn verify_report() -> VerifyReport {
    let mut report = VerifyReport::default();
    let VerifyReport { missing, out_of_order, stale, copies, unknown, .. } = &mut report;
    for deviation in [missing, out_of_order, stale, copies, unknown] {
        deviation.examples.push(VerifyExample::default());
    }
    report.elsewhere.destinations.push(EarlierDestination {
        result: ElsewhereResult::Found,
        sink: None,
        destination: None,
        cluster_id: None,
        count: 1,
    });
    report
}

fn migration_report() -> MigrationReport {
    let mut report = MigrationReport::default();
    report.differences.push(DifferenceSummary {
        difference: Difference {
            part: "",
            message: String::new(),
            setting: String::new(),
            fix: None,
        },
        count: 1,
        topics: [].into(),
        examples: vec![RecordExample { id: None, topic: String::new(), partition: 0, offset: 0 }],
    });
    report
}
