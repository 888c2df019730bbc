//! Checks the server for the preflight: its version, whether it is a primary, and its replication
//! settings.
//!
//! Versions are values of `server_version_num`. A finding's class is a [`FailureClass`].

use pgoutbox_config::{Origin, PostgresConfig, SourceMode};
use pgoutbox_postgres_client::WithRemedy as _;
use pgoutbox_postgres_client::{Settings, SqlSession};
use pgoutbox_postgres_replication::slot::{self, SlotInfo};
use pgoutbox_postgres_replication::walsender::{
    DYNAMIC_WAL_LEVEL_VERSION, can_stream_large_transactions, matching_standby_name,
    parse_identifier_list,
};
use pgoutbox_primitives::boxed;
use pgoutbox_primitives::failure::{Failure, FailureClass};
use pgoutbox_report::finding::Finding;
use pgoutbox_report::finding::Remedy;

use super::Context;
use crate::preflight::danger::{Danger, list_standbys_by_name, stop_waiting_for_standby};

/// The oldest version on which the relay's pgoutput options and catalog queries work.
const MIN_WORKING_VERSION: i32 = 140_000;
/// The oldest version that both the PostgreSQL project and pgoutbox support.
const MIN_SUPPORTED_VERSION: i32 = 150_000;
/// The first version in which pgoutput has the option `origin`.
const ORIGIN_OPTION_VERSION: i32 = 160_000;
/// The first version that this release was not tested with.
const FIRST_UNTESTED_VERSION: i32 = 200_000;

const SERVER_STATE_SQL: &str = "\
SELECT current_setting('server_version_num')::integer,
       current_setting('server_version'),
       pg_is_in_recovery(),
       current_setting('wal_level')";

const REPLICATION_SETTINGS_SQL: &str = "\
SELECT current_setting('max_wal_senders')::bigint,
       (SELECT count(*) FROM pg_stat_replication),
       current_setting('max_replication_slots')::bigint,
       (SELECT count(*) FROM pg_replication_slots),
       coalesce(current_setting('idle_replication_slot_timeout', true), '0'),
       current_setting('synchronous_standby_names'),
       coalesce(current_setting('synchronized_standby_slots', true), ''),
       current_setting('server_version_num')::integer";

/// Checks that the server is a primary with a suitable version and `wal_level`. If not, the finding
/// is an error.
pub async fn check_server(
    session: &SqlSession,
    settings: &Settings,
    mode: SourceMode,
) -> Result<Finding, Failure> {
    let row = session.query_one("reading the server's state", SERVER_STATE_SQL, &[]).await?;
    let subject = format!("server `{settings}`");
    let version_number = row.get(0);
    let version = row.get(1);
    let in_recovery = row.get(2);
    let wal_level = row.get(3);
    Ok(suitability(version_number, version, in_recovery, wal_level, mode, &subject))
}

/// Returns the finding for the server's most serious problem, or an OK finding if it has none.
fn suitability(
    version_number: i32,
    version: &str,
    in_recovery: bool,
    wal_level: &str,
    mode: SourceMode,
    subject: &str,
) -> Finding {
    if in_recovery {
        // This is transient: in a failover, the address often points to the standby before it is
        // promoted.
        return Finding::error(
            subject,
            "is a standby (in recovery); the relay requires the primary",
        )
        .fix("connect to the primary")
        .class(FailureClass::Transient);
    }
    if version_number < MIN_WORKING_VERSION {
        return Finding::error(subject, format!("PostgreSQL {version} is too old"))
            .fix("upgrade to PostgreSQL 15 or newer")
            .class(FailureClass::Definite);
    }

    let needed = if version_number >= DYNAMIC_WAL_LEVEL_VERSION { "replica" } else { "logical" };
    if mode == SourceMode::Wal && ![needed, "logical"].contains(&wal_level) {
        let message = format!("`wal_level` is `{wal_level}`; the relay requires `{needed}`");
        // `wal_level = minimal` requires `max_wal_senders = 0`, so the fix must also restore that
        // setting's default of 10.
        let mut changes = vec![("wal_level", needed)];
        if wal_level == "minimal" {
            changes.push(("max_wal_senders", "10"));
        }
        return Finding::error(subject, message).remedy(Remedy::Restart(changes));
    }

    if version_number < MIN_SUPPORTED_VERSION {
        let message = format!("PostgreSQL {version} is out of support and not tested");
        return Finding::warning(subject, message).fix("upgrade to PostgreSQL 15 or newer");
    }
    if version_number >= FIRST_UNTESTED_VERSION {
        let message =
            format!("PostgreSQL {version} is newer than the versions tested with this release");
        return Finding::warning(subject, message);
    }
    Finding::ok(subject, format!("PostgreSQL {version}, wal_level {wal_level}"))
}

