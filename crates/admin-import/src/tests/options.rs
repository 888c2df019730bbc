//! Tests how `pgoutbox import` converts the options for tables, ordering, column masks and
//! connections.
//!
//! Each test adds options to a basic connector with the table `shop.events` and the topic prefix
//! `shop`. The words `hush` and `hunter2` stand for secrets, which must not appear in any output.
//!
//! That connector logs in to the database `shop` as `relay`, and its EventRouter is the transform
//! `outbox`.

use super::*;
use crate::event_router::EventRouter;

const TABLE_LIST: &str = "table.include.list";
const EVENT_ROUTER_PREFIX: &str = "transforms.outbox.";

/// Imports the connector, checks that the generated YAML loads, and returns it followed by the
/// summary.
fn import_output(extra_options: &[(&str, &str)]) -> String {
    let file_path = None;
    let Imported { yaml, summary } =
        import_text(&connector_json(extra_options), file_path).unwrap();
    let config_path = None;
    Config::parse(&yaml, config_path, &dummy_env).unwrap_or_else(|error| panic!("{error}\n{yaml}"));
    format!("{yaml}{summary}")
}

/// Returns the outbox tables that the import finds.
fn outbox_tables(extra_options: &[(&str, &str)]) -> Vec<String> {
    let text = connector_json(extra_options);
    let request =
        ImportRequest { input: Input { text: &text, file: None }, ..ImportRequest::default() };
    let connector = request.connector().unwrap();
    // This checks that the generated configuration is valid too.
    import_output(extra_options);
    tables::classify_tables(&connector, &EventRouter::of(&connector).unwrap()).unwrap().outbox
}

#[test]
fn table_regexes_become_names_with_wildcards() {
    // Each case is a value of Debezium's `table.include.list`, and the expected table patterns,
    // separated by spaces.
    for (list, names) in [
        (r"^public\.outbox$, public.outbox", "public.outbox"),
        (r"tenant_.*\.outbox", "tenant_*.outbox"),
        (r"t\d+\.outbox", "t*.outbox"),
        ("(a|b).(x|y)", "a.x a.y b.x b.y"),
        ("a.x|b.y(_z)?", "a.x b.y b.y_z"),
        ("public.OutboxEvent", "public.\"OutboxEvent\""),
        ("public.[oO]utbox", "public.outbox"),
        // A name with a capital letter needs quotes, and `*` is no wildcard within quotes. So the
        // import replaces the `T` with `*`.
        (r"Tenant_.*\.outbox", "*enant_*.outbox"),
        // Without a literal dot, the wildcard spans the boundary between schema and table.
        ("loans.outbox,fees.*", "loans.outbox fees*.*"),
        (".*outbox", "*.*outbox"),
        (r"${SCHEMA:-a}\.outbox", "${env:SCHEMA:-a}.outbox"),
    ] {
        assert_eq!(outbox_tables(&[(TABLE_LIST, list)]).join(" "), names, "{list}");
    }
}

#[test]
fn only_heartbeat_and_signal_tables_are_omitted() {
    let list = (TABLE_LIST, "a.outbox,a.outbox_heartbeat,a.signal,signal.x");
    let query = "UPDATE a.outbox_heartbeat SET at = now(); DELETE FROM a.outbox";
    let extra_options =
        [list, ("heartbeat.action.query", query), ("signal.data.collection", "a.signal")];
    // The heartbeat query also mentions `a.outbox`, and `signal.x` has a misleading schema name.
    // Both must be kept.
    assert_eq!(outbox_tables(&extra_options), ["a.outbox", "signal.x"]);
    assert_contains(&import_output(&extra_options), "`a.outbox_heartbeat` holds only");
}

#[test]
fn a_topic_predicate_selects_the_outbox_tables_or_fails_the_import() {
    // The EventRouter applies only to the tables whose Debezium topic, `shop.<schema>.<table>`,
    // matches `pattern`.
    let list_and_predicate = |list, pattern| {
        [
            (TABLE_LIST, list),
            ("transforms.outbox.predicate", "p"),
            ("predicates.p.pattern", pattern),
        ]
    };
    assert_eq!(outbox_tables(&list_and_predicate(r"a\..*", r"shop\.(a|b)\.outbox")), ["a.outbox"]);
    // With an empty table list, the pattern alone names the table.
    assert_eq!(outbox_tables(&list_and_predicate("", r".*\.a\.events")), ["a.events"]);
    // The import fails if it cannot work out which of the listed tables the pattern selects, or if
    // the pattern selects none.
    assert_contains(
        &import_error(&connector_json(&list_and_predicate(r"a\..*", ".*outbox.*"))),
        "may select only some tables",
    );
    assert_contains(
        &import_error(&connector_json(&list_and_predicate("a.b", "other"))),
        "no table whose changes reach",
    );
}

