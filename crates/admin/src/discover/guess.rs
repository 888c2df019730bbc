//! Guesses from a table's column names how its rows become events, for `run --url` and `init
//! --example`.
//!
//! A guess is only ever written out as explicit settings, so it cannot change what a configuration
//! file means. It includes neither a status column nor retention.
//!
//! Names are compared in their *normalized* form, which is lowercase and without underscores.

use pgoutbox_outbox::Role;
use pgoutbox_postgres::setup::discovery::FoundOutbox;

use super::frameworks::{FRAMEWORKS, Framework};

/// The usual names of a column that holds the destination: normalized, separated by spaces, and the
/// likeliest first.
const TOPIC_COLUMN_NAMES: &str = "topic topicname kafkatopic destination";

/// The words that may precede a usual column name without changing its meaning, as in `record_key`.
/// Other words do change it, as in `idempotency_key` and `content_type`.
const NEUTRAL_PREFIXES: [&str; 6] = ["event", "message", "msg", "record", "outbox", "kafka"];

#[derive(Debug)]
pub struct Guess {
    /// The application framework that created the table, if it is recognized.
    pub framework: Option<&'static Framework>,
    /// The column name for each role that has one.
    pub roles: Vec<(Role, String)>,
    /// A template for the topic or exchange.
    pub topic: String,
    /// The path of the message key within a JSON column, such as `headers.PARTITION_ID`, if the
    /// framework stores the key there. That value then also serves as the ordering key, in
    /// place of an aggregate ID.
    pub key: Option<&'static str>,
}

impl Guess {
    /// Guesses as much of the mapping of `table` as its names and its primary key reveal.
    pub fn of(table: &FoundOutbox) -> Self {
        let framework = FRAMEWORKS.iter().find(|it| is_table_of(it, table));
        // A role gets the framework's column if there is one. Otherwise, a name from
        // `Role::default_columns` is preferred to one from `usual_column_names`.
        let column = |role: Role| {
            let framework_roles = framework.map_or_default(|framework| framework.roles);
            let found = match framework_roles.iter().find(|(known_role, _)| *known_role == role) {
                Some((_, name)) => find_column(table, name),
                None => default_column(table, role).or_else(|| usual_column(table, role)),
            };
            Some((role, found?.to_owned()))
        };
        let mut roles: Vec<_> = Role::ALL.into_iter().filter_map(column).collect();

        // The primary key serves as the ID, unless its name has given it another role.
        if let Some(primary_key) = &table.primary_key
            && roles.iter().all(|(role, column)| *role != Role::Id && column != primary_key)
        {
            roles.insert(0, (Role::Id, primary_key.clone()));
        }

        let has_role = |role: Role| roles.iter().any(|(mapped, _)| *mapped == role);
        let topic =
            match (framework.and_then(|it| it.topic), find_column(table, TOPIC_COLUMN_NAMES)) {
                (Some(topic), _) => topic.to_owned(),
                (None, Some(column)) => format!("${{{column}}}"),
                _ if has_role(Role::AggregateType) => "outbox.event.${aggregate_type}".to_owned(),
                _ => {
                    let sanitize = |c: char| if c.is_ascii_alphanumeric() { c } else { '_' };
                    format!(
                        "outbox.event.{}",
                        table.name.table.chars().map(sanitize).collect::<String>()
                    )
                }
            };
        Self { framework, roles, topic, key: framework.and_then(|it| it.key) }
    }

    /// Returns the roles that every outbox needs, and for which no column was found.
    pub fn missing_roles(&self) -> Vec<Role> {
        [Role::Id, Role::Payload].into_iter().filter(|role| self.column(*role).is_none()).collect()
    }

    pub fn column(&self, role: Role) -> Option<&str> {
        self.roles.iter().find(|(mapped, _)| *mapped == role).map(|(_, column)| column.as_str())
    }
}

/// The columns in which a table's rows name their RabbitMQ destination, as templates such as
/// `${exchange}`.
#[derive(Debug, Default)]
pub struct RabbitMqColumns {
    pub exchange: Option<String>,
    pub routing_key: Option<String>,
}

impl RabbitMqColumns {
    pub fn of(table: &FoundOutbox) -> Self {
        let template = |names| find_column(table, names).map(|column| format!("${{{column}}}"));
        Self { exchange: template("exchange exchangename"), routing_key: template("routingkey") }
    }
}

/// Whether each of `roles` has a column with a default name, which the relay finds without any
/// configuration.
pub fn has_default_columns(table: &FoundOutbox, roles: &[Role]) -> bool {
    roles.iter().all(|role| default_column(table, *role).is_some())
}

