//! Compares records that Debezium has written with those that the configuration would send
//! (`pgoutbox verify --migration`).
//!
//! It starts from a sample of records and looks up their rows, so it needs neither the slot nor the
//! relay's state. The expected records always come from the relay's router. If a record's row was
//! deleted, a made-up *stand-in row* is routed instead, and only the encodings and header names are
//! compared.
//!
//! *Theirs* is the record that Debezium wrote, and *ours* is the one that pgoutbox would send. An
//! *envelope* is a JSON value that holds the payload in a `payload` member, beside other columns. A
//! route builds one if it has the setting `value`.
//!
//! Services that share a cluster often share a naming scheme, so a topic that only matches a
//! route's template may be another service's. Such a *candidate* is compared if one of its records
//! has a row, or if no topic's records do.
//!
//! A [`Cluster`] is one of the configured Kafka clusters. Its field `logs` is the client that lists
//! and reads its topics.
//!
//! [`pair`] compares Debezium's record with the expected one. To find a fix for a difference,
//! [`changes`] lists other route settings, [`routers`] builds the record with them, and [`advice`]
//! finds the columns that Debezium's values came from.

mod report;
mod tables;
mod stand_in;
mod changes;
mod routers;
mod advice;
mod pair;
mod topics;
mod matcher;

use std::collections::BTreeSet;

use pgoutbox_config::{Config, PostgresConfig};
use pgoutbox_net::registry;
use pgoutbox_postgres_client::functions::parse_time;
use pgoutbox_postgres_client::{Settings, connect};
use pgoutbox_primitives::failure::Failure;
use pgoutbox_sink_kafka::log::SampleRange;

use self::matcher::{Matcher, TopicOwner};
pub use self::report::RecordExample;
pub use self::report::{Difference, DifferenceSummary, MigrationReport};
use self::tables::OutboxTables;
use self::topics::{ClassifiedTopics, Cluster};

/// The maximum number of topics outside the configuration that are searched for Debezium's records.
const SEARCHED_TOPICS: usize = 100;
/// The number of records per partition that this search reads.
const SEARCHED_RECORDS_PER_PARTITION: u32 = 10;

#[derive(Clone, Copy, Debug)]
pub struct MigrationRequest<'a> {
    pub since: Option<&'a str>,
    pub until: Option<&'a str>,
    pub topic: Option<&'a str>,
    /// The number of records to compare per partition.
    pub sample: u32,
}

/// Receives a description of the current step, and its completed fraction.
type ProgressCallback<'a> = &'a mut dyn FnMut(&str, f64);

struct Migration<'a> {
    matcher: Matcher<'a>,
    range: SampleRange,
    on_progress: ProgressCallback<'a>,
    report: MigrationReport,
}

/// The topics of a search, by what their records say about their owner.
#[derive(Default)]
struct SearchResult {
    /// The topics that hold the record of an outbox row.
    found: Vec<String>,
    /// The other topics whose records have event IDs.
    possible: Vec<String>,
    unreadable: BTreeSet<String>,
}

/// Compares a sample of Debezium's records with the configuration, and returns the differences.
pub async fn compare(
    config: &Config<PostgresConfig>,
    request: MigrationRequest<'_>,
    on_progress: ProgressCallback<'_>,
) -> Result<MigrationReport, Failure> {
    let session = connect(&Settings::from_config(config)?, "pgoutbox verify").await?;
    let parse_unix_millis = async |text| {
        parse_time(&session, text).await.map(|time| time.map(|it| it.as_micros() / 1000))
    };
    let since = parse_unix_millis(request.since).await?;
    let until = parse_unix_millis(request.until).await?;

    let clusters = Cluster::all(config).await?;
    let mut config = config.clone();
    registry::resolve_route_schemas(&mut config.routes, registry::LoadPurpose::Command).await?;
    let tables = OutboxTables::read(&session, &config, request.topic).await?;

    let mut migration = Migration {
        matcher: Matcher::new(&config, &tables),
        range: SampleRange { since, until, count: request.sample },
        on_progress,
        report: MigrationReport::default(),
    };
    match request.topic {
        Some(topic) => migration.compare_requested_topic(&clusters, topic).await?,
        None => {
            for cluster in &clusters {
                migration.compare_cluster(cluster).await?;
            }
        }
    }
    Ok(migration.report)
}

