//! What real servers say on a replication connection, as first inputs for fuzzing: `fuzz/seeds/login`, and from the
//! consent to stream on `fuzz/seeds/stream`. Anew with
//!
//! ```text
//! dev/with-services fuzz postgres -- dev/run-tests --features sabotage --test it -- --ignored servers_are_recorded
//! ```

use std::fs;
use std::io::{self, Read, Write};
use std::net::{Shutdown, TcpListener, TcpStream};
use std::path::Path;
use std::thread::{self, JoinHandle};
use std::time::Duration;

use pgoutbox::internals::fuzz::NONCE;
use pgoutbox::internals::postgres::Settings;
use pgoutbox::internals::replication::{Connection, Frame, Stream, Window};
use tokio::task::spawn_blocking;

use crate::support::{Database, Server};

/// Each kind of change and message, and values of many types; one value is too long for its row, and one for a reader
/// that keeps little.
const HISTORY: &str = r#"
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
        for statement in HISTORY.split(";\n") {
            sql.run(statement).await;
        }
        let (port, said) = record(database.cluster().port());
        let url = format!("{}?sslmode=disable", database.relay_url_at(port));
        let start = format!(
            "START_REPLICATION SLOT {name} LOGICAL 0/0 (proto_version '1', publication_names '{name}', messages 'true')"
        );
        spawn_blocking(move || read(&url, &start)).await.unwrap();
        let version = sql.value("SELECT current_setting('server_version_num')::int / 10000").await;
        write(&said.join().unwrap(), &format!("postgresql-{}", version.unwrap()));
    }
}

/// Reads until the server has nothing more.
fn read(url: &str, start: &str) {
    let settings = Settings::parse(url, None).unwrap();
    let mut connection = Connection::connect(&settings, "recorded", None).unwrap();
    connection.identify().unwrap();
    let bound = Duration::from_secs(60);
    let mut stream =
        Stream::start(connection, start, bound, Window::new(1 << 20), 1 << 20).unwrap();
    let mut is_over = false;
    loop {
        while let Some(frame) = stream.next_frame().unwrap() {
            match frame {
                Frame::Data(message) => {
                    is_over |= message.starts_with(b"M") && message.ends_with(b"end\0\0\0\0\0");
                }
                Frame::Keepalive { .. } if is_over => return,
                _ => {}
            }
        }
        stream.fill().unwrap();
    }
}

/// A port that leads to `port`, once, and all that the server there has said at the end.
fn record(port: u16) -> (u16, JoinHandle<Vec<u8>>) {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let own = listener.local_addr().unwrap().port();
    let said = thread::spawn(move || {
        let (mut client, _) = listener.accept().unwrap();
        let mut server = TcpStream::connect(("127.0.0.1", port)).unwrap();
        let mut asks = client.try_clone().unwrap();
        let mut asked = server.try_clone().unwrap();
        thread::spawn(move || {
            io::copy(&mut asks, &mut asked).ok();
            asked.shutdown(Shutdown::Both).ok();
        });
        let mut said = Vec::new();
        let mut buffer = [0; 4096];
        while let Ok(length @ 1..) = server.read(&mut buffer) {
            said.extend(&buffer[..length]);
            client.write_all(&buffer[..length]).ok();
        }
        said
    });
    (own, said)
}

/// In two parts, without the client's own nonce.
fn write(said: &[u8], name: &str) {
    let mut said = said.to_vec();
    if let Some(at) = said.windows(2).position(|part| part == b"r=") {
        said.splice(at + 2..at + 2 + NONCE.len(), NONCE.bytes());
    }
    let mut consent = 0;
    while said[consent] != b'W' {
        let length = said[consent + 1..consent + 5].try_into().unwrap();
        consent += 1 + u32::from_be_bytes(length) as usize;
    }
    let seeds = Path::new(env!("CARGO_MANIFEST_DIR")).join("fuzz/seeds");
    for (folder, part) in [("login", &said[..consent]), ("stream", &said[consent..])] {
        fs::create_dir_all(seeds.join(folder)).unwrap();
        fs::write(seeds.join(folder).join(name), part).unwrap();
    }
}
