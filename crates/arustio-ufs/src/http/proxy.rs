//! Detects the HTTP proxy used for a store, for error messages.
//!
//! The HTTP client applies the standard proxy variables itself. This module evaluates the same
//! variables, so that a proxy outage is not reported as a failure of the store.

use http::Uri;
use hyper_util::client::proxy::matcher::Matcher;

use crate::provider::Environment;

/// Returns the host and port of the proxy used for `url` and the environment variable that sets it,
/// or `None` if no proxy applies. The proxy's credentials are never included.
pub(crate) fn find_proxy(url: &str, environment: &Environment) -> Option<(String, &'static str)> {
    let url: Uri = url.parse().ok()?;
    let scheme_variables = match url.scheme_str() {
        Some("https") => ["HTTPS_PROXY", "https_proxy"],
        _ => ["HTTP_PROXY", "http_proxy"],
    };
    let names = scheme_variables
        .into_iter()
        .chain(["ALL_PROXY", "all_proxy"]);
    let mut set = names.filter_map(|name| Some((name, environment.get(name)?)));
    let (variable, proxy) = set.next()?;
    let no_proxy = environment.get("NO_PROXY");
    let no_proxy = no_proxy.or_else(|| environment.get("no_proxy"));
    let matcher = Matcher::builder().all(proxy);
    let matcher = matcher.no(no_proxy.unwrap_or_default()).build_lossy();
    matcher.intercept(&url)?;
    // A parser takes the end of a password with an unescaped `@` or `/` for the host.
    let address = proxy.rsplit('@').next()?.rsplit("://").next()?;
    Some((address.split(['/', '?']).next()?.to_owned(), variable))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn proxy_is_reported_with_its_variable_and_without_its_password() {
        let proxy_for = |url: &str, variables: &[(&str, &str)]| {
            let variables = variables.iter();
            let owned = variables.map(|(name, value)| ((*name).to_owned(), (*value).to_owned()));
            let environment = Environment::from_vars(owned);
            find_proxy(url, &environment).map(|(proxy, name)| format!("{proxy} {name}"))
        };
        let set = [
            ("HTTPS_PROXY", "http://me:a@hush@proxy:3128"),
            ("all_proxy", "other:1"),
            ("NO_PROXY", "minio.local,10.0.0.0/8"),
        ];
        let found = proxy_for("https://bucket.s3.amazonaws.com", &set);
        assert_eq!(found.as_deref(), Some("proxy:3128 HTTPS_PROXY"));
        let found = proxy_for("http://store:9000/bucket", &set);
        assert_eq!(found.as_deref(), Some("other:1 all_proxy"));
        assert_eq!(proxy_for("http://minio.local:9000/bucket", &set), None);
        assert_eq!(proxy_for("http://10.1.2.3:9000/bucket", &set), None);
        assert_eq!(proxy_for("http://store:9000/bucket", &[]), None);
    }
}
