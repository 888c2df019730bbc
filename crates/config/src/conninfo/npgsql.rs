//! Translates a .NET connection string, such as `Host=db;Username=relay`, into libpq's keys and
//! values. Each keyword keeps the meaning that it has in version 8 of the Npgsql driver.

use std::net::Ipv6Addr;

use super::{
    ConninfoError, Pairs, effective_value, is_secret, looks_like_parameter_name, take_value, url,
};

/// Each entry has the space-separated synonyms of an Npgsql keyword, in normalized form, and then
/// libpq's key. `trust` is not a libpq key: [`parse_pairs`] turns it into an `sslmode`.
const KEYWORDS: [(&str, &str); 21] = [
    ("host server", "host"),
    ("port", "port"),
    ("database db", "dbname"),
    ("username userid user uid", "user"),
    ("password pwd psw", "password"),
    ("passfile", "passfile"),
    ("applicationname", "application_name"),
    ("options", "options"),
    ("timeout", "connect_timeout"),
    ("clientencoding", "client_encoding"),
    ("targetsessionattributes", "target_session_attrs"),
    ("sslmode", "sslmode"),
    ("trustservercertificate", "trust"),
    ("rootcertificate", "sslrootcert"),
    ("sslcertificate clientcertificate", "sslcert"),
    ("sslkey clientcertificatekey", "sslkey"),
    ("sslpassword", "sslpassword"),
    ("sslnegotiation", "sslnegotiation"),
    ("channelbinding", "channel_binding"),
    ("gssencryptionmode", "gssencmode"),
    ("requireauth", "require_auth"),
];

/// These keywords only tune Npgsql. They affect neither the server that is reached nor the
/// connection's security.
const IGNORED: &str = "\
    arraynullabilitymode autoprepareminusages cancellationtimeout commandtimeout connectionidlelifetime \
    connectionlifetime connectionpruninginterval efadmindatabase eftemplatedatabase encoding enlist \
    hostrecheckseconds includeerrordetail includerealm internalcommandtimeout keepalive kerberosservicename \
    loadbalancehosts loadtablecomposites logparameters maxautoprepare maximumpoolsize maxpoolsize \
    minimumpoolsize minpoolsize multiplexing noresetonclose persistsecurityinfo pooling readbuffersize \
    searchpath servercompatibilitymode socketreceivebuffersize socketsendbuffersize tcpkeepalive \
    tcpkeepaliveinterval tcpkeepalivetime timezone writebuffersize";

/// The keywords of security features that the relay lacks, each with its error message. They are
/// accepted only if off.
const UNSUPPORTED: [(&str, &str); 2] = [
    ("integratedsecurity", "`Integrated Security` is not supported; use a password or certificate"),
    (
        "checkcertificaterevocation",
        "`Check Certificate Revocation` is not supported; use a PostgreSQL URL with `sslcrl`",
    ),
];

/// Returns whether `text` looks like a .NET connection string: it has semicolon-separated entries,
/// and one names the host.
pub(super) fn has_host_entry(text: &str) -> bool {
    // A value with another `=`, as in `host=h password=a;b`, indicates libpq's space-separated
    // form.
    let is_host = |(keyword, value): (&str, &str)| {
        libpq_key(&normalize(keyword)) == Some("host") && !value.contains('=')
    };
    text.contains(';') && text.split(';').filter_map(|it| it.split_once('=')).any(is_host)
}

pub(super) fn parse_pairs(text: &str) -> Result<Pairs, ConninfoError> {
    let mut pairs = Pairs::new();
    let mut follows_secret = false;
    for (keyword, value) in parse_entries(text)? {
        let name = normalize(keyword);
        if let Some(key) = libpq_key(&name) {
            if !value.is_empty() {
                pairs.push((key.to_owned(), libpq_value(key, &value)));
            }
        } else if let Some((_, message)) =
            UNSUPPORTED.iter().find(|(unsupported, _)| *unsupported == name)
        {
            if !is_false(&value) {
                return Err(ConninfoError::UnsupportedValue(message));
            }
        } else if !IGNORED.split_whitespace().any(|it| it == name) {
            // The unknown keyword must not be printed if it may be the rest of a password with an
            // unquoted semicolon.
            if follows_secret || !looks_like_parameter_name(keyword) {
                return Err(ConninfoError::MalformedDotnetEntry);
            }
            return Err(ConninfoError::UnknownKeyword(keyword.to_owned()));
        }
        follows_secret = libpq_key(&name).is_some_and(is_secret);
    }

    // Before Npgsql 8, `SSL Mode=Require` with `Trust Server Certificate=false` verified the
    // certificate. The relay verifies it too, so that a string which was written for an older
    // version does not become less secure.
    let wants_verification = take_value(&mut pairs, "trust").is_some_and(|it| is_false(&it));
    if wants_verification && effective_value(&pairs, "sslmode") == Some("require") {
        pairs.push(("sslmode".to_owned(), "verify-full".to_owned()));
    }
    split_host_ports(pairs)
}

