//! Selects the source of this process's own AWS credentials, and fetches them.
//!
//! Only the process's environment selects a source, never a mount. If the selected source fails, no
//! other is tried, because that would change the identity.

#[cfg(test)]
mod tests;

use std::process::Stdio;
use std::sync::Arc;
use std::time::Duration;

use arustio_types::meta::s3_keys::is_issued_key_id;
use object_store::aws::{AwsAuthorizer, AwsCredential};
use object_store::client::{HttpClient, HttpRequestBody};
use percent_encoding::utf8_percent_encode;
use reqsign_aws_core::{
    AssumeRoleWithWebIdentityCredentialProvider, Credential, ECSCredentialProvider,
    IMDSv2CredentialProvider, ProcessCredentialProvider, SSOCredentialProvider,
};
use reqsign_core::{
    CommandExecute, CommandOutput, Context, Error, ErrorKind, ProvideCredential as _,
};
use tokio::io::AsyncReadExt as _;
use tokio::process::Command;

use super::profile::Profile;
use super::settings::{StaticCredentials, aws_endpoint, own_region};
use super::sts::{is_permanent, parse_credential, parse_sts_error, session_secrets};
use crate::config::endpoint::checked_region;
use crate::http::client::read_body;
use crate::http::credential_cache::{CredentialCache, MAX_LIFETIME};
use crate::http::credential_source::{SourceContext, failure_message, lifetime};
use crate::http::fault::Fault;
use crate::http::messages::QUERY_ENCODE_SET;
use crate::presign::{CREDENTIAL_LIFETIME, TemporaryCredential};
use crate::provider::{ENDPOINT_VARIABLES, Environment};

/// The maximum number of profiles in a chain of `source_profile` settings. It ends a cycle.
const MAX_CHAIN_LENGTH: usize = 8;
/// The maximum size of a credential program's output, in bytes.
const MAX_OUTPUT_BYTES: u64 = 64 << 10;
/// The assumed lifetime of the keys in a profile, which another program may replace.
const PROFILE_KEY_LIFETIME: Duration = Duration::from_secs(60);
/// The default name of a role's session.
const SESSION_NAME: &str = "arustio";
/// What to do if the process has no identity.
const ADVICE: &str = "set the mount options `access_key_id` and `secret_access_key`, use an AWS \
                      profile, or set AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY to a key of the \
                      store, not one from `arustio s3 credentials`";

/// Credentials, and the time for which they remain valid.
type Resolved = (AwsCredential, Duration);

/// The AWS identity of this process.
pub(super) struct AwsIdentity {
    context: SourceContext,
    /// The region of STS if the process has none of its own.
    bucket_region: String,
    /// Holds the SSO token after it has been refreshed.
    sso: SSOCredentialProvider,
}

impl AwsIdentity {
    /// Creates the identity that `environment` selects. Reads no file and sends no request.
    pub(super) fn new(environment: &Environment, http: HttpClient, bucket_region: &str) -> Self {
        let environment = environment.clone();
        Self {
            context: SourceContext { http, environment },
            bucket_region: bucket_region.to_owned(),
            sso: SSOCredentialProvider::new(),
        }
    }

    /// Returns a cache of the identity's credentials. Reads no file and sends no request.
    pub(super) fn cache(
        environment: &Environment,
        http: HttpClient,
        bucket_region: &str,
    ) -> CredentialCache<AwsCredential> {
        let identity = Arc::new(Self::new(environment, http, bucket_region));
        CredentialCache::new(move || {
            let identity = Arc::clone(&identity);
            Box::pin(async move { identity.fetch().await })
        })
    }

