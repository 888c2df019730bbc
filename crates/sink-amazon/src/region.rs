//! Derives endpoints and ARNs from a region's *AWS partition*, which is a set of regions with its
//! own domains.

use pgoutbox_net::aws::EndpointSettings;

const GOVCLOUD: &str = "aws-us-gov";

/// The region prefix, name, domain and dual-stack domain of each AWS partition other than `aws`.
const PARTITIONS: [(&str, &str, &str, &str); 7] = [
    ("cn-", "aws-cn", "amazonaws.com.cn", "api.amazonwebservices.com.cn"),
    ("eusc-", "aws-eusc", "amazonaws.eu", "api.amazonwebservices.eu"),
    ("us-gov-", GOVCLOUD, "amazonaws.com", "api.aws"),
    ("us-iso-", "aws-iso", "c2s.ic.gov", "api.aws.ic.gov"),
    ("us-isob-", "aws-iso-b", "sc2s.sgov.gov", "api.aws.scloud"),
    ("eu-isoe-", "aws-iso-e", "cloud.adc-e.uk", "api.cloud-aws.adc-e.uk"),
    ("us-isof-", "aws-iso-f", "csp.hci.ic.gov", "api.aws.hci.ic.gov"),
];

struct Partition {
    name: &'static str,
    domain: &'static str,
    dual_stack_domain: &'static str,
}

impl Partition {
    fn of(region: &str) -> Self {
        let found = PARTITIONS.into_iter().find(|(prefix, ..)| region.starts_with(prefix));
        let (_, name, domain, dual_stack_domain) =
            found.unwrap_or(("", "aws", "amazonaws.com", "api.aws"));
        Self { name, domain, dual_stack_domain }
    }
}

/// Returns the public endpoint of `service`, which is `sqs` or `sns`. Returns `None` if the region
/// has characters with which it could select a host outside AWS.
pub(super) fn public_endpoint(
    service: &str,
    region: &str,
    settings: &EndpointSettings,
) -> Option<String> {
    let is_dns_label = region.bytes().all(|byte| byte.is_ascii_alphanumeric() || byte == b'-');
    if region.is_empty() || !is_dns_label {
        return None;
    }
    let partition = Partition::of(region);
    let domain =
        if settings.uses_dual_stack { partition.dual_stack_domain } else { partition.domain };
    // In GovCloud, the ordinary IPv4 endpoints are the FIPS endpoints.
    let is_always_fips = partition.name == GOVCLOUD && !settings.uses_dual_stack;
    let suffix = if settings.uses_fips && !is_always_fips { "-fips" } else { "" };
    Some(format!("https://{service}{suffix}.{region}.{domain}"))
}

pub(super) fn topic_arn(region: &str, account: &str, topic: &str) -> String {
    let partition = Partition::of(region).name;
    format!("arn:{partition}:sns:{region}:{account}:{topic}")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn endpoints_and_arns_follow_the_partition() {
        for (region, partition, domain) in [
            ("eu-west-1", "aws", "amazonaws.com"),
            ("cn-north-1", "aws-cn", "amazonaws.com.cn"),
            ("us-gov-west-1", "aws-us-gov", "amazonaws.com"),
            ("eusc-de-east-1", "aws-eusc", "amazonaws.eu"),
        ] {
            let endpoint = public_endpoint("sns", region, &EndpointSettings::default()).unwrap();
            assert_eq!(endpoint, format!("https://sns.{region}.{domain}"));
            assert_eq!(
                topic_arn(region, "1", "mail"),
                format!("arn:{partition}:sns:{region}:1:mail")
            );
        }
        assert_eq!(public_endpoint("sqs", "example.com/", &EndpointSettings::default()), None);
    }

    #[test]
    fn fips_and_dual_stack_select_other_hosts() {
        for (region, uses_fips, uses_dual_stack, host) in [
            ("us-east-1", true, false, "sqs-fips.us-east-1.amazonaws.com"),
            ("us-east-1", false, true, "sqs.us-east-1.api.aws"),
            ("us-gov-west-1", true, false, "sqs.us-gov-west-1.amazonaws.com"),
            ("us-gov-west-1", true, true, "sqs-fips.us-gov-west-1.api.aws"),
        ] {
            let settings =
                EndpointSettings { uses_fips, uses_dual_stack, ..EndpointSettings::default() };
            assert_eq!(public_endpoint("sqs", region, &settings), Some(format!("https://{host}")));
        }
    }
}
