//! The settings of OpenID Connect (OIDC).

use std::net::IpAddr;
use std::path::PathBuf;

use arustio_service::error::ServerError;
use arustio_service::error::invalid_setting;
use arustio_types::redact::redact_url;
use reqwest::Url;
use serde::{Deserialize, Serialize};

/// The `[oidc]` section: users who authenticate with a JWT.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct OidcConfig {
    /// The OpenID Connect issuers whose tokens are accepted. Use the same list on all metadata
    /// servers.
    pub issuers: Vec<IssuerConfig>,
}

/// One OpenID Connect issuer.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct IssuerConfig {
    /// The issuer's URL, exactly as in the `iss` claim of its tokens. Required.
    pub issuer: String,
    /// A value that the `aud` claim must contain. Defaults to `arustio`.
    pub audience: String,
    /// The claim that holds the user name. Defaults to `sub`.
    pub user_claim: String,
    /// The claim that holds the user's groups. Defaults to `groups`.
    pub groups_claim: String,
    /// Text to put before the names of users and groups. Required if there are several issuers, so
    /// that one cannot claim the users of another.
    pub prefix: String,
    /// The URL of the issuer's public keys. By default, it is found by OIDC discovery.
    pub jwks_url: Option<String>,
    /// A PEM file with the CA certificates that verify the issuer. Defaults to those of the system.
    pub ca_file: Option<PathBuf>,
    /// A file with a bearer token to send when fetching the keys, as Kubernetes requires.
    pub token_file: Option<PathBuf>,
}

impl Default for IssuerConfig {
    fn default() -> Self {
        Self {
            issuer: String::new(),
            audience: "arustio".to_owned(),
            user_claim: "sub".to_owned(),
            groups_claim: "groups".to_owned(),
            prefix: String::new(),
            jwks_url: None,
            ca_file: None,
            token_file: None,
        }
    }
}

impl OidcConfig {
    /// Validates the settings. The error names the first invalid one.
    pub fn check(&self) -> Result<(), ServerError> {
        let invalid = |reason: String| invalid_setting("oidc.issuers", reason);
        for (index, one) in self.issuers.iter().enumerate() {
            if [&one.issuer, &one.audience, &one.user_claim].contains(&&String::new()) {
                let reason = "issuer, audience and user_claim must not be empty";
                return Err(invalid(reason.to_owned()));
            }
            issuer_url(one.jwks_url.as_ref().unwrap_or(&one.issuer)).map_err(invalid)?;
            for other in &self.issuers[..index] {
                if one.issuer == other.issuer {
                    return Err(invalid(format!("{} is listed twice", one.issuer)));
                }
                if one.prefix.starts_with(&other.prefix) || other.prefix.starts_with(&one.prefix) {
                    return Err(invalid(format!(
                        "{} and {} could claim each other's users; give each its own prefix, \
                         neither of which starts with the other",
                        other.issuer, one.issuer
                    )));
                }
            }
        }
        Ok(())
    }
}

/// Parses a URL from which an issuer's keys are fetched. It must use HTTPS unless its host is a
/// loopback address, because an attacker who replaces the keys can act as any user of the issuer.
pub(crate) fn issuer_url(text: &str) -> Result<Url, String> {
    let is_safe = |url: &Url| match url.scheme() {
        "https" => true,
        "http" => is_loopback_url(url),
        _ => false,
    };
    let url = Url::parse(text).ok().filter(is_safe);
    url.filter(|url| url.username().is_empty() && url.password().is_none())
        .ok_or_else(|| {
            let text = redact_url(text);
            format!("{text:?} is not an https:// URL, or contains a user name or password")
        })
}

/// Returns whether the host of `url` is this machine.
pub(crate) fn is_loopback_url(url: &Url) -> bool {
    let host = url.host_str().unwrap_or_default();
    let address = host.trim_matches(['[', ']']).parse::<IpAddr>();
    host == "localhost" || address.is_ok_and(|address| address.is_loopback())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn issuers_need_https_and_distinct_prefixes() {
        let check = |issuers: &[(&str, &str)]| {
            let issuers = issuers.iter().map(|(issuer, prefix)| IssuerConfig {
                issuer: (*issuer).to_owned(),
                prefix: (*prefix).to_owned(),
                ..IssuerConfig::default()
            });
            let issuers = issuers.collect();
            OidcConfig { issuers }.check()
        };
        check(&[("https://a", "")]).unwrap();
        check(&[("http://127.0.0.1:1", "a:"), ("http://[::1]", "b:")]).unwrap();
        for invalid in [
            &[("", "")][..],
            &[("http://a", "")],
            &[("https://user:password@a", "")],
            &[("https://a", "a:"), ("https://a", "b:")],
            &[("https://a", ""), ("https://b", "b:")],
            &[("https://a", "ab"), ("https://b", "a")],
        ] {
            assert!(check(invalid).is_err(), "{invalid:?}");
        }
    }
}
