//! Turns the value of `--sqs`, which is a queue's name or URL, into the settings of a sink and the
//! queue name that its route sends to.

use pgoutbox_admin_import::yaml::Mapping;
use pgoutbox_primitives::failure::Failure;

/// The queue that `--sqs` names. The configuration parser validates its parts.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct SqsQueue {
    pub name: String,
    /// The region in the URL's host name. With `None`, the environment's region applies.
    region: Option<String>,
    account: Option<String>,
    /// The URL's scheme, host and port, unless they are those of the region's public endpoint.
    endpoint: Option<String>,
}

impl SqsQueue {
    pub(super) fn parse(text: &str) -> Result<Self, Failure> {
        let invalid = || {
            Failure::configuration("`--sqs` takes a queue's name, or its URL without credentials")
                .fix("write it like `orders.fifo` or `https://sqs.eu-west-1.amazonaws.com/123456789012/orders.fifo`")
        };
        if !text.contains([':', '/']) {
            return Ok(Self { name: text.to_owned(), ..Self::default() });
        }
        if text.contains(['@', '?', '#']) {
            return Err(invalid());
        }
        let (scheme, address) = text.split_once("://").ok_or_else(invalid)?;
        let segments: Vec<&str> = address.trim_end_matches('/').split('/').collect();
        let [host, account, name] = *segments else { return Err(invalid()) };

        let region = region_of(host);
        let is_public = region.is_some_and(|region| host == format!("sqs.{region}.amazonaws.com"));
        Ok(Self {
            name: name.to_owned(),
            region: region.map(str::to_owned),
            account: Some(account.to_owned()),
            endpoint: (!is_public).then(|| format!("{scheme}://{host}")),
        })
    }

    /// Builds the settings under `sinks.NAME.sqs`.
    pub(super) fn settings(&self) -> Mapping {
        let mut settings = Mapping::default();
        if let Some(region) = &self.region {
            settings.set("aws_iam", Mapping::of("region", region.as_str()));
        }
        if let Some(account) = &self.account {
            settings.set("account", account.as_str());
        }
        if let Some(endpoint) = &self.endpoint {
            settings.set("endpoint", endpoint.as_str());
        }
        settings
    }
}

/// Returns the region in one of Amazon's host names. The region follows the service's name, as in
/// `sqs.REGION`. The legacy forms are `REGION.queue`, and `queue` alone for `us-east-1`.
fn region_of(host: &str) -> Option<&str> {
    let domains = [".amazonaws.", ".api.aws", ".api.amazonwebservices."];
    let (labels, _rest) = domains.into_iter().find_map(|domain| host.split_once(domain))?;
    if labels == "queue" {
        return Some("us-east-1");
    }
    if let Some(region) = labels.strip_suffix(".queue") {
        return Some(region);
    }
    labels.split('.').skip_while(|label| !label.starts_with("sqs")).nth(1)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_public_url_gives_the_region_and_any_other_the_endpoint() {
        let public =
            SqsQueue::parse("https://sqs.eu-west-1.amazonaws.com/123456789012/a.fifo").unwrap();
        assert_eq!(public.name, "a.fifo");
        assert_eq!(public.region.as_deref(), Some("eu-west-1"));
        assert_eq!(public.account.as_deref(), Some("123456789012"));
        assert_eq!(public.endpoint, None);

        let local = SqsQueue::parse("http://127.0.0.1:9324/000000000000/a").unwrap();
        assert_eq!(local.region, None);
        assert_eq!(local.endpoint.as_deref(), Some("http://127.0.0.1:9324"));
    }

    #[test]
    fn each_form_of_amazons_host_names_gives_its_region() {
        for (host, region) in [
            ("sqs.eu-west-1.api.aws", "eu-west-1"),
            ("sqs.cn-north-1.api.amazonwebservices.com.cn", "cn-north-1"),
            ("sqs.eusc-de-east-1.amazonaws.eu", "eusc-de-east-1"),
            ("vpce-1.sqs.eu-west-1.vpce.amazonaws.com", "eu-west-1"),
            ("eu-west-1.queue.amazonaws.com", "eu-west-1"),
            ("queue.amazonaws.com", "us-east-1"),
        ] {
            assert_eq!(region_of(host), Some(region), "{host}");
        }
    }

    #[test]
    fn only_a_name_or_the_url_of_a_queue_is_accepted() {
        assert!(SqsQueue::parse("a.fifo").unwrap().settings().is_empty());
        for wrong in ["http://127.0.0.1", "http://u:p@127.0.0.1/1/a", "arn:aws:sqs:eu-west-1:1:a"] {
            assert!(SqsQueue::parse(wrong).is_err(), "{wrong}");
        }
    }
}
