//! Creates or updates the mounts that the chart's values declare, and makes their grants match.
//!
//! A grant that already matches is not touched, because a revocation ends its writers' sessions.
//! Access is reduced before any store is contacted, so an outage cannot delay a revocation. If
//! the mount itself is unchanged, access is extended before that, so that a user whose access moves
//! to a group never lacks it. Otherwise it is extended after the update, so that it never applies to
//! another store or to outdated options.
//!
//! A grant for the release's administrator, the *marker*, records that a mount was declared. It is
//! added before the other grants and revoked after them, so a mount that is removed from the values
//! loses its grants even if an earlier run was interrupted. A mount without the marker is not
//! touched until its update has shown that it is the declared store.

use std::collections::BTreeMap;
use std::fmt::Display;
use std::fs;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result, ensure};
use arustio_admin::Admin;
use arustio_client::{Builder, Client, ClientConfig, FsPath, MountControl as _, MountRequest};
use arustio_types::access::Access;
use arustio_types::meta::mount::MountSpec;
use arustio_types::meta::users::Grantee;
use arustio_types::redact::redact_parse_error;
use arustio_types::user_file;
use serde::Deserialize;

/// The keys that a `credentialsSecret` can have, each with the name of its cloud's environment
/// variable, which is accepted too.
const CREDENTIAL_KEYS: [(&str, Option<&str>); 6] = [
    ("access_key_id", Some("AWS_ACCESS_KEY_ID")),
    ("secret_access_key", Some("AWS_SECRET_ACCESS_KEY")),
    ("session_token", Some("AWS_SESSION_TOKEN")),
    ("account_key", Some("AZURE_STORAGE_ACCOUNT_KEY")),
    ("sas_token", Some("AZURE_STORAGE_SAS_TOKEN")),
    ("service_account_key", None),
];

/// A mount, as `templates/mounts.yaml` renders it.
#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
struct DeclaredMount {
    uri: String,
    read_only: bool,
    options: BTreeMap<String, String>,
    credentials: Option<MountedSecret>,
    grants: BTreeMap<String, DeclaredAccess>,
}

/// The Secret with a store's credentials. Its directory is empty while it does not exist.
#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
struct MountedSecret {
    name: String,
    dir: PathBuf,
}

/// The grants on one mount.
type Grants = BTreeMap<Grantee, Access>;

#[derive(Debug, Clone, Copy, Deserialize)]
#[serde(rename_all = "kebab-case")]
enum DeclaredAccess {
    Read,
    Write,
}

/// Applies the mounts in `file`, and revokes the grants of the other mounts on which the user
/// `marker` has a grant. One mount that fails does not stop the others.
pub(super) async fn run(file: &Path, marker: &str) -> Result<()> {
    let failed = || format!("cannot read {}", file.display());
    let text = fs::read(file).with_context(failed)?;
    // The order of the paths puts each mount before those that are nested in it.
    let mounts: BTreeMap<String, DeclaredMount> = serde_json::from_slice(&text)
        .map_err(|error| anyhow::anyhow!(redact_parse_error(&error.to_string())))
        .with_context(failed)?;
    let config = ClientConfig::from_env();
    let reconciler = Reconciler {
        admin: Admin::new(&config)?,
        client: Builder::new().config(config).connect().await?,
        marker: marker.parse()?,
    };
    let applied = reconciler.apply_all(&mounts).await;
    let closed = reconciler.client.close().await;
    applied?;
    Ok(closed?)
}

struct Reconciler {
    admin: Admin,
    client: Client,
    marker: Grantee,
}

impl Reconciler {
    async fn apply_all(&self, mounts: &BTreeMap<String, DeclaredMount>) -> Result<()> {
        let mut current: BTreeMap<FsPath, Grants> = BTreeMap::new();
        for grant in self.admin.grants().await? {
            let grants = current.entry(grant.path).or_default();
            grants.insert(grant.grantee, grant.access);
        }
        let mut failures = Vec::new();
        let mut report = |path: &dyn Display, error: anyhow::Error| {
            failures.push(format!("cannot apply the mount {path}: {error:#}"));
        };

        let existing = self.client.mounts().await?;
        let mut reduced = Vec::new();
        for (path, mount) in mounts {
            let Ok(path) = FsPath::new(path).map_err(|error| report(path, error.into())) else {
                continue;
            };
            let declared = mount.valid_grants(|error| report(&path, error));
            let mut grants = current.remove(&path).unwrap_or_default();
            if grants.contains_key(&self.marker) {
                if (existing.iter()).any(|it| it.spec.path == path && mount.matches(&it.spec)) {
                    // `update` tries a failed grant again, and reports it.
                    let _ = self.extend(&path, &mut grants, &declared).await;
                }
                if let Err(error) = self.reduce(&path, &mut grants, &declared).await {
                    report(&path, error);
                    continue;
                }
            }
            reduced.push((path, mount, grants, declared));
        }
        current.retain(|_, grants| grants.contains_key(&self.marker));
        for (path, grants) in current {
            if let Err(error) = self.release(&path, grants).await {
                report(&path, error);
            }
        }
        for (path, mount, grants, declared) in reduced {
            if let Err(error) = self.update(&path, mount, grants, &declared).await {
                report(&path, error);
            }
        }
        ensure!(failures.is_empty(), "{}", failures.join("\n"));
        Ok(())
    }

    /// Removes the access that is not `declared` from a mount, and from its `current` grants.
    async fn reduce(&self, path: &FsPath, current: &mut Grants, declared: &Grants) -> Result<()> {
        for (grantee, granted) in current.clone() {
            match declared.get(&grantee) {
                _ if grantee == self.marker => {}
                None => {
                    self.admin.revoke(&grantee, path).await?;
                    tracing::info!("revoked the grant of {grantee} on {path}");
                    current.remove(&grantee);
                }
                Some(&access) if access < granted => {
                    self.admin.grant(&grantee, path, access).await?;
                    tracing::info!("reduced the grant of {grantee} on {path} to {access}");
                    current.insert(grantee, access);
                }
                Some(_) => {}
            }
        }
        Ok(())
    }

