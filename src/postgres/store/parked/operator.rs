//! What an operator sees of the parked events, and decides about them.

use std::collections::{BTreeMap, BTreeSet};

use serde::Deserialize;
use tokio_postgres::types::ToSql;

use super::ParkingHolder;
use super::stored::text_of;
use super::text::TextColumn;
use crate::outbox::Place;
use crate::postgres::client::SqlSession;
use crate::primitives::failure::Failure;
use crate::primitives::lsn::Lsn;
use crate::primitives::shell;
use crate::relay::parked::{EventName, Fate, ParkedFilter};
use crate::report::parked::{ParkedColumn, ParkedLine, ParkedRow};

const DOING: &str = "reading `pgoutbox.parked`";

/// The columns of a [`ParkedLine`]. Texts stay escaped: so they can be typed.
const LINE: &str = "\
id, fate, sink, destination, array_to_string(key, '/', '') AS key, event_type, table_schema AS schema,
table_name AS table, commit_lsn, ordinal, committed_at, code, reason, fix, attempts, first_tried_at,
last_tried_at, parked_at, skipped_at, skipped_by, skip_reason, size AS bytes,
class IS NOT DISTINCT FROM 'poison' AS is_poison";

/// As `qualified_name` formats it.
const TABLE: &str = "concat_ws('.', nullif(table_schema, ''), table_name)";

/// A filter as parameters of [`Sought::condition`]: each text as it is and as it is stored.
struct Sought {
    ids: Option<Vec<String>>,
    key: Option<Vec<String>>,
    to: Option<Vec<String>>,
    cause: Option<Vec<String>>,
    table: Option<Vec<String>>,
}

impl Sought {
    /// `None` if nothing is meant.
    fn new(filter: &ParkedFilter, column: TextColumn) -> Option<Self> {
        let forms = |texts: &[String]| {
            let plain = texts.iter().filter_map(|text| column.take(text.as_bytes()));
            let stored = texts.iter().map(|text| column.escape(text.as_bytes()).into_owned());
            (!texts.is_empty()).then(|| plain.map(str::to_owned).chain(stored).collect())
        };
        let ParkedFilter { ids, key, to, cause, table, all, held: _ } = filter;
        let has_any = !ids.is_empty() || [key, to, cause, table].iter().any(|it| it.is_some());
        let [key, to, cause, table] = [key, to, cause, table].map(|text| forms(text.as_slice()));
        let sought = Self { ids: forms(ids), key, to, cause, table };
        (*all || has_any).then_some(sought)
    }

    fn parameters(&self) -> [&(dyn ToSql + Sync); 5] {
        [&self.ids, &self.key, &self.to, &self.cause, &self.table]
    }

    /// A condition in SQL on a parked event; its parameters begin with `$first`. Destinations read as
    /// `routing::Destination::name` has them.
    fn condition(first: usize) -> String {
        let [ids, key, to, cause, table] =
            [0, 1, 2, 3, 4].map(|offset| format!("${}", first + offset));
        format!(
            "({ids}::text[] IS NULL OR id = ANY ({ids}))
             AND ({table}::text[] IS NULL OR table_name = ANY ({table}) OR {TABLE} = ANY ({table}))
             AND ({key}::text[] IS NULL OR aggregate_id = ANY ({key})
                  OR array_to_string(key, '/', '') = ANY ({key}))
             AND ({cause}::text[] IS NULL OR upper(code) IN (SELECT upper(cause) FROM unnest({cause}) AS cause))
             AND ({to}::text[] IS NULL OR sink = ANY ({to}) OR destination = ANY ({to}) OR EXISTS (
                      SELECT FROM unnest({to}) AS name
                      WHERE destination = 'default exchange, routing key ' || name
                         OR starts_with(destination, 'exchange ' || name || ', routing key ')
                         OR starts_with(destination, 'exchange ')
                        AND right(destination, length(name) + 14) = ', routing key ' || name))"
        )
    }
}

