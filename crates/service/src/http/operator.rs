//! Handles the operator's requests: `POST /parked`, which `pgoutbox parked` and the web UI send,
//! and `POST /check`. The other JSON handlers share this module's response helpers.

use std::net::IpAddr;

use http_body_util::{BodyExt, Full, LengthLimitError, Limited};
use hyper::body::{Bytes, Incoming};
use hyper::header::{ALLOW, HeaderValue};
use hyper::{Method, Request, Response, StatusCode};
use pgoutbox_config::unquoted_table_name;
use pgoutbox_primitives::failure::{Failure, FailureClass};
use pgoutbox_relay::control::{ParkedAnswer, ParkedError, ParkedRequest};
use serde::de::DeserializeOwned;

use super::forward::send_to_active_instance;
use super::{EndpointState, JSON, response};

const PARKED_PATH: &str = "/parked";
const CHECK_PATH: &str = "/check";

pub(super) fn handles_path(path: &str) -> bool {
    [PARKED_PATH, CHECK_PATH].contains(&path)
}

/// The size limit of a request body, which has room for more than a thousand event IDs.
const MAX_BODY_BYTES: usize = 64 * 1024;

/// The status code and the reason with which a request fails.
pub(super) type RequestError = (StatusCode, Failure);

pub(super) async fn respond(
    request: Request<Incoming>,
    peer: IpAddr,
    endpoint: &EndpointState,
) -> Response<Full<Bytes>> {
    let (head, body) = request.into_parts();
    let status = endpoint.status.borrow().clone();
    if head.method != Method::POST {
        let failure = Failure::definite(format!("`{}` accepts only POST", head.uri.path()));
        let mut not_allowed = error_response(&(StatusCode::METHOD_NOT_ALLOWED, failure));
        not_allowed.headers_mut().insert(ALLOW, HeaderValue::from_static("POST"));
        return not_allowed;
    }

    let handle_request = async {
        if head.uri.path() == CHECK_PATH {
            endpoint.checks.start(status.config);
            // Both paths share one response type. For a check it is empty, because the web UI polls
            // for the findings.
            return Ok(ParkedAnswer::default());
        }

        let mut request: ParkedRequest = read_request(body).await?;
        if let ParkedRequest::Skip { by, .. } = &mut request {
            *by = operator_name(Some(by.as_str()), peer);
        }
        if let ParkedRequest::Retry(filter) | ParkedRequest::Skip { filter, .. } = &mut request {
            filter.table = filter.table.as_deref().map(unquoted_table_name);
        }
        let answer = send_to_active_instance(&status, request, operator_name(None, peer)).await;
        answer.map_err(|failure| (status_code_for(&failure), failure))
    };
    match handle_request.await {
        Ok(answer) => json_response(StatusCode::OK, &answer),
        Err(error) => error_response(&error),
    }
}

pub(super) async fn read_request<T: DeserializeOwned>(body: Incoming) -> Result<T, RequestError> {
    serde_json::from_slice(&read_body(body).await?).map_err(|error| {
        let failure = Failure::definite("the request is invalid or not supported by this version");
        (StatusCode::BAD_REQUEST, failure.cause(error))
    })
}

pub(super) async fn read_body(body: Incoming) -> Result<Bytes, RequestError> {
    let body = Limited::new(body, MAX_BODY_BYTES).collect().await.map_err(|error| {
        if error.is::<LengthLimitError>() {
            let failure = format!("the request body exceeds {MAX_BODY_BYTES} bytes");
            let failure = Failure::definite(failure).fix("select fewer events per request");
            return (StatusCode::PAYLOAD_TOO_LARGE, failure);
        }
        (
            StatusCode::BAD_REQUEST,
            Failure::definite(format!("cannot read the request body: {error}")),
        )
    })?;
    Ok(body.to_bytes())
}

/// Returns the name that a request has `given`, or else the client's address.
pub(super) fn operator_name(given: Option<&str>, peer: IpAddr) -> String {
    match given {
        Some(name) if !name.trim().is_empty() => name.to_owned(),
        _ => peer.to_canonical().to_string(),
    }
}

/// Returns 400 for invalid input, 503 if a retry may succeed, and 409 for the classes of failure
/// that a retry cannot resolve.
pub(super) fn status_code_for(failure: &Failure) -> StatusCode {
    match failure.class() {
        FailureClass::Configuration => StatusCode::BAD_REQUEST,
        FailureClass::Transient => StatusCode::SERVICE_UNAVAILABLE,
        FailureClass::Fixable | FailureClass::Definite | FailureClass::Poison => {
            StatusCode::CONFLICT
        }
    }
}

/// Builds the JSON response for a failure. All endpoints use the error format of `/parked`.
pub(super) fn error_response((code, failure): &RequestError) -> Response<Full<Bytes>> {
    json_response(*code, &ParkedError::from_failure(failure))
}

pub(super) fn json_response(
    code: StatusCode,
    answer: &impl serde::Serialize,
) -> Response<Full<Bytes>> {
    match serde_json::to_string(answer) {
        Ok(text) => response(code, JSON, text + "\n"),
        Err(error) => response(StatusCode::INTERNAL_SERVER_ERROR, JSON, error.to_string()),
    }
}
