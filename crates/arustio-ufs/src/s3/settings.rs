//! Resolves the settings of an S3 mount from its options, then the environment, then defaults.

use arustio_types::input::is_keyword;
use arustio_types::meta::credential::SecretOptions;
use arustio_types::user_file;
use object_store::aws::AwsCredential;

use super::ca_bundle::{CA_BUNDLE_OPTION, mount_roots, parse_roots};
use super::partition::{PARTITIONS, Partition};
use super::profile::Profile;
use crate::config::UfsOptions;
use crate::config::endpoint::{checked_endpoint, checked_region};
use crate::error::ConfigError;
use crate::http::client::ClientSetup;
use crate::provider::{Environment, OpenRequest};

/// The region used if none is configured.
const DEFAULT_REGION: &str = "us-east-1";

/// The validated settings of an S3 mount. They contain no credentials.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct S3Settings {
    pub(super) bucket: String,
    pub(super) region: String,
    /// The endpoint's scheme, host and port, without the bucket.
    pub(super) endpoint: String,
    /// Whether the endpoint is an S3-compatible store other than Amazon S3.
    pub(super) is_third_party: bool,
    pub(super) path_style: bool,
    pub(super) allow_http: bool,
    /// Whether requests are sent without a signature.
    pub(super) anonymous: bool,
    pub(super) request_payer: bool,
    pub(super) conditional_put: bool,
    pub(super) sse: Option<String>,
    pub(super) sse_kms_key_id: Option<String>,
    pub(super) storage_class: Option<String>,
}

/// An AWS access key pair with an optional session token. The `Debug` output is redacted.
#[derive(Clone, PartialEq, Eq, derive_more::Debug)]
#[debug("Keys(set)")]
pub(super) struct StaticCredentials {
    pub(super) access_key_id: String,
    pub(super) secret_access_key: String,
    pub(super) session_token: Option<String>,
}

impl S3Settings {
    /// Resolves and validates the settings for `request`. Fails if an option is invalid.
    pub(super) fn new(request: &OpenRequest) -> Result<Self, ConfigError> {
        let options = &request.options;
        let environment = &request.environment;
        StaticCredentials::from_mount(&options.secret)?;
        let bucket = request.uri.authority().to_owned();
        let provided = options.get("endpoint");
        let from_environment = ["AWS_ENDPOINT_URL_S3", "AWS_ENDPOINT_URL"];
        let from_environment = from_environment
            .iter()
            .find_map(|name| environment.get(name));
        let endpoint = provided.or(from_environment);
        let region = options.get("region").map(str::to_owned);
        let profile = Profile::read(environment)?;
        let region = region.or_else(|| own_region(environment, &profile));
        let region = checked_region(region.as_deref().unwrap_or(DEFAULT_REGION))?;
        let is_third_party = endpoint.is_some_and(|endpoint| !is_amazon_s3(endpoint));
        let endpoint = match endpoint {
            Some(endpoint) => checked_endpoint(endpoint)?,
            None => aws_endpoint("s3", &region, environment, &profile),
        };
        let settings = Self {
            path_style: options
                .flag("path_style")?
                .unwrap_or(is_third_party || bucket.contains('.')),
            allow_http: options.flag("allow_http")?.unwrap_or(true),
            anonymous: options.flag("anonymous")?.unwrap_or(false),
            request_payer: options.flag("request_payer")?.unwrap_or(false),
            conditional_put: conditional_put(options)?,
            sse: options.get("sse").map(str::to_owned),
            sse_kms_key_id: options.get("sse_kms_key_id").map(str::to_owned),
            storage_class: options
                .get("storage_class")
                .map(storage_class)
                .transpose()?,
            bucket,
            region,
            endpoint,
            is_third_party,
        };
        if settings.endpoint.starts_with("http://") && !settings.allow_http {
            return Err(ConfigError::InvalidOption {
                key: "allow_http",
                reason: "it is disabled, but the endpoint is http://".to_owned(),
            });
        }
        // The bucket name becomes part of the host, which can make a valid endpoint invalid or
        // link-local. The request signer panics on an invalid URL.
        if !settings.path_style && checked_endpoint(&settings.bucket_url()).is_err() {
            return Err(ConfigError::InvalidOption {
                key: "path_style",
                reason: format!(
                    "the bucket name and the endpoint do not form a usable host name ({}); set \
                     path_style=true",
                    settings.authority()
                ),
            });
        }
        Ok(settings)
    }

