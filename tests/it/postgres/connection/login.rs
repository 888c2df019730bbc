//! Who logs in, and the ways to write where a server is.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::time::Duration;

use pgoutbox::internals::failure::Class;
use tempfile::TempDir;
use tokio::io::AsyncWriteExt;
use tokio::net::TcpListener;
use tokio::time::timeout;

use super::{connect_both, refusals, settings};
use crate::support::{Database, PrivatePostgres, Relay, Server};

on_postgres!(
    every_form_of_a_connection_string_leads_to_the_server,
    a_wrong_password_ends_the_start_and_is_never_shown,
    what_the_string_leaves_out_is_found_where_libpq_looks,
    a25_a_session_has_the_name_and_the_options_of_the_string,
    a25_an_abstract_socket_leads_to_the_server,
);

/// Everything that a URL, a quoted value and a shell would want escaped.
const PASSWORD: &str = r"p@ss:w/rd?#%25 $é'\";

async fn every_form_of_a_connection_string_leads_to_the_server(server: Server) {
    let postgres = PrivatePostgres::start(server, &[]).await;
    let database = Database::create_on(&postgres.cluster(), "forms").await;
    database.create_outbox().await;
    Relay::init(&settings(&database, &database.relay_url()), &database.admin_url());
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
        // With all there is to say.
        let environment = [("PGOUTBOX_LOG", "trace")];
        let mut relay = Relay::start_with(&settings(&database, &url), &[], &environment);
        relay.wait_state("streaming").await;
        for path in ["/status", "/metrics", "/readyz"] {
            is_not_shown(&relay.get(path).await.unwrap().1, &[PASSWORD, &escaped]);
        }
        assert!(relay.terminate().await.success());
        is_not_shown(&relay.log(), &[PASSWORD, &escaped, &quoted]);
    }
}

async fn a_wrong_password_ends_the_start_and_is_never_shown(server: Server) {
    let database = Database::create(server, "login").await;
    database.create_outbox().await;
    let right = settings(&database, &database.relay_url());
    Relay::init(&right, &database.admin_url());
    let url = database.relay_url().replace(":relay@", ":hush-hush@");
    for failure in refusals(&url).await {
        assert_eq!(failure.class(), Class::Fixable, "{failure}");
        assert_eq!(failure.peer_code(), Some("28P01"), "{failure}");
        is_not_shown(&format!("{failure} {failure:?}"), &["hush-hush"]);
    }

    let environment = [("PGOUTBOX_LOG", "trace")];
    let wrong = settings(&database, &url);
    let mut relay = Relay::start_with(&wrong, &[], &environment);
    assert_eq!(relay.wait_exit().await.code(), Some(1));
    is_not_shown(&relay.log(), &["hush-hush"]);
    for command in ["run", "check"] {
        let (code, text) = end_of(&wrong, command);
        assert_eq!(code, Some(1), "{text}");
        assert!(text.contains("28P01"), "{text}");
        is_not_shown(&text, &["hush-hush"]);
    }
    // A password with an unescaped `/` spills into the rest of the URL.
    let (code, text) = end_of(&settings(&database, &url.replace("hush", "hu/sh")), "run");
    assert_eq!(code, Some(2), "{text}");
    is_not_shown(&text, &["hu/sh", "sh-hu"]);
}

/// The configuration names a service only; its file, the environment and the password file say the rest.
async fn what_the_string_leaves_out_is_found_where_libpq_looks(server: Server) {
    let database = Database::create(server, "libpq").await;
    database.create_outbox().await;
    Relay::init(&settings(&database, &database.relay_url()), &database.admin_url());
    let name = database.name();
    let port = database.cluster().port();
    let dir = TempDir::new().unwrap();
    let put = |file: &str, text: &str| {
        let path = dir.path().join(file);
        fs::write(&path, text).unwrap();
        fs::set_permissions(&path, fs::Permissions::from_mode(0o600)).unwrap();
        path.display().to_string()
    };
    let services = put("services", &format!("[shop]\nport={port}\nuser={name}\ndbname={name}\n"));
    let passwords = put("passwords", &format!("*:{port}:{name}:{name}:relay\n"));
    let mut environment = [
        ("PGHOST", "127.0.0.1"),
        ("PGPORT", "1"),
        ("PGSERVICEFILE", &*services),
        ("PGPASSFILE", &*passwords),
    ];
    let settings = settings(&database, "service=shop");
    let mut relay = Relay::start_with(&settings, &[], &environment);
    relay.wait_state("streaming").await;
    assert!(relay.terminate().await.success());

    let wrong = put("wrong", "*:*:*:*:hush-hush\n");
    environment[3].1 = &wrong;
    let mut relay = Relay::start_with(&settings, &[], &environment);
    assert_eq!(relay.wait_exit().await.code(), Some(1));
    let log = relay.whole_log();
    assert!(log.contains("28P01"), "{log}");
    is_not_shown(&log, &["hush-hush"]);
}

/// The connection of replication keeps its name, by which the relay is known.
async fn a25_a_session_has_the_name_and_the_options_of_the_string(server: Server) {
    let database = Database::create(server, "options").await;
    let url = format!(
        "{}?application_name=shop%20events&options=-c%20work_mem%3D7MB%20-c%20datestyle%3DGerman",
        database.relay_url()
    );
    let (ordinary, mut replication) = connect_both(&url).await;
    let asked = "SELECT current_setting('application_name'), current_setting('work_mem'),
                        current_setting('datestyle')";
    let row = ordinary.query_one("asking", asked, &[]).await.unwrap();
    let texts = [0, 1, 2].map(|column| row.get::<_, String>(column));
    assert_eq!(texts, ["shop events", "7MB", "ISO, MDY"]);
    let rows = tokio::task::spawn_blocking(move || replication.query("ask", asked).unwrap()).await;
    let texts: Vec<_> = rows.unwrap().concat().into_iter().flatten().collect();
    assert_eq!(texts[..2], ["pgoutbox tests", "7MB"]);
    assert!(texts[2].starts_with("ISO"), "{texts:?}");
}

/// libpq writes such a socket with an `@` in front.
async fn a25_an_abstract_socket_leads_to_the_server(server: Server) {
    let name = format!("@pgoutbox-{}", uuid::Uuid::new_v4());
    let postgres = PrivatePostgres::start(server, &[("unix_socket_directories", &name)]).await;
    let database = Database::create_on(&postgres.cluster(), "abstract").await;
    let user = database.name();
    let port = postgres.cluster().port();
    connect_both(&format!("host={name} port={port} user={user} password=relay")).await;
}

/// Something else at the server's address ends each attempt in time, with one error that names it.
#[tokio::test(flavor = "multi_thread")]
async fn a26_what_hangs_or_talks_nonsense_is_given_up_in_time() {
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
            let refused = timeout(Duration::from_secs(30), refusals(&url)).await;
            for failure in refused.expect("an end in time") {
                let text = failure.to_string();
                assert!(text.contains("127.0.0.1"), "{answer:?} {mode}: {text}");
                is_not_shown(&format!("{text} {failure:?}"), &["hush-hush"]);
            }
        }
        server.abort();
    }
}

/// Exit code of a command that ends by itself, and all it prints.
fn end_of(settings: &crate::support::Settings, command: &str) -> (Option<i32>, String) {
    let output = tokio::task::block_in_place(|| Relay::command(settings, command, &[]));
    let text = [output.stdout, output.stderr].map(|text| String::from_utf8(text).unwrap());
    (output.status.code(), text.concat())
}

#[track_caller]
fn is_not_shown(text: &str, secrets: &[&str]) {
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
