//! Builds a relay's configuration from the current state of a chaos walk. A walk with the old
//! binary leaves out the newer settings.

use std::collections::BTreeMap;

use serde_json::{Value, json};

use crate::actions::schemas::SUBJECT;
use crate::brokers::Broker;
use crate::duplicates::causes::{LSN_HEADER, POLLS_HEADER, TIME_COLUMN_HEADER};
use crate::ledger::{OMITTED_MEMBER, max_event_bytes};
use crate::relay::{Relay, UNNAMED_PROCESS};
use crate::reporting::quick_alert_rules;
use crate::table::StatusColumn;
use crate::walk::Walk;

impl Walk<'_> {
    /// Returns the configuration for new instances of the relay `index`, without the HTTP address
    /// and the shard index.
    pub fn config(&self, index: usize) -> Value {
        let Relay { polls, has_only_polled, .. } = self.relays[index];
        // A relay that has or had a slot needs a replication connection, which cannot go through
        // the pooler.
        let port = match &self.pooler {
            Some(pooler) if polls && has_only_polled => pooler.port,
            _ => self.postgres_proxy.port(),
        };
        self.config_with_port(index, port)
    }

    pub fn config_with_port(&self, index: usize, postgres_port: u16) -> Value {
        let relay = &self.relays[index];
        let mut source = json!({
            "url": format!("postgres://relay@127.0.0.1:{postgres_port}/postgres?sslmode=disable"),
            "slot": format!("r{index}"),
            "publication": format!("r{index}"),
            "max_event_size": max_event_bytes(self.generation),
            "tables": self.table_configs(index),
        });
        if relay.shards > 1 {
            source["shard"] = json!({"of": relay.shards});
        }
        if let Some(events) = relay.window {
            source["window"] = json!({"events": events});
        }
        if relay.streams_large_transactions {
            source["large_transactions"] = json!("stream");
        }
        source["wal_budget"] = json!("1MiB");
        // With `scenario.messages`, the walk also writes events as logical messages. They have no
        // row, so a backfill could not recover them after the loss of the slot.
        source["on_slot_lost"] = json!(if self.scenario.messages { "halt" } else { "recover" });
        if relay.polls {
            source["mode"] = json!("table");
            source["poll_interval"] = json!("250ms");
        } else if self.scenario.messages {
            source["messages"] = json!([{"prefix": "outbox"}]);
        }

        let destination = &self.destinations[relay.sink];
        let mut sinks = json!({relay.sink_name(relay.sink): destination.sink});
        if relay.keeps_unused_sink {
            // A walk has the sinks 0 and 1.
            let unused = 1 - relay.sink;
            sinks[relay.sink_name(unused)] = self.destinations[unused].sink.clone();
        }

        // An ordinary event has the type `event-<number>`. An event that must have no route in
        // generation `n` has the type `new<n>-<number>`. The route matches the ordinary
        // events, and the unrouted events of all earlier generations.
        let types = (0..self.generation).fold("event".to_owned(), |all, n| format!("{all}|new{n}"));
        let mut route = destination.route.clone();
        route["sink"] = json!(relay.sink_name(relay.sink));
        route["match"] = json!({"event_type": {"regex": format!("({types})-[0-9]+")}});
        route["headers"] = json!({"relay": index.to_string()});
        if self.scenario.omits_member {
            route["omit"] = json!(format!("payload.{OMITTED_MEMBER}"));
        }
        // Only Kafka has keys, so a header shows the aggregate ID to the checks of the other sinks.
        route["headers"]["aggregate"] = json!("${aggregate_id}");
        // Half of the configurations use a header converter. It leaves these records unchanged, but
        // makes the relay look up how the table's columns are declared, so that this code
        // also runs under faults.
        if (index + self.generation).is_multiple_of(2) {
            route["converters"] = json!({"headers": "simple"});
        }
        match self.scenario.sinks[relay.sink] {
            Broker::Kafka => self.adapt_route_to_kafka(&mut route, relay),
            // Headers are part of the deduplication ID, so they must be the same from every
            // process.
            broker if broker.deduplicates() => {
                route["headers"]["process"] = json!(UNNAMED_PROCESS.to_string());
            }
            _ => {}
        }

        // Enable spans and alerts, so that the walk can search them for leaked payloads. A logical
        // message has no column `trace`.
        route["trace_context"] = json!({"column": "trace", "optional": self.scenario.messages});
        let mut alert_rules = vec![json!({"schedule_errors": {"above": 0, "for": "0s"}})];
        alert_rules.extend(quick_alert_rules());

        let mut config = json!({
            "name": format!("r{index}"),
            "alerts": {"rules": alert_rules},
            "source": {"postgres": source},
            "sinks": sinks,
            "routes": self.with_schema_routes(route),
            "grace_period": "1s",
            "monitor": {"interval": "1s"},
        });
        if let Some(events) = relay.max_parked_events {
            config["parking"] = json!({"max_events": events});
        }
        if let Some(attempts) = relay.max_attempts {
            config["parking"]["max_attempts"] = json!(attempts);
        }
        if let Some(rate) = relay.max_rate {
            config["max_rate"] = json!(rate);
        }
        config
    }

    /// Adds the headers by which the walk explains a duplicate. It also makes the records either
    /// findable after a takeover, or old enough for the broker to forget their producer.
    fn adapt_route_to_kafka(&self, route: &mut Value, relay: &Relay) {
        route["headers"][LSN_HEADER] = json!("${@lsn}");
        if relay.polls {
            route["headers"][POLLS_HEADER] = json!("yes");
        }
        if self.scenario.has_findable_records && !relay.polls {
            route["headers"]["process"] = json!(UNNAMED_PROCESS.to_string());
        } else {
            // The column `record_time` gives some records a timestamp that is hours old.
            route["timestamp"] = json!({"column": "record_time"});
            route["headers"][TIME_COLUMN_HEADER] = json!("record_time");
        }
    }

    /// Returns a list of `route` and two variants of it: one validates events against a JSON
    /// Schema and encodes them as Avro strings, and one encodes them with the registry's schema.
    fn with_schema_routes(&self, route: Value) -> Value {
        let mut checked = route.clone();
        let file = self.log_dir.join(format!("schema-{}.json", self.generation));
        if !file.exists() {
            // The payload of a `checked` event is an array that begins with the generation in which
            // it was written. The schema accepts only the events of earlier
            // generations.
            let schema = json!({"prefixItems": [{"exclusiveMaximum": self.generation}]});
            std::fs::write(&file, schema.to_string()).expect("the log directory is writable");
        }
        let avro_string_schema = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/schemas/string.json");
        checked["match"] = json!({"event_type": {"regex": "checked-[0-9]+"}});
        checked["json_schema"] = json!({"file": file});
        checked["avro"] = json!({"framing": "none", "value": {"file": avro_string_schema}});

        let mut versioned = route.clone();
        versioned["match"] = json!({"event_type": {"regex": "versioned-[0-9]+"}});
        versioned["avro"] =
            json!({"registry": self.schema_registry.url, "value": {"subject": SUBJECT}});
        json!([route, checked, versioned])
    }

    fn table_configs(&self, relay: usize) -> Vec<Value> {
        // The map is keyed by the configured name, so that all tenants share one entry.
        let mut configs = BTreeMap::new();
        for table in &self.tables {
            let name = if table.is_tenant() { "tenant_*.outbox" } else { &table.name };
            let mut config = json!({"table": name});
            if let Some(former_columns) = &table.former_columns {
                config["former_columns"] = former_columns.clone();
            }
            // `init` would refuse to poll a table whose `seq` is missing or cached. A walk with the
            // old binary is set up by that release, which does not know this setting.
            if self.options.old_binary.is_none() {
                config["allow_approximate_order"] = json!(true);
            }
            // Each relay has a status column of its own, which the setting `mark` names.
            let column = format!("mark_{relay}");
            match table.shape.mark {
                StatusColumn::None => {}
                StatusColumn::Timestamp => config["mark"] = json!(column),
                StatusColumn::Status => {
                    config["mark"] = json!({"column": column, "unsent": "new", "sent": "done"});
                }
            }

            if self.scenario.retention {
                config["retention"] = json!({"keep": "1m"});
            }
            // A time column other than `created_at` can be configured only under `retention`. If
            // this walk must not delete rows, they are kept for an hour, which is
            // longer than it runs.
            if table.shape.time_column != "created_at" {
                let keep = if self.scenario.retention { "1m" } else { "1h" };
                config["retention"] = json!({"keep": keep, "column": table.shape.time_column});
            }
            if table.index == 0 {
                // Without `allow_published`, `init` would refuse a schedule table that another
                // publication `FOR ALL TABLES` includes.
                config["schedule"] = json!({"table": "scheduled_events", "allow_published": true});
            }
            configs.insert(name, config);
        }
        configs.into_values().collect()
    }
}
