//! Serves `/reload`. A POST requests a reload of the configuration, and a GET reports the latest
//! attempt with its error.
//!
//! A reload can take longer than a connection may last, so the POST only returns the number of the
//! attempt to watch.

use http_body_util::Full;
use hyper::body::Bytes;
use hyper::header::{ALLOW, HeaderValue};
use hyper::http::request::Parts;
use hyper::{Method, Response, StatusCode};
use pgoutbox_primitives::failure::Failure;

use super::EndpointState;
use super::operator::{RequestError, error_response, json_response};

pub(super) const PATH: &str = "/reload";

pub(super) fn respond(head: &Parts, endpoint: &EndpointState) -> Response<Full<Bytes>> {
    let outcome = match head.method {
        Method::POST => request_reload(endpoint),
        Method::GET => Ok(report_latest_attempt(head, endpoint)),
        _ => {
            let failure = Failure::definite(format!("`{PATH}` accepts only GET and POST"));
            let mut not_allowed = error_response(&(StatusCode::METHOD_NOT_ALLOWED, failure));
            not_allowed.headers_mut().insert(ALLOW, HeaderValue::from_static("GET, POST"));
            return not_allowed;
        }
    };
    outcome.unwrap_or_else(|error| error_response(&error))
}

fn request_reload(endpoint: &EndpointState) -> Result<Response<Full<Bytes>>, RequestError> {
    let status = endpoint.status.borrow().clone();
    if status.config.file.is_none() {
        let failure = Failure::definite("this relay has no configuration file to reload")
            .fix("restart it with the new options");
        return Err((StatusCode::CONFLICT, failure));
    }
    Ok(json_response(StatusCode::ACCEPTED, &status.reloads.request()))
}

fn report_latest_attempt(head: &Parts, endpoint: &EndpointState) -> Response<Full<Bytes>> {
    let query = head.uri.query().unwrap_or_default();
    // The caller may pass the digest of its copy of the file, to learn whether the relay has read
    // the same text.
    let caller_digest = query.split('&').find_map(|pair| pair.strip_prefix("sha256="));
    let report = endpoint.status.borrow().reloads.report(caller_digest);
    json_response(StatusCode::OK, &report)
}