/// Returns libpq's key for the normalized Npgsql keyword `name`, if it has one.
fn libpq_key(name: &str) -> Option<&'static str> {
    let is_listed = |names: &str| names.split(' ').any(|it| it == name);
    KEYWORDS.iter().find(|(names, _)| is_listed(names)).map(|(_, key)| *key)
}

/// Converts `keyword` to lowercase, and removes its whitespace.
fn normalize(keyword: &str) -> String {
    keyword.split_whitespace().collect::<String>().to_ascii_lowercase()
}

fn is_false(value: &str) -> bool {
    ["false", "no"].iter().any(|it| it.eq_ignore_ascii_case(value))
}

/// Converts the value of `key` to libpq's spelling, such as `VerifyFull` to `verify-full`. Npgsql's
/// enumerations are in PascalCase, and case-insensitive.
fn libpq_value(key: &str, value: &str) -> String {
    let lower = value.to_ascii_lowercase();
    match key {
        "sslmode" => lower.replace('-', "").replace("verify", "verify-"),
        "target_session_attrs" => {
            lower.replace('-', "").replace("read", "read-").replace("prefer", "prefer-")
        }
        "require_auth" => normalize(value).replace("scramsha256", "scram-sha-256"),
        "sslnegotiation" | "channel_binding" | "gssencmode" => lower,
        _ => value.to_owned(),
    }
}

/// Splits a host list such as `a:1,b` into libpq's `host` and `port` lists. A host's own port
/// overrides `Port`.
fn split_host_ports(mut pairs: Pairs) -> Result<Pairs, ConninfoError> {
    let Some(hosts) = take_value(&mut pairs, "host") else { return Ok(pairs) };
    // The colons of a bare IPv6 address do not introduce a port.
    let split_server = |text| match str::parse::<Ipv6Addr>(text) {
        Ok(_) => Ok((text, "")),
        Err(_) => url::host_and_port(text),
    };
    let servers =
        hosts.split(',').map(str::trim).map(split_server).collect::<Result<Vec<_>, _>>()?;
    let (hosts, ports): (Vec<_>, Vec<_>) = servers.into_iter().unzip();

    if ports.iter().any(|port| !port.is_empty()) {
        let default_port = take_value(&mut pairs, "port").unwrap_or_default();
        let ports: Vec<_> =
            ports.iter().map(|port| if port.is_empty() { &*default_port } else { port }).collect();
        pairs.push(("port".to_owned(), ports.join(",")));
    }
    pairs.push(("host".to_owned(), hosts.join(",")));
    Ok(pairs)
}

/// Parses the `keyword=value` entries of `text`. In ADO.NET's syntax, semicolons separate entries,
/// and surrounding spaces are ignored.
fn parse_entries(text: &str) -> Result<Vec<(&str, String)>, ConninfoError> {
    let mut entries = Vec::new();
    let mut rest = text;
    loop {
        rest = rest.trim_start_matches(|c: char| c == ';' || c.is_whitespace());
        if rest.is_empty() {
            return Ok(entries);
        }
        let (keyword, tail) = rest.split_once('=').ok_or(ConninfoError::MalformedDotnetEntry)?;
        let (value, tail) = parse_value(tail.trim_start())?;
        entries.push((keyword.trim_end(), value));
        rest = tail;
    }
}

/// Parses the value at the start of `text`. Returns it without its quotes, together with the
/// remaining text.
fn parse_value(text: &str) -> Result<(String, &str), ConninfoError> {
    let Some(quote) = text.chars().next().filter(|c| matches!(c, '"' | '\'')) else {
        let (value, tail) = text.split_once(';').unwrap_or((text, ""));
        return Ok((value.trim_end().to_owned(), tail));
    };

    // A quote inside a quoted value is doubled. `"a""b"` is thus read as two quoted parts, which
    // are joined with a quote.
    let mut parts = Vec::new();
    let mut rest = text;
    while let Some(body) = rest.strip_prefix(quote) {
        let (part, tail) = body.split_once(quote).ok_or(ConninfoError::UnterminatedQuote)?;
        parts.push(part);
        rest = tail;
    }
    match rest.trim_start().chars().next() {
        None | Some(';') => Ok((parts.join(&quote.to_string()), rest)),
        Some(_) => Err(ConninfoError::MalformedDotnetEntry),
    }
}
