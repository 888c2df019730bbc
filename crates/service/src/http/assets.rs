//! Serves the static files of the web UI, which are compiled into the binary.

use http_body_util::Full;
use hyper::body::Bytes;
use hyper::{Response, StatusCode};

use super::{TEXT, response, runbooks};

const HTML: &str = "text/html; charset=utf-8";
const CSS: &str = "text/css; charset=utf-8";
const JAVASCRIPT: &str = "text/javascript; charset=utf-8";

/// Pairs the path of each named module in `page/console` with its text.
macro_rules! embed_scripts {
    ($($name:literal),* $(,)?) => {
        &[$((
            concat!("/console/", $name, ".js"),
            include_str!(concat!("page/console/", $name, ".js")),
        )),*]
    };
}

const SCRIPTS: &[(&str, &str)] = embed_scripts![
    "absence",
    "api",
    "cause-actions",
    "causes",
    "chart",
    "check",
    "dialog",
    "dom",
    "events",
    "figure",
    "figures",
    "fix",
    "flow",
    "format",
    "instances",
    "main",
    "notice",
    "parked",
    "paths",
    "pause",
    "problems",
    "render",
    "resend",
    "sinks",
    "summary",
    "system",
    "tabs",
    "token",
    "verdict",
    "wires",
];

/// Returns the response for a file of the web UI, or `None` if no file has this path.
pub(super) fn static_file(path: &str) -> Option<Response<Full<Bytes>>> {
    let script = SCRIPTS.iter().find(|(script_path, _)| *script_path == path);
    let (content_type, text) = match (path, script) {
        (_, Some((_, text))) => (JAVASCRIPT, *text),
        ("/", _) => (HTML, include_str!("page/index.html")),
        ("/page.css", _) => (CSS, include_str!("page/page.css")),
        _ => (TEXT, runbooks::text_at(path)?),
    };
    Some(response(StatusCode::OK, content_type, text))
}

/// Like [`static_file`], for the overview of a directory, which also uses the console's files.
pub(super) fn overview_file(path: &str) -> Option<Response<Full<Bytes>>> {
    let (content_type, text) = match path {
        "/" => (HTML, include_str!("page/fleet.html")),
        "/fleet.css" => (CSS, include_str!("page/fleet.css")),
        "/fleet.js" => (JAVASCRIPT, include_str!("page/fleet.js")),
        _ => return static_file(path),
    };
    Some(response(StatusCode::OK, content_type, text))
}
