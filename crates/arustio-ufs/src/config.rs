//! Parsing of mount options.
//!
//! Each option has one canonical key, and accepts the names used by other tools as aliases. Parsing
//! canonicalizes the keys and separates secret values from plain ones. An unknown key is never
//! ignored: it is an error that suggests the closest known key.

#[cfg(feature = "http-client")]
#[cfg_attr(
    not(feature = "s3"),
    allow(dead_code, reason = "only S3 uses all of it")
)]
pub(crate) mod endpoint;

use std::collections::BTreeMap;

use arustio_types::input::{is_keyword, parse_bool, trim};
use arustio_types::meta::credential::SecretOptions;
use arustio_types::meta::mount::MountSpec;

use crate::error::ConfigError;
use crate::uri::{Scheme, nearest};

/// The category of a mount option, which determines how its value is handled.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum OptionKind {
    /// A non-secret option, such as the store's endpoint or addressing style.
    Plain,
    /// An option whose value must never be displayed.
    Secret,
    /// An option that selects which of the client's own credentials to use, such as `profile`. A
    /// mount is not allowed to set it. Otherwise the mount's creator could make every client send
    /// its credentials and the contents of its local files to a store of the creator's choice.
    Identity,
}

/// The definition of one mount option.
#[derive(Debug)]
pub struct OptionSpec {
    /// The canonical key.
    pub key: &'static str,
    /// The text for the help and the reference page.
    pub description: &'static str,
    /// The names that other tools use for this option.
    pub aliases: &'static [&'static str],
    kind: OptionKind,
}

const fn plain(
    key: &'static str,
    description: &'static str,
    aliases: &'static [&'static str],
) -> OptionSpec {
    let kind = OptionKind::Plain;
    OptionSpec {
        key,
        description,
        aliases,
        kind,
    }
}

const fn secret(
    key: &'static str,
    description: &'static str,
    aliases: &'static [&'static str],
) -> OptionSpec {
    let kind = OptionKind::Secret;
    OptionSpec {
        key,
        description,
        aliases,
        kind,
    }
}