    /// Revokes all grants of a mount that is no longer declared.
    async fn release(&self, path: &FsPath, mut current: Grants) -> Result<()> {
        self.reduce(path, &mut current, &Grants::new()).await?;
        self.admin.revoke(&self.marker, path).await?;
        tracing::info!("{path} is no longer declared; `arustio fs unmount` removes it");
        Ok(())
    }

    /// Creates or updates a mount, and then gives it the marker and the `declared` grants.
    async fn update(
        &self,
        path: &FsPath,
        mount: &DeclaredMount,
        mut current: Grants,
        declared: &Grants,
    ) -> Result<()> {
        let request = mount.request(path)?;
        let mounts = self.client.mounts().await?;
        if mounts.iter().any(|it| it.spec.path == *path) {
            self.client.update_mount(request).await?;
            tracing::info!("updated the mount {path}");
        } else {
            self.client.mount(request).await?;
            tracing::info!("mounted {path}");
        }
        if !current.contains_key(&self.marker) {
            self.admin.grant(&self.marker, path, Access::Read).await?;
            self.reduce(path, &mut current, declared).await?;
        }
        self.extend(path, &mut current, declared).await
    }

    /// Adds the `declared` access that a mount and its `current` grants lack. Tries every grant, and
    /// returns the first error.
    async fn extend(&self, path: &FsPath, current: &mut Grants, declared: &Grants) -> Result<()> {
        let mut result = Ok(());
        for (grantee, &access) in declared {
            if current
                .get(grantee)
                .is_some_and(|granted| *granted >= access)
            {
                continue;
            }
            match self.admin.grant(grantee, path, access).await {
                Ok(_) => {
                    tracing::info!("granted {grantee} {access} on {path}");
                    current.insert(grantee.clone(), access);
                }
                Err(error) => result = result.and(Err(error.into())),
            }
        }
        result
    }
}

impl DeclaredMount {
    /// Returns the grants with a valid grantee, and calls `report` for each of the others.
    fn valid_grants(&self, mut report: impl FnMut(anyhow::Error)) -> Grants {
        let mut grants = Grants::new();
        for (name, access) in &self.grants {
            let access = match access {
                DeclaredAccess::Read => Access::Read,
                DeclaredAccess::Write => Access::Write,
            };
            let grantee = name.parse::<Grantee>();
            match grantee.with_context(|| format!("invalid grant for {name:?}")) {
                Ok(grantee) => grants.extend([(grantee, access)]),
                Err(error) => report(error),
            }
        }
        grants
    }

    /// Returns whether `spec` already has the declared URI and options, ignoring trailing slashes.
    fn matches(&self, spec: &MountSpec) -> bool {
        let is_same =
            |one: &str, other: &str| one.trim_end_matches('/') == other.trim_end_matches('/');
        let is_stored = |(key, value): (&String, &String)| {
            spec.options
                .get(key)
                .is_some_and(|stored| is_same(stored, value))
        };
        // A mount also records options that were discovered, such as its region. Of those that an
        // update removes, only these would give a new writer more access until then.
        let is_harmless =
            |key: &String| self.options.contains_key(key) || !key.starts_with("share_");
        is_same(&self.uri, &spec.uri)
            && (spec.readonly || !self.read_only)
            && self.options.iter().all(is_stored)
            && spec.options.keys().all(is_harmless)
    }

    fn request(&self, path: &FsPath) -> Result<MountRequest> {
        let mut request = MountRequest::new(path.clone(), &self.uri).readonly(self.read_only);
        request.options.clone_from(&self.options);
        if let Some(MountedSecret { name, dir }) = &self.credentials {
            let credentials = read_credentials(dir);
            let credentials = credentials.with_context(|| format!("cannot use the Secret {name}"));
            request.options.extend(credentials?);
        }
        Ok(request)
    }
}

/// Returns the mount options in a mounted Secret. The mount validates that they suit its store.
fn read_credentials(dir: &Path) -> Result<BTreeMap<String, String>> {
    let mut options = BTreeMap::new();
    for (key, variable) in CREDENTIAL_KEYS {
        let files = [Some(key), variable].into_iter().flatten();
        let Some(file) = files.map(|name| dir.join(name)).find(|file| file.exists()) else {
            continue;
        };
        let text = user_file::read(&file)?;
        options.insert(key.to_owned(), text.trim_end().to_owned());
    }
    ensure!(
        !options.is_empty(),
        "it does not exist or has no credentials; create it in the release's namespace, with the \
         keys access_key_id and secret_access_key for S3, account_key or sas_token for Azure, or \
         service_account_key for Google Cloud Storage"
    );
    Ok(options)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_secret_holds_the_credentials_of_any_store() {
        let read = |name: &str| {
            let dir = tempfile::tempdir().unwrap();
            fs::write(dir.path().join(name), "value\n").unwrap();
            read_credentials(dir.path())
        };
        for (name, key) in [
            ("AWS_ACCESS_KEY_ID", "access_key_id"),
            ("account_key", "account_key"),
            ("AZURE_STORAGE_SAS_TOKEN", "sas_token"),
            ("service_account_key", "service_account_key"),
        ] {
            let expected = BTreeMap::from([(key.to_owned(), "value".to_owned())]);
            assert_eq!(read(name).unwrap(), expected);
        }
        let error = read("password").unwrap_err().to_string();
        assert!(error.contains("service_account_key"), "{error}");
    }
}
