//! Tests the forms of a connection string, the sources of its defaults, and that a failed login
//! never reveals a password.
//!
//! The relay's role has the password `relay`. SQLSTATE 28P01 is `invalid_password`.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::time::Duration;

use pgoutbox_primitives::failure::FailureClass;
use tempfile::TempDir;
use tokio::io::AsyncWriteExt;
use tokio::net::TcpListener;
use tokio::time::timeout;

use super::{connect_both, connection_failures, settings_for_url};
use crate::support::{Database, PrivatePostgres, Relay, Server};

on_postgres!(
    url_and_keyword_connection_strings_work_over_tcp_and_unix_sockets,
    a_wrong_password_fails_the_start_and_is_never_shown,
    omitted_parameters_come_from_the_same_sources_as_in_libpq,
    application_name_and_options_of_the_connection_string_apply,
    an_abstract_unix_socket_is_supported,
);

/// A password with the characters that must be escaped in a URL, a quoted value or a shell.
const PASSWORD: &str = r"p@ss:w/rd?#%25 $é'\";

async fn url_and_keyword_connection_strings_work_over_tcp_and_unix_sockets(server: Server) {
    let postgres = PrivatePostgres::start(server, &[]).await;
    let database = Database::create_on(&postgres.cluster(), "forms").await;
    database.create_outbox().await;
    Relay::init(&settings_for_url(&database, &database.relay_url()), &database.admin_url());
    let name = database.name();
    let password = PASSWORD.replace('\'', "''");
    database.sql().run(&format!("ALTER ROLE {name} PASSWORD '{password}'")).await;

    let port = postgres.cluster().port();
    let directory = postgres.socket_directory().display();
    let escaped = escape_for_url(PASSWORD);
    let quoted = PASSWORD.replace('\\', r"\\").replace('\'', r"\'");
    for url in [
        format!("postgres://{name}:{escaped}@127.0.0.1:{port}/{name}"),
        format!("postgresql:///{name}?host={directory}&port={port}&user={name}&password={escaped}"),
        format!("host=127.0.0.1 port={port} user={name} password='{quoted}' dbname = {name}"),
        format!("host={directory} port={port} user={name} password='{quoted}' dbname={name}"),
    ] {
        // Even the most verbose log must not contain the password.
        let environment = [("PGOUTBOX_LOG", "trace")];
        let mut relay = Relay::start_with(&settings_for_url(&database, &url), &[], &environment);
        relay.wait_state("streaming").await;
        for path in ["/status", "/metrics", "/readyz"] {
            let (_status, body) = relay.get(path).await.unwrap();
            assert_no_secrets(&body, &[PASSWORD, &escaped]);
        }
        assert!(relay.terminate().await.success());
        assert_no_secrets(&relay.log(), &[PASSWORD, &escaped, &quoted]);
    }
}

async fn a_wrong_password_fails_the_start_and_is_never_shown(server: Server) {
    let database = Database::create(server, "login").await;
    database.create_outbox().await;
    let right = settings_for_url(&database, &database.relay_url());
    Relay::init(&right, &database.admin_url());
    let url = database.relay_url().replace(":relay@", ":hush-hush@");
    for failure in connection_failures(&url).await {
        assert_eq!(failure.class(), FailureClass::Fixable, "{failure}");
        assert_eq!(failure.error_code(), Some("28P01"), "{failure}");
        assert_no_secrets(&format!("{failure} {failure:?}"), &["hush-hush"]);
    }

    let environment = [("PGOUTBOX_LOG", "trace")];
    let wrong = settings_for_url(&database, &url);
    let mut relay = Relay::start_with(&wrong, &[], &environment);
    assert_eq!(relay.wait_exit().await.code(), Some(1));
    assert_no_secrets(&relay.log(), &["hush-hush"]);
    for command in ["run", "check"] {
        let (code, text) = exit_code_and_output(&wrong, command);
        assert_eq!(code, Some(1), "{text}");
        assert!(text.contains("28P01"), "{text}");
        assert_no_secrets(&text, &["hush-hush"]);
    }

    // A password with an unescaped `/` spills into the rest of the URL. That is a configuration
    // error, with exit code 2.
    let (code, text) =
        exit_code_and_output(&settings_for_url(&database, &url.replace("hush", "hu/sh")), "run");
    assert_eq!(code, Some(2), "{text}");
    // The password is now `hu/sh-hu/sh`. Not even the part between its slashes may be shown.
    assert_no_secrets(&text, &["hu/sh", "sh-hu"]);
}

