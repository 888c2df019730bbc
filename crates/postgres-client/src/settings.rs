//! Builds the validated connection [`Settings`] from a connection string, libpq's environment
//! variables and its files.
//!
//! The keys have libpq's meaning. No error quotes a part of the string that could be a password.

mod auth;
mod environment;
mod keepalive;
mod keys;
mod ssl;
mod warnings;
mod display;

use std::collections::BTreeMap;
use std::env;
use std::path::PathBuf;
use std::time::Duration;

pub use auth::{AuthMethod, AuthMethods};
pub use keepalive::Keepalive;
use pgoutbox_config::{Config, PasswordSource, PostgresConfig, Secret, SourceMode, conninfo};
use pgoutbox_primitives::failure::Failure;
pub use ssl::{ClientIdentity, Encryption, SslMode, TlsVersion};
use warnings::Warnings;

use super::defaults;
use super::required_role::RequiredRole;

const DEFAULT_PORT: u16 = 5432;
const DEFAULT_CONNECT_TIMEOUT: Duration = Duration::from_secs(10);

/// Where the PostgreSQL servers are, and how to log in to them. SQL and replication connections use
/// the same settings.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Settings {
    pub host: Host,
    /// TCP port, or the number in the socket file's name.
    pub port: u16,
    /// The hosts and ports to try after `host`, in this order.
    pub other_hosts: Vec<(Host, u16)>,
    /// The role that a server must have (`target_session_attrs`). Servers in another role are
    /// skipped.
    pub required_role: RequiredRole,
    pub user: String,
    pub password: Option<Secret>,
    /// The file in which to look up the password if none is given. `None` means `~/.pgpass`.
    pub passfile: Option<PathBuf>,
    /// The source from which each new connection fetches its password, such as a file or a
    /// command. It overrides `password`.
    pub password_source: Option<PasswordSource>,
    pub dbname: String,
    /// The time limit for connecting to one server, including DNS, TCP, TLS and the login.
    pub connect_timeout: Duration,
    /// The `application_name` of SQL connections, if the user overrides the one that the relay
    /// would choose.
    pub application_name: Option<String>,
    /// The startup options of each connection, in the form `-c name=value`.
    pub options: Option<String>,
    pub encryption: Encryption,
    pub require_auth: AuthMethods,
    pub keepalive: Keepalive,
    /// Warnings about these settings, which are logged at the first login.
    pub warnings: Warnings,
    /// Whether a pooler is allowed between the relay and the server, so that each transaction may
    /// get another server session.
    pub may_be_pooled: bool,
    /// The outcome of recent logins, which all clones of these settings share.
    pub history: super::history::LoginHistory,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Host {
    /// A host name or IP address.
    Tcp(String),
    /// The directory of a unix socket; with an `@` in front, a name in Linux's abstract namespace.
    Unix(PathBuf),
}

impl Settings {
    pub fn from_config(config: &Config<PostgresConfig>) -> Result<Self, Failure> {
        Self::from_source(&config.source)
    }

    pub fn from_source(source: &PostgresConfig) -> Result<Self, Failure> {
        let url = source.url.expose();
        let separate_password = None;
        let settings = Self::parse(url, separate_password).map_err(|failure| {
            // The user probably wrote a shell variable such as `$DATABASE_URL`, which the
            // configuration does not expand.
            if url.starts_with('$') {
                return failure.fix("write `${env:NAME}` for an environment variable");
            }
            failure
        })?;
        let password_source = source.password.clone();
        // Only polling works through a pooler, because replication needs a direct connection.
        let may_be_pooled = source.mode == SourceMode::Table;
        Ok(Self { may_be_pooled, password_source, ..settings })
    }

    /// Reads a connection string of libpq or another driver; `password`, if given, replaces the
    /// string's own.
    ///
    /// A failure is of class `Configuration`, and names the key at fault but never any part of the
    /// string that may be secret.
    pub fn parse(text: &str, password: Option<&Secret>) -> Result<Self, Failure> {
        Self::parse_with_environment(text, password, &|name| {
            // As in libpq, the home directory comes from the system's user database if `HOME` is
            // unset.
            let value = if name == "HOME" { env::home_dir()?.into() } else { env::var_os(name)? };
            Some(value.to_string_lossy().into_owned())
        })
    }

