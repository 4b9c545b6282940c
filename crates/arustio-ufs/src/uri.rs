//! Parsing and formatting of store URIs such as `s3://bucket/prefix`.
//!
//! A URI is parsed once, where it enters the program, and is displayed without secrets. Its path is
//! the key prefix and is taken literally: it is not percent-decoded, because an object key may
//! contain `%`.

use std::fmt;

use crate::error::ConfigError;

/// The type of a store, as selected by the scheme of its URI.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub enum Scheme {
    /// Amazon S3 or an S3-compatible store.
    S3,
    /// Google Cloud Storage.
    Gcs,
    /// Azure Blob Storage.
    Azure,
    /// A repository on the Hugging Face Hub.
    HuggingFace,
    /// A directory on this machine.
    File,
    /// A store in the memory of this process.
    Mem,
}

/// The accepted names of each scheme, with the canonical name first.
const SCHEME_NAMES: [(Scheme, &[&str]); 6] = [
    (Scheme::S3, &["s3", "s3a"]),
    (Scheme::Gcs, &["gs", "gcs"]),
    (Scheme::Azure, &["az", "abfs", "abfss", "wasb", "wasbs"]),
    (Scheme::HuggingFace, &["hf"]),
    (Scheme::File, &["file", "local"]),
    (Scheme::Mem, &["mem"]),
];

/// The schemes that are deliberately unsupported, each with what to do instead.
const REJECTED_SCHEMES: [(&str, &str); 2] = [
    ("s3n", "use s3:// with the same bucket and prefix"),
    (
        "https",
        "use the store's own scheme, such as s3:// or hf://, or copy the files to a bucket; \
         `arustio fs unmount` removes an existing mount",
    ),
];

/// The DNS suffixes of Azure storage accounts in the public, Chinese and US government clouds.
pub(crate) const AZURE_CLOUDS: [&str; 3] = [
    "core.windows.net",
    "core.chinacloudapi.cn",
    "core.usgovcloudapi.net",
];

impl Scheme {
    /// Returns all schemes, including those that this build has no provider for.
    pub fn all() -> impl Iterator<Item = Self> {
        SCHEME_NAMES.into_iter().map(|(scheme, _)| scheme)
    }

    /// Returns the scheme's canonical name, such as `s3`.
    pub fn name(self) -> &'static str {
        match self {
            Self::S3 => "s3",
            Self::Gcs => "gs",
            Self::Azure => "az",
            Self::HuggingFace => "hf",
            Self::File => "file",
            Self::Mem => "mem",
        }
    }

    /// Returns whether stores of this type can only be read.
    pub fn is_read_only(self) -> bool {
        self == Self::HuggingFace
    }

    fn parse(text: &str) -> Result<Self, ConfigError> {
        let lowercase = text.to_ascii_lowercase();
        if let Some((_, hint)) = REJECTED_SCHEMES
            .into_iter()
            .find(|(name, _)| *name == lowercase)
        {
            return Err(ConfigError::RejectedScheme {
                scheme: lowercase,
                hint,
            });
        }
        for (scheme, names) in SCHEME_NAMES {
            if names.contains(&lowercase.as_str()) {
                return Ok(scheme);
            }
        }
        let all = SCHEME_NAMES
            .iter()
            .flat_map(|(_, names)| names.iter().copied());
        Err(ConfigError::UnknownScheme {
            nearest: nearest(&lowercase, all.clone()),
            known: all
                .map(|name| format!("{name}://"))
                .collect::<Vec<_>>()
                .join(", "),
            scheme: lowercase,
        })
    }
}

/// Returns the candidate in `known` that is closest to `typed` by Damerau-Levenshtein distance, or
/// `None` if none is close.
pub(crate) fn nearest<'a>(typed: &str, known: impl Iterator<Item = &'a str>) -> Option<String> {
    known
        .map(|word| (strsim::damerau_levenshtein(typed, word), word))
        .filter(|(distance, word)| *distance <= (word.len() / 3).max(1))
        .min()
        .map(|(_, word)| word.to_owned())
}