    /// Returns the bucket's base URL, in path style or virtual-hosted style, without a trailing
    /// slash.
    pub(super) fn bucket_url(&self) -> String {
        if self.path_style {
            return format!("{}/{}", self.endpoint, self.bucket);
        }
        self.endpoint
            .replacen("://", &format!("://{}.", self.bucket), 1)
    }

    /// Returns the host and port that requests are sent to.
    pub(super) fn authority(&self) -> String {
        let url = self.bucket_url();
        let rest = url.split_once("://").map_or(url.as_str(), |(_, rest)| rest);
        rest.split('/').next().unwrap_or_default().to_owned()
    }
}

/// Returns whether `endpoint` belongs to Amazon S3. Other stores have names in the same domain if
/// they run on EC2 or behind a load balancer, whose owner chooses the start of its name.
fn is_amazon_s3(endpoint: &str) -> bool {
    let uri = endpoint.parse::<http::Uri>().unwrap_or_default();
    let host = uri.host().unwrap_or_default().to_ascii_lowercase();
    let in_domain = |it: &Partition| host.strip_suffix(it.domain)?.strip_suffix('.');
    let Some(start) = PARTITIONS.iter().find_map(in_domain) else {
        return false;
    };
    let labels: Vec<&str> = start.split('.').collect();
    let names_s3 = labels.iter().any(|it| *it == "s3" || it.starts_with("s3-"));
    names_s3 && !labels.contains(&"elb")
}

/// Returns the region in the environment or in the selected profile.
pub(super) fn own_region(environment: &Environment, profile: &Profile) -> Option<String> {
    let region = environment.get("AWS_REGION");
    let region = region.or_else(|| environment.get("AWS_DEFAULT_REGION"));
    region.or(profile.get("region")).map(str::to_owned)
}

/// Returns Amazon's endpoint for `service` in `region`.
pub(super) fn aws_endpoint(
    service: &str,
    region: &str,
    environment: &Environment,
    profile: &Profile,
) -> String {
    let flag = |variable, key| match environment.get(variable) {
        Some(_) => environment.is_true(variable),
        None => profile.is_true(key),
    };
    let uses_fips = flag("AWS_USE_FIPS_ENDPOINT", "use_fips_endpoint");
    let is_dual_stack = flag("AWS_USE_DUALSTACK_ENDPOINT", "use_dualstack_endpoint");
    // In GovCloud, the regular endpoints of STS are the FIPS endpoints.
    let has_fips_host = service != "sts" || !region.starts_with("us-gov-");
    let fips = if uses_fips && has_fips_host {
        "-fips"
    } else {
        ""
    };
    let partition = Partition::of(region);
    let (label, domain) = match service {
        _ if !is_dual_stack => ("", partition.domain),
        "s3" => (".dualstack", partition.domain),
        _ => ("", partition.dual_stack_domain),
    };
    format!("https://{service}{fips}{label}.{region}.{domain}")
}

/// Returns whether the mount has a CA of its own, which rules out the process's credentials.
pub(super) fn has_mount_ca(request: &OpenRequest) -> bool {
    let bundle = request.options.get(CA_BUNDLE_OPTION);
    bundle.is_some_and(|pem| !pem.is_empty())
}

/// Returns the HTTP settings that trust the mount's CAs, and those in `AWS_CA_BUNDLE` or else in the
/// profile's `ca_bundle`. Fails if a bundle is invalid, or if a mount with a CA has no credentials.
pub(super) fn client_setup(request: &OpenRequest) -> Result<ClientSetup, ConfigError> {
    let invalid = |reason: String| ConfigError::InvalidOption {
        key: CA_BUNDLE_OPTION,
        reason,
    };
    let mut roots = mount_roots(&request.options)?;
    if has_mount_ca(request) && request.needs_process_credentials() {
        let reason = "a client does not trust a mount's CA with its own credentials; give the \
                      mount credentials, or set AWS_CA_BUNDLE on each client instead";
        return Err(invalid(reason.to_owned()));
    }
    let profile = Profile::read(&request.environment)?;
    let path = request.environment.get("AWS_CA_BUNDLE");
    if let Some(path) = path.or(profile.get("ca_bundle")) {
        let own_roots = user_file::read(path).map_err(|error| error.to_string());
        let own_roots = own_roots.and_then(|pem| {
            parse_roots(&pem).ok_or_else(|| format!("cannot read PEM certificates from {path}"))
        });
        roots.extend(own_roots.map_err(|cause| {
            invalid(format!(
                "{cause}; correct AWS_CA_BUNDLE, or ca_bundle in the AWS profile"
            ))
        })?);
    }
    Ok(ClientSetup {
        roots,
        resolver: None,
    })
}