    async fn fetch(&self) -> Result<Resolved, Fault> {
        let environment = &self.context.environment;
        let incomplete = |name, cause| Fault::NoCredentials(failure_message(name, cause, ADVICE));
        if let Some(id) = environment.get("AWS_ACCESS_KEY_ID") {
            let Some(secret) = environment.get("AWS_SECRET_ACCESS_KEY") else {
                return Err(incomplete("AWS_ACCESS_KEY_ID", "its secret is not set"));
            };
            let keys = StaticCredentials::new(id, secret, environment.get("AWS_SESSION_TOKEN"));
            return Ok((keys.into(), MAX_LIFETIME));
        }
        let name = Profile::selected_name(environment);
        let profile = self.profile(name)?;
        if overrides_web_identity(name, &profile) {
            return self.resolve(name).await;
        }
        if let Some(file) = environment.get("AWS_WEB_IDENTITY_TOKEN_FILE") {
            let Some(role) = environment.get("AWS_ROLE_ARN") else {
                return Err(incomplete("the web identity", "AWS_ROLE_ARN is not set"));
            };
            let session = environment.get("AWS_ROLE_SESSION_NAME");
            return self.web_identity(role, file, session).await;
        }
        if profile.is_dynamic() || profile.has_key_setting {
            return self.resolve(name).await;
        }
        match self.container().await? {
            Some(resolved) => Ok(resolved),
            None => self.instance().await,
        }
    }

    /// Returns the role and the token file, if this identity is a web identity.
    pub(super) fn web_identity_source(&self) -> Option<(String, String)> {
        let environment = &self.context.environment;
        if environment.get("AWS_ACCESS_KEY_ID").is_some() {
            return None;
        }
        let profile = Profile::read(environment).ok()?;
        let (role, file) = match environment.get("AWS_WEB_IDENTITY_TOKEN_FILE") {
            Some(file)
                if !overrides_web_identity(Profile::selected_name(environment), &profile) =>
            {
                (environment.get("AWS_ROLE_ARN")?, file)
            }
            _ => (
                profile.get("role_arn")?,
                profile.get("web_identity_token_file")?,
            ),
        };
        Some((role.to_owned(), file.to_owned()))
    }

    /// Exchanges the token in `file` for a session of `role` that `policy` limits.
    pub(super) async fn limited_session(
        &self,
        role: &str,
        file: &str,
        session: String,
        policy: String,
    ) -> Result<TemporaryCredential, Fault> {
        let provider =
            AssumeRoleWithWebIdentityCredentialProvider::with_config(role.into(), file.into())
                .with_role_session_name(session)
                .with_duration_seconds(CREDENTIAL_LIFETIME.as_secs().try_into().unwrap_or(0))
                .with_policy(policy);
        let (keys, valid_for) = self.exchange(provider).await?;
        Ok(TemporaryCredential {
            secrets: session_secrets(keys.key_id, keys.secret_key, keys.token.unwrap_or_default()),
            valid_for: valid_for.min(CREDENTIAL_LIFETIME),
        })
    }

    async fn web_identity(
        &self,
        role: &str,
        file: &str,
        session: Option<&str>,
    ) -> Result<Resolved, Fault> {
        let provider =
            AssumeRoleWithWebIdentityCredentialProvider::with_config(role.into(), file.into())
                .with_role_session_name(session.unwrap_or(SESSION_NAME).to_owned());
        self.exchange(provider).await
    }

    async fn exchange(
        &self,
        provider: AssumeRoleWithWebIdentityCredentialProvider,
    ) -> Result<Resolved, Fault> {
        let provider = provider.with_sts_endpoint(self.sts_endpoint()?);
        let advice = "check the token file and the role's trust policy";
        let fetched = self.context.fetch(&provider, "the web identity", advice);
        fetched.await.map(with_lifetime)
    }

    /// Returns the credentials of an ECS task or an EKS pod, or `None` outside of those.
    async fn container(&self) -> Result<Option<Resolved>, Fault> {
        let relative = self.url(
            "AWS_CONTAINER_CREDENTIALS_RELATIVE_URI",
            "http://169.254.170.2",
        )?;
        let Some(url) = relative.or(self.url("AWS_CONTAINER_CREDENTIALS_FULL_URI", "")?) else {
            return Ok(None);
        };
        let mut provider = ECSCredentialProvider::new().with_endpoint(url);
        // The AWS SDKs prefer the file to the token in a variable.
        if let Some(file) = self
            .context
            .environment
            .get("AWS_CONTAINER_AUTHORIZATION_TOKEN_FILE")
        {
            provider = provider.with_auth_token_file(file);
        }
        let name = "the container's credential service";
        let advice = "check the container's role and the AWS_CONTAINER_* variables";
        let fetched = self
            .context
            .fetch_from_metadata_service(&provider, name, advice);
        Ok(Some(with_lifetime(fetched.await?)))
    }