    /// Parses like [`parse`](Self::parse), but looks up environment variables with the function
    /// `environment`.
    pub fn parse_with_environment(
        text: &str,
        password: Option<&Secret>,
        environment: &dyn Fn(&str) -> Option<String>,
    ) -> Result<Self, Failure> {
        let explicit = conninfo::parse_pairs(text)
            .map_err(|error| Failure::configuration("invalid connection string").cause(error))?;
        // An unknown key can be the rest of an unquoted password, as in `password=my secret=1`.
        // `keys::check` rejects such a key below, without naming it. Other unknown keys are named.
        if let Some(key) = conninfo::printable_unknown_key(&explicit) {
            let is_printable = true;
            return Err(keys::unknown_key_failure(key, is_printable));
        }

        let values = BTreeMap::from_iter(defaults::with_defaults(explicit.clone(), environment)?);
        Self::from_values(&values, password)
            .map_err(|failure| environment::name_variable(failure, &explicit, &values, environment))
    }

    /// Validates the effective value of each key, wherever it came from. The failure for a rejected
    /// value begins with its key in backticks.
    fn from_values(
        values: &BTreeMap<String, String>,
        password: Option<&Secret>,
    ) -> Result<Self, Failure> {
        for (key, value) in values {
            keys::check(key, value)?;
        }

        // As in libpq, an empty value counts as unset.
        let value = |key: &str| values.get(key).map(String::as_str).filter(|it| !it.is_empty());
        let required = |key: &str| {
            value(key).ok_or_else(|| {
                Failure::configuration(format!("the connection string has no `{key}`"))
            })
        };

        let connect_timeout =
            value("connect_timeout").map_or(Ok(DEFAULT_CONNECT_TIMEOUT), parse_connect_timeout)?;
        let host = required("host")?;
        let mut servers = parse_servers(host, value("port").unwrap_or_default())?.into_iter();
        // `parse_servers` returns at least one server, so the default is never used.
        let (host, port) = servers.next().unwrap_or((Host::Tcp(String::new()), DEFAULT_PORT));
        let other_hosts: Vec<_> = servers.collect();
        let user = required("user")?;
        let required_role = value("target_session_attrs").map(RequiredRole::parse).transpose()?;
        let has_several_hosts = !other_hosts.is_empty();
        let default_role = RequiredRole::default_for(has_several_hosts);
        let encryption = Encryption::parse(value)?;

        let warnings = Warnings::default();
        if let Some(warning) = encryption.warning() {
            warnings.add(warning);
        }

        Ok(Self {
            host,
            port,
            other_hosts,
            required_role: required_role.unwrap_or(default_role),
            user: user.to_owned(),
            password: password.cloned().or_else(|| value("password").map(Secret::new)),
            passfile: value("passfile").map(PathBuf::from),
            password_source: None,
            dbname: value("dbname").unwrap_or(user).to_owned(),
            connect_timeout,
            application_name: value("application_name").map(str::to_owned),
            options: value("options").map(str::to_owned),
            encryption,
            require_auth: value("require_auth").map_or(Ok(AuthMethods::ALL), AuthMethods::parse)?,
            keepalive: Keepalive::parse(value)?,
            warnings,
            may_be_pooled: false,
            history: Default::default(),
        })
    }
}

/// Pairs the comma-separated hosts with the comma-separated ports. There must be one port per host,
/// or one for all hosts.
fn parse_servers(host: &str, ports: &str) -> Result<Vec<(Host, u16)>, Failure> {
    let ports = ports.split(',').map(parse_port).collect::<Result<Vec<_>, _>>()?;
    let hosts: Vec<_> = host.split(',').collect();
    if ports.len() != 1 && ports.len() != hosts.len() {
        let message =
            format!("cannot match {} `port` values to {} `host` values", ports.len(), hosts.len());
        return Err(
            Failure::configuration(message).fix("specify a single port, or one port per host")
        );
    }

    let server = |(host, port): (&str, u16)| match host {
        "" => Err(Failure::configuration("`host` contains an empty entry")),
        host if host.starts_with(['/', '@']) => Ok((Host::Unix(host.into()), port)),
        host => Ok((Host::Tcp(host.to_owned()), port)),
    };
    hosts.into_iter().zip(ports.into_iter().cycle()).map(server).collect()
}

/// Parses a port. The error omits the value, because a malformed URL such as
/// `postgres://user:secret/db` has its password in the port's position.
fn parse_port(value: &str) -> Result<u16, Failure> {
    if value.is_empty() {
        return Ok(DEFAULT_PORT);
    }
    value
        .parse()
        .ok()
        .filter(|port| *port != 0)
        .ok_or_else(|| Failure::configuration("`port` must be a number from 1 to 65535"))
}

/// Parses `connect_timeout`, in seconds. For libpq, zero or less means no limit. The relay would
/// then wait forever for a frozen server, so it uses its default instead.
fn parse_connect_timeout(value: &str) -> Result<Duration, Failure> {
    // An `i32` has libpq's range, and cannot overflow when it is added to the current time.
    match value.parse::<i32>() {
        Ok(..=0) => Ok(DEFAULT_CONNECT_TIMEOUT),
        Ok(seconds) => Ok(Duration::from_secs(seconds.unsigned_abs().into())),
        Err(_) => Err(Failure::configuration("`connect_timeout` must be a number of seconds")),
    }
}

