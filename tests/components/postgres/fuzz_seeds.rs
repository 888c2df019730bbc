//! Records the bytes that real PostgreSQL servers send on a replication connection, as seed inputs
//! for the fuzzers.
//!
//! Everything before the server's CopyBothResponse goes to `fuzz/seeds/login`, and the rest to
//! `fuzz/seeds/stream`. To regenerate the seeds, run:
//!
//! ```text
//! dev/with-services fuzz postgres -- dev/run-tests --features sabotage --test=components -- --ignored servers_are_recorded
//! ```

use std::fs;
use std::io::{self, Read, Write};
use std::net::{Shutdown, TcpListener, TcpStream};
use std::thread::{self, JoinHandle};
use std::time::Duration;

use pgoutbox_postgres_client::Settings;
use pgoutbox_postgres_replication::fuzz::NONCE_PLACEHOLDER;
use pgoutbox_postgres_replication::{Connection, Frame, Stream};
use pgoutbox_primitives::window::Window;
use tokio::task::spawn_blocking;

use crate::common::repo_path;
use crate::support::{Database, Server};

/// Statements that produce each kind of pgoutput message, with values of many types. One value is
/// long enough to be TOASTed, and another is four times as long, to exercise the handling of
/// oversized rows. A logical message with the prefix `end` comes last, and tells the recording to
/// stop.
const WORKLOAD_SQL: &str = r#"
    CREATE TYPE mood AS ENUM ('sad', 'glad');
    CREATE DOMAIN cents AS int8;
    CREATE TABLE "Out box" (id uuid PRIMARY KEY, aggregate_type text, aggregate_id char(5), event_type citext, payload jsonb,
      mood mood, cents cents, ratio float8, price numeric, at timestamptz, tags text[], bytes bytea, long text, none text);
    ALTER TABLE "Out box" REPLICA IDENTITY FULL, ALTER long SET STORAGE EXTERNAL;
    BEGIN;
    INSERT INTO "Out box" SELECT gen_random_uuid(), 'order', 'o-' || n, 'Größe', '{"cents": [4200, null, "é"]}', 'glad', n,
      0.1::float8 + 0.2, 'NaN', '2026-01-02 03:04:05.678901Z', '{a,"b c",NULL}', '\x00ff', NULL FROM generate_series(1, 3) AS n;
    UPDATE "Out box" SET long = (SELECT string_agg(md5(n::text), '') FROM generate_series(1, 70) AS n) WHERE cents = 1;
    UPDATE "Out box" SET mood = 'sad' WHERE cents = 1;
    DELETE FROM "Out box" WHERE cents = 2;
    SAVEPOINT a;
    INSERT INTO "Out box" (id) VALUES (gen_random_uuid());
    ROLLBACK TO a;
    SELECT pg_logical_emit_message(true, 'outbox', '{"id": "m-1", "payload": {"a": [1, "x"]}, "event_type": "said"}');
    COMMIT;
    SELECT pg_logical_emit_message(false, 'outbox', 'aside');
    INSERT INTO "Out box" (id, long) SELECT gen_random_uuid(), repeat(long, 4) FROM "Out box" WHERE cents = 1;
    ALTER TABLE "Out box" ADD extra int, DROP none;
    INSERT INTO "Out box" (id, extra) VALUES (gen_random_uuid(), 7);
    TRUNCATE "Out box";
    SELECT pg_replication_origin_create(current_database());
    SELECT pg_replication_origin_session_setup(current_database());
    BEGIN;
    SELECT pg_replication_origin_xact_setup('0/7', '2026-01-02 03:04:05Z');
    INSERT INTO "Out box" (id) VALUES (gen_random_uuid());
    COMMIT;
    SELECT pg_replication_origin_session_reset();
    SELECT pg_replication_origin_drop(current_database());
    SELECT pg_logical_emit_message(true, 'end', '')"#;

#[tokio::test(flavor = "multi_thread")]
#[ignore = "it writes to fuzz/seeds what servers say"]
async fn servers_are_recorded() {
    for server in Server::BOTH {
        let database = Database::create(server, "recorded").await;
        let sql = database.sql();
        let name = database.name();
        sql.run(&format!("CREATE PUBLICATION {name} FOR ALL TABLES")).await;
        sql.value(&format!("SELECT pg_create_logical_replication_slot('{name}', 'pgoutput')"))
            .await;
        sql.run("CREATE EXTENSION citext").await;
        for statement in WORKLOAD_SQL.split(";\n") {
            sql.run(statement).await;
        }

        let (port, recording) = start_recording_proxy(database.cluster().port());
        let url = format!("{}?sslmode=disable", database.relay_url_at(port));
        let start_command = format!(
            "START_REPLICATION SLOT {name} LOGICAL 0/0 (proto_version '1', publication_names '{name}', messages 'true')"
        );
        spawn_blocking(move || stream_to_end(&url, &start_command)).await.unwrap();
        let version = sql.value("SELECT current_setting('server_version_num')::int / 10000").await;
        write_seeds(&recording.join().unwrap(), &format!("postgresql-{}", version.unwrap()));
    }
}

