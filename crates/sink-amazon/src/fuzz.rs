//! Provides the fuzz target for the parsers of SQS and SNS responses.

use super::response::{self, BatchResponse, EntryStatus, MAX_ERROR_CODE_BYTES};

/// Checks that no parser panics, that a truncated response confirms nothing, and that error codes
/// are safe to print.
pub fn amazon_response(bytes: &[u8]) {
    response::queue_url(bytes);
    response::queue_attributes(bytes);
    response::topic_attributes(bytes);

    let mut codes = Vec::from_iter(response::error_code(bytes));
    if let Some(batch) = BatchResponse::from_sqs(bytes).or_else(|| BatchResponse::from_sns(bytes)) {
        // A complete JSON or XML document ends with one of these characters.
        assert!(String::from_utf8_lossy(bytes).trim_end().ends_with(['}', ']', '>']));
        // A batch has at most ten entries.
        for index in 0..10 {
            if let EntryStatus::Failed { code, .. } = batch.status(index) {
                codes.extend(code);
            }
        }
    }
    for code in codes {
        assert!(code.len() <= MAX_ERROR_CODE_BYTES);
        assert!(code.bytes().all(|byte| byte.is_ascii_graphic()));
    }
}
