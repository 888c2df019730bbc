//! Converts the Java producer's SASL and JAAS settings to those of the `kafka` sink, for `pgoutbox
//! import`.

use pgoutbox_config::ConfigError;

use super::Producer;
use crate::connector::Setting;
use crate::reference::{secret_reference, translate_value};
use crate::yaml::Mapping;

const SUPPORTED_MECHANISMS: [&str; 5] =
    ["PLAIN", "SCRAM-SHA-256", "SCRAM-SHA-512", "OAUTHBEARER", "AWS_MSK_IAM"];

/// The property for the OAuth token endpoint, which has the same name in Java and in librdkafka.
const TOKEN_URL: &str = "sasl.oauthbearer.token.endpoint.url";

/// Amazon's class for IAM logins with the mechanism OAUTHBEARER.
const IAM_HANDLER: &str = "IAMOAuthBearerLoginCallbackHandler";

/// Adds the login to the sink's own settings, `kafka`, and to its librdkafka `properties`. Fails if
/// pgoutbox does not support the SASL mechanism.
pub(super) fn add_sasl_settings(
    producer: Producer<'_>,
    kafka: &mut Mapping,
    properties: &mut Mapping,
) -> Result<(), ConfigError> {
    let jaas = producer.get("sasl.jaas.config").map_or("", |setting| &setting.value);
    let handler = producer.get("sasl.login.callback.handler.class");
    // This option is not needed. The lookup only keeps it from being reported as unused.
    producer.get("sasl.client.callback.handler.class");

    let Some(mechanism) = producer.get("sasl.mechanism") else {
        if let Some(protocol) = producer.get("security.protocol")
            && protocol.value.to_ascii_uppercase().starts_with("SASL")
        {
            let problem = "uses SASL without `sasl.mechanism`, which means GSSAPI: pgoutbox does not support it";
            return Err(protocol.invalid(problem));
        }
        return Ok(());
    };
    if !SUPPORTED_MECHANISMS.contains(&&*mechanism.value) {
        let problem = format!(
            "is `{}`: pgoutbox supports {}",
            mechanism.value,
            SUPPORTED_MECHANISMS.join(", ")
        );
        return Err(mechanism.invalid(&problem));
    }

    if mechanism.value == "AWS_MSK_IAM" || handler.is_some_and(|it| it.value.contains(IAM_HANDLER))
    {
        properties.set_with_comments(aws_notes(jaas), "sasl.mechanism", "AWS_MSK_IAM");
        add_aws_role(kafka, jaas);
        return Ok(());
    }

    properties.set("sasl.mechanism", mechanism.value.as_str());
    match (mechanism.value.as_str(), producer.get(TOKEN_URL)) {
        ("OAUTHBEARER", Some(url)) => add_oidc_client(properties, url, jaas),
        ("OAUTHBEARER", None) => {
            let note =
                "Set a command that prints a token; the connector uses a Java class for this.";
            let placeholder_command = "kafka-token";
            kafka.set_with_comments(vec![note.to_owned()], "token_command", placeholder_command);
        }
        _ => add_password_login(properties, jaas),
    }
    Ok(())
}

/// Returns the value of the option `name` in a JAAS configuration, which has the form `… required
/// name="value" …;`. The value can also be in single quotes, or unquoted.
fn jaas_option<'a>(jaas: &'a str, name: &str) -> Option<&'a str> {
    let mut rest = jaas;
    while let Some((before, after)) = rest.split_once('=') {
        let after = after.trim_start();
        let (value, tail) = match after.chars().next() {
            Some(quote @ ('"' | '\'')) => {
                // The value ends at the next unescaped quote.
                let mut is_escaped = false;
                after.get(1..)?.split_once(|c| {
                    let ends = c == quote && !is_escaped;
                    is_escaped = c == '\\' && !is_escaped;
                    ends
                })?
            }
            _ => after.split_once([' ', '\n', ';']).unwrap_or((after, "")),
        };
        if before.split_whitespace().next_back() == Some(name) {
            // A leading backslash suggests that the quotes themselves were escaped, so the value is
            // unreliable.
            return Some(value).filter(|value| !value.starts_with('\\'));
        }
        rest = tail;
    }
    None
}

