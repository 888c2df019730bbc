//! Tests that the router's index of routes never changes which route matches.
//!
//! If many conditions test one column, the router caches the candidate routes for each value of
//! that column. A router with a single route has no index, and so serves as the reference.

use super::*;

/// Generates the YAML of a condition on the column `name`: a list of values, or a regular
/// expression. Both often accept what `column_value` generates.
fn condition(name: &'static str) -> impl Strategy<Value = String> {
    let texts = proptest::sample::subsequence(vec!["a", "b", "c", "''"], 1..3);
    let texts = texts.prop_map(|texts| format!("[{}]", texts.join(", ")));
    let regex = proptest::sample::select(vec!["[ab]", ".*", "a?", "(b|c).*"]);
    let regex = regex.prop_map(|regex| format!("{{regex: '{regex}'}}"));
    prop_oneof![2 => texts, 1 => regex].prop_map(move |accepts| format!("{name}: {accepts}"))
}

/// Generates the YAML of a route's `match`, with conditions on one or two columns. The test rows
/// lack the column `region`.
fn match_setting() -> impl Strategy<Value = String> {
    let columns = (condition("event_type"), condition("tenant"), condition("region"));
    // These are indexes into `columns`. `event_type` is listed most often, so that it tends to get
    // enough conditions for the router to index it.
    let chosen_columns = proptest::sample::subsequence(vec![0, 0, 0, 0, 1, 1, 2], 1..3);
    (columns, chosen_columns).prop_map(|((event_type, tenant, region), mut chosen)| {
        chosen.dedup();
        let conditions = [event_type, tenant, region];
        let chosen: Vec<&str> = chosen.iter().map(|index| conditions[*index].as_str()).collect();
        chosen.join(", ")
    })
}

/// Generates a column's value, which is usually text, and sometimes NULL or unreadable. `Unchanged`
/// is a TOAST value that the server did not send. `Omitted` is a value that was too large to keep,
/// and any length will do.
fn column_value() -> impl Strategy<Value = Value<'static>> {
    let texts = [&b"a"[..], b"b", b"c", b"", b"bb", b"other", b"\xff"].map(Value::Text);
    let others = [Value::Null, Value::Unchanged, Value::Omitted(7)];
    prop_oneof![
        9 => proptest::sample::select(texts.to_vec()),
        1 => proptest::sample::select(others.to_vec()),
    ]
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(200))]

    #[test]
    fn the_index_selects_the_same_route_as_testing_each_route_in_order(
        matches in proptest::collection::vec(match_setting(), 1..12),
        rows in proptest::collection::vec((column_value(), column_value()), 1..12),
    ) {
        let routes = (0..).zip(&matches).map(|(number, conditions)| format!("{{match: {{{conditions}}}, topic: t{number}}}"));
        let routes: Vec<String> = routes.collect();
        // With `on_unmatched: drop`, a row that matches no route gives `Routed::Unmatched` instead of an error.
        let router = |routes: &str| self::router(&format!("on_unmatched: drop\nroutes: [{routes}]"));
        let mut single_routers: Vec<Router> = routes.iter().map(|route| router(route)).collect();
        let mut combined_router = router(&routes.join(", "));
        // Every event needs an ID and a payload, and the default message key needs `aggregate_id`.
        let shape = shape_of_text_columns(&["id", "payload", "event_type", "tenant", "aggregate_id"]);
        let text = |text: &'static str| Value::Text(text.as_bytes());

        for (event_type, tenant) in rows {
            let tuple = Tuple::from_values([text("e1"), text("{}"), event_type, tenant, text("o-7")]);
            let row = OutboxEvent { shape: Arc::clone(&shape), tuple };

            // The first single-route router that matches gives the expected outcome.
            let mut outcomes = (0..).zip(&mut single_routers).map(|(number, router)| {
                with_route_index(RouteIndex(number), router.route(row.clone(), &transaction()))
            });
            let first = outcomes.find(|routed| !matches!(routed, Routed::Unmatched(_)));
            let expected = format!("{:?}", first.unwrap_or_else(|| Routed::Unmatched(row.clone())));
            prop_assert_eq!(format!("{:?}", combined_router.route(row.clone(), &transaction())), expected);
        }
    }
}

/// Renumbers the route that `routed` names, so that the routers' results can be compared. A
/// single-route router always reports route 0, whereas the combined router reports the route's
/// position.
fn with_route_index(index: RouteIndex, mut routed: Routed) -> Routed {
    match &mut routed {
        Routed::Deliver(event) => event.route = index,
        Routed::Undeliverable(event) => {
            if let Some(route) = &mut event.route {
                *route = index;
            }
        }
        Routed::Dropped(..) | Routed::Unmatched(_) => {}
    }
    routed
}

#[test]
fn routing_stays_correct_when_values_overflow_the_index_cache() {
    // A tenant that ends in the digit N goes to the topic `tN`. There is no route for the digit 9.
    let routes: Vec<String> =
        (0..9).map(|n| format!("{{match: {{tenant: {{regex: '.*{n}'}}}}, topic: t{n}}}")).collect();
    let mut router = router(&format!("routes: [{}]", routes.join(", ")));

    // The 9,000 tenants exceed the cache's capacity, and some of them are too long to be cached.
    let long = "x".repeat(1000);
    for number in (0..10_000).filter(|number| number % 10 != 9) {
        let tenant = if number % 100 == 0 { format!("{long}{number}") } else { number.to_string() };
        let routed =
            expect_routed(&mut router, order_event(|values| values[TENANT] = Some(&tenant)));
        assert_eq!(routed.destination.name(), format!("t{}", number % 10));
    }
}
