//! Parses the headers of a route, which come from three places. The route's own `headers` override
//! the top-level `headers`, which override the source's default headers.

use super::RouteDefaults;
use crate::field::Field;
use crate::{ConfigError, Location, SinkConfig, TemplateText};

/// The maximum number of headers in a route. Headers are indexed by a `u8`, which must also cover
/// the default headers and the CloudEvents attributes.
const MAX_HEADERS: usize = 200;

/// One entry of a `headers` map.
#[derive(Clone)]
pub(super) struct HeaderSetting {
    name: String,
    /// The header's value, or `None` if the setting is `null`, which removes the header.
    template: Option<TemplateText>,
    /// The setting's path and location, for an error that depends on the route's sink.
    path: String,
    location: Location,
}

impl HeaderSetting {
    /// Parses the value of the header `name`, which may be `null` only if it `is_removable`.
    fn parse(name: &str, field: &Field<'_>, is_removable: bool) -> Result<Self, ConfigError> {
        let template =
            if is_removable && field.is_null()? { None } else { Some(field.template()?) };
        let path = field.path.clone();
        Ok(Self { name: name.to_owned(), template, path, location: field.location })
    }
}

/// Parses the top-level `headers`. Any of them may be `null`, to remove one that a base has.
pub(super) fn parse_shared_headers(field: &Field<'_>) -> Result<Vec<HeaderSetting>, ConfigError> {
    let is_removable = true;
    let entries = field.map_entries()?.into_iter();
    entries.map(|(name, value)| HeaderSetting::parse(name, value, is_removable)).collect()
}

/// Parses a route's `headers`, and returns the names and templates of all its headers. The default
/// headers come first, even if the file overrides their templates.
pub(super) fn parse_headers(
    field: &Field<'_>,
    sink: &SinkConfig,
    defaults: &RouteDefaults<'_>,
) -> Result<Vec<(String, TemplateText)>, ConfigError> {
    let too_many = || field.invalid(&format!("can have at most {MAX_HEADERS} headers"));
    let entries = field.map_entries()?;
    if entries.len() > MAX_HEADERS {
        return Err(too_many());
    }

    let mut settings = defaults.shared_headers.to_vec();
    for (name, value) in entries {
        let is_default = defaults.headers.iter().any(|(default, _)| *default == name);
        match settings.iter_mut().find(|setting| setting.name == name) {
            Some(shared) => {
                *shared = HeaderSetting::parse(name, value, /* is_removable */ true)?;
            }
            None => settings.push(HeaderSetting::parse(name, value, is_default)?),
        }
    }
    if settings.len() > MAX_HEADERS {
        return Err(too_many().explained("the top-level `headers` count too"));
    }
    let is_refused = |it: &&HeaderSetting| it.template.is_some() && !sink.allows_header(&it.name);
    if let Some(HeaderSetting { path, location, .. }) = settings.iter().find(is_refused) {
        let message =
            format!("`{path}` has a name that is invalid, or reserved for the sink's own settings");
        return Err(ConfigError::invalid(*location, message));
    }

    let fields = field.map_with_any_keys()?;
    let mut headers = Vec::new();
    for (name, default) in defaults.headers {
        let template = match settings.iter().position(|setting| setting.name == name) {
            Some(index) => settings.remove(index).template,
            // The key is absent, so this parses the default and records it for `config show`.
            None => Some(fields.read_or(name, default, Field::template)?),
        };
        headers.extend(template.map(|template| (name.to_owned(), template)));
    }
    headers.extend(settings.into_iter().filter_map(|it| Some((it.name, it.template?))));
    Ok(headers)
}

#[cfg(test)]
mod tests {
    use crate::tests::{config_text, parse};
    use crate::{Config, TemplatePart};

    /// Returns each route's headers, as `name=value` with the names of placeholders as values.
    fn headers(config: &Config) -> Vec<String> {
        let mut routes = Vec::new();
        for route in &config.routes {
            let headers = route.headers.iter().map(|(name, template)| {
                let (TemplatePart::Literal(text) | TemplatePart::Placeholder(text, _)) =
                    &template.parts[0];
                format!("{name}={text}")
            });
            routes.push(Vec::from_iter(headers).join(" "));
        }
        routes
    }

    #[test]
    fn top_level_headers_apply_to_the_default_route() {
        let config = parse(&config_text("", "headers: {tenant: acme, eventType: null}\n")).unwrap();
        assert_eq!(headers(&config), ["id=id tenant=acme"]);
    }

    #[test]
    fn a_route_overrides_or_removes_a_top_level_header_also_after_config_show() {
        let settings = "
headers: {tenant: acme, id: '${uuid}', eventType: null}
routes:
  - {match: {a: b}, headers: {own: x, tenant: other, eventType: kind}}
  - {match: {a: c}, headers: {tenant: null, id: null}}
  - {match: {a: d}, drop: true}
  - {}
";
        let expected = ["id=uuid eventType=kind tenant=other own=x", "", "", "id=uuid tenant=acme"];
        let config = parse(&config_text("", settings)).unwrap();
        assert_eq!(headers(&config), expected);
        assert_eq!(headers(&parse(&config.redacted_yaml).unwrap()), expected);
    }

    #[test]
    fn top_level_headers_count_toward_the_limit() {
        let shared = String::from_iter((0..200).map(|n| format!("  h{n}: a\n")));
        let text = config_text("", &format!("headers:\n{shared}routes: [{{headers: {{b: c}}}}]\n"));
        assert!(parse(&text).unwrap_err().ends_with("the top-level `headers` count too"));
    }
}
