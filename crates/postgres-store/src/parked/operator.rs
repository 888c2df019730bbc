//! Runs the queries behind `pgoutbox parked`, with which an operator lists, shows, skips and
//! retries stored events.

use std::collections::{BTreeMap, BTreeSet};

use pgoutbox_outbox::Place;
use pgoutbox_postgres_client::SqlSession;
use pgoutbox_primitives::boxed;
use pgoutbox_primitives::failure::Failure;
use pgoutbox_primitives::lsn::Lsn;
use pgoutbox_primitives::shell;
use pgoutbox_relay::parked::{EventName, ParkedFilter, ParkedState};
use pgoutbox_report::parked::{ParkedColumn, ParkedEventSummary, ParkedRow};
use serde::Deserialize;
use tokio_postgres::types::ToSql;

use super::EpochClaim;
use super::stored::IS_ERASED;
use super::text::{TextEncoding, readable};

pub(super) const ERROR_CONTEXT: &str = "reading `pgoutbox.parked`";

/// Returns the select list for a [`ParkedEventSummary`]. Pass each result to
/// [`make_readable`]. `rtrim` removes the count of rejections that may follow the class.
pub(super) fn summary_columns_sql() -> String {
    format!(
        "id, fate, sink, destination, array_to_string(nullif(key, '{{}}'), '/', '') AS key,
         coalesce(cardinality(key) = 0, false) AS has_table_wide_key, event_type, table_schema AS schema,
         table_name AS table, commit_lsn, ordinal, committed_at, code, reason, fix, attempts, first_tried_at,
         last_tried_at, parked_at, skipped_at, skipped_by, skip_reason, {IS_ERASED} AS erased,
         size + (SELECT coalesce(sum(omitted), 0)::bigint FROM unnest(column_lengths) AS omitted) AS bytes,
         rtrim(class, ' 0123456789') IS NOT DISTINCT FROM 'poison' AS is_poison"
    )
}

/// Replaces the escaped texts of a summary that was just read with their [`readable`] forms.
pub(super) fn make_readable(summary: &mut ParkedEventSummary) {
    let ParkedEventSummary { id, sink, destination, key, event_type, schema, table, .. } = summary;
    let optional = [sink, key, event_type].into_iter().flatten();
    for text in [id, destination, schema, table].into_iter().chain(optional) {
        *text = readable(text);
    }
}

/// An SQL expression for `schema.table`. A logical message has no schema, and yields only its
/// prefix.
const QUALIFIED_TABLE_SQL: &str = "concat_ws('.', nullif(table_schema, ''), table_name)";

/// A [`ParkedFilter`] as query parameters. Each list has the stored forms of the operator's
/// texts. `None` matches every event.
pub(super) struct FilterParameters {
    ids: Option<Vec<String>>,
    /// An aggregate ID, or the parts of an ordering key joined with `/`.
    key: Option<Vec<String>>,
    /// A sink, topic, exchange or routing key.
    to: Option<Vec<String>>,
    /// An error code.
    cause: Option<Vec<String>>,
    table: Option<Vec<String>>,
}

impl FilterParameters {
    /// Returns `None` if the filter selects nothing, because it has neither a condition nor `all`.
    pub(super) fn new(filter: &ParkedFilter, encoding: TextEncoding) -> Option<Self> {
        let spellings = |texts: &[String]| {
            let stored = texts.iter().flat_map(|text| encoding.stored_forms(text));
            (!texts.is_empty()).then(|| stored.collect())
        };
        // `held` is not a condition. It lists events in the relay's memory, which only
        // `check_unambiguous` needs.
        let ParkedFilter { ids, key, to, cause, table, all, revives_skipped: _, held: _ } = filter;
        let has_condition =
            !ids.is_empty() || [key, to, cause, table].iter().any(|it| it.is_some());
        let [key, to, cause, table] =
            [key, to, cause, table].map(|text| spellings(text.as_slice()));
        let criteria = Self { ids: spellings(ids), key, to, cause, table };
        (*all || has_condition).then_some(criteria)
    }

