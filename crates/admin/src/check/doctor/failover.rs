//! Checks, for `pgoutbox check`, that the relay's slot would survive a failover, and that the
//! cluster has only one primary.
//!
//! The slot survives if the promoted standby has a synchronized *copy* of it. PostgreSQL 17 and
//! later can synchronize failover slots. Patroni, CloudNativePG and PlanetScale have their own
//! settings for this, and Patroni drops slots that it does not know.

use pgoutbox_postgres::preflight::Context;
use pgoutbox_postgres_client::WithRemedy as _;
use pgoutbox_postgres_client::{HostingPlatform, ManagedServer, Settings};
use pgoutbox_postgres_replication::slot::SlotInfo;
use pgoutbox_postgres_replication::standbys::{self, SlotCopy, StandbySlot};
use pgoutbox_primitives::advice::Advice;
use pgoutbox_primitives::failure::Failure;
use pgoutbox_primitives::shell;
use pgoutbox_report::finding::Finding;
use pgoutbox_report::finding::Remedy;
use serde_json::json;

/// Returns three values:
///
/// 1. `synchronized_standby_slots`, which is NULL before PostgreSQL 17.
/// 2. The slot of each connected standby, or an empty name if it has none. A standby is a walsender
///    that serves neither a logical slot nor a WAL archive or backup. A role without
///    `pg_read_all_stats` cannot see whether a walsender is `streaming`, so one that uses a
///    physical slot counts too.
/// 3. Whether a physical slot has a `catalog_xmin`, which it has only while its standby has a
///    logical slot.
const STANDBYS: &str = "\
SELECT current_setting('synchronized_standby_slots', true),
       ARRAY(
         SELECT coalesce(slot.slot_name::text, '')
         FROM pg_stat_replication AS sender
         LEFT JOIN pg_replication_slots AS slot ON slot.active_pid = sender.pid
         WHERE slot.slot_type IS DISTINCT FROM 'logical'
           AND slot.temporary IS NOT TRUE
           AND (sender.state = 'streaming' OR slot.slot_type = 'physical')
           AND coalesce(sender.application_name, '')
               NOT IN ('pg_receivewal', 'barman_receive_wal', 'pg_basebackup')
         ORDER BY 1),
       EXISTS (SELECT FROM pg_replication_slots
               WHERE slot_type = 'physical' AND catalog_xmin IS NOT NULL)";

const FAILOVER_CONSEQUENCE: &str =
    "a failover loses the slot, and events committed in the meantime are not delivered";

/// Runs the check. `slot` is the relay's slot, if it exists. Without one, this only looks for a
/// second primary.
pub(super) async fn check(
    context: &Context<'_>,
    slot: Option<&SlotInfo>,
) -> Result<Vec<Finding>, Failure> {
    let Context { config, settings, session, .. } = context;
    let (Some(name), Some(slot)) = (&config.source.slot, slot) else {
        let others = standbys::other_primaries(session, settings).await?;
        return Ok(others.iter().filter_map(split_brain).collect());
    };

    let row = session.query_one("listing standbys", STANDBYS, &[]).await?;
    let standby_slots: Vec<String> = row.get(1);
    let standby_has_logical_slot: bool = row.get(2);
    let managed = ManagedServer::detect(session).await?;
    let manager = managed.as_ref().map(|managed| managed.platform);

    // Query the other hosts of the connection URL for their copies of the slot. `check` must change
    // nothing, so it does not drop a *stale* copy, which a former primary has kept.
    let drop_stale_copies = false;
    let copies = standbys::check_slot_copies(session, settings, name, drop_stale_copies).await?;
    // `Primary` means that the host is a second primary. That is then the only problem to report.
    if copies.iter().any(|it| it.copy == SlotCopy::Primary) {
        return Ok(copies.iter().filter_map(split_brain).collect());
    }

    // A standby's `wal_level` comes first. Until it is right, the other fixes can shut that standby
    // down, and a cluster manager applies them to every server at once.
    if copies.iter().any(StandbySlot::lacks_wal_level) {
        let lacking = copies.iter().filter(|standby| standby.lacks_wal_level());
        return Ok(lacking.map(|standby| copy_finding(name, standby)).collect());
    }

    // `Unknown` means that the host did not answer as a standby of this server.
    let no_standby_answered = copies.iter().all(|it| it.copy == SlotCopy::Unknown);
    let is_copied = if no_standby_answered {
        // The primary can tell only that a standby has some logical slot. Assume that it is a copy
        // of the relay's slot.
        standby_has_logical_slot
    } else {
        copies.iter().any(|it| !matches!(it.copy, SlotCopy::Missing | SlotCopy::Unknown))
    };
    // These cluster managers can copy a slot even if it is not a failover slot.
    let is_copied_by_manager = is_copied
        && matches!(manager, Some(HostingPlatform::Patroni | HostingPlatform::CloudNativePg));
    let synchronized_standby_slots: Option<&str> = row.get(0);
    let supports_failover_slots = synchronized_standby_slots.is_some();
    let has_standby = !standby_slots.is_empty();

    let setup_problem = match &managed {
        Some(managed) if managed.platform == HostingPlatform::Patroni && !is_copied => {
            if has_standby {
                Some(patroni_warning(name, &settings.dbname, &managed.cluster, slot.failover))
            } else {
                Some(no_patroni_standby_warning(name))
            }
        }
        _ if !has_standby => None,
        Some(managed) if managed.platform == HostingPlatform::CloudNativePg && !is_copied => {
            Some(cloudnativepg_warning(name, &managed.cluster, supports_failover_slots))
        }
        _ if supports_failover_slots && !slot.failover && !is_copied_by_manager => {
            Some(not_a_failover_slot_warning(settings, name))
        }
        Some(managed) if managed.platform == HostingPlatform::PlanetScale && !is_copied => {
            Some(planetscale_warning(name))
        }
        _ => None,
    };

    // A setup problem already explains the missing copies, so they get no findings of their own.
    let listed = copies
        .iter()
        .filter(|standby| setup_problem.is_none() || standby.copy != SlotCopy::Missing);
    let mut findings: Vec<_> = listed.map(|copy| copy_finding(name, copy)).collect();
    if let Some(problem) = setup_problem {
        findings.push(problem);
    } else if slot.failover && synchronized_standby_slots == Some("") && has_standby {
        findings.push(ahead_of_standbys_warning(standby_slots));
    }
    Ok(findings)
}