/// A parsed store URI: its scheme, authority (bucket, container or name) and path.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct UfsUri {
    scheme: Scheme,
    authority: String,
    path: String,
    /// The DNS suffix of the account's host name, if an Azure URI had one.
    pub(crate) azure_cloud: Option<&'static str>,
}

/// Returns a store's URI as an error may show it. In a valid URI, an `@` does not follow
/// credentials, so the Azure container or the repository before it is not redacted.
pub fn redact_store_uri(text: &str) -> String {
    match UfsUri::parse(text) {
        Ok(_) if !text.contains('?') => text.to_owned(),
        _ => arustio_types::redact::redact_url(text),
    }
}

impl UfsUri {
    /// Parses a URI such as `s3a://bucket/prefix`, `file:///srv/data` or `mem://test`. Fails if it
    /// is malformed, has an unknown scheme or contains credentials.
    pub fn parse(text: &str) -> Result<Self, ConfigError> {
        let uri = Self::parse_stored(text)?;
        let has_query = text
            .split_once('?')
            .is_some_and(|(_, rest)| rest.contains('='));
        if has_query && uri.scheme != Scheme::File {
            return Err(ConfigError::InvalidUri {
                uri: arustio_types::redact::redact_url(text),
                reason: "it must not have a query; pass credentials as options",
            });
        }
        Ok(uri)
    }

    /// Parses the URI of an existing mount, whose prefix may look like a query.
    pub fn parse_stored(text: &str) -> Result<Self, ConfigError> {
        let reject = |reason| {
            Err(ConfigError::InvalidUri {
                uri: match text.split_once('=') {
                    // This is a misplaced option.
                    Some((key, _)) if !key.contains("://") => format!("{key}=REDACTED"),
                    _ => arustio_types::redact::redact_url(text),
                },
                reason,
            })
        };
        let Some((scheme, rest)) = text.split_once("://") else {
            return reject(
                "it has no scheme; use a form such as s3://bucket/prefix or file:///directory",
            );
        };
        let scheme = Scheme::parse(scheme)?;
        if rest.chars().any(char::is_control) {
            return reject("it contains a control character");
        }
        let (authority, path) = match rest.split_once('/') {
            Some((authority, path)) => (authority, path),
            None => (rest, ""),
        };
        if authority.contains('@') && scheme != Scheme::Azure {
            return reject("it must not contain credentials; pass them as options");
        }
        let uri = Self {
            scheme,
            authority: authority.to_owned(),
            path: path.trim_end_matches('/').to_owned(),
            azure_cloud: None,
        };
        if let Some(reason) = unsupported_s3_bucket(authority).filter(|_| scheme == Scheme::S3) {
            return reject(reason);
        }
        // Restrict the characters of the bucket name, because it becomes part of a host name.
        let is_allowed = |c: char| c.is_ascii_alphanumeric() || "._-@".contains(c);
        let remote = matches!(scheme, Scheme::S3 | Scheme::Gcs | Scheme::Azure);
        if remote && !authority.chars().all(is_allowed) {
            return reject("a bucket name may only contain letters, digits, '.', '-' and '_'");
        }
        match scheme {
            Scheme::File if !authority.is_empty() && authority != "localhost" => {
                reject("a local directory needs three slashes, as in file:///srv/data")
            }
            Scheme::File if has_dot_components(&uri.path) => {
                reject("the path must not contain '.' or '..' components")
            }
            Scheme::S3 | Scheme::Gcs | Scheme::Azure | Scheme::Mem if authority.is_empty() => {
                reject("the name of the bucket is missing")
            }
            Scheme::Azure if rest.contains('?') => {
                reject("it must not have a query; pass a SAS token with -o sas_token")
            }
            Scheme::Azure => match uri.with_canonical_azure_host() {
                Some(uri) => Ok(uri),
                None => reject(
                    "use az://CONTAINER@ACCOUNT or abfss://CONTAINER@ACCOUNT.dfs.core.windows.net, \
                     and -o endpoint for any other host",
                ),
            },
            Scheme::HuggingFace if rest.contains(['?', '#']) => {
                reject("it must not have a query or a fragment")
            }
            _ => Ok(uri),
        }
    }