/// Validates the option `storage_class`. Any name is accepted, because stores define their own.
fn storage_class(value: &str) -> Result<String, ConfigError> {
    let class = value.to_ascii_uppercase();
    let is_allowed = |c: char| c.is_ascii_alphanumeric() || c == '_';
    let reason = if class.is_empty() || !class.chars().all(is_allowed) {
        "expected a name such as STANDARD_IA or INTELLIGENT_TIERING"
    } else if matches!(class.as_str(), "GLACIER" | "DEEP_ARCHIVE") {
        "objects in this class cannot be read or renamed until they are restored; use GLACIER_IR"
    } else {
        return Ok(class);
    };
    Err(ConfigError::InvalidOption {
        key: "storage_class",
        reason: reason.to_owned(),
    })
}

fn conditional_put(options: &UfsOptions) -> Result<bool, ConfigError> {
    match options.get("conditional_put") {
        Some(value) if is_keyword(value, "etag") => Ok(true),
        Some(value) if is_keyword(value, "disabled") => Ok(false),
        _ => Ok(options.flag("conditional_put")?.unwrap_or(true)),
    }
}

impl StaticCredentials {
    /// Returns the credentials in a mount's secret options, or `None` if it has none. Fails if only
    /// one half of the key pair is set.
    pub(super) fn from_mount(secrets: &SecretOptions) -> Result<Option<Self>, ConfigError> {
        let secret = |key: &str| secrets.reveal().get(key).map(String::as_str);
        match (secret("access_key_id"), secret("secret_access_key")) {
            (Some(id), Some(key)) => Ok(Some(Self::new(id, key, secret("session_token")))),
            (None, None) => Ok(None),
            (Some(_), None) => Err(incomplete_key_pair("secret_access_key")),
            (None, Some(_)) => Err(incomplete_key_pair("access_key_id")),
        }
    }

    pub(super) fn new(id: &str, key: &str, token: Option<&str>) -> Self {
        Self {
            access_key_id: id.to_owned(),
            secret_access_key: key.to_owned(),
            session_token: token.map(str::to_owned),
        }
    }
}

impl From<StaticCredentials> for AwsCredential {
    fn from(keys: StaticCredentials) -> Self {
        Self {
            key_id: keys.access_key_id,
            secret_key: keys.secret_access_key,
            token: keys.session_token,
        }
    }
}