/// The connection string names only a service. The service file, the environment and the password
/// file supply the rest.
async fn omitted_parameters_come_from_the_same_sources_as_in_libpq(server: Server) {
    let database = Database::create(server, "libpq").await;
    database.create_outbox().await;
    Relay::init(&settings_for_url(&database, &database.relay_url()), &database.admin_url());
    let name = database.name();
    let port = database.cluster().port();
    let dir = TempDir::new().unwrap();
    let write_private_file = |file: &str, text: &str| {
        let path = dir.path().join(file);
        fs::write(&path, text).unwrap();
        fs::set_permissions(&path, fs::Permissions::from_mode(0o600)).unwrap();
        path.display().to_string()
    };
    let services = write_private_file(
        "services",
        &format!("[shop]\nport={port}\nuser={name}\ndbname={name}\n"),
    );
    let passwords = write_private_file("passwords", &format!("*:{port}:{name}:{name}:relay\n"));
    let mut environment = [
        ("PGHOST", "127.0.0.1"),
        // The service file's port must take precedence over this one.
        ("PGPORT", "1"),
        ("PGSERVICEFILE", &*services),
        ("PGPASSFILE", &*passwords),
    ];
    let settings = settings_for_url(&database, "service=shop");
    let mut relay = Relay::start_with(&settings, &[], &environment);
    relay.wait_state("streaming").await;
    assert!(relay.terminate().await.success());

    // Point `PGPASSFILE` at a file with a wrong password.
    let wrong = write_private_file("wrong", "*:*:*:*:hush-hush\n");
    let [.., (_, password_file)] = &mut environment;
    *password_file = wrong.as_str();
    let mut relay = Relay::start_with(&settings, &[], &environment);
    assert_eq!(relay.wait_exit().await.code(), Some(1));
    let log = relay.whole_log();
    assert!(log.contains("28P01"), "{log}");
    assert_no_secrets(&log, &["hush-hush"]);
}

/// Both connections apply these parameters, with two exceptions. The replication connection keeps
/// its own application name, which identifies the relay, and both connections override `datestyle`.
async fn application_name_and_options_of_the_connection_string_apply(server: Server) {
    let database = Database::create(server, "options").await;
    let url = format!(
        "{}?application_name=shop%20events&options=-c%20work_mem%3D7MB%20-c%20datestyle%3DGerman",
        database.relay_url()
    );
    let (sql_session, mut replication) = connect_both(&url).await;
    let query = "SELECT current_setting('application_name'), current_setting('work_mem'),
                        current_setting('datestyle')";
    let row = sql_session.query_one("asking", query, &[]).await.unwrap();
    let texts = [0, 1, 2].map(|column| row.get::<_, String>(column));
    assert_eq!(texts, ["shop events", "7MB", "ISO, MDY"]);
    let rows = tokio::task::spawn_blocking(move || replication.query("ask", query).unwrap()).await;
    let texts: Vec<_> = rows.unwrap().concat().into_iter().flatten().collect();
    // `connect_both` gives the replication connection the name `pgoutbox tests`.
    assert_eq!(texts[..2], ["pgoutbox tests", "7MB"]);
    assert!(texts[2].starts_with("ISO"), "{texts:?}");
}

/// In libpq, a host that begins with `@` is a Unix socket in the abstract namespace.
async fn an_abstract_unix_socket_is_supported(server: Server) {
    let name = format!("@pgoutbox-{}", uuid::Uuid::new_v4());
    let postgres = PrivatePostgres::start(server, &[("unix_socket_directories", &name)]).await;
    let database = Database::create_on(&postgres.cluster(), "abstract").await;
    let user = database.name();
    let port = postgres.cluster().port();
    connect_both(&format!("host={name} port={port} user={user} password=relay")).await;
}

/// If the peer is not a working PostgreSQL server, each attempt must end promptly with an error
/// that names the address.
#[tokio::test(flavor = "multi_thread")]
async fn connecting_to_a_hanging_or_foreign_server_fails_promptly() {
    // The peer stays silent, accepts TLS (`S`), declines TLS (`N`) or speaks HTTP, and then hangs.
    for answer in ["", "S", "N", "HTTP/1.1 400 Bad Request\r\n\r\n"] {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let port = listener.local_addr().unwrap().port();
        let server = tokio::spawn(async move {
            let mut open = Vec::new();
            while let Ok((mut client, _)) = listener.accept().await {
                client.write_all(answer.as_bytes()).await.unwrap();
                open.push(client);
            }
        });
        for mode in ["prefer", "require"] {
            let url = format!(
                "postgres://relay:hush-hush@127.0.0.1:{port}/shop?connect_timeout=1&sslmode={mode}"
            );
            let refused = timeout(Duration::from_secs(30), connection_failures(&url)).await;
            for failure in refused.expect("the attempts did not end in time") {
                let text = failure.to_string();
                assert!(text.contains("127.0.0.1"), "{answer:?} {mode}: {text}");
                assert_no_secrets(&format!("{text} {failure:?}"), &["hush-hush"]);
            }
        }
        server.abort();
    }
}

/// Runs a command until it exits. Returns its exit code, and stdout followed by stderr.
fn exit_code_and_output(
    settings: &crate::support::Settings,
    command: &str,
) -> (Option<i32>, String) {
    let output = tokio::task::block_in_place(|| Relay::command(settings, command, &[]));
    let text = [output.stdout, output.stderr].map(|text| String::from_utf8(text).unwrap());
    (output.status.code(), text.concat())
}

#[track_caller]
fn assert_no_secrets(text: &str, secrets: &[&str]) {
    for secret in secrets {
        assert!(!text.contains(secret), "{secret} in: {text}");
    }
}

fn escape_for_url(text: &str) -> String {
    text.bytes()
        .map(|byte| match byte.is_ascii_alphanumeric() {
            true => char::from(byte).to_string(),
            false => format!("%{byte:02X}"),
        })
        .collect()
}
