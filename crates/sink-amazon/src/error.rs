//! Classifies the errors of SQS and SNS by their codes. The status says little: throttling and a
//! missing queue can both be 400.
//!
//! An event is poison only if the code proves that it is at fault, because a route with `refused:
//! drop` then discards it.

use pgoutbox_config::{AmazonConfig, AmazonService};
use pgoutbox_primitives::failure::{Failure, FailureClass, FailureKind, FailureScope};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum ErrorCause {
    Throttled,
    /// The queue or topic does not exist.
    Missing,
    AccessDenied,
    /// The destination's KMS key cannot be used.
    EncryptionKey,
    /// The credentials or the signature are expired or invalid.
    Credentials,
    InvalidContents,
    TooLong,
    /// Something in the request is invalid. That may be a message's size, but also the
    /// destination's name or settings.
    InvalidParameter,
    Other,
}

impl ErrorCause {
    pub(super) fn of(failure: &Failure) -> Self {
        failure.error_code().map_or(Self::Other, Self::from_code)
    }

    /// Whether a batch that was refused as a whole may contain messages that are acceptable alone.
    pub(super) fn depends_on_messages(self) -> bool {
        matches!(self, Self::InvalidContents | Self::TooLong | Self::InvalidParameter)
    }

    /// Classifies a current or legacy error code. A response without a code gets one from its
    /// status, such as `HTTP_429`.
    fn from_code(code: &str) -> Self {
        match code.trim_start_matches("AWS.SimpleQueueService.").trim_end_matches("Exception") {
            "RequestThrottled"
            | "Throttling"
            | "Throttled"
            | "TooManyRequests"
            | "RequestLimitExceeded"
            | "KmsThrottled"
            | "KMSThrottling"
            | "KMS.Throttling"
            | "HTTP_429" => Self::Throttled,
            "QueueDoesNotExist" | "NonExistentQueue" | "NotFound" => Self::Missing,
            "AccessDenied" | "AuthorizationError" | "NotAuthorized" => Self::AccessDenied,
            "ExpiredToken"
            | "RequestExpired"
            | "RequestInTheFuture"
            | "RequestTimeTooSkewed"
            | "InvalidClientTokenId"
            | "InvalidAccessKeyId"
            | "UnrecognizedClient"
            | "InvalidSecurity"
            | "InvalidSignature"
            | "IncompleteSignature"
            | "SignatureDoesNotMatch"
            | "MissingAuthenticationToken" => Self::Credentials,
            "InvalidMessageContents" => Self::InvalidContents,
            "BatchRequestTooLong" => Self::TooLong,
            "InvalidParameter"
            | "InvalidParameterValue"
            | "InvalidParameterCombination"
            | "ParameterValueInvalid"
            | "InvalidAttributeName"
            | "InvalidAttributeValue"
            | "MissingParameter"
            | "MissingRequiredParameter"
            | "Validation"
            | "ValidationError"
            | "HTTP_413" => Self::InvalidParameter,
            code if is_from_kms(code) => Self::EncryptionKey,
            _ => Self::Other,
        }
    }
}

/// An operation on one queue or topic.
#[derive(Clone, Copy)]
pub(super) struct Operation<'a> {
    pub service: AmazonService,
    /// The name in the API, such as `SendMessageBatch`.
    pub action: &'static str,
    pub region: &'a str,
    pub destination: &'a str,
}

impl Operation<'_> {
    pub(super) fn sends_messages(self) -> bool {
        self.action.ends_with("Batch")
    }

    /// Returns the IAM action that allows this operation. IAM has no separate actions for batches.
    fn permission(self) -> String {
        format!("{}:{}", self.service.key(), self.action.trim_end_matches("Batch"))
    }

    /// Builds the failure for the error of a request, or of one message in a batch.
    /// `is_server_fault` is true for a 5xx status, and for a message's error without `SenderFault`.
    /// If a request with several messages fails as poison, the caller must find out which one is at
    /// fault.
    pub(super) fn failure(self, code: &str, is_server_fault: bool) -> Failure {
        let Self { service, action, region, destination } = self;
        // This is "queue" or "topic".
        let word = service.name_rules().word;
        let subject = format!("{word} `{destination}`");

        let failure = match ErrorCause::from_code(code) {
            ErrorCause::Throttled => {
                // The standard topics of an account share one quota. A FIFO topic has its own
                // quotas, and the KMS quota concerns only encrypted topics.
                let is_for_account = service == AmazonService::Sns
                    && !AmazonConfig::is_fifo(destination)
                    && !is_from_kms(code);
                let scope =
                    if is_for_account { FailureScope::Sink } else { FailureScope::Destination };
                Failure::transient(format!("AWS throttles the requests for {subject}"))
                    .fix("wait: the relay slows down and retries; for more throughput, raise the quota")
                    .with_kind(FailureKind::Throttled)
                    .with_scope(scope)
            }
            // SQS hides a queue from an identity that lacks the permission.
            ErrorCause::Missing if service == AmazonService::Sqs => Failure::fixable(format!(
                "{subject} does not exist in `{region}`, or access to it is denied"
            ))
            .fix(format!(
                "create the queue, allow `{}` on it for the relay's IAM identity, \
                 or correct the route's `queue` or the sink's region and `account`",
                self.permission()
            )),
            ErrorCause::Missing => {
                Failure::fixable(format!("{subject} does not exist in `{region}`")).fix(format!(
                    "create the {word}, or correct the route's `{word}` \
                     or the sink's region and `account`"
                ))
            }
            ErrorCause::AccessDenied => {
                let permission = self.permission();
                Failure::fixable(format!("access to {subject} is denied"))
                    .fix(format!("allow `{permission}` on the {word} for the relay's IAM identity"))
            }
            ErrorCause::EncryptionKey => {
                Failure::fixable(format!("the KMS key of {subject} cannot be used"))
                    .fix("enable the key, and allow `kms:GenerateDataKey` and `kms:Decrypt`")
            }
            ErrorCause::Credentials => {
                Failure::fixable("AWS rejects the relay's credentials or signature")
                    .fix("renew the AWS credentials, and check the region and this machine's clock")
                    .with_scope(FailureScope::Sink)
            }
            _ if is_server_fault => {
                let failure = Failure::transient(format!("`{action}` failed for {subject}"))
                    .fix("check the service's health; the relay keeps retrying")
                    .with_scope(FailureScope::Unknown);
                if self.sends_messages() { failure.in_doubt() } else { failure }
            }
            ErrorCause::InvalidContents if self.sends_messages() => Failure::new(
                FailureClass::Poison,
                format!("{subject} rejects the event's characters"),
            )
            .fix("set the sink's `body: base64`"),
            ErrorCause::TooLong if self.sends_messages() => {
                too_large(format!("the event is too large for {subject}"))
            }
            _ if self.sends_messages() => {
                Failure::fixable(format!("`{action}` was refused for {subject}"))
                    .fix(format!(
                        "check the {word}'s `MaximumMessageSize`, the event's headers, \
                     and the sink's `endpoint`, region and `account`"
                    ))
                    .with_scope(FailureScope::Unknown)
            }
            _ => Failure::fixable(format!("`{action}` was refused for {subject}"))
                .fix("check the sink's `endpoint`, region and `account`"),
        };
        failure.code(code)
    }

    /// Builds the failure for a request or a message without a usable response.
    pub(super) fn unanswered(self, reason: &str) -> Failure {
        let Self { action, destination, .. } = self;
        let failure = Failure::transient(format!(
            "`{action}` for `{destination}` got no valid response: {reason}"
        ))
        .fix("check the network and the sink's `endpoint`, or raise its `timeout`");
        if self.sends_messages() {
            failure.unacknowledged().with_scope(FailureScope::Unknown)
        } else {
            // This has the code and kind that `unacknowledged` sets, but no event is in doubt.
            failure.code("unconfirmed").with_kind(FailureKind::TimedOut)
        }
    }
}