    pub(super) fn parameters(&self) -> [&(dyn ToSql + Sync); 5] {
        [&self.ids, &self.key, &self.to, &self.cause, &self.table]
    }

    /// Returns the SQL condition on a stored event. It expects [`Self::parameters`] from the number
    /// `first_parameter` on.
    pub(super) fn condition(first_parameter: usize) -> String {
        let [ids, key, to, cause, table] =
            [0, 1, 2, 3, 4].map(|offset| format!("${}", first_parameter + offset));
        // A running backfill sends the row of a fallback, which no request could stop.
        let is_fallback = super::fallbacks::is_fallback_sql();
        // A RabbitMQ destination is stored as `exchange X, routing key Y` or `default exchange,
        // routing key Y`, and `to` may name either part. 14 is the length of the SQL string
        // ', routing key '.
        format!(
            "NOT {is_fallback}
             AND ({ids}::text[] IS NULL OR id = ANY ({ids}))
             AND ({table}::text[] IS NULL OR table_name = ANY ({table}) OR {QUALIFIED_TABLE_SQL} = ANY ({table}))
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

pub(super) async fn read_encoding(session: &SqlSession) -> Result<TextEncoding, Failure> {
    let encoding =
        session.query_one(ERROR_CONTEXT, "SELECT current_setting('server_encoding')", &[]).await?;
    Ok(TextEncoding::from_server_encoding(encoding.get(0)))
}

/// Returns up to `limit` events that match `filter`, are in one of the `states` and follow the
/// place `after`, oldest first.
#[boxed]
pub async fn find(
    session: &SqlSession,
    slot: &str,
    filter: &ParkedFilter,
    states: &[ParkedState],
    after: Option<Place>,
    limit: usize,
) -> Result<Vec<ParkedEventSummary>, Failure> {
    let Some(criteria) = FilterParameters::new(filter, read_encoding(session).await?) else {
        return Ok(Vec::new());
    };
    let states: Vec<&str> = states.iter().map(|state| state.name()).collect();
    let (position, ordinal) = match after {
        Some(Place { commit_lsn, ordinal }) => (commit_lsn, i64::from(ordinal)),
        // This precedes every place.
        None => (Lsn::ZERO, -1),
    };

    let summary = summary_columns_sql();
    let sql = format!(
        "SELECT {summary} FROM pgoutbox.parked
         WHERE slot = $1 AND fate = ANY ($2) AND (commit_lsn, ordinal) > ($3::text::pg_lsn, $4::bigint)
           AND {}
         ORDER BY commit_lsn, ordinal, id_hash LIMIT $5",
        FilterParameters::condition(/* first_parameter */ 6)
    );
    let position = position.to_string();
    let limit = i64::try_from(limit).unwrap_or(i64::MAX);
    let leading_parameters: [&(dyn ToSql + Sync); 5] =
        [&slot, &states, &position, &ordinal, &limit];
    let parameters = [&leading_parameters[..], &criteria.parameters()].concat();
    let mut found = session.read::<ParkedEventSummary>(ERROR_CONTEXT, &sql, &parameters).await?;
    for summary in &mut found {
        make_readable(summary);
    }
    Ok(found)
}

/// Fails if one of the filter's IDs selects events of several tables.
#[boxed]
pub async fn check_unambiguous(
    session: &SqlSession,
    slot: &str,
    filter: &ParkedFilter,
    states: &[ParkedState],
) -> Result<(), Failure> {
    if filter.ids.is_empty() {
        return Ok(());
    }
    let Some(criteria) = FilterParameters::new(filter, read_encoding(session).await?) else {
        return Ok(());
    };

    let states: Vec<&str> = states.iter().map(|state| state.name()).collect();
    let sql = format!(
        "SELECT DISTINCT id, {QUALIFIED_TABLE_SQL} AS table FROM pgoutbox.parked WHERE slot = $1 AND fate = ANY ($2) AND {}",
        FilterParameters::condition(/* first_parameter */ 3)
    );
    let leading_parameters: [&(dyn ToSql + Sync); 2] = [&slot, &states];
    let stored = session
        .read::<EventName>(
            ERROR_CONTEXT,
            &sql,
            &[&leading_parameters[..], &criteria.parameters()].concat(),
        )
        .await?;
    let stored =
        stored.iter().map(|it| EventName { id: readable(&it.id), table: readable(&it.table) });

    // The events that the relay still holds in memory count too.
    let mut tables_by_id: BTreeMap<String, BTreeSet<String>> = BTreeMap::new();
    for EventName { id, table } in stored.chain(filter.held.iter().cloned()) {
        tables_by_id.entry(id).or_default().insert(table);
    }
    let Some((id, tables)) = tables_by_id.iter().find(|(_, tables)| tables.len() > 1) else {
        return Ok(());
    };

    let option = |table: &String| format!("`{}`", shell::command(["--table", table]));
    let examples: Vec<_> = tables.iter().take(3).map(option).collect();
    Err(Failure::configuration(format!("ID `{id}` matches events of {} tables", tables.len()))
        .fix(format!("select one table, for example with {}", examples.join(" or "))))
}

/// Returns the stored events with this ID, including their column values. There is usually only
/// one.
#[boxed]
pub async fn show(session: &SqlSession, slot: &str, id: &str) -> Result<Vec<ParkedRow>, Failure> {
    #[derive(Deserialize)]
    struct EventWithColumns {
        #[serde(flatten)]
        summary: ParkedEventSummary,
        column_names: Vec<String>,
        column_values: Vec<Option<String>>,
        /// Whether `column_values` are escaped.
        is_escaped: bool,
        /// The length of each value that was too large to store, or `None` if all values are
        /// stored.
        column_lengths: Option<Vec<Option<u64>>>,
    }

    let stored_ids = read_encoding(session).await?.stored_forms(id);
    let summary = summary_columns_sql();
    let sql = format!(
        "SELECT {summary}, column_names, column_values, is_escaped, column_lengths
         FROM pgoutbox.parked WHERE slot = $1 AND id = ANY ($2) ORDER BY commit_lsn, ordinal"
    );

    let to_parked_row = |event: EventWithColumns| {
        let EventWithColumns {
            mut summary,
            column_names,
            column_values,
            is_escaped,
            column_lengths,
        } = event;
        make_readable(&mut summary);
        // If no lengths are stored, every column gets `None`.
        let lengths = column_lengths.unwrap_or_default().into_iter().chain(std::iter::repeat(None));
        let names = column_names.iter().map(|name| readable(name));
        let readable_value = |text: String| if is_escaped { readable(&text) } else { text };
        let values = column_values.into_iter().map(|value| value.map(readable_value));
        let columns = names.zip(values).zip(lengths);
        let column = |((name, value), omitted_bytes)| ParkedColumn { name, value, omitted_bytes };
        ParkedRow { summary, columns: columns.map(column).collect() }
    };
    let found = session.read(ERROR_CONTEXT, &sql, &[&slot, &stored_ids]).await?;
    Ok(found.into_iter().map(to_parked_row).collect())
}

/// Skips the parked, halted and dead events that match `filter`, and returns their places. Their
/// rows stay, and record why, when and by whom they were skipped.
#[boxed]
pub async fn skip(
    session: &SqlSession,
    claim: &EpochClaim,
    filter: &ParkedFilter,
    reason: &str,
    skipped_by: &str,
) -> Result<Vec<Place>, Failure> {
    let Some(criteria) = FilterParameters::new(filter, claim.encoding) else {
        return Ok(Vec::new());
    };
    check_unambiguous(
        session,
        &claim.slot,
        filter,
        &[ParkedState::Parked, ParkedState::Halted, ParkedState::Dead],
    )
    .await?;

    let sql = format!(
        "UPDATE pgoutbox.parked AS kept
         SET fate = 'skipped', skipped_at = now(), skip_reason = $3, skipped_by = $4
         FROM claim WHERE kept.slot = claim.slot AND fate <> 'skipped' AND {}",
        FilterParameters::condition(/* first_parameter */ 5)
    );
    // These two texts are only displayed, so characters that the database cannot store are replaced
    // instead of being escaped.
    let reason = claim.encoding.replace_unsupported(reason);
    let skipped_by = claim.encoding.replace_unsupported(skipped_by);
    let leading_parameters: [&(dyn ToSql + Sync); 2] = [&reason, &skipped_by];
    let parameters = [&leading_parameters[..], &criteria.parameters()].concat();
    claim.execute_fenced(session, "skipping parked events", &sql, &parameters).await
}

/// Prepares a retry of the events that match `filter`, and returns the first place of each queue
/// with a matching event. The dead and skipped events among [`ParkedFilter::retried_states`] are
/// parked again, unless they are erased.
pub async fn requeue(
    session: &SqlSession,
    claim: &EpochClaim,
    filter: &ParkedFilter,
) -> Result<Vec<Place>, Failure> {
    #[derive(Deserialize)]
    struct QueueHead {
        place: Place,
    }

    let Some(criteria) = FilterParameters::new(filter, claim.encoding) else {
        return Ok(Vec::new());
    };
    if criteria.ids.is_some() {
        let selected =
            find(session, &claim.slot, filter, &ParkedState::ALL, None, usize::MAX).await?;
        filter.refuse_retry_of_skipped(selected.iter().map(ParkedEventSummary::as_selected))?;
        check_unambiguous(session, &claim.slot, filter, filter.retried_states()).await?;

        let revived_states = if filter.revives_skipped { "'dead', 'skipped'" } else { "'dead'" };
        // The relay identifies waiting events by their places, but after a configuration change two
        // events can share one. So an event is not requeued while another waits at its
        // place.
        let sql = format!(
            "UPDATE pgoutbox.parked AS kept
             SET fate = 'parked', skipped_at = NULL, skip_reason = NULL, skipped_by = NULL
             FROM claim
             WHERE kept.slot = claim.slot AND fate IN ({revived_states}) AND NOT {IS_ERASED} AND {}
               AND NOT EXISTS (
                   SELECT FROM pgoutbox.parked AS other
                   WHERE other.slot = kept.slot AND other.commit_lsn = kept.commit_lsn
                     AND other.ordinal = kept.ordinal AND other.fate IN ('parked', 'halted'))",
            FilterParameters::condition(/* first_parameter */ 3)
        );
        claim
            .execute_fenced(
                session,
                "requeuing skipped or dead-lettered events",
                &sql,
                &criteria.parameters(),
            )
            .await?;
    }

    // `unit` has one row for each queue with a matching event. A place is converted to the array
    // `[LSN as a number, ordinal]`, so that `min` can find the queue's first one. The outer
    // query formats that as `LSN:ordinal`.
    let sql = format!(
        "SELECT concat('0/0'::pg_lsn + place[1]::numeric, ':', place[2]) AS place
         FROM (SELECT min(ARRAY[(commit_lsn - '0/0'::pg_lsn)::bigint, ordinal]) AS place
               FROM pgoutbox.parked
               WHERE slot = $1 AND fate IN ('parked', 'halted')
               GROUP BY unit_hash, sink, table_schema, table_name, key
               HAVING bool_or({})) AS unit
         ORDER BY unit.place",
        FilterParameters::condition(/* first_parameter */ 2)
    );
    let leading_parameters: [&(dyn ToSql + Sync); 1] = [&claim.slot];
    let parameters = [&leading_parameters[..], &criteria.parameters()].concat();
    let heads = session.read::<QueueHead>(ERROR_CONTEXT, &sql, &parameters).await?;
    Ok(heads.into_iter().map(|head| head.place).collect())
}