/// Returns a finding if `server` is a second primary of the cluster.
fn split_brain(server: &StandbySlot) -> Option<Finding> {
    server.split_brain().map(|advice| Finding::from_advice("server", advice))
}

/// Reports whether the slot `name` is synchronized to `standby`.
fn copy_finding(name: &str, standby: &StandbySlot) -> Finding {
    let subject = format!("slot `{name}`");
    let server = &standby.server;
    // `failover_problem` returns advice if promoting this standby is known to lose the slot.
    match (standby.failover_problem(name), standby.copy) {
        (Some(Advice { cause, fix }), _) => {
            Finding::warning(subject, format!("is not synchronized: {cause}")).fix(fix)
        }
        (None, SlotCopy::Unknown) => {
            let message = format!(
                "may not be synchronized: `{server}` does not answer as a standby of this server"
            );
            Finding::warning(subject, message).fix("start that standby and allow the relay's role to connect, or remove it from the URL")
        }
        (None, _) => Finding::ok(subject, format!("is synchronized to standby `{server}`")),
    }
}

/// Warns of a Patroni cluster without a connected standby, in which nothing shows whether Patroni
/// knows the slot.
fn no_patroni_standby_warning(slot: &str) -> Finding {
    let message = "has no copy, because no standby of this Patroni cluster is connected";
    Finding::warning(format!("slot `{slot}`"), message).fix(
        "start a standby and check again; a single node must declare the slot under `slots` in Patroni's configuration, \
         or Patroni drops it at a restart",
    )
}

/// Warns that no standby of a Patroni cluster has the slot. An ordinary slot must be declared to
/// Patroni. Patroni leaves a failover slot to PostgreSQL, which must be configured to synchronize
/// it.
fn patroni_warning(slot: &str, database: &str, cluster: &str, is_failover_slot: bool) -> Finding {
    let edit = |option: &str, values: &[&str]| {
        let options = values.iter().flat_map(|value| [option, *value]);
        shell::command(["patronictl", "edit-config", cluster].into_iter().chain(options))
    };
    let subject = format!("slot `{slot}`");
    if is_failover_slot {
        let message = format!(
            "is not synchronized to any standby of this Patroni cluster: {FAILOVER_CONSEQUENCE}"
        );
        let edit = edit("--pg", &["sync_replication_slots=on", "hot_standby_feedback=on"]);
        return Finding::warning(subject, message).fix(format!(
            "first restart any member on which a change of the WAL level is pending, or this can \
             shut it down: `{edit}` (requires Patroni 4.1 or newer; older versions drop failover \
             slots)"
        ));
    }

    let message = "is not in the Patroni configuration, so Patroni drops it when the server \
                   restarts and does not synchronize it to the standbys";
    let key = |name: &str, value: &str| format!("slots.{slot}.{name}={value}");
    let edit = edit(
        "-s",
        &[&key("type", "logical"), &key("database", database), &key("plugin", "pgoutput")],
    );
    Finding::warning(subject, message).fix(format!("`{edit}`"))
}