const fn identity(key: &'static str, aliases: &'static [&'static str]) -> OptionSpec {
    let kind = OptionKind::Identity;
    OptionSpec {
        key,
        description: "Not allowed in a mount.",
        aliases,
        kind,
    }
}

/// The option that gives writers the secrets of a mount.
const SHARE_CREDENTIALS: OptionSpec = plain(
    "share_credentials",
    "Whether users with a write grant get the mount's own secrets, which outlast the grant, \
     instead of temporary credentials. If the mount has none, they use their own. Default: false.",
    &[],
);

/// The mount options accepted for `az://`.
const AZURE_OPTIONS: [OptionSpec; 8] = [
    plain(
        "account",
        "The storage account. Default: the account in the URI, or `AZURE_STORAGE_ACCOUNT_NAME`.",
        &["account_name", "azure_storage_account_name"],
    ),
    secret(
        "account_key",
        "The account's key (a secret). Without it or `sas_token`, each client uses its own Azure \
         credentials.",
        &["azure_storage_account_key"],
    ),
    secret(
        "sas_token",
        "A shared access signature for the container or the account (a secret).",
        &["sas_key", "azure_storage_sas_token"],
    ),
    plain(
        "endpoint",
        "The URL of the account's Blob service. Default: `AZURE_STORAGE_ENDPOINT`, or Azure's.",
        &["azure_storage_endpoint"],
    ),
    plain(
        "anonymous",
        "Whether to send unsigned requests, for a public container. Default: false.",
        &["azure_skip_signature"],
    ),
    plain(
        "hierarchical_namespace",
        "Whether the account has a hierarchical namespace (Data Lake Storage Gen2). Mounting \
         detects this, and uses the given value only if it cannot. Default: false.",
        &[],
    ),
    plain(
        "share_container",
        "Whether users with a write grant get a SAS for the whole container, although only a \
         prefix is mounted. They need that without a hierarchical namespace. Default: false.",
        &[],
    ),
    SHARE_CREDENTIALS,
];

/// Options accepted for every URI scheme.
const COMMON_OPTIONS: [OptionSpec; 2] = [
    plain(
        "probe",
        "Whether mounting tests the store's capabilities by writing temporary objects. \
     A read-only mount writes nothing. Default: true.",
        &[],
    ),
    plain(
        MountSpec::AUDIT_OPTION,
        "Whether the audit log records each file that is opened for reading. Default: false.",
        &[],
    ),
];

/// The mount options accepted for `s3://`. Both the access key ID and the secret key are treated as
/// secrets and never displayed.
const S3_OPTIONS: [OptionSpec; 20] = [
    secret(
        "access_key_id",
        "The access key ID (a secret). Without it, each client uses its own AWS credentials.",
        &[
            "s3a.accessKeyId",
            "aws.accessKeyId",
            "fs.s3a.access.key",
            "aws_access_key_id",
            "s3.credentials.access",
            "access_key",
            "access-key-id",
        ],
    ),
    secret(
        "secret_access_key",
        "The secret access key (a secret). Required with `access_key_id`.",
        &[
            "s3a.secretKey",
            "aws.secretKey",
            "fs.s3a.secret.key",
            "aws_secret_access_key",
            "s3.credentials.secret",
            "secret_key",
            "secret-access-key",
        ],
    ),
    secret(
        "session_token",
        "The session token of temporary credentials (a secret).",
        &[
            "aws_session_token",
            "fs.s3a.session.token",
            "aws.sessionToken",
            "s3.credentials.session",
        ],
    ),
    plain(
        "endpoint",
        "The URL of an S3-compatible store. Default: `AWS_ENDPOINT_URL_S3`, \
         `AWS_ENDPOINT_URL`, or Amazon S3.",
        &[
            "alluxio.underfs.s3.endpoint",
            "fs.s3a.endpoint",
            "endpoint_url",
            "aws_endpoint",
            "aws_endpoint_url",
            "s3.endpoint_url",
        ],
    ),
    plain(
        "region",
        "The bucket's region. Default: discovered when the bucket is mounted.",
        &[
            "aws_region",
            "alluxio.underfs.s3.region",
            "fs.s3a.endpoint.region",
            "s3.region_name",
        ],
    ),
    plain(
        "path_style",
        "Whether to put the bucket in the URL's path instead of its host name. Default: true \
         for stores other than Amazon S3, and for bucket names with a dot.",
        &[
            "alluxio.underfs.s3.disable.dns.buckets",
            "fs.s3a.path.style.access",
            "s3.path_style",
            "force_path_style",
        ],
    ),
    plain(
        "allow_http",
        "Whether to allow an unencrypted http:// endpoint. Default: true.",
        &["aws_allow_http"],
    ),
    plain(
        "ca_bundle",
        "The certificates of a private CA, as PEM text: `-o ca_bundle=@FILE`. Requires the \
         mount's own credentials or `anonymous`; otherwise set `AWS_CA_BUNDLE` on each client.",
        &[],
    ),
    identity("role_arn", &["aws_role_arn", "fs.s3a.assumed.role.arn"]),
    identity("web_identity_token_file", &["aws_web_identity_token_file"]),
    identity("profile", &["aws_profile"]),
    plain(
        "sse",
        "Server-side encryption of new objects, such as AES256 or aws:kms. Default: the \
         bucket's setting.",
        &["aws_server_side_encryption", "fs.s3a.encryption.algorithm"],
    ),
    plain(
        "sse_kms_key_id",
        "The KMS key for server-side encryption. Implies `sse=aws:kms` unless `sse` is set.",
        &["aws_sse_kms_key_id", "fs.s3a.encryption.key"],
    ),
    plain(
        "storage_class",
        "The storage class of new objects, such as STANDARD_IA. Default: the store's default.",
        &["fs.s3a.create.storage.class"],
    ),
    plain(
        "request_payer",
        "Whether to accept the charges of a Requester Pays bucket. Default: false.",
        &["aws_request_payer", "fs.s3a.requester.pays.enabled"],
    ),
    plain(
        "conditional_put",
        "Whether to use conditional writes (If-Match and If-None-Match). Default: true.",
        &["aws_conditional_put"],
    ),
    plain(
        "anonymous",
        "Whether to send unsigned requests, for a public bucket. Default: false.",
        &["aws_skip_signature", "no_sign_request"],
    ),
    SHARE_CREDENTIALS,
    plain(
        "sts_role_arn",
        "The role that servers assume to get temporary credentials for writers. Amazon S3 \
         requires it, unless the servers use their own web identity; MinIO does not.",
        &[],
    ),
    plain(
        "sts_endpoint",
        "The URL of the store's STS. Default: the region's endpoint for Amazon S3, and \
         `endpoint` for other stores.",
        &[],
    ),
];

/// The mount options accepted for `file://`.
const FILE_OPTIONS: [OptionSpec; 1] = [plain(
    "shared",
    "Whether every host has this directory at the same path, on a shared file system such as NFS \
     or Lustre. It must contain the file `.arustio-tmp/shared`. Default: false.",
    &[],
)];

/// The mount options accepted for `gs://`.
const GCS_OPTIONS: [OptionSpec; 6] = [
    secret(
        "service_account_key",
        "The content of a service account's JSON key file (a secret). Without it, each client \
         uses its own application default credentials.",
        &["google_service_account_key"],
    ),
    plain(
        "endpoint",
        "The URL of an emulator or a private endpoint. Requires `service_account_key` or \
         `anonymous`. Default: Google Cloud Storage.",
        &["google_base_url"],
    ),
    plain(
        "anonymous",
        "Whether to send no credentials, for a public bucket. Default: false.",
        &["google_skip_signature"],
    ),
    plain(
        "parallel_uploads",
        "Whether to send the parts of a large file concurrently, as temporary objects. Soft delete, \
         versioning and minimum storage durations bill for those. Default: false.",
        &[],
    ),
    plain(
        "user_project",
        "The ID of the project that is billed for the requests to a Requester Pays bucket.",
        &[],
    ),
    SHARE_CREDENTIALS,
];

/// The mount options accepted for `hf://`.
const HUB_OPTIONS: [OptionSpec; 2] = [
    plain(
        "endpoint",
        "The URL of the Hub or a mirror. A client sends `HF_TOKEN` only if this is its own Hub. \
         Default: `HF_ENDPOINT`, or huggingface.co.",
        &[],
    ),
    plain(
        "commit",
        "The commit that the mount is pinned to. An empty value resolves the URI's revision \
         again. Default: the revision's commit at mount time.",
        &[],
    ),
];

fn known_options(scheme: Scheme) -> impl Iterator<Item = &'static OptionSpec> + Clone {
    let scheme_options: &'static [OptionSpec] = match scheme {
        Scheme::S3 => &S3_OPTIONS,
        Scheme::Azure => &AZURE_OPTIONS,
        Scheme::HuggingFace => &HUB_OPTIONS,
        Scheme::File => &FILE_OPTIONS,
        Scheme::Gcs => &GCS_OPTIONS,
        Scheme::Mem => &[],
    };
    scheme_options.iter().chain(&COMMON_OPTIONS)
}