    /// Reduces `CONTAINER@HOST` to `CONTAINER@ACCOUNT`. Returns `None` if either part is invalid.
    fn with_canonical_azure_host(mut self) -> Option<Self> {
        let authority = self.authority.to_ascii_lowercase();
        let mut parts = authority.splitn(2, '@');
        let container = parts
            .next()
            .filter(|it| !it.is_empty() && !it.contains('.'))?;
        container.clone_into(&mut self.authority);
        let Some(host) = parts.next() else {
            return Some(self);
        };
        let account = match host.splitn(3, '.').collect::<Vec<_>>()[..] {
            [account] => account,
            [account, "blob" | "dfs", suffix] => {
                self.azure_cloud = Some(AZURE_CLOUDS.into_iter().find(|it| *it == suffix)?);
                account
            }
            _ => return None,
        };
        self.add_azure_account(account);
        (!self.lacks_account()).then_some(self)
    }

    /// Adds `account` to an Azure URI that has none, if it is a valid account name.
    pub(crate) fn add_azure_account(&mut self, account: &str) {
        let is_valid = !account.is_empty() && account.bytes().all(|it| it.is_ascii_alphanumeric());
        if self.lacks_account() && is_valid {
            self.authority = format!("{}@{}", self.authority, account.to_ascii_lowercase());
        }
    }

    /// Returns whether this is an Azure URI without a storage account. Such a URI does not identify
    /// a store, because every account can have a container of the same name.
    pub fn lacks_account(&self) -> bool {
        self.scheme == Scheme::Azure && !self.authority.contains('@')
    }

    /// Returns the URI's scheme.
    pub fn scheme(&self) -> Scheme {
        self.scheme
    }

    /// Returns the bucket or in-memory store name, or `CONTAINER@ACCOUNT` on Azure. For a local
    /// directory it is empty or `localhost`.
    pub fn authority(&self) -> &str {
        &self.authority
    }

    /// Returns the path after the authority, without the separating slash or trailing slashes. For
    /// a local directory, this is its absolute path without the leading slash.
    pub fn path(&self) -> &str {
        &self.path
    }

    /// Returns whether the location `other` is equal to or inside this one: the scheme and
    /// authority match, and the path of `other` is at or under this URI's path. A URI that
    /// [lacks its account](Self::lacks_account) covers nothing.
    pub fn covers(&self, other: &Self) -> bool {
        let inside = other.key_prefix().starts_with(&self.key_prefix()) && !self.lacks_account();
        (self.scheme, &self.authority) == (other.scheme, &other.authority) && inside
    }

    /// Returns the prefix of all keys under this URI. It is empty or ends in `/`.
    pub fn key_prefix(&self) -> String {
        if self.path.is_empty() {
            return String::new();
        }
        format!("{}/", self.path)
    }
}

/// Returns why `name` cannot be mounted, if Amazon S3 reserves its form for another kind of bucket.
fn unsupported_s3_bucket(name: &str) -> Option<&'static str> {
    if name.starts_with("arn:") {
        Some("ARNs are not supported; use the bucket's name or the access point's alias")
    } else if name.ends_with("--x-s3") || name.ends_with("--xa-s3") {
        Some("directory buckets (S3 Express) are not supported; use a general purpose bucket")
    } else if name.ends_with(".mrap") {
        Some("Multi-Region Access Points are not supported; mount one of the buckets")
    } else {
        None
    }
}