/// Warns that no standby of a CloudNativePG cluster has the slot. It synchronizes logical slots
/// only if configured to, and needs the extension `pg_failover_slots` for that before
/// PostgreSQL 17.
fn cloudnativepg_warning(slot: &str, cluster: &str, supports_failover_slots: bool) -> Finding {
    let (setting, value) = match supports_failover_slots {
        true => ("sync_replication_slots", "on"),
        false => ("pg_failover_slots.synchronize_slot_names", "name_like:%"),
    };
    let patch = json!({"spec": {
        "replicationSlots": {"highAvailability": {"synchronizeLogicalDecoding": true}},
        "postgresql": {"parameters": {"hot_standby_feedback": "on", setting: value}},
    }});
    let patch = patch.to_string();
    let patch =
        shell::command(["kubectl", "patch", "cluster", cluster, "--type", "merge", "-p", &patch]);
    Finding::warning(
        format!("slot `{slot}`"),
        format!("is not synchronized to any standby of this CloudNativePG cluster: {FAILOVER_CONSEQUENCE}"),
    )
    .fix(format!("`{patch}`"))
}

/// Warns that no standby of a PlanetScale cluster has the slot. PlanetScale keeps only the slots
/// that its configuration names.
fn planetscale_warning(slot: &str) -> Finding {
    let message = format!(
        "is not synchronized to any standby of this PlanetScale cluster: {FAILOVER_CONSEQUENCE}"
    );
    Finding::warning(format!("slot `{slot}`"), message).fix(format!(
        "under Clusters > Parameters in the PlanetScale dashboard, add `{slot}` to Logical slot name, set \
         `sync_replication_slots` and `hot_standby_feedback` to `on`, and apply the changes"
    ))
}

/// Warns that the slot `name` is not a failover slot. The fix stops the relay, because an active
/// slot cannot be altered, and uses `psql`, because pgoutbox has no command for this.
fn not_a_failover_slot_warning(settings: &Settings, name: &str) -> Finding {
    let (hosts, ports): (Vec<_>, Vec<_>) =
        settings.servers().map(|(host, port)| (host.to_string(), port.to_string())).unzip();
    let host = hosts.join(",");
    let port = ports.join(",");
    let target = if hosts.len() > 1 { " target_session_attrs=primary" } else { "" };
    let [host, user, dbname] =
        [&host, &settings.user, &settings.dbname].map(|it| conninfo_value(it));
    let conninfo =
        format!("host={host} port={port} user={user} dbname={dbname}{target} replication=database");

    let alter = format!("ALTER_REPLICATION_SLOT {name} (FAILOVER true)");
    let psql = shell::command(["psql", &conninfo, "-c", &alter]);
    let message =
        format!("is not a failover slot, and this server has a standby: {FAILOVER_CONSEQUENCE}");
    Finding::warning(format!("slot `{name}`"), message).fix(format!(
        "stop the relay and run `{psql}`; then have each standby copy the slot, see \
         docs/high-availability.md#postgresql-failover"
    ))
}

/// Quotes `value` for a libpq keyword/value connection string, if necessary.
fn conninfo_value(value: &str) -> String {
    if !value.contains(|c: char| c.is_whitespace() || matches!(c, '\'' | '\\')) {
        return value.to_owned();
    }
    format!("'{}'", value.replace('\\', r"\\").replace('\'', r"\'"))
}

/// Warns that `synchronized_standby_slots` is empty, so the relay may deliver events that a
/// promoted standby never received. `standby_slots` has each standby's physical slot, or an empty
/// name if it has none.
fn ahead_of_standbys_warning(mut standby_slots: Vec<String>) -> Finding {
    standby_slots.retain(|slot| !slot.is_empty());
    let names = if standby_slots.is_empty() { "…".to_owned() } else { standby_slots.join(", ") };
    let message = "is empty: the relay may deliver events that have not reached a standby and \
                   would be missing from the database after a failover";
    let finding = Finding::warning("`synchronized_standby_slots`", message);
    let note = "the standbys' physical slots; delivery pauses while any of them is down, also after a failover";
    finding.remedy(Remedy::set("synchronized_standby_slots", names, note))
}