    async fn instance(&self) -> Result<Resolved, Fault> {
        let environment = &self.context.environment;
        if environment.is_true("AWS_EC2_METADATA_DISABLED") {
            return Err(Fault::NoCredentials(format!(
                "no credentials found; {ADVICE}"
            )));
        }
        let mut provider = IMDSv2CredentialProvider::new();
        if let Some(url) = self.url("AWS_EC2_METADATA_SERVICE_ENDPOINT", "")? {
            provider = provider.with_endpoint(url.trim_end_matches('/'));
        }
        if !environment.is_true("AWS_EC2_METADATA_V1_DISABLED") {
            provider = provider.with_imdsv1_fallback();
        }
        let name = "the environment, a profile or the instance metadata service";
        let advice = format!("{ADVICE}; a container on EC2 needs a metadata hop limit of 2");
        let fetched = self
            .context
            .fetch_from_metadata_service(&provider, name, &advice);
        fetched.await.map(with_lifetime)
    }

    /// Returns the value of `variable` after `prefix`. Fails if that is not a URL.
    fn url(&self, variable: &str, prefix: &str) -> Result<Option<String>, Fault> {
        let Some(value) = self.context.environment.get(variable) else {
            return Ok(None);
        };
        let url = format!("{prefix}{value}");
        let has_scheme = url
            .parse::<http::Uri>()
            .is_ok_and(|uri| uri.scheme().is_some());
        if !has_scheme || reqwest::Url::parse(&url).is_err() {
            let what = format!("{variable} does not form a valid http:// or https:// URL");
            return Err(Fault::NoCredentials(what));
        }
        Ok(Some(url))
    }

    fn profile(&self, name: &str) -> Result<Profile, Fault> {
        let profile = Profile::read_named(&self.context.environment, name);
        profile.map_err(|error| invalid(name, &error.to_string()))
    }

    fn selected_profile(&self) -> Result<Profile, Fault> {
        self.profile(Profile::selected_name(&self.context.environment))
    }

    fn sts_region(&self) -> Result<String, Fault> {
        let region = own_region(&self.context.environment, &self.selected_profile()?);
        let region = region.filter(|region| checked_region(region).is_ok());
        Ok(region.unwrap_or_else(|| self.bucket_region.clone()))
    }

    /// Returns the URL of STS. It is never the mount's endpoint, which must not receive a token.
    fn sts_endpoint(&self) -> Result<String, Fault> {
        let configured = self.url("AWS_ENDPOINT_URL_STS", "")?;
        let (region, profile) = (self.sts_region()?, self.selected_profile()?);
        let regional = || aws_endpoint("sts", &region, &self.context.environment, &profile);
        Ok(format!(
            "{}/",
            configured.unwrap_or_else(regional).trim_end_matches('/')
        ))
    }