#[cfg(test)]
mod tests {
    use pgoutbox_primitives::failure::FailureClass;

    use super::super::servers::Servers;
    use super::*;

    fn parse(text: &str) -> Settings {
        Settings::parse_with_environment(text, None, &|_| None).unwrap()
    }

    /// Asserts that `text` fails with `expected` in the message or the fix, and that the secret
    /// `hush` appears in neither.
    #[track_caller]
    fn assert_rejected(text: &str, expected: &str) {
        let failure = Settings::parse_with_environment(text, None, &|_| None).unwrap_err();
        assert_eq!(failure.class(), FailureClass::Configuration);
        let message = format!("{failure} {}", failure.known_fix().unwrap_or_default());
        assert!(message.contains(expected), "{message}");
        assert!(!format!("{failure:?} {message}").contains("hush"), "{message}");
    }

    #[test]
    fn omitted_and_empty_keys_have_their_defaults() {
        let settings = parse("postgres://relay@db");
        assert_eq!(settings.host, Host::Tcp("db".to_owned()));
        assert_eq!((settings.port, &*settings.dbname), (5432, "relay"));
        assert_eq!(settings.connect_timeout, Duration::from_secs(10));
        assert_eq!(settings.encryption.mode, SslMode::Prefer);
        assert_eq!(settings.to_string(), "db:5432/relay");
        let with_empty_values =
            "host=db user=relay port='' sslcert=/c.pem sslcert='' passfile='' sslmode=''";
        assert_eq!(parse(with_empty_values), settings);
    }

    #[test]
    fn the_url_and_keyword_forms_are_equivalent() {
        assert_eq!(
            parse("postgres://relay:a%20b@[::1]:5433/shop?sslmode=verify-full&connect_timeout=3"),
            parse(
                "host=::1 port=5433 user=relay password='a b' dbname=shop sslmode=verify-full connect_timeout=3"
            ),
        );
    }

    #[test]
    fn settings_round_trip_through_a_url_except_for_the_password() {
        for text in [
            "postgres://relay@db",
            "postgres://re%40lay:hush%24@[::1]:5433/my%20shop?sslmode=disable&connect_timeout=3",
            "host=db user=u password=hush sslmode=require sslrootcert='/a b/ca.pem'",
            "postgres://u:hush@/shop?host=/run/pg&port=5433&sslmode=require",
            "postgres://u:hush@a:1,[::1]:2/shop?target_session_attrs=any",
            "host=h user=u sslcert=/c.pem sslkey='/k 1.pem' ssl_min_protocol_version=TLSv1.3 \
             sslmode=require sslnegotiation=direct channel_binding=require",
            "host=@a user=u application_name='a b' options='-c geqo=off' channel_binding=disable",
            "host=h user=u keepalives=0 keepalives_count=9 tcp_user_timeout=5000",
            "host=fe80::1%eth0 user=u",
            "host=h user=u sslmode=allow sslcrl=/a sslcrldir=/b sslsni=0 require_auth=!md5,!none \
             ssl_max_protocol_version=TLSv1.2",
            "host=a,/run/pg user=u passfile='/a b/pass' target_session_attrs=read-write",
        ] {
            let settings = parse(text);
            let url = settings.url();
            assert!(!url.contains("hush"), "{url}");
            assert_eq!(parse(&url), Settings { password: None, ..settings }, "{url}");
        }
        assert_eq!(parse("postgres://relay@db").url(), "postgres://relay@db:5432/relay");
    }

    #[test]
    fn a_unix_socket_has_no_tls() {
        let settings = parse("postgres:///shop?host=/run/pg&user=relay&port=5433&sslmode=require");
        // These are the settings with which a connection would try the first server.
        let settings = Servers::new(&settings).try_next().unwrap();
        assert_eq!(settings.encryption.mode, SslMode::Disable);
        assert_eq!((settings.host, settings.port), (Host::Unix("/run/pg".into()), 5433));
    }

    #[test]
    fn each_host_has_its_port_or_all_have_the_same() {
        let shown = |text: &str| parse(text).to_string();
        assert_eq!(shown("postgres://u@a:1,b:2/d"), "a:1,b:2/d");
        assert_eq!(shown("postgres://u@a,[::1]:2/d"), "a:5432,[::1]:2/d");
        assert_eq!(shown("host=a,b port=7 user=u"), "a:7,b:7/u");
        assert_rejected("host=a,b,c port=1,2 user=u", "2 `port` values to 3 `host` values");
        assert_rejected("host=a,,c user=u", "`host` contains an empty entry");
    }