/// Checks that a walsender and a slot are available, how long the server keeps WAL for a stopped
/// relay, and that the relay and the standby servers do not block each other. `slot` is the relay's
/// slot, if it exists.
#[boxed]
pub async fn check_replication_settings(
    context: &Context<'_>,
    slot: Option<&SlotInfo>,
) -> Result<Vec<Finding>, Failure> {
    let Context { config, session, .. } = context;
    let row =
        session.query_one("reading the server's settings", REPLICATION_SETTINGS_SQL, &[]).await?;

    let mut findings = Vec::new();
    // No spare walsender is needed while another client holds the relay's slot: releasing the slot
    // also frees that client's walsender.
    if slot.is_none_or(|slot| slot.holder.is_none()) {
        let limit = row.get(0);
        let used = row.get(1);
        findings.extend(check_capacity("max_wal_senders", limit, used, "pg_stat_replication"));
    }
    // A slot has yet to be created: a temporary one by the relay, or a persistent one by `init`.
    if slot.is_none() {
        let limit = row.get(2);
        let used = row.get(3);
        findings.extend(check_capacity(
            "max_replication_slots",
            limit,
            used,
            "pg_replication_slots",
        ));
    }

    // Only a configured slot outlives the relay. Without one, the slot is temporary, and neither
    // `idle_replication_slot_timeout` nor `max_slot_wal_keep_size` matters.
    if let Some(name) = &config.source.slot {
        let timeout: &str = row.get(4);
        if timeout != "0" {
            let message =
                format!("a relay that is stopped for longer than {timeout} loses its slot");
            let note = "";
            let remedy = Remedy::set("idle_replication_slot_timeout", "0", note);
            let subject = "`idle_replication_slot_timeout`";
            findings.push(Finding::warning(subject, message).remedy(remedy));
        }
        findings.extend(check_wal_limit(session, name).await?);
    }

    let synchronous_standby_names: &str = row.get(5);
    let version: i32 = row.get(7);
    findings.extend(check_synchronous_standby_names(
        synchronous_standby_names,
        &format!("pgoutbox:{}", config.name),
    ));
    findings.extend(check_origin_support(config.source.origin, version));
    findings.extend(check_streaming_support(&config.source, version));

    if slot.is_some_and(|slot| slot.failover) {
        let synchronized_standby_slots: &str = row.get(6);
        let names = parse_identifier_list(synchronized_standby_slots);
        let mut listed_slots = Vec::new();
        let mut connected_names = Vec::new();
        for name in &names {
            let found = slot::describe(session, name).await?;
            if found.as_ref().is_some_and(|slot| slot.holder.is_some()) {
                connected_names.push(name.as_str());
            }
            listed_slots.push((name, found));
        }
        for (name, found) in listed_slots {
            findings.extend(check_standby_slot(name, found.as_ref(), &connected_names.join(", ")));
        }
    }
    Ok(findings)
}

/// Warns if the server retains unlimited WAL for the permanent slot `name`.
pub async fn check_wal_limit(session: &SqlSession, name: &str) -> Result<Option<Finding>, Failure> {
    let sql = "SELECT current_setting('max_slot_wal_keep_size') = '-1'";
    let row = session.query_one("reading the server's settings", sql, &[]).await?;
    let is_unlimited: bool = row.get(0);
    Ok(is_unlimited.then(|| Danger::unlimited_wal(name).into()))
}

/// Returns an error if `origin: none` is configured, but the server is too old to filter by origin.
fn check_origin_support(origin: Origin, version: i32) -> Option<Finding> {
    let message =
        "requires PostgreSQL 16 or newer: this server cannot filter out replicated changes";
    let finding = Finding::error("`source.postgres.origin: none`", message);
    let finding = finding.fix("upgrade the server, or remove `origin`");
    (origin == Origin::None && version < ORIGIN_OPTION_VERSION)
        .then(|| finding.class(FailureClass::Definite))
}

/// Warns if `large_transactions: stream` is configured, but is unsafe on this version.
fn check_streaming_support(source: &PostgresConfig, version: i32) -> Option<Finding> {
    let message = "is ignored: this PostgreSQL release can omit rows from a streamed transaction after concurrent DDL";
    (source.streams_large_transactions && !can_stream_large_transactions(version)).then(|| {
        Finding::warning("`large_transactions: stream`", message)
            .fix("upgrade to PostgreSQL 15.14, 16.10, 17.6 or later")
    })
}

/// Returns an error if the `limit` that `setting` imposes is reached. `view` is the system view
/// that lists what counts against it.
fn check_capacity(setting: &str, limit: i64, used: i64, view: &str) -> Option<Finding> {
    let fix = format!(
        "review `SELECT * FROM {view}` and free unused entries, or increase `{setting}` and \
         restart the server"
    );
    let finding = Finding::error(format!("`{setting}`"), format!("all {limit} are in use"));
    (used >= limit).then(|| finding.fix(fix).class(FailureClass::Transient))
}

