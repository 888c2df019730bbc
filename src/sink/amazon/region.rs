//! Derives endpoints and ARNs from a region's *AWS partition*, which is a set of regions with its
//! own domain.

/// The region prefix, name and domain of each AWS partition other than `aws`.
const PARTITIONS: [(&str, &str, &str); 7] = [
    ("cn-", "aws-cn", "amazonaws.com.cn"),
    ("eusc-", "aws-eusc", "amazonaws.eu"),
    ("us-gov-", "aws-us-gov", "amazonaws.com"),
    ("us-iso-", "aws-iso", "c2s.ic.gov"),
    ("us-isob-", "aws-iso-b", "sc2s.sgov.gov"),
    ("eu-isoe-", "aws-iso-e", "cloud.adc-e.uk"),
    ("us-isof-", "aws-iso-f", "csp.hci.ic.gov"),
];

/// Returns the public endpoint of `service`, which is `sqs` or `sns`. Returns `None` if the region
/// has characters with which it could select a host outside AWS.
pub(super) fn default_endpoint(service: &str, region: &str) -> Option<String> {
    let is_dns_label = region.bytes().all(|byte| byte.is_ascii_alphanumeric() || byte == b'-');
    if region.is_empty() || !is_dns_label {
        return None;
    }
    let (_, domain) = partition_and_domain(region);
    Some(format!("https://{service}.{region}.{domain}"))
}

pub(super) fn topic_arn(region: &str, account: &str, topic: &str) -> String {
    let (partition, _) = partition_and_domain(region);
    format!("arn:{partition}:sns:{region}:{account}:{topic}")
}

fn partition_and_domain(region: &str) -> (&'static str, &'static str) {
    let found = PARTITIONS.into_iter().find(|(prefix, ..)| region.starts_with(prefix));
    found.map_or(("aws", "amazonaws.com"), |(_, partition, domain)| (partition, domain))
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
            let endpoint = default_endpoint("sns", region).unwrap();
            assert_eq!(endpoint, format!("https://sns.{region}.{domain}"));
            assert_eq!(
                topic_arn(region, "1", "mail"),
                format!("arn:{partition}:sns:{region}:1:mail")
            );
        }
        assert_eq!(default_endpoint("sqs", "example.com/"), None);
    }
}