    /// Follows `source_profile` to the first credentials, then assumes each role on the way back.
    async fn resolve(&self, selected: &str) -> Result<Resolved, Fault> {
        let mut name = selected.to_owned();
        let mut roles = Vec::new();
        let mut resolved = loop {
            let profile = self.profile(&name)?;
            // The keys of a source profile take precedence over its role, so that a profile can be
            // its own source.
            let uses_keys = !roles.is_empty() && profile.keys().is_some();
            let Some(role) = profile.get("role_arn").filter(|_| !uses_keys) else {
                let resolved = self.base_credentials(&name, &profile).await?;
                if is_issued_key_id(&resolved.0.key_id) {
                    let cause = "its key is from `arustio s3 credentials`; set AWS_PROFILE to a \
                                 profile with a key of the store";
                    return Err(invalid(&name, cause));
                }
                break resolved;
            };
            if let Some(file) = profile.get("web_identity_token_file") {
                break self
                    .web_identity(role, file, profile.get("role_session_name"))
                    .await?;
            }
            if profile.get("mfa_serial").is_some() {
                break self.export_with_aws_cli(&name).await?;
            }
            let source = profile.get("source_profile").map(str::to_owned);
            let credential_source = profile.get("credential_source").map(str::to_owned);
            roles.push(profile);
            match (source, credential_source.as_deref()) {
                (Some(source), None) if roles.len() < MAX_CHAIN_LENGTH => name = source,
                (Some(_), None) => return Err(invalid(&name, "source_profile forms a cycle")),
                (None, Some("Ec2InstanceMetadata")) => break self.instance().await?,
                (None, Some("EcsContainer")) => {
                    let missing = || invalid(&name, "no AWS_CONTAINER_* variable is set");
                    break self.container().await?.ok_or_else(missing)?;
                }
                _ => {
                    let cause = "set either source_profile, or credential_source to \
                                 Ec2InstanceMetadata or EcsContainer";
                    return Err(invalid(&name, cause));
                }
            }
        };
        for role in roles.iter().rev() {
            resolved = self.assume_role(role, &resolved.0).await.map_err(|fault| {
                let cause = format!("AssumeRole failed ({})", fault.describe());
                if matches!(fault, Fault::NoCredentials(_)) || is_permanent(&fault) {
                    invalid(selected, &format!("{cause}; check the role's trust policy"))
                } else {
                    Fault::CredentialsUnavailable(cause)
                }
            })?;
        }
        Ok(resolved)
    }

    async fn base_credentials(&self, name: &str, profile: &Profile) -> Result<Resolved, Fault> {
        if let Some((id, key, token)) = profile.keys() {
            return Ok((
                StaticCredentials::new(id, key, token).into(),
                PROFILE_KEY_LIFETIME,
            ));
        }
        if let Some(line) = profile.get("credential_process") {
            let advice = "run its credential_process in a shell to see why";
            let printed = self.run("/bin/sh", &["-c", line]).await;
            return printed
                .map_err(|cause| invalid(name, &format!("credential_process {cause}; {advice}")));
        }
        if profile.get("login_session").is_some() {
            return self.export_with_aws_cli(name).await;
        }
        if !profile.is_dynamic() {
            return Err(invalid(name, "it does not exist or has no credentials"));
        }
        let provider = self.sso.clone().with_profile(name);
        let source = format!("the AWS profile {name}");
        match self
            .context
            .fetch(&provider, &source, "log in with `aws sso login`")
            .await
        {
            Ok(credential) => Ok(with_lifetime(credential)),
            // The CLI resolves the same identity, and also supports other partitions, such as China.
            Err(fault) => self.export_with_aws_cli(name).await.or(Err(fault)),
        }
    }

    async fn export_with_aws_cli(&self, name: &str) -> Result<Resolved, Fault> {
        let profile = format!("--profile={name}");
        let arguments = [
            "configure",
            "export-credentials",
            "--format=process",
            &profile,
        ];
        let advice =
            "install version 2 of the AWS CLI and log in, for example with `aws sso login`";
        let exported = self.run("aws", &arguments).await;
        exported.map_err(|cause| invalid(name, &format!("the AWS CLI {cause}; {advice}")))
    }

    /// Runs a program that prints credentials. The error never quotes its output.
    async fn run(&self, program: &str, arguments: &[&str]) -> Result<Resolved, String> {
        let context = Context::new().with_command_execute(ProgramRunner {
            arguments: arguments.iter().map(|&it| it.to_owned()).collect(),
            environment: self.context.environment.clone(),
        });
        let provider = ProcessCredentialProvider::new().with_command(program);
        let printed = provider.provide_credential(&context).await;
        match printed.map(|credential| credential.map(with_lifetime)) {
            Ok(Some((_, left))) if left.is_zero() => Err("printed expired credentials".to_owned()),
            Ok(Some(resolved)) => Ok(resolved),
            Err(error) if error.kind() == ErrorKind::ConfigInvalid => Err(error.to_string()),
            _ => Err("did not print version 1 of the credential format".to_owned()),
        }
    }

