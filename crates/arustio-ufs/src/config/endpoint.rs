//! Validates a mount's endpoint and region. They are untrusted input and determine where requests
//! are sent.

use std::net::{IpAddr, Ipv6Addr};

use super::UfsOptions;
use crate::error::ConfigError;

/// Validates a region name. Its characters are restricted because it becomes part of a host name.
pub(crate) fn checked_region(region: &str) -> Result<String, ConfigError> {
    let is_allowed = |c: char| c.is_ascii_alphanumeric() || c == '-' || c == '_';
    if !region.is_empty() && region.chars().all(is_allowed) {
        Ok(region.to_owned())
    } else {
        Err(ConfigError::InvalidOption {
            key: "region",
            reason: "it may only contain letters, digits, hyphens and underscores, as in \
                     eu-central-1"
                .to_owned(),
        })
    }
}

/// The IPv6 address of the EC2 instance metadata service, which is outside the link-local range.
const EC2_METADATA_V6: Ipv6Addr = Ipv6Addr::new(0xfd00, 0xec2, 0, 0, 0, 0, 0, 0x254);

/// Returns whether `host` is a link-local IP address. Cloud metadata services use such addresses to
/// issue credentials to any process on the machine.
fn is_link_local(host: &str) -> bool {
    let host = host.trim_start_matches('[').trim_end_matches(']');
    host.parse().is_ok_and(is_link_local_address)
}

/// Returns whether `address` is link-local, or is that of a cloud metadata service.
pub(crate) fn is_link_local_address(address: IpAddr) -> bool {
    match address.to_canonical() {
        IpAddr::V4(address) => address.is_link_local(),
        IpAddr::V6(address) => address == EC2_METADATA_V6 || address.is_unicast_link_local(),
    }
}

/// Rejects a `region` or `endpoint` option that could direct requests to something other than a
/// store. Makes no network request.
pub(crate) fn validate_endpoint_options(options: &UfsOptions) -> Result<(), ConfigError> {
    options.get("region").map(checked_region).transpose()?;
    options.get("endpoint").map(checked_endpoint).transpose()?;
    sts_endpoint(options).map(drop)
}

/// Returns the validated `sts_endpoint` option, if it is set.
pub(crate) fn sts_endpoint(options: &UfsOptions) -> Result<Option<String>, ConfigError> {
    let key = "sts_endpoint";
    let checked = options.get(key).map(checked_endpoint).transpose();
    checked.map_err(|error| match error {
        ConfigError::InvalidOption { reason, .. } => ConfigError::InvalidOption { key, reason },
        other => other,
    })
}

pub(crate) fn checked_endpoint(endpoint: &str) -> Result<String, ConfigError> {
    let reject = |reason: &str| {
        Err(ConfigError::InvalidOption {
            key: "endpoint",
            reason: reason.to_owned(),
        })
    };
    // The rest may be other options, including secrets, and must not reach a later error message.
    if endpoint.contains(',') {
        return reject("it contains a comma; repeat -o for each option");
    }
    let with_scheme = if endpoint.contains("://") {
        endpoint.to_owned()
    } else {
        format!("https://{endpoint}")
    };
    let Ok(uri) = with_scheme.parse::<http::Uri>() else {
        return reject("it is not a URL such as http://minio:9000");
    };
    // Requests use this stricter parser, which also normalizes numeric hosts such as `0xa9fea9fe`.
    let url = match reqwest::Url::parse(&with_scheme) {
        Ok(url) => url,

        Err(error) => return reject(&format!("it is not a valid URL: {error}")),
    };
    if !matches!(uri.scheme_str(), Some("http" | "https")) {
        return reject("it must begin with http:// or https://");
    }
    match uri.authority() {
        Some(authority) if authority.as_str().contains('@') => {
            reject("the URL must not contain credentials; pass them as options")
        }
        Some(_) if url.host_str().is_some_and(is_link_local) => {
            reject("link-local addresses are not allowed")
        }
        Some(_) if uri.path() == "/" && uri.query().is_none() && url.fragment().is_none() => {
            Ok(with_scheme.trim_end_matches('/').to_owned())
        }
        Some(_) => reject("specify the scheme, host and port only; the bucket belongs in the URI"),
        None => reject("the host is missing"),
    }
}