fn has_dot_components(path: &str) -> bool {
    path.split('/').any(|name| name == "." || name == "..")
}

/// Formats the URI in canonical form: `s3a://bucket/prefix/` becomes `s3://bucket/prefix`.
impl fmt::Display for UfsUri {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let authority = match self.scheme {
            Scheme::File => "",
            _ => &self.authority,
        };
        write!(f, "{}://{authority}", self.scheme.name())?;
        match (self.path.is_empty(), self.scheme) {
            (false, _) | (true, Scheme::File) => write!(f, "/{}", self.path),
            (true, _) => Ok(()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn canonical(text: &str) -> String {
        match UfsUri::parse(text) {
            Ok(uri) => uri.to_string(),
            Err(error) => format!("error: {error}"),
        }
    }

    #[test]
    fn errors_show_containers_and_revisions_but_not_credentials() {
        for uri in ["az://data@account/a", "hf://owner/repo@v1"] {
            assert_eq!(redact_store_uri(uri), uri);
        }
        for uri in [
            "az://account:secret@data",
            "az://data@account/a?sig=secret",
            "hf://hf_secret@owner/repo",
            "https://user:secret@host/list",
            "https://host/list?token=secret",
            "gs://secret@bucket",
            "s3://bucket/backups?X-Amz-Signature=secret",
        ] {
            assert!(!redact_store_uri(uri).contains("secret"), "{uri}");
            assert!(UfsUri::parse(uri).is_err(), "{uri}");
        }
    }

    #[test]
    fn aliases_of_a_scheme_have_one_canonical_form() {
        assert_eq!(canonical("s3a://bucket/prefix/"), "s3://bucket/prefix");
        assert_eq!(canonical("S3://bucket"), "s3://bucket");
        assert_eq!(canonical("gcs://b/p"), "gs://b/p");
        assert_eq!(
            canonical("abfss://c@Acme.dfs.core.windows.net/p"),
            "az://c@acme/p"
        );
        assert_eq!(canonical("local:///srv/data"), "file:///srv/data");
        assert_eq!(canonical("file:///"), "file:///");
        assert_eq!(canonical("mem://x"), "mem://x");
        assert_eq!(
            UfsUri::parse("s3://b/a%20b").unwrap().key_prefix(),
            "a%20b/"
        );
    }

    #[test]
    fn a_uri_covers_the_prefixes_under_it() {
        let covers = |one, other| {
            let parse = |text| UfsUri::parse(text).unwrap();
            parse(one).covers(&parse(other))
        };
        assert!(covers("s3://b", "s3a://b/p") && covers("file:///srv/a", "file:///srv/a/b"));
        assert!(!covers("s3://b/p", "s3://b") && !covers("s3://b", "s3://bb"));
        assert!(!covers("file:///srv/a", "file:///srv/ab"));
    }

    #[test]
    fn invalid_uris_report_the_reason() {
        assert!(canonical("s3n://b/p").contains("use s3://"));
        assert!(canonical("https://host/files.txt").contains("https:// is not supported"));
        assert!(canonical("s4://b/p").contains("did you mean \"s3\""));
        assert!(canonical("bucket/prefix").contains("no scheme"));
        assert!(canonical("s3://").contains("bucket is missing"));
        assert!(canonical("file://host/p").contains("three slashes"));
        assert!(canonical("s3://key:secret@b/p").contains("as options"));
        for uri in [
            "s3://key:hunter2@b/p",
            "s3://key:hunter2/x@b",
            "key:hunter2@b",
            "s3://b?secret_access_key=hunter2",
        ] {
            assert!(!canonical(uri).contains("hunter2"), "{}", canonical(uri));
        }
        for host in ["evil.example?", "evil.example#", "evil.example:80", "a%2Fb"] {
            let message = canonical(&format!("s3://{host}/p"));
            assert!(message.contains("letters, digits"), "{message}");
        }
    }
}