    /// The manual has a table whose rows list libpq's keys, and then whether they are supported.
    /// That table must match the lists of keys that the relay implements (`HONORED`), accepts
    /// without effect (`HARMLESS`, with their allowed values) and rejects (`UNSUPPORTED`).
    #[test]
    fn the_documentation_says_which_keys_are_supported() {
        let page = include_str!("../../../docs/connection-strings.md");
        // A row looks like "| `key1`, `key2` | yes …". It is split into its keys and the rest,
        // which begins with the answer.
        let rows = page.lines().filter_map(|line| line.strip_prefix("| `")?.split_once("` | "));
        let keys_documented_as = |answer: &str| {
            let rows = rows.clone().filter(|(_, rest)| rest.starts_with(answer));
            let mut keys: Vec<_> = rows.flat_map(|(keys, _)| keys.split("`, `")).collect();
            keys.sort_unstable();
            keys
        };
        let sorted = |mut keys: Vec<&'static str>| {
            keys.sort_unstable();
            keys
        };
        assert_eq!(
            keys_documented_as("yes"),
            sorted(conninfo::keys::HONORED.split_whitespace().collect())
        );
        assert_eq!(
            keys_documented_as("no effect"),
            sorted(conninfo::keys::HARMLESS.map(|(key, _)| key).to_vec())
        );
        assert_eq!(
            keys_documented_as("not supported"),
            sorted(conninfo::keys::UNSUPPORTED.split_whitespace().collect())
        );
        for key in keys_documented_as("not supported") {
            assert_rejected(&format!("host=h user=u {key}=hush"), "is not supported");
        }
    }

    #[test]
    fn harmless_keys_change_nothing() {
        let harmless = "gssencmode=disable&sslsni=1&client_encoding=utf8&connect_timeout=0";
        assert_eq!(parse(&format!("postgres://u@h/d?{harmless}")), parse("postgres://u@h/d"));
        assert_rejected("host=h user=u client_encoding=hush", "supported only as UTF8");
    }

    #[test]
    fn a_separate_password_overrides_that_of_the_string() {
        let password = Secret::new("other");
        let settings = Settings::parse("postgres://u:own@h/d", Some(&password)).unwrap();
        assert_eq!(settings.password, Some(password));
    }

    #[test]
    fn sslrootcert_turns_on_verification_as_in_libpq() {
        let mode = |rest: &str| parse(&format!("host=h user=u {rest}")).encryption.mode;
        assert_eq!(mode("sslmode=require sslrootcert=/ca.pem"), SslMode::VerifyCa);
        assert_eq!(mode("sslmode=require"), SslMode::Require);
        assert_eq!(mode("sslrootcert=system"), SslMode::VerifyFull);
        assert_rejected(
            "host=h user=u sslmode=require sslrootcert=system",
            "requires `sslmode=verify-full`",
        );
    }

    #[test]
    fn errors_name_the_key_and_never_the_password() {
        assert_rejected("postgres://u:hush@h/d?ssl_mode=require", "did you mean `sslmode`?");
        assert_rejected(
            "postgres://u:hush@h/d?target_session_attrs=hush",
            "`target_session_attrs` must be one of any, read-write",
        );
        assert_rejected(
            "postgres://u:hush@h/d?sslnegotiation=direct",
            "requires `sslmode=require`",
        );
        assert_rejected(
            "postgres://u:hush@h/d?keepalives_idle=-1",
            "`keepalives_idle` must be a non-negative integer",
        );
        assert_rejected("postgres://u:hush@h/d?sslcert=/a", "must be set together");
        assert_rejected(
            "postgres://u:hush@h/d?channel_binding=hush",
            "`channel_binding` must be one of",
        );
        let huge_timeout = format!("postgres://u:hush@h/d?connect_timeout={}", u64::MAX);
        assert_rejected(&huge_timeout, "`connect_timeout` must be a number");
        assert_rejected("postgres://u:hush@h/d?sslmode=maybe", "`sslmode` must be one of");
        assert_rejected("postgres://u:hush@h:70000/d", "`port` must be a number");
        assert_rejected("postgres://u:hu/sh@h/d", "`@`");
        assert_rejected("postgres://u:hush/d", "`port` must be a number");
        assert_rejected("postgres://u:12?HUSH=1", "unknown key");
        assert_rejected("postgres://:hush@h/d", "no `user`");
        assert_rejected("user=u password=hush", "no `host`");
        assert_rejected("user=u password=my hush", "missing `=`");
        assert_rejected("user=u password=my hush=1", "unknown key");
    }
}
