//! Tests the parsing of libpq's connection strings, and the translation of other drivers' formats.
//!
//! The word `hush` stands for a secret, which must never appear in an error.

use pgoutbox_config::PercentError;
use pgoutbox_config::conninfo::{ConninfoError, parse_pairs};

use super::Settings;

#[track_caller]
fn assert_parses_to(text: &str, expected: &[(&str, &str)]) {
    let pairs = parse_pairs(text).unwrap();
    let pairs: Vec<_> = pairs.iter().map(|(key, value)| (&**key, &**value)).collect();
    assert_eq!(pairs, expected, "{text}");
}

#[test]
fn a_url_is_split_and_percent_decoded() {
    assert_parses_to(
        "postgresql://re%20lay:p%40ss%3Aw%2Frd%3F%23%2525%20%24%C3%A9@db:5433/shop?sslmode=require",
        &[
            ("user", "re lay"),
            ("password", "p@ss:w/rd?#%25 $é"),
            ("host", "db"),
            ("port", "5433"),
            ("dbname", "shop"),
            ("sslmode", "require"),
        ],
    );
    assert_parses_to(
        "postgres://[::1]:5433/a",
        &[("host", "::1"), ("port", "5433"), ("dbname", "a")],
    );
    assert_parses_to("postgres://", &[]);
}

#[test]
fn a_parameter_may_contain_an_at_sign() {
    assert_parses_to(
        "postgres://h/d?user=me@corp",
        &[("host", "h"), ("dbname", "d"), ("user", "me@corp")],
    );
}

#[test]
fn ssl_true_requires_tls_but_keeps_a_stricter_sslmode() {
    assert_parses_to("postgres://?ssl=true", &[("sslmode", "require")]);
    // The pair occurs twice: once as it was written, and once as the translation of `ssl=true`.
    assert_parses_to("postgres://?sslmode=verify-full&ssl=true", &[("sslmode", "verify-full"); 2]);
}

#[test]
fn a_url_may_name_several_servers() {
    assert_parses_to("postgres://a,b/d", &[("host", "a,b"), ("dbname", "d")]);
    assert_parses_to(
        "postgres://a:1,[::1]:2,c/d",
        &[("host", "a,::1,c"), ("port", "1,2,"), ("dbname", "d")],
    );
}

#[test]
fn a_socket_directory_can_be_the_url_host_or_a_parameter() {
    assert_parses_to("postgres://%2Fvar%2Frun/app", &[("host", "/var/run"), ("dbname", "app")]);
    assert_parses_to("postgres:///app?host=/var/run", &[("dbname", "app"), ("host", "/var/run")]);
}

#[test]
fn the_keyword_form_uses_quotes_and_backslashes_but_no_percent_encoding() {
    assert_parses_to(
        r"host = /tmp user=a password='it\'s \\ a = b' dbname=''",
        &[("host", "/tmp"), ("user", "a"), ("password", r"it's \ a = b"), ("dbname", "")],
    );
    assert_parses_to(
        "user=a  password=p@ss:w/rd?#%25",
        &[("user", "a"), ("password", "p@ss:w/rd?#%25")],
    );
}

#[test]
fn invalid_strings_are_rejected_without_being_quoted() {
    for (text, error) in [
        ("postgres://u:hush%2@h/d", ConninfoError::Percent(PercentError::InvalidEscape)),
        ("postgres://u:hush%zz@h/d", ConninfoError::Percent(PercentError::InvalidEscape)),
        ("postgres://u:%ff@h/d", ConninfoError::Percent(PercentError::InvalidUtf8)),
        ("postgres://u:12/hush@h/d", ConninfoError::AtSignAfterHost),
        ("postgres://u:12?hush@h/d", ConninfoError::AtSignAfterHost),
        ("postgres://u:12/a?hush=1@h/d", ConninfoError::AtSignAfterHost),
        ("postgres://u@[::1/d", ConninfoError::UnclosedBracket),
        ("postgres://u@::1/d", ConninfoError::TooManyColons),
        ("postgres://u@h/d?hush", ConninfoError::NoEquals),
        ("user=a password=two hush", ConninfoError::NoEquals),
        ("user=a password='hush", ConninfoError::UnterminatedQuote),
    ] {
        assert_eq!(parse_pairs(text), Err(error.clone()), "{text}");
        assert!(!error.to_string().contains("hush"));
    }
}

