//! Warns of routes whose events a RabbitMQ consistent hash exchange spreads over its queues by a
//! value that can differ between the events of one ordering key.

use pgoutbox_config::{Config, TableConfig, TargetConfig};
use pgoutbox_report::finding::Finding;

use super::key::OrderingKey;
use super::route::{TableRoute, show_template};

/// A route whose events can reach a consistent hash exchange.
#[derive(Clone, Debug)]
pub(in crate::check) struct HashedRoute {
    /// The route's position in the configuration, starting at 1.
    pub route_number: usize,
    pub exchange: String,
    pub input: HashInput,
}

/// The part of a message by which a consistent hash exchange selects a queue.
#[derive(Clone, Debug)]
pub(in crate::check) enum HashInput {
    RoutingKey,
    /// The header with this name (`hash-header`).
    Header(String),
    /// The property with this name (`hash-property`).
    Property(String),
}

pub(super) fn check_table(
    config: &Config,
    table: &TableConfig,
    hashed_routes: &[HashedRoute],
) -> Vec<Finding> {
    let key = OrderingKey::new(table);
    // Events without an ordering key have no order to lose.
    if key.is_absent() {
        return Vec::new();
    }
    let check = |hashed: &HashedRoute| {
        let route = config.routes.get(hashed.route_number - 1)?;
        let route = TableRoute::new(config, &key, hashed.route_number, route)?;
        check_route(&key, &route, hashed)
    };
    hashed_routes.iter().filter_map(check).collect()
}

fn check_route(
    key: &OrderingKey<'_>,
    route: &TableRoute<'_>,
    HashedRoute { exchange, input, .. }: &HashedRoute,
) -> Option<Finding> {
    let TargetConfig::Exchange { routing_key, .. } = &route.config.target else { return None };
    let subject = format!("route {}", route.number);
    let suggestion = key.suggested_message_key();
    let (what, template, fix) = match input {
        HashInput::RoutingKey => {
            ("the routing key".to_owned(), routing_key, format!("`routing_key: {suggestion}`"))
        }
        HashInput::Header(header) => {
            let fix = format!("in the route's `headers`, set `{header}` to `{suggestion}`");
            let Some((_, template)) = route.config.headers.iter().find(|(name, _)| name == header)
            else {
                let message = format!(
                    "the order behind exchange `{exchange}` is not checked: it hashes the header \
                     `{header}`, which is not in the route's `headers`"
                );
                return Some(Finding::ok(subject, message).fix(fix));
            };
            (format!("the header `{header}` with the value"), template, fix)
        }
        HashInput::Property(property) => {
            let message = format!(
                "exchange `{exchange}` hashes the property `{property}`, in which the relay does \
                 not send the ordering key ({key})"
            );
            let fix = format!(
                "declare the exchange without `hash-property`, and set `routing_key: {suggestion}`"
            );
            return Some(Finding::warning(subject, message).fix(fix));
        }
    };

    if template.literal().is_some() {
        let message = format!(
            "exchange `{exchange}` hashes a value that is the same for all events of this route, \
             so one of its queues gets them all"
        );
        return Some(Finding::ok(subject, message).fix(fix));
    }
    let name = route.varying_placeholder(key, template)?;
    let message = format!(
        "exchange `{exchange}` hashes {what} `{}`, which depends on `{name}`; that is not part of \
         the ordering key ({key}): events with the same ordering key may go to several queues, \
         with no ordering between them",
        show_template(template)
    );
    Some(Finding::warning(subject, message).fix(fix))
}

#[cfg(test)]
mod tests {
    use pgoutbox_report::finding::Level;

    use super::*;

    /// Returns the severity and the fix of each finding for a route with these inline YAML
    /// `settings`.
    fn findings(settings: &str, input: HashInput) -> Vec<(Level, String)> {
        let text = format!(
            "source: {{postgres: {{url: x, slot: s, tables: [{{table: public.outbox}}]}}}}\n\
             sinks: {{r: {{rabbitmq: {{url: amqp://h}}}}}}\n\
             routes: [{{exchange: events, {settings}}}]"
        );
        let config = Config::parse(&text, /* file */ None, /* env */ &|_| None).unwrap();
        let hashed = [HashedRoute { route_number: 1, exchange: "events".to_owned(), input }];
        let found = super::super::hash_exchange_warnings(&config, /* shapes */ &[], &hashed);
        found.into_iter().map(|it| (it.severity, it.fix.unwrap())).collect()
    }

    #[test]
    fn a_hashed_routing_key_must_follow_the_ordering_key() {
        let fix = || "`routing_key: ${aggregate_id}`".to_owned();
        let of_key = |key: &str| findings(&format!("routing_key: '{key}'"), HashInput::RoutingKey);
        assert_eq!(of_key("${aggregate_type}.${event_type}"), [(Level::Warning, fix())]);
        assert_eq!(of_key("all"), [(Level::Ok, fix())]);
        assert!(of_key("${aggregate_id}").is_empty());
    }

    #[test]
    fn a_hashed_header_or_property_takes_the_place_of_the_routing_key() {
        let route = "routing_key: '${event_type}', headers: {k: '${aggregate_id}'}";
        let severity = |input| findings(route, input).first().map(|(severity, _)| *severity);
        assert_eq!(severity(HashInput::Header("k".to_owned())), None);
        assert_eq!(severity(HashInput::Header("eventType".to_owned())), Some(Level::Warning));
        assert_eq!(severity(HashInput::Header("other".to_owned())), Some(Level::Ok));
        assert_eq!(severity(HashInput::Property("message_id".to_owned())), Some(Level::Warning));
    }
}