/// Adds an OIDC login with the token endpoint `url`, from the JAAS options `clientId`,
/// `clientSecret`, `scope` and `extension_NAME`.
fn add_oidc_client(properties: &mut Mapping, url: &Setting, jaas: &str) {
    properties.set("sasl.oauthbearer.method", "oidc");
    let url = translate_value(&url.value, "KAFKA_TOKEN_URL");
    properties.set_with_comments(url.notes, TOKEN_URL, url.text);
    let id = translate_value(
        jaas_option(jaas, "clientId").unwrap_or("${env:KAFKA_CLIENT_ID}"),
        "KAFKA_CLIENT_ID",
    );
    properties.set_with_comments(id.notes, "sasl.oauthbearer.client.id", id.text);
    let password = secret_reference(
        jaas_option(jaas, "clientSecret").unwrap_or_default(),
        "KAFKA_CLIENT_SECRET",
    );
    properties.set_with_comments(password.notes, "sasl.oauthbearer.client.secret", password.text);
    if let Some(scope) = jaas_option(jaas, "scope") {
        let scope = translate_value(scope, "KAFKA_SCOPE");
        properties.set_with_comments(scope.notes, "sasl.oauthbearer.scope", scope.text);
    }

    // Each `extension_NAME="VALUE"` becomes `NAME=VALUE`.
    let extensions = jaas.split("extension_").skip(1).filter_map(|rest| {
        let (name, rest) = rest.split_once("=\"")?;
        let (value, _) = rest.split_once('"')?;
        Some(format!("{name}={value}"))
    });
    let extensions: Vec<String> = extensions.collect();
    if !extensions.is_empty() {
        let extensions = translate_value(&extensions.join(","), "KAFKA_EXTENSIONS");
        properties.set_with_comments(
            extensions.notes,
            "sasl.oauthbearer.extensions",
            extensions.text,
        );
    }
}

/// Adds `aws_iam` to the sink, if the JAAS configuration names an IAM role to assume.
fn add_aws_role(kafka: &mut Mapping, jaas: &str) {
    let Some(arn) = jaas_option(jaas, "awsRoleArn") else { return };
    let mut iam = Mapping::default();
    let arn = translate_value(arn, "KAFKA_ROLE_ARN");
    iam.set_with_comments(arn.notes, "role_arn", arn.text);
    if let Some(id) = jaas_option(jaas, "awsRoleExternalId") {
        let id = secret_reference(id, "KAFKA_ROLE_EXTERNAL_ID");
        iam.set_with_comments(id.notes, "external_id", id.text);
    }
    if let Some(name) = jaas_option(jaas, "awsRoleSessionName") {
        let name = translate_value(name, "KAFKA_ROLE_SESSION_NAME");
        iam.set_with_comments(name.notes, "session_name", name.text);
    }
    kafka.set("aws_iam", iam);
}

/// Returns a comment for each AWS identity option in `jaas` that the user must carry over manually.
fn aws_notes(jaas: &str) -> Vec<String> {
    let notes = [
        ("awsProfileName", "Set `AWS_PROFILE` to the connector's `awsProfileName`."),
        (
            "awsRoleAccessKeyId",
            "Set `AWS_ACCESS_KEY_ID` and `AWS_SECRET_ACCESS_KEY` to the connector's access key.",
        ),
        ("awsRoleArn", "Set `aws_iam.role_arn` to the connector's `awsRoleArn`."),
    ];
    // The role's ARN is imported, unless its value cannot be parsed.
    let needs_manual_step = |name: &str| {
        jaas.contains(name) && (name != "awsRoleArn" || jaas_option(jaas, name).is_none())
    };
    notes
        .into_iter()
        .filter(|(name, _)| needs_manual_step(name))
        .map(|(_, note)| note.to_owned())
        .collect()
}

/// Adds the user name and a reference to the password, for PLAIN and SCRAM.
fn add_password_login(properties: &mut Mapping, jaas: &str) {
    let user = translate_value(
        jaas_option(jaas, "username").unwrap_or("${env:KAFKA_USERNAME}"),
        "KAFKA_USERNAME",
    );
    properties.set_with_comments(user.notes, "sasl.username", user.text);
    let password =
        secret_reference(jaas_option(jaas, "password").unwrap_or_default(), "KAFKA_PASSWORD");
    properties.set_with_comments(password.notes, "sasl.password", password.text);
}
