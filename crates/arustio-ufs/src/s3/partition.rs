//! The partitions of AWS and their domains, as in botocore's `partitions.json`.

/// A group of regions that have the same domains.
#[derive(Debug)]
pub(super) struct Partition {
    region_prefix: &'static str,
    pub(super) domain: &'static str,
    /// The domain of the endpoints for IPv4 and IPv6. S3 has those in `domain`.
    pub(super) dual_stack_domain: &'static str,
}

const fn partition(
    region_prefix: &'static str,
    domain: &'static str,
    dual_stack_domain: &'static str,
) -> Partition {
    Partition {
        region_prefix,
        domain,
        dual_stack_domain,
    }
}

/// The commercial regions and GovCloud.
const DEFAULT: Partition = partition("", "amazonaws.com", "api.aws");

pub(super) const PARTITIONS: [Partition; 7] = [
    partition("cn-", "amazonaws.com.cn", "api.amazonwebservices.com.cn"),
    partition("eusc-", "amazonaws.eu", "api.amazonwebservices.eu"),
    partition("us-iso-", "c2s.ic.gov", "api.aws.ic.gov"),
    partition("us-isob-", "sc2s.sgov.gov", "api.aws.scloud"),
    partition("eu-isoe-", "cloud.adc-e.uk", "api.cloud-aws.adc-e.uk"),
    partition("us-isof-", "csp.hci.ic.gov", "api.aws.hci.ic.gov"),
    DEFAULT,
];

impl Partition {
    pub(super) fn of(region: &str) -> &'static Self {
        let found = PARTITIONS
            .iter()
            .find(|it| region.starts_with(it.region_prefix));
        found.unwrap_or(&DEFAULT)
    }
}
