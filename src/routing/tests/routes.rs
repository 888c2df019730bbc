//! Many routes beside each of them alone.

use super::*;

/// What a route asks of the column `name`: some texts or a regular expression, which often meet the values below.
fn condition(name: &'static str) -> impl Strategy<Value = String> {
    let texts = proptest::sample::subsequence(vec!["a", "b", "c", "''"], 1..3);
    let texts = texts.prop_map(|texts| format!("[{}]", texts.join(", ")));
    let regex = proptest::sample::select(vec!["[ab]", ".*", "a?", "(b|c).*"]);
    let regex = regex.prop_map(|regex| format!("{{regex: '{regex}'}}"));
    prop_oneof![2 => texts, 1 => regex].prop_map(move |accepts| format!("{name}: {accepts}"))
}

/// The `match` of a route, of one or more columns; the rows below lack `region`.
fn matches() -> impl Strategy<Value = String> {
    let columns = (condition("event_type"), condition("tenant"), condition("region"));
    (columns, proptest::sample::subsequence(vec![0, 0, 0, 0, 1, 1, 2], 1..3)).prop_map(
        |((kind, tenant, region), mut chosen)| {
            chosen.dedup();
            let conditions = [kind, tenant, region];
            let chosen: Vec<&str> = chosen.iter().map(|it| conditions[*it].as_str()).collect();
            chosen.join(", ")
        },
    )
}

fn value() -> impl Strategy<Value = Value<'static>> {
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
    fn among_many_routes_the_first_that_takes_an_event_alone_wins(
        matches in proptest::collection::vec(matches(), 1..12),
        rows in proptest::collection::vec((value(), value()), 1..12),
    ) {
        let routes = (0..).zip(&matches).map(|(number, it)| format!("{{match: {{{it}}}, topic: t{number}}}"));
        let routes: Vec<String> = routes.collect();
        let router = |routes: &str| self::router(&format!("on_unmatched: drop\nroutes: [{routes}]"));
        let mut alone: Vec<Router> = routes.iter().map(|route| router(route)).collect();
        let mut together = router(&routes.join(", "));
        let shape = named(&["id", "payload", "event_type", "tenant", "aggregate_id"]);
        let text = |text: &'static str| Value::Text(text.as_bytes());
        for (kind, tenant) in rows {
            let tuple = Tuple::from_values([text("e1"), text("{}"), kind, tenant, text("o-7")]);
            let row = OutboxEvent { shape: Arc::clone(&shape), tuple };
            let mut each = (0..).zip(&mut alone).map(|(number, router)| {
                at(RouteIndex(number), router.route(row.clone(), &transaction()))
            });
            let first = each.find(|routed| !matches!(routed, Routed::Unmatched(_)));
            let expected = format!("{:?}", first.unwrap_or_else(|| Routed::Unmatched(row.clone())));
            prop_assert_eq!(format!("{:?}", together.route(row.clone(), &transaction())), expected);
        }
    }
}

/// The same as if its route had this index.
fn at(index: RouteIndex, mut routed: Routed) -> Routed {
    match &mut routed {
        Routed::Deliver(event) => event.route = index,
        Routed::Undeliverable(event) => event.route = event.route.map(|_| index),
        Routed::Dropped(..) | Routed::Unmatched(_) => {}
    }
    routed
}

#[test]
fn more_values_than_are_remembered_are_no_harm() {
    let routes: Vec<String> =
        (0..9).map(|n| format!("{{match: {{tenant: {{regex: '.*{n}'}}}}, topic: t{n}}}")).collect();
    let mut router = router(&format!("routes: [{}]", routes.join(", ")));
    let long = "x".repeat(1000);
    for number in (0..10_000).filter(|number| number % 10 != 9) {
        let tenant = if number % 100 == 0 { format!("{long}{number}") } else { number.to_string() };
        let routed = deliver(&mut router, order(|values| values[5] = Some(&tenant)));
        assert_eq!(routed.destination.name(), format!("t{}", number % 10));
    }
}
