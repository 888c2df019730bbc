//! Whether a promoted standby would have the slot. PostgreSQL copies slots from 17 on; managers of clusters have
//! their own ways, and Patroni drops what it does not know.

use serde_json::json;

use crate::postgres::client::{Managed, Manager, Settings};
use crate::postgres::preflight::Context;
use crate::postgres::replication::slot::SlotInfo;
use crate::postgres::replication::standbys::{self, SlotCopy, StandbySlot};
use crate::primitives::advice::Advice;
use crate::primitives::failure::Failure;
use crate::primitives::shell;
use crate::report::finding::Finding;
use crate::report::finding::Remedy;

// A walsender that serves neither a logical slot nor an archive of WAL. Without `pg_read_all_stats`
// its state cannot be seen; the standby's slot can. It has a `catalog_xmin` only while the standby has a logical slot too.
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

const GONE: &str =
    "a failover loses the slot, and events committed in the meantime are not delivered";

pub(super) async fn ask(
    context: &Context<'_>,
    slot: Option<&SlotInfo>,
) -> Result<Vec<Finding>, Failure> {
    let Context { config, settings, session } = context;
    let (Some(name), Some(slot)) = (&config.source.slot, slot) else {
        let others = standbys::other_primaries(session, settings).await?;
        return Ok(others.iter().filter_map(split_brain).collect());
    };
    let row = session.query_one("listing standbys", STANDBYS, &[]).await?;
    let (standbys, is_copied): (Vec<String>, bool) = (row.get(1), row.get(2));
    let managed = Managed::find(session).await?;
    let by = managed.as_ref().map(|it| it.by);
    let copies = standbys::ask(session, settings, name, false).await?;
    if copies.iter().any(|it| it.copy == SlotCopy::Primary) {
        return Ok(copies.iter().filter_map(split_brain).collect());
    }
    let is_patroni = by == Some(Manager::Patroni);
    // If no standby can be asked, the only sign is that one holds the catalog back, possibly for another slot.
    let is_copied = match copies.iter().all(|it| it.copy == SlotCopy::Unknown) {
        true => is_copied,
        false => copies.iter().any(|it| !matches!(it.copy, SlotCopy::Missing | SlotCopy::Unknown)),
    };
    let is_kept = is_copied && matches!(by, Some(Manager::Patroni | Manager::CloudNativePg));
    let synchronized: Option<&str> = row.get(0);
    let setup = match (slot.failover, synchronized, &managed) {
        _ if standbys.is_empty() && is_patroni && !is_copied => Some(no_standby(name)),
        (failover, _, Some(managed)) if is_patroni && !is_copied => {
            Some(unknown_to_patroni(name, &settings.dbname, &managed.cluster, failover))
        }
        _ if standbys.is_empty() => None,
        (_, synchronized, Some(managed)) if by == Some(Manager::CloudNativePg) && !is_copied => {
            Some(not_copied(name, &managed.cluster, synchronized.is_some()))
        }
        (false, Some(_), _) if !is_kept => Some(left_behind(settings, name)),
        _ => None,
    };
    // That finding already explains a missing copy.
    let listed = copies.iter().filter(|it| setup.is_none() || it.copy != SlotCopy::Missing);
    let mut findings: Vec<_> = listed.map(|copy| of_copy(name, copy)).collect();
    let may_be_ahead = slot.failover && synchronized == Some("") && !standbys.is_empty();
    findings.extend(setup.or_else(|| may_be_ahead.then(|| ahead(standbys))));
    Ok(findings)
}

fn split_brain(server: &StandbySlot) -> Option<Finding> {
    server.split_brain().map(|advice| Finding::from_advice("server", advice))
}

fn of_copy(name: &str, standby: &StandbySlot) -> Finding {
    let subject = format!("slot `{name}`");
    let server = &standby.server;
    match (standby.problem(name), standby.copy) {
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

/// Without a standby, nothing shows whether Patroni knows the slot.
fn no_standby(slot: &str) -> Finding {
    let message = "has no copy, because no standby of this Patroni cluster is connected";
    Finding::warning(format!("slot `{slot}`"), message).fix(
        "start a standby and check again; a single node must declare the slot under `slots` in Patroni's configuration, \
         or Patroni drops it at a restart",
    )
}

/// Patroni leaves failover slots to PostgreSQL, which then has to be told to copy them.
fn unknown_to_patroni(slot: &str, database: &str, cluster: &str, failover: bool) -> Finding {
    let edit = |option: &str, values: &[&str]| {
        let options = values.iter().flat_map(|value| [option, *value]);
        shell::command(["patronictl", "edit-config", cluster].into_iter().chain(options))
    };
    let subject = format!("slot `{slot}`");
    if failover {
        let message = format!("is not synchronized to any standby of this Patroni cluster: {GONE}");
        let edit = edit("--pg", &["sync_replication_slots=on", "hot_standby_feedback=on"]);
        return Finding::warning(subject, message).fix(format!(
            "`{edit}` (requires Patroni 4.1 or newer; older versions drop failover slots)"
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

/// CloudNativePG copies logical slots only where it is told to; before PostgreSQL 17, with an extension.
fn not_copied(slot: &str, cluster: &str, has_failover_slots: bool) -> Finding {
    let (setting, value) = match has_failover_slots {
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
        format!("is not synchronized to any standby of this CloudNativePG cluster: {GONE}"),
    )
    .fix(format!("`{patch}`"))
}

/// A slot that is in use cannot be altered, and pgoutbox has no command of its own for it.
fn left_behind(settings: &Settings, name: &str) -> Finding {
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
    let message = format!("is not a failover slot, and this server has a standby: {GONE}");
    Finding::warning(format!("slot `{name}`"), message).fix(format!(
        "stop the relay and run `{psql}`; on the standby, set `sync_replication_slots = on` and \
         `hot_standby_feedback = on`"
    ))
}

/// Quotes `value` for a libpq keyword/value connection string, if necessary.
fn conninfo_value(value: &str) -> String {
    if !value.contains(|c: char| c.is_whitespace() || matches!(c, '\'' | '\\')) {
        return value.to_owned();
    }
    format!("'{}'", value.replace('\\', r"\\").replace('\'', r"\'"))
}

/// The relay may deliver what a standby does not have yet, and after a promotion never has.
/// `standbys` are their slots, empty for one that has none.
fn ahead(mut standbys: Vec<String>) -> Finding {
    standbys.retain(|slot| !slot.is_empty());
    let names = if standbys.is_empty() { "…".to_owned() } else { standbys.join(", ") };
    let message = "is empty: the relay may deliver events that have not reached a standby and \
                   would be missing from the database after a failover";
    let finding = Finding::warning("`synchronized_standby_slots`", message);
    let note = "the standbys' physical slots; delivery pauses while any of them is down, also after a failover";
    finding.remedy(Remedy::set("synchronized_standby_slots", names, note))
}