/// Keeps the tables that are most likely outboxes. These are the first of the following groups that
/// is not empty:
///
/// 1. The tables that have the standard columns (ID, aggregate type, aggregate ID and payload)
///    under their default names.
/// 2. The [mappable](is_mappable) tables. If there are any, the default table `public.outbox` is
///    kept too.
/// 3. The tables with "outbox" in their name.
/// 4. The job queues of frameworks.
pub(super) fn likeliest_outboxes(tables: Vec<FoundOutbox>) -> Vec<FoundOutbox> {
    let has_standard = tables.iter().any(|it| has_default_columns(it, &super::STANDARD_ROLES));
    let has_mappable = tables.iter().any(is_mappable);
    let has_named = tables.iter().any(is_named_outbox);
    let is_likeliest = |table: &FoundOutbox| match (has_standard, has_mappable, has_named) {
        (true, _, _) => has_default_columns(table, &super::STANDARD_ROLES),
        (_, true, _) => is_mappable(table) || table.is_default_table(),
        (_, _, true) => is_named_outbox(table),
        _ => FRAMEWORKS.iter().any(|it| it.is_job_queue && is_table_of(it, table)),
    };
    tables.into_iter().filter(is_likeliest).collect()
}

/// Returns the column names by which the catalog is searched for candidates. Every table that
/// [`likeliest_outboxes`] can choose has one of them, or has "outbox" in its name.
pub(super) fn candidate_columns() -> Vec<&'static str> {
    // A framework's table has all of its identifying columns, so searching for the first is enough.
    // `aggregateid` finds the tables with the standard columns.
    let of_frameworks = FRAMEWORKS.iter().filter_map(|it| it.identifying_columns.first().copied());
    of_frameworks.chain(["aggregateid"]).collect()
}

/// Whether a whole mapping can be guessed, and the table's name, its columns or a framework
/// identify it as an outbox.
fn is_mappable(table: &FoundOutbox) -> bool {
    let has_role = |role: &Role| find_column(table, &normalize(role.name())).is_some();
    let is_outbox = is_named_outbox(table) || super::STANDARD_ROLES.iter().all(has_role);
    let guess = Guess::of(table);
    let is_framework_outbox = guess.framework.is_some_and(|it| !it.is_job_queue);
    guess.missing_roles().is_empty() && (is_outbox || is_framework_outbox)
}

fn is_named_outbox(table: &FoundOutbox) -> bool {
    normalize(&table.name.table).contains("outbox")
}

/// Whether `table` has the columns of the framework's outbox, and also its name if the framework
/// has a fixed one.
fn is_table_of(framework: &Framework, table: &FoundOutbox) -> bool {
    let role_columns = framework.roles.iter().map(|(_, column)| column);
    let mut columns = framework.identifying_columns.iter().chain(role_columns);
    framework.table.is_none_or(|name| name == normalize(&table.name.table))
        && columns.all(|name| find_column(table, name).is_some())
}

/// Returns the column that has a usual name for `role`, or else such a name after one of the
/// [`NEUTRAL_PREFIXES`].
fn usual_column(table: &FoundOutbox, role: Role) -> Option<&str> {
    let names = usual_column_names(role);
    // `record_id` may well identify the aggregate. As an event's ID, it would make consumers
    // discard all later events of that aggregate as duplicates.
    if role == Role::Id {
        return find_column(table, names);
    }

    let find_with_prefix = |name: &str| {
        NEUTRAL_PREFIXES.iter().find_map(|prefix| find_column(table, &format!("{prefix}{name}")))
    };
    find_column(table, names).or_else(|| names.split(' ').find_map(find_with_prefix))
}

/// Returns the usual names of the column for `role`: normalized, separated by spaces, and the
/// likeliest first.
const fn usual_column_names(role: Role) -> &'static str {
    match role {
        Role::Id => "id eventid messageid uuid",
        Role::AggregateType => "aggregatetype aggregatename entitytype",
        Role::AggregateId => "aggregateid messagekey partitionkey eventkey key entityid",
        Role::EventType => "eventtype type eventname messagetype",
        Role::Payload => {
            "payload body content data eventdata eventpayload payloadjson message value json"
        }
    }
}

/// Returns the column that has `role` without any configuration, because it has exactly a default
/// name.
fn default_column(table: &FoundOutbox, role: Role) -> Option<&str> {
    role.default_columns().into_iter().find(|name| table.columns.iter().any(|it| it == name))
}

/// Tries the normalized, space-separated `names` in order, and returns the first column of `table`
/// that matches one.
fn find_column<'a>(table: &'a FoundOutbox, names: &str) -> Option<&'a str> {
    let column = |name: &str| table.columns.iter().find(|it| normalize(it) == name);
    names.split(' ').find_map(column).map(String::as_str)
}

/// Returns the normalized form of a name, so that `event_type` and `EventType` compare equal.
fn normalize(name: &str) -> String {
    name.replace('_', "").to_ascii_lowercase()
}