#[test]
fn a_field_value_predicate_on_the_event_router_fails_the_import() {
    for class in ["io.debezium.transforms.predicates.FieldValueMatches", "FieldValueMatches"] {
        // The pattern also matches the table's topic, so the import would succeed if it took this
        // for a topic predicate.
        let mut options = vec![
            ("transforms.outbox.predicate", "p"),
            ("predicates.p.type", class),
            ("predicates.p.field", "after.type"),
            ("predicates.p.pattern", "shop.*"),
        ];
        let error = import_error(&connector_json(&options));
        assert_contains(&error, "names a `FieldValueMatches` predicate");
        assert_contains(&error, "--set transforms.outbox.predicate= ");

        // An empty value removes the predicate, as the error advises.
        options.push(("transforms.outbox.predicate", ""));
        assert_eq!(outbox_tables(&options), ["shop.events"]);
    }
}

#[test]
fn a_filter_with_a_field_value_predicate_is_reported() {
    let output = import_output(&[
        ("transforms", "drop,outbox"),
        ("transforms.drop.type", "org.apache.kafka.connect.transforms.Filter"),
        ("transforms.drop.predicate", "p"),
        ("predicates.p.type", "io.debezium.transforms.predicates.FieldValueMatches"),
        ("predicates.p.field", "after.type"),
        ("predicates.p.pattern", "Internal.*"),
    ]);
    assert_contains(&output, "`drop` (Filter)");
    // The options of the filter and its predicate must not be listed as unknown.
    assert!(!output.contains(": unknown"), "{output}");
}

#[test]
fn the_last_of_two_values_wins() {
    let extra_options = [(TABLE_LIST, "a.x"), (TABLE_LIST, "a.x,b.x")];
    // This is the same connector as a properties file, with one option per line.
    let properties =
        format_base_options_with(&extra_options, "\n", |name, value| format!("{name}={value}"));
    let file_path = None;
    assert_contains(&import_text(&properties, file_path).unwrap().yaml, "table: b.x\n");
    assert_contains(&import_output(&extra_options), "table: b.x\n");
    assert_contains(&import_output(&extra_options), "`table.include.list` is set more than once");
}

#[test]
fn events_with_one_message_key_keep_their_order() {
    // The default ordering key is the aggregate ID together with the column that selects the topic
    // (`route.by.field`). The import must order by the aggregate ID alone if several values of
    // that column share a topic, or if the column varies within an aggregate.
    for (option, value, orders_by_aggregate_id) in [
        ("route.topic.replacement", "all", true),
        ("route.topic.regex", "(?<routedByValue>[a-z]+)_.*", true),
        ("route.by.field", "event_type", true),
        ("route.by.field", "aggregate_type", false),
    ] {
        let yaml = import_output(&[(&format!("{EVENT_ROUTER_PREFIX}{option}"), value)]);
        assert_eq!(yaml.contains("order_by: [aggregate_id]"), orders_by_aggregate_id, "{yaml}");
    }
}

#[test]
fn masking_a_column_of_the_events_fails_the_import() {
    let email_header = ("transforms.outbox.table.fields.additional.placement", "email:header");
    let hash = "column.mask.hash.SHA-256.with.salt.hush";
    for masking_option in [
        (hash, "shop.events.EMAIL"),
        ("column.truncate.to.9.chars", "a.b.c, .*payload"),
        ("column.exclude.list", ".*email"),
        ("column.include.list", ".*id,.*payload"),
    ] {
        let error = import_error(&connector_json(&[email_header, masking_option]));
        assert!(error.contains("would publish unchanged") && !error.contains("hush"), "{error}");
    }

    // A mask on another table is harmless.
    assert!(!import_output(&[email_header, (hash, "shop.customers.email")]).contains("hush"));
}

