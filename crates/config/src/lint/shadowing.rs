//! Finds the routes that get no event, because an earlier route matches everything that they match.

use super::ConfigWarning;
use crate::{Condition, MatchConfig, RouteConfig};

pub(super) fn warnings(routes: &[RouteConfig]) -> Vec<ConfigWarning> {
    let mut warnings = Vec::new();
    for (index, route) in routes.iter().enumerate() {
        let mut earlier_routes = routes.iter().take(index);
        if let Some(earlier) = earlier_routes.position(|earlier| shadows(earlier, route))
            && let Some(condition) = route.matches.first()
        {
            warnings.push(ConfigWarning {
                location: condition.location,
                message: format!(
                    "`routes[{index}]` gets no event: each event takes the first route that matches, and `routes[{earlier}]` matches all of these"
                ),
                fix: "remove one of the routes, or put the narrower one first; to send an event to both destinations, add a second relay (see docs/many-relays.md)".to_owned(),
            });
        }
    }
    warnings
}

fn shadows(earlier: &RouteConfig, later: &RouteConfig) -> bool {
    let is_implied = |wide: &Condition| later.matches.iter().any(|narrow| implies(narrow, wide));
    // The parser has already refused a route that follows one without conditions.
    !earlier.matches.is_empty() && earlier.matches.iter().all(is_implied)
}

/// Whether every value that satisfies `narrow` certainly satisfies `wide`.
fn implies(narrow: &Condition, wide: &Condition) -> bool {
    narrow.column == wide.column
        && match (&narrow.accepts, &wide.accepts) {
            (MatchConfig::Texts(texts), wide) => texts.iter().all(|it| wide.accepts(it.as_bytes())),
            (MatchConfig::Regex(narrow), MatchConfig::Regex(wide)) => {
                narrow.as_str() == wide.as_str()
            }
            (MatchConfig::Regex(_), MatchConfig::Texts(_)) => false,
        }
}

#[cfg(test)]
mod tests {
    use crate::Config;

    fn is_shadowed(first: &str, second: &str) -> bool {
        let text = format!(
            "source: {{postgres: {{url: x}}}}\nroutes: [{{match: {first}}}, {{match: {second}}}, {{}}]"
        );
        let config = Config::parse(&text, /* file */ None, /* environment */ &|_| None).unwrap();
        let warnings = config.warnings(&[]);
        warnings.iter().any(|it| it.message.starts_with("`routes[1]` gets no event"))
    }

    #[test]
    fn a_route_that_an_earlier_one_covers_is_reported() {
        assert!(is_shadowed("{kind: a}", "{kind: a}"));
        assert!(is_shadowed("{kind: [a, b]}", "{kind: b, region: eu}"));
        assert!(is_shadowed("{kind: {regex: 'a.*'}}", "{kind: [ab, ac]}"));
        assert!(is_shadowed("{kind: {regex: 'a.*'}}", "{kind: {regex: 'a.*'}}"));
    }

    #[test]
    fn routes_that_only_overlap_are_not_reported() {
        assert!(!is_shadowed("{kind: a}", "{kind: [a, b]}"));
        assert!(!is_shadowed("{kind: a, region: eu}", "{kind: a}"));
        assert!(!is_shadowed("{kind: a}", "{region: a}"));
        assert!(!is_shadowed("{kind: ab}", "{kind: {regex: 'a.*'}}"));
        assert!(!is_shadowed("{kind: {regex: 'ab.*'}}", "{kind: {regex: 'a.*'}}"));
    }
}