fn incomplete_key_pair(key: &'static str) -> ConfigError {
    ConfigError::InvalidOption {
        key,
        reason: "missing; set both access_key_id and secret_access_key".to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn settings(
        options: &[(&str, &str)],
        vars: &[(&str, &str)],
    ) -> Result<S3Settings, ConfigError> {
        let vars = vars
            .iter()
            .map(|(name, value)| ((*name).to_owned(), (*value).to_owned()));
        let environment = Environment::from_vars(vars);
        let options = options.iter().copied();
        S3Settings::new(&OpenRequest::parse("s3a://bucket/p", options, environment)?)
    }

    #[test]
    fn only_the_end_of_the_host_identifies_amazon() {
        for (endpoint, expected) in [
            ("https://s3.amazonaws.com:443", true),
            ("https://s3.cn-north-1.amazonaws.com.cn", true),
            ("https://s3.amazonaws.com.example.org", false),
            ("https://s3.amazonaws.com@example.org", false),
            ("https://example.org/s3.amazonaws.com", false),
            ("https://s3-1.us-east-1.elb.amazonaws.com", false),
        ] {
            assert_eq!(is_amazon_s3(endpoint), expected, "{endpoint}");
        }
    }

    #[test]
    fn a_store_on_ec2_or_behind_a_load_balancer_is_not_amazon_s3() {
        for (host, is_third_party) in [
            ("s3", false),
            ("s3-fips.us-east-1", false),
            ("bucket.vpce-1.s3.us-east-1.vpce", false),
            ("ec2-192-0-2-1.compute-1", true),
            ("s3-gateway-1.us-east-1.elb", true),
        ] {
            let endpoint = format!("https://{host}.amazonaws.com");
            let found = settings(&[("endpoint", endpoint.as_str())], &[]).unwrap();
            assert_eq!(found.is_third_party, is_third_party, "{host}");
        }
    }

    #[test]
    fn a_custom_endpoint_defaults_to_path_style_and_allows_http() {
        let found = settings(&[("endpoint", "http://minio:9000/")], &[]).unwrap();
        assert_eq!(found.bucket_url(), "http://minio:9000/bucket");
        assert_eq!(found.authority(), "minio:9000");
        let found = settings(
            &[("endpoint", "http://minio:9000"), ("path_style", "false")],
            &[],
        );
        assert_eq!(found.unwrap().bucket_url(), "http://bucket.minio:9000");
        let found = settings(&[("region", "eu-west-1")], &[]).unwrap();
        assert_eq!(
            found.bucket_url(),
            "https://bucket.s3.eu-west-1.amazonaws.com"
        );
    }

    #[test]
    fn mount_credentials_must_be_complete_and_are_redacted() {
        let keys = |pairs: &[(&str, &str)]| {
            let pairs = pairs.iter().copied();
            let options = UfsOptions::parse(crate::uri::Scheme::S3, pairs).unwrap();
            StaticCredentials::from_mount(&options.secret)
        };
        assert_eq!(keys(&[]), Ok(None));
        let provided = [("access_key_id", "given"), ("secret_access_key", "hush")];
        let found = keys(&provided).unwrap().unwrap();
        assert_eq!(found.access_key_id, "given");
        assert!(!format!("{found:?}").contains("hush"));
        assert!(keys(&provided[..1]).is_err());
    }

    #[test]
    fn a_profile_for_one_store_hides_the_keys_in_the_environment() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("credentials");
        let text = "[default]\naws_access_key_id = no\n[dev]\naws_access_key_id = AK\n\
                    aws_secret_access_key=SK\nregion = eu-central-1\n";
        std::fs::write(&file, text).unwrap();
        let vars = [
            ("AWS_SHARED_CREDENTIALS_FILE", file.to_str().unwrap()),
            ("AWS_ACCESS_KEY_ID", "env"),
            ("AWS_SECRET_ACCESS_KEY", "env-key"),
        ];
        let owned = |(name, value): (&str, &str)| (name.to_owned(), value.to_owned());
        let process = Environment::from_vars(vars.map(owned));
        assert_eq!(process.get("AWS_ACCESS_KEY_ID"), Some("env"));
        let store = process.with_overrides(&[owned(("AWS_PROFILE", "dev"))].into());
        assert_eq!(store.get("AWS_ACCESS_KEY_ID"), None);
        assert_eq!(Profile::read(&store).unwrap().keys().unwrap().0, "AK");
        let named = [vars[0], ("AWS_PROFILE", "dev")];
        let found = settings(&[], &named).unwrap();
        assert_eq!(found.region, "eu-central-1");
    }

    #[test]
    fn the_default_endpoint_follows_the_partition_and_the_fips_setting() {
        let endpoint = |variable| settings(&[], &[variable]).unwrap().endpoint;
        let china = endpoint(("AWS_REGION", "cn-north-1"));
        assert_eq!(china, "https://s3.cn-north-1.amazonaws.com.cn");
        let fips = endpoint(("AWS_USE_FIPS_ENDPOINT", "true"));
        assert_eq!(fips, "https://s3-fips.us-east-1.amazonaws.com");
        let sovereign = endpoint(("AWS_REGION", "eusc-de-east-1"));
        assert_eq!(sovereign, "https://s3.eusc-de-east-1.amazonaws.eu");
        assert!(is_amazon_s3(&sovereign));
        let dual_stack = endpoint(("AWS_USE_DUALSTACK_ENDPOINT", "true"));
        assert_eq!(dual_stack, "https://s3.dualstack.us-east-1.amazonaws.com");
    }

    #[test]
    fn the_s3_endpoint_of_a_cluster_is_not_the_default_store() {
        let endpoint = |id| {
            let vars = [("AWS_ACCESS_KEY_ID", id), ("AWS_ENDPOINT_URL", "http://h")];
            settings(&[], &vars).unwrap().endpoint
        };
        assert_eq!(endpoint("ARCHIVE0123456789ABC"), "http://h");
        assert!(endpoint("AR0123456789ABCDEF01").ends_with(".amazonaws.com"));
    }

    #[test]
    fn directory_buckets_and_access_point_arns_are_rejected() {
        let parse = |uri| OpenRequest::parse(uri, [], Environment::default());
        for (uri, expected) in [
            ("s3://b--usw2-az1--x-s3/p", "S3 Express"),
            ("s3://arn:aws:s3:us-west-2:1:accesspoint/a", "alias"),
            ("s3://abcdefgh.mrap", "Multi-Region"),
        ] {
            let message = parse(uri).unwrap_err().to_string();
            assert!(message.contains(expected), "{message}");
        }
        parse("s3://a-abcdefgh-s3alias").unwrap();
    }

    #[test]
    fn a_section_header_may_have_a_comment_spaces_and_quotes() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let text = "[profile default]\n[profile a] # one\nrole_arn = a\n\
                    [ profile   b ]; [two]\n# role_arn = no\nrole_arn = b\n\
                    [profile \"c d\"]\nrole_arn = c d\n[profile e]\n";
        std::fs::write(&file, text).unwrap();
        let path = file.path().to_str().unwrap().to_owned();
        let environment = Environment::from_vars([("AWS_CONFIG_FILE".to_owned(), path)]);
        for name in ["a", "b", "c d"] {
            let profile = Profile::read_named(&environment, name).unwrap();
            assert_eq!(profile.get("role_arn"), Some(name));
        }
        for name in ["default", "e"] {
            let profile = Profile::read_named(&environment, name).unwrap();
            assert!(profile.exists && !profile.is_dynamic(), "{name}");
        }
    }

    #[test]
    fn the_storage_class_is_validated_and_sent_with_new_objects() {
        let class = |name| settings(&[("storage_class", name)], &[]);
        let defaults = crate::s3::storage::StorageDefaults::new(&class("standard_ia").unwrap());
        let at = crate::error::KeyLocation::new(&"s3://b".into(), &arustio_types::UfsKey::new("k"));
        let headers = defaults
            .headers(at, &crate::StorageOptions::default())
            .unwrap();
        assert_eq!(headers["x-amz-storage-class"], "STANDARD_IA");
        assert!(class("GLACIER").is_err() && class("a b").is_err());
    }

    #[test]
    fn invalid_settings_are_rejected() {
        let error = |options: &[(&str, &str)]| settings(options, &[]).unwrap_err().to_string();
        assert!(error(&[("endpoint", "http://h:1/bucket")]).contains("host and port only"));
        assert!(error(&[("endpoint", "ftp://h")]).contains("http://"));
        for (endpoint, expected) in [
            ("http://h:90000", "invalid port"),
            ("http://999.0.0.1", "not a valid URL"),
            ("http://h:9000,region=x", "repeat -o"),
            ("http://0xa9fea9fe", "link-local"),
            ("http://[fd00:ec2::254]", "link-local"),
            ("http://h:9000#x", "host and port only"),
            ("h.example,secret_access_key=x", "repeat -o"),
        ] {
            let message = error(&[("endpoint", endpoint)]);
            assert!(message.contains(expected), "{message}");
        }
        assert!(
            error(&[("access_key_id", "x")])
                .contains("set both access_key_id and secret_access_key")
        );
        assert!(error(&[("path_style", "maybe")]).contains("true or false"));
        let subdomain_of_ip = [
            ("endpoint", "http://127.0.0.1:9000"),
            ("path_style", "false"),
        ];
        assert!(error(&subdomain_of_ip).contains("set path_style=true"));
        let options = [("endpoint", "http://254"), ("path_style", "false")];
        let request = OpenRequest::parse("s3://169.254.169", options, Environment::default());
        assert!(S3Settings::new(&request.unwrap()).is_err());
        assert!(!error(&[("path_style", "true,secret_access_key=hidden")]).contains("hidden"));
        let both = [("endpoint", "http://h"), ("allow_http", "false")];
        assert!(error(&both).contains("endpoint is http://"));
        assert!(error(&[("region", "evil.example/")]).contains("letters, digits"));
        for endpoint in [
            "http://169.254.169.254",
            "[fe80::1]:80",
            "[::ffff:169.254.1.1]",
        ] {
            assert!(
                error(&[("endpoint", endpoint)]).contains("link-local"),
                "{endpoint}"
            );
        }
    }
}
