//! Options of a mount.
//!
//! One canonical set of keys, with the names that users bring along as aliases. What
//! comes out is canonical and split: what may be shown, and what is secret. An unknown
//! key is an error that names the nearest known one, never ignored.

use std::collections::BTreeMap;

use arustio_types::meta::credential::SecretOptions;

use crate::error::ConfigError;
use crate::uri::{Scheme, nearest};

/// What an option says.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Says {
    /// Where a store is and how it is spoken to.
    Plainly,
    /// The same, and nobody is to see it.
    Secretly,
    /// Who asks. A mount has no such option: whoever opened it would show himself, and files of
    /// his, to a store that somebody else has chosen.
    WhoAsks,
}

/// One option: its canonical key and everything else that it is called.
#[derive(Debug)]
struct OptionSpec {
    key: &'static str,
    aliases: &'static [&'static str],
    says: Says,
}

const fn plain(key: &'static str, aliases: &'static [&'static str]) -> OptionSpec {
    let says = Says::Plainly;
    OptionSpec { key, aliases, says }
}

const fn secret(key: &'static str, aliases: &'static [&'static str]) -> OptionSpec {
    let says = Says::Secretly;
    OptionSpec { key, aliases, says }
}

const fn who_asks(key: &'static str, aliases: &'static [&'static str]) -> OptionSpec {
    let says = Says::WhoAsks;
    OptionSpec { key, aliases, says }
}

/// Options of every scheme.
const COMMON: [OptionSpec; 1] = [plain("probe", &[])];

/// Options of `s3://`. Both halves of a key pair count as secret (C1).
const S3: [OptionSpec; 14] = [
    secret(
        "access_key_id",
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
        &[
            "aws_session_token",
            "fs.s3a.session.token",
            "aws.sessionToken",
            "s3.credentials.session",
        ],
    ),
    plain(
        "endpoint",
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
        &[
            "aws_region",
            "alluxio.underfs.s3.region",
            "fs.s3a.endpoint.region",
            "s3.region_name",
        ],
    ),
    plain(
        "path_style",
        &[
            "alluxio.underfs.s3.disable.dns.buckets",
            "fs.s3a.path.style.access",
            "s3.path_style",
            "force_path_style",
        ],
    ),
    plain("allow_http", &["aws_allow_http"]),
    who_asks("role_arn", &["aws_role_arn", "fs.s3a.assumed.role.arn"]),
    who_asks("web_identity_token_file", &["aws_web_identity_token_file"]),
    who_asks("profile", &["aws_profile"]),
    plain(
        "sse",
        &["aws_server_side_encryption", "fs.s3a.encryption.algorithm"],
    ),
    plain(
        "sse_kms_key_id",
        &["aws_sse_kms_key_id", "fs.s3a.encryption.key"],
    ),
    plain(
        "request_payer",
        &["aws_request_payer", "fs.s3a.requester.pays.enabled"],
    ),
    plain("conditional_put", &["aws_conditional_put"]),
];

fn known(scheme: Scheme) -> impl Iterator<Item = &'static OptionSpec> + Clone {
    let own: &'static [OptionSpec] = match scheme {
        Scheme::S3 => &S3,
        Scheme::Gcs | Scheme::Azure | Scheme::File | Scheme::Mem => &[],
    };
    own.iter().chain(&COMMON)
}

/// Whether a key, under whatever name and for whatever scheme, holds a secret.
pub fn is_secret(key: &str) -> bool {
    S3.iter()
        .filter(|spec| spec.says == Says::Secretly)
        .any(|spec| spec.is_called(key))
}

impl OptionSpec {
    fn is_called(&self, name: &str) -> bool {
        let mut names = self.aliases.iter().chain([&self.key]);
        names.any(|known| known.eq_ignore_ascii_case(name))
    }
}

/// The options of a mount, canonical and split. Shows no secret.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct UfsOptions {
    /// What may be shown, by canonical key.
    pub plain: BTreeMap<String, String>,
    /// What may not.
    pub secret: SecretOptions,
}

impl UfsOptions {
    /// Reads options under whatever names; reading canonical ones changes nothing.
    pub fn parse<'a>(
        scheme: Scheme,
        given: impl IntoIterator<Item = (&'a str, &'a str)>,
    ) -> Result<Self, ConfigError> {
        let mut plain = BTreeMap::new();
        let mut secret = BTreeMap::new();
        for (key, value) in given {
            let spec = find(scheme, key)?;
            let value = value.trim().to_owned();
            let into = match spec.says {
                Says::Plainly => &mut plain,
                Says::Secretly => &mut secret,
                Says::WhoAsks => return Err(says_who_asks(spec.key)),
            };
            let before = into.insert(spec.key.to_owned(), value.clone());
            if before.is_some_and(|before| before != value) {
                return Err(ConfigError::Contradiction { key: spec.key });
            }
        }
        Ok(Self {
            plain,
            secret: SecretOptions::new(secret),
        })
    }

    /// From what a mount holds: its options and its opened credential, which are a stranger's
    /// word. Mounts of earlier releases may say who asks; that is passed over where this client
    /// says it itself.
    pub fn of_mount(
        scheme: Scheme,
        plain: &BTreeMap<String, String>,
        secret: &SecretOptions,
        asker_is_known: bool,
    ) -> Result<Self, ConfigError> {
        let says_it = |key: &str| find(scheme, key).is_ok_and(|spec| spec.says == Says::WhoAsks);
        let given = plain.iter().chain(secret.reveal());
        let given = given.map(|(key, value)| (key.as_str(), value.as_str()));
        Self::parse(
            scheme,
            given.filter(|(key, _)| !(asker_is_known && says_it(key))),
        )
    }

    /// A plain value.
    pub fn get(&self, key: &str) -> Option<&str> {
        self.plain.get(key).map(String::as_str)
    }

    /// A secret value. Never print it.
    pub fn secret(&self, key: &str) -> Option<&str> {
        self.secret.reveal().get(key).map(String::as_str)
    }

    /// A yes or no.
    pub fn flag(&self, key: &'static str) -> Result<Option<bool>, ConfigError> {
        let Some(value) = self.get(key) else {
            return Ok(None);
        };
        match value.to_ascii_lowercase().as_str() {
            "true" | "yes" | "on" | "1" | "requester" => Ok(Some(true)),
            "false" | "no" | "off" | "0" => Ok(Some(false)),
            _ => Err(ConfigError::InvalidOption {
                key,
                reason: format!("expected true or false, not {value:?}"),
            }),
        }
    }
}