/// Starts replication with `start_command`, and reads until the first keepalive after the
/// workload's last message.
fn stream_to_end(url: &str, start_command: &str) {
    // The password comes from the URL, and no `wal_sender_timeout` is configured.
    let settings = Settings::parse(url, /* password */ None).unwrap();
    let application_name = "recorded";
    let mut connection =
        Connection::connect(&settings, application_name, /* wal_sender_timeout */ None).unwrap();
    // The login fuzzer also runs `IDENTIFY_SYSTEM`, so its seed needs the server's answer.
    connection.identify().unwrap();
    let timeout = Duration::from_secs(60);
    let max_message_bytes = 1 << 20;
    let window_bytes = 1 << 20;
    let window = Window::new(window_bytes);
    let mut stream =
        Stream::start(connection, start_command, timeout, window, max_message_bytes).unwrap();

    let mut has_seen_end = false;
    loop {
        while let Some(frame) = stream.next_frame().unwrap() {
            match frame {
                // This is a logical message (`M`) with the NUL-terminated prefix `end` and a 32-bit
                // content length of 0.
                Frame::Data(message)
                    if message.starts_with(b"M") && message.ends_with(b"end\0\0\0\0\0") =>
                {
                    has_seen_end = true;
                }
                Frame::Keepalive { .. } if has_seen_end => return,
                _ => {}
            }
        }
        // No complete frame is buffered, so read more bytes from the socket.
        stream.fill().unwrap();
    }
}

/// Starts a proxy that forwards one connection to `server_port`. Returns the proxy's port, and a
/// thread that yields all bytes from the server once the connection has closed.
fn start_recording_proxy(server_port: u16) -> (u16, JoinHandle<Vec<u8>>) {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let proxy_port = listener.local_addr().unwrap().port();
    let recording = thread::spawn(move || {
        let (mut client, _) = listener.accept().unwrap();
        let mut server = TcpStream::connect(("127.0.0.1", server_port)).unwrap();
        let mut from_client = client.try_clone().unwrap();
        let mut to_server = server.try_clone().unwrap();
        thread::spawn(move || {
            io::copy(&mut from_client, &mut to_server).ok();
            to_server.shutdown(Shutdown::Both).ok();
        });

        let mut server_bytes = Vec::new();
        let mut buffer = [0; 4096];
        while let Ok(length @ 1..) = server.read(&mut buffer) {
            server_bytes.extend(&buffer[..length]);
            client.write_all(&buffer[..length]).ok();
        }
        server_bytes
    });
    (proxy_port, recording)
}

/// Splits a recording into a login seed and a stream seed, and writes each to a file called `name`.
fn write_seeds(server_bytes: &[u8], name: &str) {
    let mut server_bytes = server_bytes.to_vec();
    // The server echoes the client's random SCRAM nonce after `r=`. The nonce differs on each
    // login, so replace it with a placeholder of the same length that the fuzzer recognizes.
    if let Some(attribute_start) = server_bytes.windows(2).position(|part| part == b"r=") {
        let nonce_start = attribute_start + 2;
        server_bytes
            .splice(nonce_start..nonce_start + NONCE_PLACEHOLDER.len(), NONCE_PLACEHOLDER.bytes());
    }

    // Find CopyBothResponse (`W`). Each message has a type byte, and then a 32-bit length that
    // excludes the type byte.
    let mut stream_start = 0;
    while server_bytes[stream_start] != b'W' {
        let length = server_bytes[stream_start + 1..stream_start + 5].try_into().unwrap();
        stream_start += 1 + u32::from_be_bytes(length) as usize;
    }

    let seeds = repo_path("fuzz/seeds");
    for (folder, part) in
        [("login", &server_bytes[..stream_start]), ("stream", &server_bytes[stream_start..])]
    {
        fs::create_dir_all(seeds.join(folder)).unwrap();
        fs::write(seeds.join(folder).join(name), part).unwrap();
    }
}