async fn text_column(session: &SqlSession) -> Result<TextColumn, Failure> {
    let encoding =
        session.query_one(DOING, "SELECT current_setting('server_encoding')", &[]).await?;
    Ok(TextColumn::of(encoding.get(0)))
}

/// Events of these fates, oldest first.
pub async fn find(
    session: &SqlSession,
    slot: &str,
    filter: &ParkedFilter,
    fates: &[Fate],
    after: Option<Place>,
    limit: usize,
) -> Result<Vec<ParkedLine>, Failure> {
    let Some(sought) = Sought::new(filter, text_column(session).await?) else {
        return Ok(Vec::new());
    };
    let fates: Vec<&str> = fates.iter().map(|fate| fate.name()).collect();
    let (position, ordinal) = match after {
        Some(Place { commit_lsn, ordinal }) => (commit_lsn, i64::from(ordinal)),
        None => (Lsn::ZERO, -1),
    };
    let sql = format!(
        "SELECT {LINE} FROM pgoutbox.parked
         WHERE slot = $1 AND fate = ANY ($2) AND (commit_lsn, ordinal) > ($3::text::pg_lsn, $4::bigint)
           AND {}
         ORDER BY commit_lsn, ordinal, id_hash LIMIT $5",
        Sought::condition(6)
    );
    let position = position.to_string();
    let limit = i64::try_from(limit).unwrap_or(i64::MAX);
    let ours: [&(dyn ToSql + Sync); 5] = [&slot, &fates, &position, &ordinal, &limit];
    session.read(DOING, &sql, &[&ours[..], &sought.parameters()].concat()).await
}

/// Fails if one of the filter's IDs selects events of several tables.
pub async fn check_unambiguous(
    session: &SqlSession,
    slot: &str,
    filter: &ParkedFilter,
    fates: &[Fate],
) -> Result<(), Failure> {
    if filter.ids.is_empty() {
        return Ok(());
    }
    let Some(sought) = Sought::new(filter, text_column(session).await?) else { return Ok(()) };
    let fates: Vec<&str> = fates.iter().map(|fate| fate.name()).collect();
    let sql = format!(
        "SELECT DISTINCT id, {TABLE} AS table FROM pgoutbox.parked WHERE slot = $1 AND fate = ANY ($2) AND {}",
        Sought::condition(3)
    );
    let ours: [&(dyn ToSql + Sync); 2] = [&slot, &fates];
    let stored =
        session.read::<EventName>(DOING, &sql, &[&ours[..], &sought.parameters()].concat()).await?;
    let stored =
        stored.iter().map(|it| EventName { id: text_of(&it.id), table: text_of(&it.table) });
    let mut tables: BTreeMap<String, BTreeSet<String>> = BTreeMap::new();
    for EventName { id, table } in stored.chain(filter.held.iter().cloned()) {
        tables.entry(id).or_default().insert(table);
    }
    let Some((id, tables)) = tables.iter().find(|(_, tables)| tables.len() > 1) else {
        return Ok(());
    };
    let option = |table: &String| format!("`{}`", shell::command(["--table", table]));
    let examples: Vec<_> = tables.iter().take(3).map(option).collect();
    Err(Failure::configuration(format!("ID `{id}` matches events of {} tables", tables.len()))
        .fix(format!("select one table, for example with {}", examples.join(" or "))))
}

/// All events with this id: mostly one.
pub async fn show(session: &SqlSession, slot: &str, id: &str) -> Result<Vec<ParkedRow>, Failure> {
    #[derive(Deserialize)]
    struct Shown {
        #[serde(flatten)]
        line: ParkedLine,
        column_names: Vec<String>,
        column_values: Vec<Option<String>>,
        column_lengths: Option<Vec<Option<u64>>>,
    }
    let column = text_column(session).await?;
    let ids =
        [column.take(id.as_bytes()).map(str::to_owned), Some(column.escape(id.as_bytes()).into())];
    let sql = format!(
        "SELECT {LINE}, column_names, column_values, column_lengths
         FROM pgoutbox.parked WHERE slot = $1 AND id = ANY ($2) ORDER BY commit_lsn, ordinal"
    );
    let row = |Shown { line, column_names, column_values, column_lengths }| {
        let lengths = column_lengths.unwrap_or_default().into_iter().chain(std::iter::repeat(None));
        let values = column_names.into_iter().zip(column_values).zip(lengths);
        let column = |((name, value), omitted_bytes)| ParkedColumn { name, value, omitted_bytes };
        ParkedRow { line, columns: values.map(column).collect() }
    };
    let found = session.read(DOING, &sql, &[&slot, &&ids[..]]).await?;
    Ok(found.into_iter().map(row).collect())
}