/// Returns an error if `setting`, the value of `synchronous_standby_names`, matches the relay.
/// Every commit would then wait for the broker.
fn check_synchronous_standby_names(setting: &str, application_name: &str) -> Option<Finding> {
    let matching_name = matching_standby_name(setting, application_name)?;
    let message = format!(
        "`{matching_name}` in `{setting}` matches the relay's `{application_name}`: commits would wait for its \
         confirmations"
    );
    Some(Finding::error("`synchronous_standby_names`", message).remedy(list_standbys_by_name()))
}

/// Returns an error if the slot `name` from `synchronized_standby_slots` is missing or inactive.
/// The relay would stall, because its failover slot streams only the WAL that the standby on slot
/// `name` has received. `others` lists the slots whose standbys are connected, for the fix.
fn check_standby_slot(name: &str, found: Option<&SlotInfo>, others: &str) -> Option<Finding> {
    let (problem, class) = match found {
        None => ("does not exist", FailureClass::Fixable),
        Some(slot) if slot.holder.is_none() => {
            ("has no standby connected", FailureClass::Transient)
        }
        Some(_) => return None,
    };
    let subject = format!("`synchronized_standby_slots` slot `{name}`");
    let message = format!(
        "{problem}; the server does not stream from a failover slot until that standby \
                 has caught up"
    );
    Some(Finding::error(subject, message).remedy(stop_waiting_for_standby(others)).class(class))
}

#[cfg(test)]
mod tests {
    use pgoutbox_postgres_replication::walsender::standby_names;
    use pgoutbox_report::finding::Level;

    use super::*;

    const PRIMARY: bool = false;
    const STANDBY: bool = true;

    #[track_caller]
    fn assert_suitability(
        version_number: i32,
        in_recovery: bool,
        wal_level: &str,
        severity: Level,
        message_part: &str,
    ) {
        let mode = SourceMode::Wal;
        let finding =
            suitability(version_number, "x.y", in_recovery, wal_level, mode, "server `db`");
        assert_eq!(finding.severity, severity);
        assert!(finding.message.contains(message_part), "{}", finding.message);
    }

    #[test]
    fn old_servers_are_refused_and_new_ones_are_not() {
        assert_suitability(130_012, PRIMARY, "logical", Level::Error, "too old");
        assert_suitability(140_023, PRIMARY, "logical", Level::Warning, "out of support");
        assert_suitability(150_020, PRIMARY, "logical", Level::Ok, "PostgreSQL x.y");
        assert_suitability(180_006, PRIMARY, "logical", Level::Ok, "PostgreSQL x.y");
        assert_suitability(190_000, PRIMARY, "logical", Level::Ok, "PostgreSQL x.y");
        assert_suitability(200_000, PRIMARY, "logical", Level::Warning, "newer");
    }

    #[test]
    fn a_standby_is_reported_before_any_other_problem() {
        assert_suitability(150_020, STANDBY, "replica", Level::Error, "standby");
    }

    #[test]
    fn a_wal_level_without_logical_decoding_is_an_error() {
        assert_suitability(180_006, PRIMARY, "replica", Level::Error, "`wal_level` is `replica`");
        assert_suitability(190_000, PRIMARY, "replica", Level::Ok, "wal_level replica");
        assert_suitability(
            190_000,
            PRIMARY,
            "minimal",
            Level::Error,
            "the relay requires `replica`",
        );
    }

    #[test]
    fn every_syntax_of_synchronous_standby_names_is_parsed() {
        for (setting, names) in [
            ("", vec![]),
            ("a, \"B c\"", vec!["a", "B c"]),
            ("FIRST 2 (a, b)", vec!["a", "b"]),
            ("any 1 (a,*)", vec!["a", "*"]),
            ("2 (a, b)", vec!["a", "b"]),
            ("\"pgoutbox:orders (eu)\"", vec!["pgoutbox:orders (eu)"]),
        ] {
            assert_eq!(standby_names(setting), names, "{setting}");
        }
    }

    #[test]
    fn only_standby_names_that_match_the_relay_are_errors() {
        assert!(check_synchronous_standby_names("", "pgoutbox:orders").is_none());
        assert!(check_synchronous_standby_names("FIRST 1 (s1, s2)", "pgoutbox:orders").is_none());
        assert!(check_synchronous_standby_names("FIRST 1 (s1, *)", "pgoutbox:orders").is_some());
        assert!(
            check_synchronous_standby_names("\"PgOutbox:orders\"", "pgoutbox:orders").is_some()
        );
    }

    #[test]
    fn a_standby_slot_must_exist_and_be_in_use() {
        let idle = SlotInfo::default();
        let holder = slot::Holder::default();
        let busy = SlotInfo { holder: Some(holder), ..SlotInfo::default() };
        let other_slots = "";
        assert_eq!(
            check_standby_slot("s", None, other_slots).unwrap().class,
            FailureClass::Fixable
        );
        assert_eq!(
            check_standby_slot("s", Some(&idle), other_slots).unwrap().class,
            FailureClass::Transient
        );
        assert!(check_standby_slot("s", Some(&busy), other_slots).is_none());
    }
}