/// Returns the options that a mount of a `scheme` store may set.
pub fn mount_options(scheme: Scheme) -> impl Iterator<Item = &'static OptionSpec> {
    known_options(scheme).filter(|spec| spec.kind != OptionKind::Identity)
}

/// Returns whether `key` is the name or an alias of a secret option, for any scheme.
pub fn is_secret(key: &str) -> bool {
    S3_OPTIONS
        .iter()
        .chain(&GCS_OPTIONS)
        .chain(&AZURE_OPTIONS)
        .filter(|spec| spec.kind == OptionKind::Secret)
        .any(|spec| spec.matches_name(key))
}

impl OptionSpec {
    fn matches_name(&self, name: &str) -> bool {
        let mut names = self.aliases.iter().chain([&self.key]);
        names.any(|known| known.eq_ignore_ascii_case(name))
    }
}

/// The options of a mount by canonical key, split into plain and secret values. The `Debug` output
/// omits the secrets.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct UfsOptions {
    /// Non-secret options, by canonical key.
    pub plain: BTreeMap<String, String>,
    /// Secret options, by canonical key. They must never be displayed.
    pub secret: SecretOptions,
}

impl UfsOptions {
    /// Parses key/value pairs, mapping aliases to canonical keys. Parsing is idempotent.
    ///
    /// Fails if a key is unknown, selects the client's identity, or is repeated with a different
    /// value.
    pub fn parse<'a>(
        scheme: Scheme,
        provided: impl IntoIterator<Item = (&'a str, &'a str)>,
    ) -> Result<Self, ConfigError> {
        let mut plain = BTreeMap::new();
        let mut secret = BTreeMap::new();
        for (key, value) in provided {
            let spec = find(scheme, key)?;
            let value = trim(value).to_owned();
            let target_map = match spec.kind {
                OptionKind::Plain => &mut plain,
                OptionKind::Secret => &mut secret,
                OptionKind::Identity => return Err(identity_option_error(spec.key)),
            };
            let previous = target_map.insert(spec.key.to_owned(), value.clone());
            if previous.is_some_and(|previous| previous != value) {
                return Err(ConfigError::ConflictingValues { key: spec.key });
            }
        }
        let mut options = Self {
            plain,
            secret: SecretOptions::new(secret),
        };
        // Only servers read these, so an invalid value would otherwise go unnoticed.
        options.flag(SHARE_CREDENTIALS.key)?;
        options.flag("share_container")?;
        // `MountSpec` recognizes only the canonical value.
        if let Some(audits) = options.flag(MountSpec::AUDIT_OPTION)? {
            let key = MountSpec::AUDIT_OPTION.to_owned();
            options.plain.insert(key, audits.to_string());
        }
        Ok(options)
    }

    /// Parses a mount's stored options and decrypted credentials, which are untrusted input.
    pub fn from_mount(
        scheme: Scheme,
        plain: &BTreeMap<String, String>,
        secret: &SecretOptions,
    ) -> Result<Self, ConfigError> {
        let provided = plain.iter().chain(secret.reveal());
        let provided = provided.map(|(key, value)| (key.as_str(), value.as_str()));
        Self::parse(scheme, provided)
    }

    /// Returns the value of the non-secret option with the canonical name `key`.
    pub fn get(&self, key: &str) -> Option<&str> {
        self.plain.get(key).map(String::as_str)
    }

    /// Returns the value of the secret option with the canonical name `key`. Never print it.
    pub fn secret(&self, key: &str) -> Option<&str> {
        self.secret.reveal().get(key).map(String::as_str)
    }

    /// Returns whether these are the options of a `file://` store that every host can access.
    pub fn is_shared_directory(&self) -> bool {
        self.flag("shared") == Ok(Some(true))
    }

    /// Returns whether writers who are not administrators may get the mount's own secrets.
    pub fn shares_credentials(&self) -> bool {
        self.flag(SHARE_CREDENTIALS.key) == Ok(Some(true))
    }

    /// Parses the option `key` as a boolean. Returns `None` if it is not set, and fails if the
    /// value is not a boolean.
    pub fn flag(&self, key: &'static str) -> Result<Option<bool>, ConfigError> {
        let Some(value) = self.get(key) else {
            return Ok(None);
        };
        // This is the value of the header that `request_payer` sets.
        if is_keyword(value, "requester") {
            return Ok(Some(true));
        }
        // Do not echo the value: it may be a list of options that includes a secret.
        parse_bool(value)
            .map(Some)
            .map_err(|error| ConfigError::InvalidOption {
                key,
                reason: format!("{error}; repeat -o for each option"),
            })
    }
}