fn says_who_asks(key: &'static str) -> ConfigError {
    let reason = "it says who asks, which each client says for himself: in his configuration, \
                  [ufs.environment.\"s3://BUCKET\"], with AWS_PROFILE, or with AWS_ROLE_ARN and \
                  AWS_WEB_IDENTITY_TOKEN_FILE";
    ConfigError::InvalidOption {
        key,
        reason: reason.to_owned(),
    }
}

fn find(scheme: Scheme, key: &str) -> Result<&'static OptionSpec, ConfigError> {
    let found = known(scheme).find(|spec| spec.is_called(key));
    found.ok_or_else(|| ConfigError::UnknownOption {
        key: key.to_owned(),
        scheme: scheme.name(),
        nearest: meant(scheme, key),
    })
}

/// The canonical key that somebody may have meant: one that looks like it, has a name that looks
/// like it, or has it as one of its words, as `secret` and `token` are.
fn meant(scheme: Scheme, key: &str) -> Option<String> {
    let aliases = known(scheme).flat_map(|spec| spec.aliases.iter().copied());
    let by_alias = || {
        let alias = nearest(key, aliases)?;
        known(scheme).find(|spec| spec.is_called(&alias))
    };
    let has_word = |spec: &&OptionSpec| spec.key.split('_').any(|word| word == key);
    let other = || by_alias().or_else(|| known(scheme).find(has_word));
    let canonical = known(scheme).map(|spec| spec.key);
    nearest(key, canonical).or_else(|| Some(other()?.key.to_owned()))
}

#[cfg(test)]
mod tests {
    use super::*;
    use arustio_types::meta::mount::MountSpec;

    #[test]
    fn options_that_lead_to_no_other_store_are_known_and_not_secret() {
        for key in MountSpec::ACCESS_ONLY_OPTIONS {
            let spec = find(Scheme::S3, key).unwrap();
            assert!(spec.key == key && spec.says != Says::Secretly, "{key}");
        }
    }

    #[test]
    fn a_mount_does_not_say_who_asks() {
        for key in ["profile", "role_arn", "aws_web_identity_token_file"] {
            let refusal = UfsOptions::parse(Scheme::S3, [(key, "x")]).unwrap_err();
            let refusal = refusal.to_string();
            assert!(refusal.contains("[ufs.environment"), "{refusal}");
            let options = [(key, "x"), ("region", "eu")];
            let options = options.map(|(key, value)| (key.to_owned(), value.to_owned()));
            let of_mount = |asker_is_known| {
                let secret = SecretOptions::default();
                UfsOptions::of_mount(Scheme::S3, &options.clone().into(), &secret, asker_is_known)
            };
            assert!(of_mount(false).is_err());
            let rest = of_mount(true).unwrap();
            assert!(rest.get("region") == Some("eu") && rest.plain.len() == 1);
        }
        let empty = [(String::new(), "http://evil.example".to_owned())];
        let secret = SecretOptions::default();
        assert!(UfsOptions::of_mount(Scheme::S3, &empty.into(), &secret, true).is_err());
    }

    #[test]
    fn options_are_read_under_every_name_and_split() {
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
    fn unknown_options_name_the_nearest() {
        for (typed, meant) in [
            ("acess_key_id", "access_key_id"),
            ("accesskey", "access_key_id"),
            ("key", "access_key_id"),
            ("secret", "secret_access_key"),
            ("secretkey", "secret_access_key"),
            ("token", "session_token"),
            ("endpoint-url", "endpoint"),
        ] {
            let error = UfsOptions::parse(Scheme::S3, [(typed, "x")]).unwrap_err();
            let said = format!("did you mean \"{meant}\"?");
            assert!(error.to_string().contains(&said), "{error}");
        }
        let short = UfsOptions::parse(Scheme::S3, [("access_key", "x"), ("secret_key", "y")]);
        assert_eq!(short.unwrap().secret("access_key_id"), Some("x"));
        let error = UfsOptions::parse(Scheme::Mem, [("endpoint", "x")]).unwrap_err();
        assert_eq!(error.to_string(), "unknown option \"endpoint\" for mem://");
    }

    #[test]
    fn the_same_option_under_two_names_must_agree() {
        let given = [("region", "eu"), ("aws_region", "us")];
        let error = UfsOptions::parse(Scheme::S3, given).unwrap_err();
        assert_eq!(error, ConfigError::Contradiction { key: "region" });
    }
}