#[test]
fn options_are_carried_over_or_reported() {
    let rabbit = ("sink.type", "rabbitmq");
    let uri = "sink.rabbitmq.connection.uri";
    // Each case has the options, and a text that the output must contain.
    let cases: [(&[(&str, &str)], &str); 11] = [
        (
            &[
                ("database.sslcert", "/a b"),
                ("database.sslkey", "k"),
                ("database.sslpassword", "hush"),
            ],
            "/shop?sslcert=/a%20b&sslkey=k&sslpassword=${env:PGSSLPASSWORD}\n",
        ),
        (&[("driver.ssl", "true")], "/shop?sslmode=verify-full\n"),
        // The regex group `$1` becomes a column's placeholder, of which only the opening `${` is
        // checked.
        (&[("transforms.outbox.route.topic.replacement", "${S:-a}.$1")], "topic: ${env:S:-a}.${"),
        // The variable defaults to pgoutput, so the relay can take over the connector's slot,
        // whose default name is `debezium`.
        (&[("plugin.name", "${PLUGIN:-pgoutput}")], "slot: debezium\n"),
        (&[("producer.override.partitioner.class", "a.B")], "- Keys move to other partitions"),
        (
            &[("producer.override.ssl.provider", "a")],
            "producer.override.ssl.provider: not imported",
        ),
        (&[rabbit, ("sink.rabbitmq.connection.ssl.enabled", "true")], "amqps://localhost:5671/%2F"),
        (
            &[rabbit, (uri, "amqps://a%40b:hush@mq/x%2Fy")],
            "url: amqps://mq:5671/x%2Fy\n      username: a@b",
        ),
        (
            &[rabbit, (uri, "amqp://${H:mq}:1"), ("sink.rabbitmq.connection.virtual.host", "${V}")],
            "amqp://${env:H:-mq}:1/${env:V}",
        ),
        (&[rabbit, ("sink.rabbitmq.exchange", "${E}")], "exchange: ${env:E}"),
        // `$$` is an escaped dollar sign, so this is no environment variable, and stays unchanged.
        (&[rabbit, ("sink.rabbitmq.routingKey", "$${id}")], "routing_key: $${id}"),
    ];
    for (options, part) in cases {
        let output = import_output(options);
        assert_contains(&output, part);
        assert!(!output.contains("hush"), "{output}");
    }
    // The import must know the converter, so it cannot leave that option to an environment
    // variable.
    assert_contains(
        &import_error(&connector_json(&[("value.converter", "${C}")])),
        "--set value.converter=VALUE",
    );
}

#[test]
fn options_for_shutdown_and_warnings_are_listed_with_a_reason() {
    for (option, reason) in [
        ("database.shutdown.drain.timeout.ms", "positions are confirmed as events settle"),
        ("internal.wal.search.warning.interval.ms", "pgoutbox has its own commands, logs"),
        ("wal.search.warning.interval.ms", "pgoutbox has its own commands, logs"),
    ] {
        assert_contains(&import_output(&[(option, "5000")]), &format!("- {option}: {reason}"));
    }
}

#[test]
fn a_connector_that_cannot_be_imported_whole_is_refused() {
    let router = "io.debezium.transforms.outbox.EventRouter";
    let two_routers = [("transforms", "outbox,second"), ("transforms.second.type", router)];
    assert_contains(&import_error(&connector_json(&two_routers)), "several EventRouters");
    // The predicate excludes one of the tables that the list matches, which a table pattern cannot
    // express.
    let negated = [
        ("table.include.list", "shop.events.*"),
        ("transforms.outbox.predicate", "old"),
        ("transforms.outbox.negate", "true"),
        ("predicates.old.pattern", "shop.shop.events_old"),
    ];
    assert_contains(&import_error(&connector_json(&negated)), "may select only some tables");
    let excluded = [("column.exclude.list", "shop.events.payload")];
    assert_contains(&import_error(&connector_json(&excluded)), "excludes the column `payload`");
}

#[test]
fn a_password_in_the_host_name_is_not_printed() {
    for host in ["relay:hunter2@db", "db/shop?password=hunter2"] {
        let printed = import_output(&[("database.hostname", host)]);
        assert!(!printed.contains("hunter2"), "{printed}");
        assert_contains(&printed, "relay@${env:PGHOST}:5432");
    }
}

#[test]
fn a_slot_that_debezium_drops_on_stop_is_copied() {
    for option in ["slot.drop.on.stop", "slot.drop_on_stop"] {
        let output = import_output(&[(option, "true")]);
        assert_contains(&output, "slot: debezium_pgoutbox\n");
        assert_contains(&output, "previous_slot: {name: debezium, backlog: copy}\n");
        assert_contains(&output, "publication: dbz_publication\n");
        assert_contains(&output, "  - Debezium keeps running unchanged until `pgoutbox init`");

        let output = import_output(&[(option, "false")]);
        assert_contains(&output, "slot: debezium\n");
        assert!(!output.contains("previous_slot"), "{output}");
    }
}

#[test]
fn a_slot_with_another_plugin_is_awaited_even_if_debezium_drops_it() {
    let output = import_output(&[("plugin.name", "decoderbufs"), ("slot.drop.on.stop", "true")]);
    assert_contains(&output, "previous_slot: {name: debezium, backlog: wait}\n");
    assert!(!output.contains("publication: "), "{output}");
}

#[test]
fn a_name_that_is_invalid_for_a_relay_is_replaced_with_a_note() {
    for (name, prefix, outcome) in [
        ("my orders", "shop", "is called `my-orders`"),
        ("заказы", "shop", "is called `shop`"),
        ("订单", "商店", "has the default name"),
    ] {
        let output = import_output(&[("name", name), ("topic.prefix", prefix)]);
        assert_contains(&output, &format!("The relay {outcome}, because `{name}` is not"));
        assert!(!output.contains("--\n") && !output.contains("--\"\n"), "{output}");
    }
    assert!(!import_output(&[("name", "orders")]).contains("not a valid name"));
}