#[cfg(test)]
mod tests {
    use pgoutbox_postgres_replication::quote::TableName;

    use super::*;

    fn table(name: &str, columns: &str) -> FoundOutbox {
        let name = TableName { schema: "public".to_owned(), table: name.to_owned() };
        FoundOutbox {
            name,
            oid_columns: Vec::new(),
            primary_key: None,
            columns: columns.split(' ').map(str::to_owned).collect(),
        }
    }

    fn chosen(tables: &[&FoundOutbox]) -> Vec<String> {
        let tables = tables.iter().copied().cloned().collect();
        likeliest_outboxes(tables).into_iter().map(|it| it.name.table).collect()
    }

    #[test]
    fn standard_tables_are_preferred_to_mappable_ones_and_those_to_a_matching_name() {
        let standard = table("events", "id aggregatetype aggregateid payload");
        let camel = table("Events", "Id AggregateType aggregateId Payload");
        let named = table("OutboxMessages", "Id Type Content");
        // This table has "outbox" in its name, but is not mappable, because it has no ID or payload
        // column.
        let state = table("OutboxState", "OutboxId LockId");
        // This table has the columns of the CAP framework's outbox, but not its name, `published`.
        let other = table("received", "Id Name Content Retries StatusName");
        assert_eq!(chosen(&[&camel, &standard, &named]), ["events"]);
        assert_eq!(chosen(&[&camel, &named, &state, &other]), ["Events", "OutboxMessages"]);
        assert_eq!(chosen(&[&state, &other]), ["OutboxState"]);
    }

    #[test]
    fn a_job_queue_is_chosen_only_if_there_is_no_other_candidate() {
        let columns = "id body headers queue_name created_at available_at delivered_at";
        let queue = table("messenger_messages", columns);
        let outbox = table("messenger_outbox", columns);
        let unrelated = table("jobs", "id queue_name payload");
        assert_eq!(chosen(&[&queue, &unrelated]), ["messenger_messages"]);
        assert_eq!(chosen(&[&queue, &outbox]), ["messenger_outbox"]);
    }

    #[test]
    fn a_column_with_a_default_name_keeps_its_role() {
        // Each role has two candidates, of which `id`, `type` and `payload` are exact default
        // names.
        let guess = Guess::of(&table("outbox", "Id id EventType type body payload"));
        let columns: Vec<_> = guess.roles.iter().map(|(_, column)| column).collect();
        assert_eq!(columns, ["id", "type", "payload"]);
    }

    /// Returns the guessed columns of a table with this primary key, in the order of their roles.
    fn guessed_columns(primary_key: &str, columns: &str) -> Vec<String> {
        let primary_key = Some(primary_key.to_owned());
        let guess = Guess::of(&FoundOutbox { primary_key, ..table("outbox", columns) });
        guess.roles.into_iter().map(|(_, column)| column).collect()
    }

    #[test]
    fn a_usual_name_may_have_a_neutral_prefix_but_no_other() {
        let namastack = guessed_columns("id", "id status record_key record_type payload context");
        assert_eq!(namastack, ["id", "record_key", "record_type", "payload"]);
        assert_eq!(guessed_columns("id", "id topic event_json"), ["id", "event_json"]);
        assert_eq!(guessed_columns("id", "id idempotency_key content_type headers_json"), ["id"]);
    }

    #[test]
    fn the_primary_key_is_the_id_unless_a_name_says_otherwise() {
        assert_eq!(guessed_columns("no", "no record_id body"), ["no", "body"]);
        assert_eq!(guessed_columns("no", "no event_id body"), ["event_id", "body"]);
        // `key` is listed once, as the aggregate ID.
        assert_eq!(guessed_columns("key", "key body"), ["key", "body"]);
    }

    #[test]
    fn a_partial_guess_has_what_was_found_and_names_what_is_missing() {
        let guess = Guess::of(&table("outbox", "topic key stuff"));
        assert_eq!(guess.column(Role::AggregateId), Some("key"));
        assert_eq!(guess.topic, "${topic}");
        assert_eq!(guess.missing_roles(), [Role::Id, Role::Payload]);
    }

    #[test]
    fn the_topic_is_a_column_or_derived_from_the_table() {
        let topic = |name, columns| Guess::of(&table(name, columns)).topic;
        assert_eq!(topic("outbox", "id Topic_Name aggregate_type body"), "${Topic_Name}");
        assert_eq!(topic("outbox", "id AggregateType body"), "outbox.event.${aggregate_type}");
        // Each character of the table's name that is not a letter or a digit becomes an underscore.
        assert_eq!(topic("a ${b}", "id body"), "outbox.event.a___b_");
    }
}