impl Migration<'_> {
    /// Compares the topic given with `--topic` in every cluster that has it. Fails if none does.
    async fn compare_requested_topic(
        &mut self,
        clusters: &[Cluster<'_>],
        topic: &str,
    ) -> Result<(), Failure> {
        let has_topic = |cluster: &&Cluster<'_>| cluster.logs.partitions(topic) > 0;
        if !clusters.iter().any(|cluster| has_topic(&cluster)) {
            let message = format!("topic `{topic}` does not exist or access to it is denied");
            return Err(Failure::fixable(message));
        }
        for cluster in clusters.iter().filter(has_topic) {
            self.compare_topics(cluster, vec![topic.to_owned()]).await?;
        }
        Ok(())
    }

    /// Compares the topics that the configuration sends to. It also searches the cluster's other
    /// topics if a route's topic has no constant part, as in `${type}`, or if no record was found
    /// for some route or expected topic.
    async fn compare_cluster(&mut self, cluster: &Cluster<'_>) -> Result<(), Failure> {
        let topics_of_rows = self.matcher.topics_of_rows(cluster).await?;
        let ClassifiedTopics { own, candidates, others } = cluster.classify_topics(&topics_of_rows);
        let rows_before = self.report.with_row;
        self.compare_topics(cluster, own).await?;
        let search = self.search_topics(cluster, &candidates, self.range).await?;
        self.compare_topics(cluster, search.found).await?;
        if cluster.has_route_to_any_topic()
            || !self.describe_uncompared(cluster, &topics_of_rows).is_empty()
        {
            let found = self.search_other_topics(cluster, others).await?;
            self.compare_topics(cluster, found).await?;
        }

        let has_found_rows = self.report.with_row > rows_before;
        if has_found_rows {
            self.report.possible_topics.extend(search.possible);
            if let Some(topic) = search.unreadable.first() {
                self.report.add_skipped_check(format!(
                    "topics that match a route but cannot be read, such as `{topic}`, were left out; if this connector wrote one, pass `--topic`"
                ));
            }
        } else {
            self.compare_all_candidates(cluster, candidates).await?;
        }

        let uncompared = self.describe_uncompared(cluster, &topics_of_rows);
        self.report.add_skipped_checks(uncompared);
        // `with_row` and `without_row` count the compared records whose row was and was not found.
        if !topics_of_rows.is_empty() && self.report.with_row == 0 && self.report.without_row > 0 {
            self.report.add_skipped_check(
                "the outbox has rows, but none has the ID of a sampled record; check the table's `columns.id`".to_owned(),
            );
        }
        Ok(())
    }

    /// Compares all `candidates`, because no row shows which of them belong to this outbox.
    async fn compare_all_candidates(
        &mut self,
        cluster: &Cluster<'_>,
        candidates: Vec<String>,
    ) -> Result<(), Failure> {
        self.compare_topics(cluster, candidates.clone()).await?;
        let mut differing_topics =
            self.report.differences.iter().flat_map(|summary| &summary.topics);
        if differing_topics.any(|topic| candidates.contains(topic)) {
            self.report.notes.insert(
                "no row shows which topics are this connector's, so ignore the fixes for another service's topic; pass `--topic`, or commit one test event and keep its row".to_owned(),
            );
        }
        Ok(())
    }

    /// Returns a message for each route and topic for which no record has been compared.
    /// `topics_of_rows` are the topics that a sample of the outbox rows is routed to.
    fn describe_uncompared(
        &self,
        cluster: &Cluster<'_>,
        topics_of_rows: &BTreeSet<String>,
    ) -> Vec<String> {
        // These are the routes and topics that the configuration selects for the compared records.
        let MigrationReport { routes, expected_topics, .. } = &self.report;
        let unused = cluster.routes().filter(|(index, _)| !routes.contains(index));
        let unused = unused.map(|(index, _)| format!("no record was found for `routes[{index}]`"));
        let empty = topics_of_rows.difference(expected_topics);
        let empty =
            empty.map(|it| format!("no record was found for rows that map to topic `{it}`"));
        unused.chain(empty).collect()
    }

    async fn compare_topics(
        &mut self,
        cluster: &Cluster<'_>,
        topics: Vec<String>,
    ) -> Result<(), Failure> {
        let mut batches = cluster.logs.sample(topics.clone(), self.range);
        while let Some((topic, records)) = batches.recv().await {
            (self.on_progress)("comparing topics", fraction_done(&topics, &topic));
            let records = records?;
            let outcomes =
                self.matcher.compare(cluster, &topic, TopicOwner::ThisOutbox, &records).await?;
            for (record, outcome) in records.iter().zip(outcomes) {
                self.report.add(&topic, record, outcome);
            }
        }
        Ok(())
    }

    /// Returns the topics among `others` that hold the record of an outbox row. Only the first
    /// [`SEARCHED_TOPICS`] are searched. A topic whose records have event IDs but no rows is
    /// only reported as a possible match.
    async fn search_other_topics(
        &mut self,
        cluster: &Cluster<'_>,
        mut others: Vec<String>,
    ) -> Result<Vec<String>, Failure> {
        let count = others.len();
        others.truncate(SEARCHED_TOPICS);
        let range = SampleRange { count: SEARCHED_RECORDS_PER_PARTITION, ..self.range };
        // Unreadable topics are not reported, because the Kafka principal need not have access to
        // unrelated topics.
        let SearchResult { found, possible, .. } =
            self.search_topics(cluster, &others, range).await?;

        self.report.possible_topics.extend(possible);
        if count > SEARCHED_TOPICS {
            self.report.notes.insert(format!(
                "only the {SEARCHED_TOPICS} most similar of {count} other topics were searched; select another with `--topic`"
            ));
        }
        Ok(found)
    }

    /// Looks for the records of outbox rows in `topics`, and adds nothing to the report.
    async fn search_topics(
        &mut self,
        cluster: &Cluster<'_>,
        topics: &[String],
        range: SampleRange,
    ) -> Result<SearchResult, Failure> {
        let mut batches = cluster.logs.sample(topics.to_vec(), range);
        let mut with_rows = BTreeSet::new();
        let mut with_ids = BTreeSet::new();
        let mut result = SearchResult::default();
        while let Some((topic, records)) = batches.recv().await {
            (self.on_progress)("searching other topics", fraction_done(topics, &topic));
            let Ok(records) = records else {
                result.unreadable.insert(topic.to_string());
                continue;
            };
            let outcomes =
                self.matcher.compare(cluster, &topic, TopicOwner::Unknown, &records).await?;
            if outcomes.iter().any(|it| it.has_row) {
                with_rows.insert(topic);
            } else if outcomes.iter().any(|it| it.id.is_some()) {
                with_ids.insert(topic);
            }
        }

        for topic in topics {
            if with_rows.contains(topic.as_str()) {
                result.found.push(topic.clone());
            } else if with_ids.contains(topic.as_str()) {
                result.possible.push(topic.clone());
            }
        }
        Ok(result)
    }
}

/// Returns the fraction of `topics` that precede `topic`.
#[expect(clippy::cast_precision_loss, reason = "only shown")]
fn fraction_done(topics: &[String], topic: &str) -> f64 {
    topics.iter().position(|it| it == topic).unwrap_or_default() as f64 / topics.len() as f64
}