/// Builds the failure for an event that exceeds its destination's size limit.
pub(super) fn too_large(message: String) -> Failure {
    Failure::new(FailureClass::Poison, message)
        .fix("raise the `MaximumMessageSize` of the queue or topic")
}

pub(super) fn is_access_denied(failure: &Failure) -> bool {
    ErrorCause::of(failure) == ErrorCause::AccessDenied
}

pub(super) fn is_missing(failure: &Failure) -> bool {
    ErrorCause::of(failure) == ErrorCause::Missing
}

fn is_from_kms(code: &str) -> bool {
    code.starts_with("Kms") || code.starts_with("KMS")
}

#[cfg(test)]
mod tests {
    use super::*;

    const SEND: Operation<'_> = Operation {
        service: AmazonService::Sqs,
        action: "SendMessageBatch",
        region: "eu-west-1",
        destination: "mail",
    };

    #[test]
    fn the_code_decides_what_is_at_fault() {
        use FailureClass::{Fixable, Poison, Transient};

        for (code, is_server_fault, class, scope) in [
            ("KMS.ThrottlingException", false, Transient, FailureScope::Destination),
            ("KmsDisabled", false, Fixable, FailureScope::Destination),
            ("AWS.SimpleQueueService.NonExistentQueue", false, Fixable, FailureScope::Destination),
            ("ExpiredTokenException", false, Fixable, FailureScope::Sink),
            ("InvalidParameter", false, Fixable, FailureScope::Unknown),
            ("HTTP_413", false, Fixable, FailureScope::Unknown),
            ("InvalidMessageContents", false, Poison, FailureScope::Event),
            ("InvalidMessageContents", true, Transient, FailureScope::Unknown),
        ] {
            let failure = SEND.failure(code, is_server_fault);
            assert_eq!((failure.class(), failure.scope()), (class, scope), "{code}");
            assert_eq!(failure.is_in_doubt(), is_server_fault, "{code}");
        }
    }

    #[test]
    fn only_the_throttling_of_a_standard_topic_concerns_the_whole_sink() {
        let publish = Operation { service: AmazonService::Sns, action: "PublishBatch", ..SEND };
        assert_eq!(publish.failure("Throttling", false).scope(), FailureScope::Sink);
        let fifo = Operation { destination: "mail.fifo", ..publish };
        assert_eq!(fifo.failure("Throttling", false).scope(), FailureScope::Destination);
        assert_eq!(publish.failure("KMSThrottling", false).scope(), FailureScope::Destination);
        assert_eq!(SEND.failure("RequestThrottled", false).scope(), FailureScope::Destination);
    }

    #[test]
    fn a_missing_queue_may_be_a_missing_permission() {
        let lookup = Operation { action: "GetQueueUrl", ..SEND };
        for (operation, permission) in [(lookup, "`sqs:GetQueueUrl`"), (SEND, "`sqs:SendMessage`")]
        {
            let failure = operation.failure("QueueDoesNotExist", false);
            assert!(failure.to_string().contains("or access to it is denied"), "{failure}");
            assert!(failure.known_fix().unwrap().contains(permission), "{permission}");
        }
    }

    #[test]
    fn a_failed_lookup_says_nothing_about_an_event() {
        let lookup = Operation { action: "GetQueueUrl", ..SEND };
        assert!(!lookup.failure("InvalidMessageContents", false).is_caused_by_event());
        assert!(!lookup.unanswered("timed out").is_in_doubt());
    }
}