/// Parses `text` without a separate password, and with an empty environment.
fn settings(text: &str) -> Settings {
    Settings::parse_with_environment(text, None, &|_| None)
        .unwrap_or_else(|error| panic!("{text}: {error}"))
}

/// Asserts for each case that another driver's string gives the same settings as the libpq string
/// beside it.
#[track_caller]
fn assert_equivalent(cases: &[(&str, &str)]) {
    for (text, libpq) in cases {
        assert_eq!(settings(text), settings(libpq), "{text}");
    }
}

/// Asserts for each case that `base` followed by the case's ending results in the case's `sslmode`.
#[track_caller]
fn assert_ssl_modes(base: &str, cases: &[(&str, &str)]) {
    for (ending, mode) in cases {
        assert_eq!(settings(&format!("{base}{ending}")).encryption.mode.name(), *mode, "{ending}");
    }
}

#[test]
fn jdbc_urls_are_translated() {
    assert_equivalent(&[
        (
            "jdbc:postgresql://a:1,b:2/shop?user=me@corp&password=p+q%2B&currentSchema=x&ApplicationName=n\
             &connectTimeout=3&targetServerType=preferSecondary&channelBinding=require",
            "host=a,b port=1,2 dbname=shop user=me@corp password='p q+' application_name=n \
             connect_timeout=3 target_session_attrs=prefer-standby channel_binding=require",
        ),
        ("jdbc:postgresql:shop?user=u", "host=localhost dbname=shop user=u"),
    ]);
}

#[test]
fn jdbc_tls_settings_are_not_weakened() {
    // Unlike libpq, the JDBC driver verifies the server with `ssl=true`. Its
    // `DefaultJavaSSLFactory` does so even with `sslmode=require`.
    assert_ssl_modes(
        "jdbc:postgresql://h/d?user=u&",
        &[
            ("ssl=true", "verify-full"),
            ("ssl", "verify-full"),
            ("ssl=", "verify-full"),
            ("ssl=false", "prefer"),
            ("sslmode=VERIFY-FULL&ssl=false", "verify-full"),
            ("sslmode=require&ssl=true", "require"),
            ("ssl=true&sslfactory=org.postgresql.ssl.NonValidatingFactory", "require"),
            (
                "sslmode=verify-full&sslfactory=org.postgresql.ssl.NonValidatingFactory",
                "verify-full",
            ),
            ("sslmode=require&sslfactory=org.postgresql.ssl.DefaultJavaSSLFactory", "verify-full"),
        ],
    );
}

#[test]
fn sqlalchemy_urls_are_translated() {
    assert_equivalent(&[
        (
            "postgresql+psycopg://u:p+q@h:1/d?options=-c+a%3Db",
            "postgres://u:p+q@h:1/d?options=-c%20a=b",
        ),
        (
            "postgresql+asyncpg://u@h/d?ssl=require&async_fallback=1",
            "postgres://u@h/d?sslmode=require",
        ),
        ("postgresql+asyncpg://u@h/d?ssl=true", "postgres://u@h/d?sslmode=verify-full"),
        ("postgresql+psycopg2://u@/d?host=a:1&host=b:2", "postgres://u@a:1,b:2/d"),
        ("postgresql+psycopg2://u@/d?host=/run/pg", "host=/run/pg user=u dbname=d"),
    ]);
}

#[test]
fn prisma_parameters_are_translated() {
    // The parameter `schema` marks a URL as Prisma's. To Prisma, `sslcert` is the server's CA, so
    // it becomes `sslrootcert`, and the server is verified. If the URL also has `sslkey`, `sslcert`
    // keeps libpq's meaning, the client's certificate.
    assert_equivalent(&[
        ("postgresql://u@h/d?schema=public&connection_limit=5&pool_timeout=2", "postgres://u@h/d"),
        (
            "postgresql://u@h/d?schema=a&sslmode=require&sslcert=/ca.pem",
            "postgres://u@h/d?sslmode=verify-full&sslrootcert=/ca.pem",
        ),
        (
            "postgresql://u@h/d?schema=a&sslcert=/c&sslkey=/k",
            "postgres://u@h/d?sslcert=/c&sslkey=/k",
        ),
    ]);
    assert_ssl_modes(
        "postgresql://u@h/d?",
        &[
            ("sslaccept=strict", "verify-full"),
            ("sslaccept=strict&sslmode=require", "verify-full"),
            ("sslmode=require&sslaccept=accept_invalid_certs", "require"),
            ("sslmode=verify-full&sslaccept=accept_invalid_certs", "verify-full"),
        ],
    );
}

