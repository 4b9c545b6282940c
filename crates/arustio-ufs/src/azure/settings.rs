//! Resolves and validates the account, container and endpoint of an Azure mount.

use crate::config::endpoint::checked_endpoint;
use crate::error::ConfigError;
use crate::provider::{Environment, OpenRequest};
use crate::uri::AZURE_CLOUDS;

/// The hosts of Microsoft Entra ID, and the DNS suffix of the storage accounts in their clouds.
const AUTHORITIES: [(&str, &str); 4] = [
    ("login.microsoftonline.com", AZURE_CLOUDS[0]),
    ("login.chinacloudapi.cn", AZURE_CLOUDS[1]),
    ("login.partner.microsoftonline.cn", AZURE_CLOUDS[1]),
    ("login.microsoftonline.us", AZURE_CLOUDS[2]),
];

/// The location of a container.
#[derive(Debug, Clone)]
pub(super) struct AzureSettings {
    pub(super) account: String,
    pub(super) container: String,
    /// The URL of the account, without a trailing slash.
    pub(super) endpoint: String,
    /// Whether the endpoint is Azure's own for this account.
    pub(super) is_azure: bool,
    /// Whether the client's own credentials may be sent to the endpoint.
    pub(super) is_trusted: bool,
}

impl AzureSettings {
    /// Resolves the settings from the URI, the options and the environment, in that order.
    pub(super) fn new(request: &OpenRequest) -> Result<Self, ConfigError> {
        let options = &request.options;
        let environment = &request.environment;
        let mut uri = request.uri.clone();
        let option = options.get("account");
        let own_account = environment.get("AZURE_STORAGE_ACCOUNT_NAME");
        uri.add_azure_account(option.or(own_account).unwrap_or_default());
        let Some((container, account)) = uri.authority().split_once('@') else {
            let reason = "set it to the storage account's name, which has only letters and digits";
            return Err(invalid("account", reason));
        };
        if option.is_some_and(|option| !option.eq_ignore_ascii_case(account)) {
            return Err(invalid("account", "it differs from the account in the URI"));
        }
        let account_url = |suffix: &str| format!("https://{account}.blob.{suffix}");
        // The client's endpoint belongs to one account, and must not stand in for another.
        let own_endpoint = environment.get("AZURE_STORAGE_ENDPOINT");
        let own_endpoint = own_endpoint
            .filter(|url| {
                account_of(url)
                    .or(own_account)
                    .is_none_or(|it| it == account)
            })
            .map(|url| checked_account_url(url, account));
        let own_cloud = own_cloud(environment);
        let endpoint = match (options.get("endpoint"), &own_endpoint, uri.azure_cloud) {
            (Some(url), ..) => checked_account_url(url, account)?,
            (None, Some(own), None) => own.clone()?,
            (None, _, cloud) => account_url(cloud.or(own_cloud).unwrap_or(AZURE_CLOUDS[0])),
        };
        if account_of(&endpoint).is_some_and(|other| other != account) {
            return Err(invalid("endpoint", "it belongs to another storage account"));
        }
        let is_in_own_cloud = own_cloud.is_some_and(|cloud| endpoint == account_url(cloud));
        Ok(Self {
            account: account.to_owned(),
            container: container.to_owned(),
            is_azure: AZURE_CLOUDS.map(account_url).contains(&endpoint),
            is_trusted: is_in_own_cloud || matches!(own_endpoint, Some(Ok(own)) if own == endpoint),
            endpoint,
        })
    }

    /// Returns the endpoint's host and port.
    pub(super) fn authority(&self) -> &str {
        self.endpoint.split('/').nth(2).unwrap_or_default()
    }
}

/// Returns the DNS suffix of the cloud that issues the client's tokens, or `None` if it is unknown.
fn own_cloud(environment: &Environment) -> Option<&'static str> {
    let Some(url) = environment.get("AZURE_AUTHORITY_HOST") else {
        return Some(AZURE_CLOUDS[0]);
    };
    let host = url.trim_start_matches("https://").trim_end_matches('/');
    let found = AUTHORITIES.iter().find(|(known, _)| *known == host);
    found.map(|(_, cloud)| *cloud)
}

/// Returns the account in the host name of an Azure endpoint, or in the path of an emulator's.
fn account_of(url: &str) -> Option<&str> {
    let (_, rest) = url.trim_end_matches('/').split_once("://")?;
    let (host, path) = rest.split_once('/').unzip();
    let host = host.unwrap_or(rest).split(':').next()?;
    if AZURE_CLOUDS.iter().any(|cloud| host.ends_with(cloud)) {
        host.split('.').next()
    } else {
        path
    }
}