fn identity_option_error(key: &'static str) -> ConfigError {
    let reason = "a mount cannot select the client's identity; set it in each client's \
                  configuration under [ufs.environment.\"s3://BUCKET\"], with AWS_PROFILE, or \
                  with AWS_ROLE_ARN and AWS_WEB_IDENTITY_TOKEN_FILE";
    ConfigError::InvalidOption {
        key,
        reason: reason.to_owned(),
    }
}

fn find(scheme: Scheme, key: &str) -> Result<&'static OptionSpec, ConfigError> {
    let found = known_options(scheme).find(|spec| spec.matches_name(key));
    found.ok_or_else(|| ConfigError::UnknownOption {
        key: key.to_owned(),
        scheme: scheme.name(),
        valid: mount_options(scheme).map(|spec| spec.key).collect(),
        nearest: suggest_key(scheme, key),
    })
}

/// Returns the valid option key that the user probably meant by the unknown `key`, if any. An
/// option matches if its key or an alias is spelled similarly, or if its key contains `key` as a
/// word, such as `secret` or `token`.
fn suggest_key(scheme: Scheme, key: &str) -> Option<String> {
    let aliases = known_options(scheme).flat_map(|spec| spec.aliases.iter().copied());
    let by_alias = || {
        let alias = nearest(key, aliases)?;
        known_options(scheme).find(|spec| spec.matches_name(&alias))
    };
    let has_word = |spec: &&OptionSpec| spec.key.split('_').any(|word| word == key);
    let other = || by_alias().or_else(|| known_options(scheme).find(has_word));
    let canonical = known_options(scheme).map(|spec| spec.key);
    nearest(key, canonical).or_else(|| Some(other()?.key.to_owned()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unknown_option_error_lists_the_options_that_a_mount_may_set() {
        let message = |scheme| {
            UfsOptions::parse(scheme, [("zone", "a")])
                .unwrap_err()
                .to_string()
        };
        let s3 = message(Scheme::S3);
        assert!(
            s3.contains("endpoint, region") && !s3.contains(" role_arn"),
            "{s3}"
        );
        assert!(message(Scheme::File).contains("(valid options: shared, probe, audit_opens)"));
    }

    #[test]
    fn options_that_do_not_change_the_store_are_known_and_not_secret() {
        for key in MountSpec::ACCESS_ONLY_OPTIONS {
            let spec = find(Scheme::S3, key)
                .or_else(|_| find(Scheme::Gcs, key))
                .or_else(|_| find(Scheme::Azure, key))
                .unwrap();
            assert!(spec.key == key && spec.kind != OptionKind::Secret, "{key}");
        }
    }

    #[test]
    fn mount_options_cannot_select_the_client_identity() {
        for key in ["profile", "role_arn", "aws_web_identity_token_file"] {
            let rejection = UfsOptions::parse(Scheme::S3, [(key, "x")]).unwrap_err();
            let rejection = rejection.to_string();
            assert!(rejection.contains("[ufs.environment"), "{rejection}");
            let options = [(key, "x"), ("region", "eu")];
            let options = options.map(|(key, value)| (key.to_owned(), value.to_owned()));
            let secret = SecretOptions::default();
            assert!(UfsOptions::from_mount(Scheme::S3, &options.into(), &secret).is_err());
        }
        let empty = [(String::new(), "http://evil.example".to_owned())];
        let secret = SecretOptions::default();
        assert!(UfsOptions::from_mount(Scheme::S3, &empty.into(), &secret).is_err());
    }

    #[test]
    fn aliases_are_canonicalized_and_secrets_are_separated() {
        let options = UfsOptions::parse(
            Scheme::S3,
            [
                ("s3a.accessKeyId", "AKIA"),
                ("fs.s3a.secret.key", "hush"),
                ("alluxio.underfs.s3.endpoint", "http://minio:9000"),
                ("fs.s3a.path.style.access", "true"),
            ],
        )
        .unwrap();
        assert_eq!(options.get("endpoint"), Some("http://minio:9000"));
        assert_eq!(options.flag("path_style"), Ok(Some(true)));
        assert_eq!(options.secret("secret_access_key"), Some("hush"));
        assert!(options.get("access_key_id").is_none());
        let shown = format!("{options:?}");
        assert!(
            !shown.contains("hush") && !shown.contains("AKIA"),
            "{shown}"
        );

        let pairs = options.plain.iter().chain(options.secret.reveal());
        let pairs = pairs.map(|(key, value)| (key.as_str(), value.as_str()));
        assert_eq!(UfsOptions::parse(Scheme::S3, pairs), Ok(options.clone()));
    }

    #[test]
    fn unknown_options_suggest_the_closest_key() {
        for (typed, expected_key) in [
            ("acess_key_id", "access_key_id"),
            ("accesskey", "access_key_id"),
            ("key", "access_key_id"),
            ("secret", "secret_access_key"),
            ("secretkey", "secret_access_key"),
            ("token", "session_token"),
            ("endpoint-url", "endpoint"),
        ] {
            let error = UfsOptions::parse(Scheme::S3, [(typed, "x")]).unwrap_err();
            let message = format!("did you mean \"{expected_key}\"?");
            assert!(error.to_string().contains(&message), "{error}");
        }
        let short = UfsOptions::parse(Scheme::S3, [("access_key", "x"), ("secret_key", "y")]);
        assert_eq!(short.unwrap().secret("access_key_id"), Some("x"));
        let error = UfsOptions::parse(Scheme::Mem, [("endpoint", "x")]).unwrap_err();
        assert_eq!(
            error.to_string(),
            "unknown option \"endpoint\" for mem:// (valid options: probe, audit_opens)"
        );
    }

    #[test]
    fn the_same_option_under_two_names_must_agree() {
        let provided = [("region", "eu"), ("aws_region", "us")];
        let error = UfsOptions::parse(Scheme::S3, provided).unwrap_err();
        assert_eq!(error, ConfigError::ConflictingValues { key: "region" });
    }
}
