//! Parses `sinks.NAME.sqs` and `sinks.NAME.sns`, the sinks for Amazon SQS and SNS, and the `queue`
//! or `topic` of their routes.

mod route;

#[cfg(test)]
#[cfg(feature = "aws")]
mod tests;

use std::time::Duration;

pub(super) use route::check_route;

use super::addressing::DefaultName;
use super::aws::{parse_aws_iam, require_aws_feature};
use super::field::{Field, Fields};
use super::target::parse_destination_name;
use super::{AwsIam, ConfigError, NameRules, TemplateText, http_address};

/// The YAML keys that both services have.
const KEYS: [&str; 6] = ["aws_iam", "account", "endpoint", "timeout", "concurrency", "body"];

const MAX_QUEUE_NAME_BYTES: usize = 80;
const MAX_TOPIC_NAME_BYTES: usize = 256;
const MAX_ATTRIBUTE_NAME_BYTES: usize = 256;
const RESERVED_ATTRIBUTE_PREFIXES: [&str; 2] = ["aws.", "amazon."];
const FIFO_SUFFIX: &str = ".fifo";
const NUMBER_SUFFIX: &str = ":Number";

/// The settings of an `sqs` or `sns` sink.
#[derive(Clone, Debug)]
pub struct AmazonConfig {
    pub service: AmazonService,
    /// The region, and the role to assume.
    pub aws_iam: AwsIam,
    /// The ID of the account that owns the queues or topics. SNS always has one. For SQS, `None`
    /// means the account of the credentials.
    pub account: Option<String>,
    /// The HTTP or HTTPS URL that receives all requests, without credentials, a path or a final
    /// slash. `None` leaves the choice to the AWS environment.
    pub endpoint: Option<String>,
    /// The timeout of one request.
    pub timeout: Duration,
    /// The maximum number of events in flight.
    pub concurrency: usize,
    pub body: BodyEncoding,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AmazonService {
    Sqs,
    Sns,
}

/// How an event's value becomes a message body, which both services require to be text.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum BodyEncoding {
    /// The value is sent unchanged, and rejected unless it is valid text.
    Text,
    Base64,
}

/// The rules for SQS queues. The message key becomes the message group of a FIFO queue.
static QUEUE_RULES: NameRules = NameRules {
    word: "queue",
    requirement: "1 to 80 letters, digits, `_` and `-`, including the optional suffix `.fifo`",
    is_valid: |name| is_valid_name(name, MAX_QUEUE_NAME_BYTES),
    escape: None,
    has_key: true,
    has_partitions: false,
    default: DefaultName::Required,
    read: |field| QUEUE_RULES.check(field, parse_name(field)?),
};

/// The rules for SNS topics. The message key becomes the message group of a FIFO topic.
static SNS_TOPIC_RULES: NameRules = NameRules {
    word: "topic",
    requirement: "1 to 256 letters, digits, `_` and `-`, including the optional suffix `.fifo`",
    is_valid: |name| is_valid_name(name, MAX_TOPIC_NAME_BYTES),
    escape: None,
    has_key: true,
    has_partitions: false,
    default: DefaultName::Required,
    read: |field| SNS_TOPIC_RULES.check(field, parse_name(field)?),
};

impl AmazonConfig {
    /// The maximum number of an event's own headers. A message can have ten attributes, and the
    /// relay needs one for resends and dead letters.
    pub const MAX_HEADERS: usize = 9;

    /// Whether the queue or topic `name` keeps the order of each message group, and discards
    /// duplicates.
    pub fn is_fifo(name: &str) -> bool {
        name.ends_with(FIFO_SUFFIX)
    }

    /// Returns `amount` for the header `amount:Number`, which asks for a message attribute of type
    /// `Number`. The suffix is unambiguous, because an attribute's name cannot contain a colon.
    pub fn number_attribute(header: &str) -> Option<&str> {
        header.strip_suffix(NUMBER_SUFFIX)
    }

    /// Whether both services accept the name of the message attribute for `header`.
    pub fn allows_header(header: &str) -> bool {
        let name = Self::number_attribute(header).unwrap_or(header);
        let has_prefix = |prefix: &str| {
            name.get(..prefix.len()).is_some_and(|start| start.eq_ignore_ascii_case(prefix))
        };
        name.len() <= MAX_ATTRIBUTE_NAME_BYTES
            && name.split('.').all(is_word)
            && !RESERVED_ATTRIBUTE_PREFIXES.into_iter().any(has_prefix)
    }