#[test]
fn npgsql_strings_are_translated() {
    assert_equivalent(&[
        ("Host=h;Database=d;Username=u", "host=h dbname=d user=u"),
        ("host=h; port=1; user=u; password=p;", "host=h port=1 user=u password=p"),
        (
            r#" User ID = u ; Pwd="a;""b' " ;Server=a:1, b;Port=2;Maximum Pool Size=5;Timeout=3"#,
            r#"user=u password='a;"b\' ' host=a,b port=1,2 connect_timeout=3"#,
        ),
        (
            "Host=::1;Username=u;Password=a b=c;Target Session Attributes=ReadWrite;Integrated Security=false;\
             Channel Binding=Require;Require Auth=ScramSHA256;SSL Mode=VerifyCA;Root Certificate=/ca",
            "host=::1 user=u password='a b=c' target_session_attrs=read-write channel_binding=require \
             require_auth=scram-sha-256 sslmode=verify-ca sslrootcert=/ca",
        ),
    ]);
    assert_ssl_modes(
        "Host=h;Username=u;",
        &[
            ("SSL Mode=Require", "require"),
            ("SslMode=Require;Trust Server Certificate=true", "require"),
            ("Trust Server Certificate=False;SSL Mode=Require", "verify-full"),
            ("SSL Mode=VerifyFull;Trust Server Certificate=true", "verify-full"),
        ],
    );
}

#[test]
fn a_semicolon_in_a_libpq_password_is_not_a_separator() {
    assert_parses_to("password=a;host=b; host=h", &[("password", "a;host=b;"), ("host", "h")]);
    assert_parses_to("host=h password=a;b", &[("host", "h"), ("password", "a;b")]);
}

#[test]
fn errors_name_the_parameter_unless_it_may_be_part_of_a_password() {
    // An unknown key after the password may be the rest of a password with an unescaped `&` or `;`.
    for (text, expected) in [
        ("postgres://u:hush@h/d?colour=hush", "unknown key `colour`"),
        ("host=h user=u colour=hush", "unknown key `colour`"),
        ("jdbc:postgresql://h/d?user=u&socketFactory=hush", "unknown key `socketFactory`"),
        ("jdbc:postgresql://h/d?user=u&sslfactory=hush", "`sslfactory`"),
        ("jdbc:postgresql://h/d?user=u&ssl=hush", "`ssl` must be"),
        ("jdbc:postgresql://h/d?user=u&password=a&hush=1", "an unknown key"),
        ("postgres://h/d?user=u&password=a&schema=b&hush=1", "an unknown key"),
        ("postgres://u:hush@h/d?sslidentity=a.p12", "PKCS#12"),
        ("postgres://u:hush@h/d?sslaccept=hush", "`sslaccept` must be"),
        ("Host=h;Tint Level=hush;Password=hush", "unknown keyword `Tint Level`"),
        ("Host=h;Password=a;hush=1", "semicolon"),
        ("Host=h;Password=a;hush;Username=u", "semicolon"),
        ("Host=h;Password=a;hush", "semicolon"),
        ("Host=h;Password='a'hush", "semicolon"),
        ("Host=h;Password='hush", "unterminated"),
        ("Host=h;Check Certificate Revocation=true", "`Check Certificate Revocation`"),
        ("Host=h;Username=u;SSL Mode=hush", "`sslmode` must be"),
        ("mysql://u:hush@h/d", "URL scheme"),
        ("prisma+postgres://h/?api_key=hush", "URL scheme"),
    ] {
        let separate_password = None;
        let failure =
            Settings::parse_with_environment(text, separate_password, &|_| None).unwrap_err();
        assert!(failure.to_string().contains(expected), "{text}: {failure}");
        assert!(!format!("{failure:?}").contains("hush"), "{text}: {failure:?}");
    }
}