/// Gives these events up, whether parked, halted or dead. Their rows stay and say why, when and `by` whom. Gives their
/// places.
pub async fn skip(
    session: &SqlSession,
    holder: &ParkingHolder,
    filter: &ParkedFilter,
    reason: &str,
    by: &str,
) -> Result<Vec<Place>, Failure> {
    let Some(sought) = Sought::new(filter, holder.column) else { return Ok(Vec::new()) };
    check_unambiguous(session, &holder.slot, filter, &[Fate::Parked, Fate::Halted, Fate::Dead])
        .await?;
    let sql = format!(
        "UPDATE pgoutbox.parked AS kept
         SET fate = 'skipped', skipped_at = now(), skip_reason = $3, skipped_by = $4
         FROM holder WHERE kept.slot = holder.slot AND fate <> 'skipped' AND {}",
        Sought::condition(5)
    );
    let reason = holder.column.readable(reason);
    let by = holder.column.readable(by);
    let ours: [&(dyn ToSql + Sync); 2] = [&reason, &by];
    let parameters = [&ours[..], &sought.parameters()].concat();
    holder.change(session, "skipping parked events", &sql, &parameters).await
}

/// Parks dead and skipped events again, if they are named by their ids. Gives the first place of each unit that has an
/// event that is meant.
pub async fn revive(
    session: &SqlSession,
    holder: &ParkingHolder,
    filter: &ParkedFilter,
) -> Result<Vec<Place>, Failure> {
    #[derive(Deserialize)]
    struct First {
        place: Place,
    }
    let Some(sought) = Sought::new(filter, holder.column) else { return Ok(Vec::new()) };
    if sought.ids.is_some() {
        let fates = [Fate::Parked, Fate::Halted, Fate::Dead, Fate::Skipped];
        check_unambiguous(session, &holder.slot, filter, &fates).await?;
        // The relay knows them by their places, which are not always theirs alone.
        let sql = format!(
            "UPDATE pgoutbox.parked AS kept
             SET fate = 'parked', skipped_at = NULL, skip_reason = NULL, skipped_by = NULL
             FROM holder
             WHERE kept.slot = holder.slot AND fate IN ('dead', 'skipped') AND {}
               AND NOT EXISTS (
                   SELECT FROM pgoutbox.parked AS other
                   WHERE other.slot = kept.slot AND other.commit_lsn = kept.commit_lsn
                     AND other.ordinal = kept.ordinal AND other.fate IN ('parked', 'halted'))",
            Sought::condition(3)
        );
        holder
            .change(
                session,
                "requeuing skipped or dead-lettered events",
                &sql,
                &sought.parameters(),
            )
            .await?;
    }
    let sql = format!(
        "SELECT concat('0/0'::pg_lsn + place[1]::numeric, ':', place[2]) AS place
         FROM (SELECT min(ARRAY[(commit_lsn - '0/0'::pg_lsn)::bigint, ordinal]) AS place
               FROM pgoutbox.parked
               WHERE slot = $1 AND fate IN ('parked', 'halted')
               GROUP BY unit_hash, sink, table_schema, table_name, key
               HAVING bool_or({})) AS unit
         ORDER BY unit.place",
        Sought::condition(2)
    );
    let ours: [&(dyn ToSql + Sync); 1] = [&holder.slot];
    let parameters = [&ours[..], &sought.parameters()].concat();
    let units = session.read::<First>(DOING, &sql, &parameters).await?;
    Ok(units.into_iter().map(|unit| unit.place).collect())
}
