//! Resolves and validates the repository, the endpoint and the token of a mount.

use percent_encoding::percent_decode_str;
use reqwest::Url;

use super::client::parse_url;
use crate::error::ConfigError;
use crate::provider::OpenRequest;
use crate::uri::UfsUri;

const DEFAULT_ENDPOINT: &str = "https://huggingface.co";
/// Maximum length of a file's path, in bytes. It equals the limit of S3.
const MAX_PATH_BYTES: usize = 1024;

/// Returns whether `uri` refers to a data set, its `OWNER/REPO`, and its revision.
pub(super) fn parse_repository(uri: &UfsUri) -> Result<(bool, String, String), ConfigError> {
    let (path, revision) = uri.path().split_once('@').unwrap_or((uri.path(), "main"));
    let revision = percent_decode_str(revision).decode_utf8_lossy();
    let is_dataset = uri.authority() == "datasets";
    let name = if is_dataset {
        path.to_owned()
    } else {
        format!("{}/{path}", uri.authority())
    };
    let is_allowed = |c: char| c.is_ascii_alphanumeric() || "._-/".contains(c);
    let is_valid = name.split('/').count() == 2 && name.chars().all(is_allowed);
    if is_valid && is_valid_path(&name) && is_valid_path(&revision) {
        return Ok((is_dataset, name, revision.into_owned()));
    }
    Err(ConfigError::InvalidUri {
        uri: uri.to_string(),
        reason: "expected hf://OWNER/REPO or hf://datasets/OWNER/REPO, with an optional @REVISION",
    })
}

/// Returns the Hub that has the repository.
pub(super) fn endpoint(request: &OpenRequest) -> Result<Url, ConfigError> {
    let mut url = match request.options.get("endpoint") {
        Some(endpoint) => parse_url(endpoint),
        None => own_endpoint(request),
    }?;
    url.set_query(None);
    Ok(url)
}

/// Returns the token to send to `endpoint`, and the advice for a request that is denied.
///
/// `HF_TOKEN` is sent only to this process's own Hub. Otherwise, the creator of a mount could
/// collect the token of every client.
pub(super) fn select_token<'a>(
    request: &'a OpenRequest,
    endpoint: &Url,
) -> (Option<&'a str>, &'static str) {
    let is_own = own_endpoint(request).is_ok_and(|own| {
        own.as_str().trim_end_matches('/') == endpoint.as_str().trim_end_matches('/')
    });
    match request.environment.get("HF_TOKEN") {
        _ if request.mount_credentials_only => (
            None,
            "set HF_TOKEN on the servers and add the repository to identity.allowed_stores",
        ),
        _ if !is_own => (
            None,
            "set HF_TOKEN, and set HF_ENDPOINT to the mount's endpoint",
        ),
        None => (None, "set HF_TOKEN to a token that can read it"),
        Some(token) => (
            Some(token.trim()),
            "check that HF_TOKEN is valid and can read it",
        ),
    }
}

/// Returns whether `path` is a relative path that stays below the URL that it is appended to.
pub(super) fn is_valid_path(path: &str) -> bool {
    path.len() <= MAX_PATH_BYTES
        && !path.chars().any(char::is_control)
        && path.split('/').all(|name| !matches!(name, "" | "." | ".."))
}

/// Returns the Hub that this process is configured to use.
fn own_endpoint(request: &OpenRequest) -> Result<Url, ConfigError> {
    let configured = request.environment.get("HF_ENDPOINT");
    parse_url(configured.unwrap_or(DEFAULT_ENDPOINT))
}