/// Validates an endpoint. Its path is empty or, as with emulators, the account's name.
fn checked_account_url(url: &str, account: &str) -> Result<String, ConfigError> {
    let url = url.trim_end_matches('/');
    match url.strip_suffix(&format!("/{account}")) {
        Some(host) if !host.ends_with('/') => Ok(format!("{}/{account}", checked_endpoint(host)?)),
        _ if url.split('/').count() > 3 => {
            let reason = "its path must be empty or, for an emulator, the account's name; the \
                          container belongs in the URI";
            Err(invalid("endpoint", reason))
        }
        _ => checked_endpoint(url),
    }
}

fn invalid(key: &'static str, reason: &str) -> ConfigError {
    let reason = reason.to_owned();
    ConfigError::InvalidOption { key, reason }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::uri::UfsUri;

    fn resolve(uri: &str, options: &[(&str, &str)]) -> Result<AzureSettings, ConfigError> {
        let options = options.iter().copied();
        AzureSettings::new(&OpenRequest::parse(uri, options, Environment::default())?)
    }

    #[test]
    fn every_uri_form_resolves_to_the_blob_endpoint() {
        for uri in [
            "az://c/p",
            "abfss://c@acme.dfs.core.windows.net/p",
            "wasbs://c@acme.blob.core.windows.net",
        ] {
            let found = resolve(uri, &[("account", "acme")]).unwrap();
            assert_eq!(found.endpoint, "https://acme.blob.core.windows.net");
            assert!(found.is_trusted && found.container == "c");
        }
    }

    #[test]
    fn a_mount_cannot_make_another_host_trusted() {
        assert!(resolve("abfss://c@acme.dfs.evil.example", &[]).is_err());
        assert!(resolve("az://c", &[("account", "evil.example/")]).is_err());
        let with = |url| resolve("az://c", &[("account", "acme"), ("endpoint", url)]);
        assert!(with("http://169.254.169.254/acme").is_err());
        for url in [
            "http://acme.blob.core.windows.net",
            "https://acme.blob.core.windows.net.evil.example",
        ] {
            assert!(!with(url).unwrap().is_trusted);
        }
    }

    fn is_trusted(uri: &str, endpoint: Option<&str>, variables: &[(&str, &str)]) -> bool {
        let variables = variables
            .iter()
            .map(|&(name, value)| (name.into(), value.into()));
        let options = endpoint.map(|url| ("endpoint", url));
        let request = OpenRequest::parse(uri, options, Environment::from_vars(variables));
        AzureSettings::new(&request.unwrap()).is_ok_and(|found| found.is_trusted)
    }

    #[test]
    fn own_credentials_stay_in_the_cloud_of_the_client() {
        let in_china = [("AZURE_AUTHORITY_HOST", "https://login.chinacloudapi.cn/")];
        let chinese = "abfss://c@a.dfs.core.chinacloudapi.cn";
        assert!(!is_trusted(chinese, None, &[]));
        assert!(!is_trusted(
            "az://c@a",
            Some("https://a.blob.core.usgovcloudapi.net"),
            &[]
        ));
        assert!(is_trusted(chinese, None, &in_china) && is_trusted("az://c@a", None, &in_china));
        assert!(!is_trusted(
            "abfss://c@a.dfs.core.windows.net",
            None,
            &in_china
        ));
    }

    #[test]
    fn the_endpoint_of_the_client_is_trusted_only_for_its_own_account() {
        let azure = "https://a.blob.core.windows.net";
        let proxy = "https://proxy.example";
        let endpoint = |url| ("AZURE_STORAGE_ENDPOINT", url);
        let named = [endpoint(proxy), ("AZURE_STORAGE_ACCOUNT_NAME", "a")];
        for (url, variables) in [(azure, &[endpoint(azure)][..]), (proxy, &named)] {
            assert!(is_trusted("az://c@a", Some(url), variables));
            assert!(!is_trusted("az://c@b", Some(url), variables));
        }
    }

    #[test]
    fn an_allowed_store_covers_only_its_own_account() {
        let covers = |allowed, uri, account: Option<&str>| {
            let options = account.map(|account| ("account", account));
            let request = OpenRequest::parse(uri, options, Environment::default()).unwrap();
            UfsUri::parse(allowed).unwrap().covers(&request.uri)
        };
        assert!(covers(
            "abfss://c@a.dfs.core.windows.net",
            "az://c/p",
            Some("a")
        ));
        assert!(covers(
            "az://c@a",
            "wasbs://c@a.blob.core.windows.net/p",
            None
        ));
        assert!(!covers("az://c@a", "az://c", Some("b")));
        assert!(!covers("az://c", "az://c", Some("b")) && !covers("az://c", "az://c", None));
        assert!(resolve("az://c@a", &[("account", "b")]).is_err());
    }
}
