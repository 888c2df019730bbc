//! Tests that the routes of the HTTP endpoint match `tests/surface/http.txt`.
//! A route is a method and a path, such as `GET /status`.

use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;

use crate::common::http::TOKEN;
use crate::support::surface_list::{
    Entries, assert_matches_list, read_list, read_source_code, regex_captures,
};
use crate::support::{Database, Relay, Server, Settings};

on_postgres!(routes_match_the_list);

async fn routes_match_the_list(server: Server) {
    let database = Database::create(server, "routes").await;
    database.create_outbox().await;
    let settings = Settings::stdout(&database);
    Relay::init(&settings, &database.admin_url());
    let _relay = Relay::streaming(&settings).await;

    // The server cannot list its routes, so try every path that its source code or the list
    // contains.
    let mut paths = regex_captures(
        r#""(/[\w./-]*)""#,
        &read_source_code(&["crates/service/src/http.rs", "crates/service/src/http"]),
    );
    for route in read_list("http.txt") {
        let (_method, path) = route.split_once(' ').unwrap();
        paths.insert(path.to_owned());
    }

    // A POST to `/reload` replaces the relay, which could disturb later requests, so that path
    // comes last.
    let mut paths = Vec::from_iter(paths);
    paths.sort_by_key(|path| path == "/reload");

    let mut observed = Entries::new();
    for path in paths {
        // A POST needs a valid body. `"refresh"` is harmless: it only asks the relay to store the
        // events that it holds in memory.
        for (method, body) in [("GET", ""), ("HEAD", ""), ("POST", "\"refresh\"")] {
            let route = format!("{method} {path}");
            if is_served(settings.http_port(), &route, body).await {
                observed.insert(route);
            }
        }
    }
    assert_matches_list("http.txt", &observed);
}

async fn is_served(port: u16, route: &str, body: &str) -> bool {
    let mut stream = TcpStream::connect(("127.0.0.1", port)).await.unwrap();
    let request = format!(
        "{route} HTTP/1.0\r\nAuthorization: Bearer {TOKEN}\r\nContent-Length: {}\r\n\r\n{body}",
        body.len()
    );
    stream.write_all(request.as_bytes()).await.unwrap();
    let mut status = [0; "HTTP/1.0 200".len()];
    stream.read_exact(&mut status).await.unwrap();
    // A route that expects another body, such as `POST /pause`, refuses this one with 400. An
    // unknown route returns 405.
    status.ends_with(b"200")
        || status.ends_with(b"202")
        || (route.starts_with("POST") && status.ends_with(b"400"))
}