    /// Sends `AssumeRole` as a `POST`. The library sends a `GET` and accepts only Amazon's role
    /// ARNs, which rules out MinIO and Ceph.
    async fn assume_role(&self, role: &Profile, source: &AwsCredential) -> Result<Resolved, Fault> {
        let mut body = "Action=AssumeRole&Version=2011-06-15".to_owned();
        for (parameter, value) in [
            ("RoleArn", role.get("role_arn")),
            (
                "RoleSessionName",
                role.get("role_session_name").or(Some(SESSION_NAME)),
            ),
            ("ExternalId", role.get("external_id")),
            ("DurationSeconds", role.get("duration_seconds")),
        ] {
            let value = value.map(|value| utf8_percent_encode(value, QUERY_ENCODE_SET));
            body.extend(value.map(|value| format!("&{parameter}={value}")));
        }
        let endpoint = self.sts_endpoint()?;
        let malformed = |error: &dyn std::fmt::Display| Fault::InvalidResponse(error.to_string());
        let mut request = http::Request::post(endpoint)
            .header("content-type", "application/x-www-form-urlencoded")
            .header("content-length", body.len())
            .body(HttpRequestBody::from(body))
            .map_err(|error| malformed(&error))?;
        AwsAuthorizer::new(source, "sts", &self.sts_region()?)
            .try_authorize(&mut request, None)
            .map_err(|error| malformed(&error))?;
        let response = self.context.http.execute(request).await;
        let response = response.map_err(|error| Fault::from_error(&error))?;
        let (parts, body) = response.into_parts();
        let body = read_body(body).await?;
        if !parts.status.is_success() {
            return Err(parse_sts_error(parts.status.as_u16(), &body));
        }
        // Without a date, the lifetime is the shortest that STS grants.
        let assumed = parse_credential(&body, None)?;
        let keys = StaticCredentials::from_mount(&assumed.secrets);
        let keys = keys.ok().flatten();
        let keys = keys.ok_or_else(|| malformed(&"the response has no credential"))?;
        Ok((keys.into(), assumed.valid_for))
    }
}

/// Returns whether the selected profile `name` takes precedence over `AWS_WEB_IDENTITY_TOKEN_FILE`. A
/// misspelled profile must fail instead of selecting another identity.
fn overrides_web_identity(name: &str, profile: &Profile) -> bool {
    name != "default" && (!profile.exists || profile.get("role_arn").is_some())
}

fn invalid(profile: &str, cause: &str) -> Fault {
    Fault::NoCredentials(format!("cannot use the AWS profile {profile}: {cause}"))
}

fn with_lifetime(credential: Credential) -> Resolved {
    let keys = AwsCredential {
        key_id: credential.access_key_id,
        secret_key: credential.secret_access_key,
        token: credential.session_token.filter(|token| !token.is_empty()),
    };
    (keys, lifetime(credential.expires_in))
}

/// Runs a credential program. It holds the arguments itself, because the library's command lines
/// cannot express every argument.
#[derive(derive_more::Debug)]
#[debug("ProgramRunner {{ .. }}")]
struct ProgramRunner {
    arguments: Vec<String>,
    environment: Environment,
}

impl CommandExecute for ProgramRunner {
    async fn command_execute(&self, program: &str, _: &[&str]) -> Result<CommandOutput, Error> {
        let mut command = Command::new(program);
        command.args(&self.arguments).kill_on_drop(true);
        // The program must not inherit the variables that the snapshot has dropped.
        for name in ENDPOINT_VARIABLES {
            command.env_remove(name);
        }
        for name in self.environment.names() {
            command.envs(self.environment.get(name).map(|value| (name, value)));
        }
        command.stdin(Stdio::null()).stderr(Stdio::null());
        let failed =
            |error: std::io::Error| Error::config_invalid(format!("could not be run ({error})"));
        let mut child = command.stdout(Stdio::piped()).spawn().map_err(failed)?;
        let mut stdout = Vec::new();
        if let Some(pipe) = child.stdout.take() {
            let mut pipe = pipe.take(MAX_OUTPUT_BYTES);
            pipe.read_to_end(&mut stdout).await.map_err(failed)?;
        }
        let status = child.wait().await.map_err(failed)?;
        if !status.success() {
            return Err(Error::config_invalid(format!("failed ({status})")));
        }
        Ok(CommandOutput {
            status: 0,
            stdout,
            stderr: Vec::new(),
        })
    }
}