    /// Identifies where the sink's queues or topics are, by the endpoint, the region and the
    /// account, as far as those are configured.
    pub(super) fn address(&self) -> String {
        let mut parts = vec![self.endpoint.as_deref().unwrap_or(self.service.key())];
        parts.extend(self.aws_iam.region.as_deref());
        parts.extend(self.account.as_deref());
        parts.join(" ")
    }
}

impl AmazonService {
    /// Returns the sink's YAML key, which is also the service's name in host names and signatures.
    pub fn key(self) -> &'static str {
        match self {
            Self::Sqs => "sqs",
            Self::Sns => "sns",
        }
    }

    pub fn name_rules(self) -> &'static NameRules {
        match self {
            Self::Sqs => &QUEUE_RULES,
            Self::Sns => &SNS_TOPIC_RULES,
        }
    }
}

pub(super) fn parse_amazon(
    field: &Field<'_>,
    service: AmazonService,
) -> Result<AmazonConfig, ConfigError> {
    require_aws_feature(field)?;
    if let Some(region) = field.map_with_any_keys()?.get("region") {
        return Err(region.invalid("belongs in `aws_iam`, as in `aws_iam: {region: eu-west-1}`"));
    }
    let fields = field.map_with_keys(&KEYS)?;
    let encodings = [("text", BodyEncoding::Text), ("base64", BodyEncoding::Base64)];
    Ok(AmazonConfig {
        service,
        aws_iam: fields.read("aws_iam", parse_aws_iam)?.unwrap_or_default(),
        account: parse_account(&fields, service)?,
        endpoint: fields.read("endpoint", parse_endpoint)?,
        timeout: fields.read_or("timeout", "15s", |field| {
            field.duration_at_least(Duration::from_millis(100))
        })?,
        concurrency: fields.read_or("concurrency", "320", Field::positive_integer)?,
        body: fields.read_or("body", "text", |field| field.choice(&encodings))?,
    })
}

/// Parses a route's `queue` or `topic`. Amazon's own tools take a URL or an ARN there, so those get
/// an error of their own.
fn parse_name(field: &Field<'_>) -> Result<TemplateText, ConfigError> {
    let template = parse_destination_name(field)?;
    if template.literal().is_some_and(|name| name.starts_with("arn:") || name.contains("://")) {
        return Err(field.invalid(
            "must be a name, not a URL or an ARN: use its last part, and set the sink's `account` \
             and `aws_iam.region`",
        ));
    }
    Ok(template)
}

/// Parses `account`. SNS requires it, because it is part of each topic's ARN.
fn parse_account(
    fields: &Fields<'_>,
    service: AmazonService,
) -> Result<Option<String>, ConfigError> {
    let parse_id = |field: &Field<'_>| {
        field.valid_text("must be an account ID of 12 digits, as in `\"123456789012\"`", |id| {
            id.len() == 12 && id.bytes().all(|byte| byte.is_ascii_digit())
        })
    };
    match service {
        AmazonService::Sqs => fields.read("account", parse_id),
        AmazonService::Sns => fields.require("account", "'000000000000'", parse_id).map(Some),
    }
}

fn parse_endpoint(field: &Field<'_>) -> Result<String, ConfigError> {
    let requirement = "must be `https://host` or `http://host:port`, without credentials or a path: \
                       each route names its queue or topic";
    field.parse_text(requirement, |text| {
        let url = text.trim_end_matches('/');
        let (scheme, address) = url.split_once("://")?;
        let is_valid = matches!(scheme, "http" | "https")
            && !address.contains(['/', '?', '#', '@'])
            && url.parse().is_ok_and(|url| http_address(&url).is_some());
        is_valid.then(|| url.to_owned())
    })
}

fn is_valid_name(name: &str, max_bytes: usize) -> bool {
    name.len() <= max_bytes && is_word(name.strip_suffix(FIFO_SUFFIX).unwrap_or(name))
}

/// Whether `text` is one or more letters, digits, `_` and `-`.
fn is_word(text: &str) -> bool {
    !text.is_empty()
        && text.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"_-".contains(&byte))
}
