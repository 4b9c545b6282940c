//! Mounts and unmounts stores. A new mount is validated in this order: its options, its path in the
//! namespace, overlaps with other mounts, and the store itself.
//!
//! Before the mount is recorded, temporary objects are used to probe the capabilities of the
//! store. Secrets are sent to the metadata service once in plaintext, and are encrypted there.

use std::sync::Arc;

use arustio_block_client::BlockSelector;
use arustio_block_client::cache::BlockCache;
use arustio_client_core::error::{FsError, Result};
use arustio_client_core::fs::Freshness;
use arustio_client_core::runtime::entropy::Entropy;
use arustio_client_core::runtime::store_retry::SMALL_REQUEST_DEADLINE;
use arustio_client_core::runtime::tasks::ClientTasks;
use arustio_meta_client::mounts::MountTable;
use arustio_meta_client::{MetadataClient, unexpected};
use arustio_types::meta::command::Rejection;
use arustio_types::meta::credential::{Credential, SecretOptions};
use arustio_types::meta::mount::{MountCapabilities, MountEntry, MountSpec, WriteType};
use arustio_types::meta::setting::PathConf;
use arustio_types::meta::{Command, Consistency, Outcome, Query, QueryResponse};
use arustio_types::text::shell_quoted;
use arustio_types::{ErrorKind, FsPath};
use arustio_ufs::UnderFileSystem;
use arustio_ufs::key::directory_key;
use arustio_ufs::probe::{
    ProbeReport, ProbeScope, StoreComparison, StorePair, StoreProbe, check_list_permission,
};
use arustio_ufs::registry::OpenRequest;
use arustio_ufs::uri::Scheme;

use super::commands::CommandRunner;
use crate::control::{MountCheck, MountOutcome, MountRequest, UnmountSummary};
use crate::sync::listing::DirSync;
use crate::sync::lookup::PathLookup;
use crate::sync::new_paths::NewPaths;

/// Changes the mounts of the cluster and the settings of their paths.
#[derive(Debug)]
pub(crate) struct MountManager {
    pub(super) lookup: Arc<PathLookup>,
    pub(super) commands: Arc<CommandRunner>,
    pub(super) metadata: Arc<dyn MetadataClient>,
    pub(super) mounts: Arc<MountTable>,
    pub(super) cache: Arc<BlockCache>,
    pub(super) dir_sync: Arc<DirSync>,
    pub(super) new_paths: Arc<NewPaths>,
    pub(super) entropy: Arc<Entropy>,
    pub(super) tasks: ClientTasks,
}

impl MountManager {
    pub(crate) async fn mount(&self, request: MountRequest) -> Result<MountOutcome> {
        let mut open_request = self.parse_mount(&request)?;
        let mounts = self.metadata.query_mounts().await?;
        let existing = mounts.iter().find(|entry| entry.spec.path == request.path);
        let existing_spec = existing.map(|entry| &entry.spec);
        if existing.is_none() {
            self.check_mount_path(&request.path).await?;
            self.mounts.discover_region(&mut open_request).await?;
        }
        self.mounts.pin_location(&mut open_request, existing_spec)?;
        self.mounts
            .pin_commit(&mut open_request, existing_spec)
            .await?;
        self.mounts.detect_options(&mut open_request).await?;
        let mut spec = self.spec(&request, &open_request);
        if let Some(existing) = existing {
            // The metadata service decides whether this is the same mount.
            spec.capabilities = existing.spec.capabilities.clone();
            return self.record_mount(Command::Mount(spec)).await;
        }
        check_overlap(&spec, &mounts)?;
        #[cfg(feature = "testing")]
        if let Some(capabilities) = request.known_capabilities {
            spec.capabilities = capabilities;
            return self.record_mount(Command::Mount(spec)).await;
        }
        let ufs = self.mounts.open(&open_request)?;
        let probed = self.probe_store(&*ufs, &open_request, request.readonly, ProbeScope::Writable);
        let (report, verdict) = probed.await?;
        verdict?;
        spec.capabilities = report.to_mount();
        open_request.measured = Some(spec.capabilities.clone());
        self.check_endpoint_aliases(&spec, &open_request, &mounts, report.has_default_retention)
            .await?;
        let mut outcome = self.record_mount(Command::Mount(spec)).await?;
        // A mistyped bucket or directory does not exist, so it has failed the probe.
        let uri = &open_request.uri;
        outcome.is_prefix_empty =
            report.is_empty && uri.scheme() != Scheme::File && !uri.key_prefix().is_empty();
        self.sync_if_immutable(&outcome.entry, ufs).await?;
        Ok(outcome)
    }

    pub(crate) async fn update_mount(&self, request: MountRequest) -> Result<MountOutcome> {
        let mut open_request = self.parse_mount(&request)?;
        self.merge_existing_secrets(&request.path, &mut open_request)
            .await?;
        self.mounts.discover_region(&mut open_request).await?;
        self.mounts.pin_location(&mut open_request, None)?;
        let mounts = self.metadata.query_mounts().await?;
        let mut specs = mounts.iter().map(|entry| &entry.spec);
        let existing = specs.find(|spec| spec.path == request.path);
        self.mounts.pin_commit(&mut open_request, existing).await?;
        self.mounts.detect_options(&mut open_request).await?;
        let mut spec = self.spec(&request, &open_request);
        let ufs = self.mounts.open(&open_request)?;
        let probed = self.probe_store(&*ufs, &open_request, request.readonly, ProbeScope::Writable);
        let (report, verdict) = probed.await?;
        verdict?;
        spec.capabilities = report.to_mount();
        let endpoint = spec.options.get("endpoint");
        if existing.is_some_and(|old| old.readonly || old.options.get("endpoint") != endpoint) {
            open_request.measured = Some(spec.capabilities.clone());
            self.check_endpoint_aliases(
                &spec,
                &open_request,
                &mounts,
                report.has_default_retention,
            )
            .await?;
        }
        let outcome = self.record_mount(Command::UpdateMount(spec)).await?;
        self.mounts.invalidate(outcome.entry.id);
        self.new_paths.clear();
        self.sync_if_immutable(&outcome.entry, ufs).await?;
        Ok(outcome)
    }

    /// Merges all files of an immutable mount into the namespace, so that no other client has to
    /// list its store. `probed` has cached the file list since the probe.
    async fn sync_if_immutable(
        &self,
        entry: &MountEntry,
        probed: Arc<dyn UnderFileSystem>,
    ) -> Result<()> {
        if !entry.spec.is_immutable() {
            return Ok(());
        }
        let path = &entry.spec.path;
        let sync = async {
            self.mounts.reuse_store(entry, probed).await?;
            self.dir_sync.load_tree(path).await
        };
        let synced = sync.await;
        // This frees the file list.
        self.mounts.invalidate(entry.id);
        synced.map(drop).map_err(|error| {
            let message = format!(
                "the commit is mounted, but its file list is incomplete ({error}); run: arustio fs \
                 sync -r {quoted}",
                quoted = shell_quoted(path)
            );
            FsError::on(error.kind(), path, message)
        })
    }

    /// Adds the existing secrets of the mount at `path` to `open_request`, except for those that
    /// the request replaces. Azure's secrets are alternatives, so any of them replaces all.
    async fn merge_existing_secrets(
        &self,
        path: &FsPath,
        open_request: &mut OpenRequest,
    ) -> Result<()> {
        if open_request.uri.scheme() == Scheme::Azure && !open_request.options.secret.is_empty() {
            return Ok(());
        }
        let mounts = self.metadata.query_mounts().await?;
        let Some(existing) = mounts.iter().find(|entry| entry.spec.path == *path) else {
            return Ok(());
        };
        let query = Query::OpenMount { mount: existing.id };
        let opened = match self
            .metadata
            .checked_query(query, Consistency::Linearizable)
            .await
        {
            // The old secrets cannot be decrypted (a different cluster key, or a restored cluster),
            // so the update has to provide all of them.
            Err(error) if error.kind() == ErrorKind::Unauthenticated => return Ok(()),
            opened => opened?,
        };
        match opened {
            QueryResponse::OpenedMount { secrets, .. } => {
                let mut merged = secrets.reveal().clone();
                merged.extend(open_request.options.secret.reveal().clone());
                open_request.options.secret = SecretOptions::new(merged);
                Ok(())
            }
            other => Err(unexpected("opening a mount", &other)),
        }
    }

    pub(crate) async fn check_mount(&self, request: MountRequest) -> Result<MountCheck> {
        let mut open_request = self.parse_mount(&request)?;
        self.mounts.discover_region(&mut open_request).await?;
        self.mounts.pin_commit(&mut open_request, None).await?;
        self.mounts.detect_options(&mut open_request).await?;
        let ufs = self.mounts.open(&open_request)?;
        let probed = self.probe_store(&*ufs, &open_request, request.readonly, ProbeScope::Full);
        let (report, verdict) = probed.await?;
        let endpoint = ufs.describe().endpoint.iter();
        let mut checks: Vec<_> = endpoint.map(|it| format!("endpoint: {it}")).collect();
        checks.push("list: yes".to_owned());
        checks.extend_from_slice(&report.checks);
        Ok(MountCheck {
            uri: open_request.uri.to_string(),
            capabilities: report.to_mount(),
            checks,
            failure: verdict.err(),
        })
    }

    pub(crate) async fn unmount(&self, path: &FsPath, force: bool) -> Result<UnmountSummary> {
        let command = Command::Unmount {
            path: path.clone(),
            force,
        };
        let (mount, abandoned) = match self.commands.submit(command).await? {
            Outcome::Unmounted { mount, abandoned } => (mount, abandoned),
            other => return Err(unexpected("unmounting", &other)),
        };
        self.mounts.invalidate(mount);
        self.new_paths.clear();
        // Best effort: leftover blocks can never be mistaken for other content.
        self.cache.remove(BlockSelector::Mount(mount)).await;
        Ok(UnmountSummary { abandoned })
    }

    /// Sets and unsets settings of `path`.
    pub(crate) async fn set_conf(
        &self,
        path: &FsPath,
        set: PathConf,
        unset: Vec<String>,
    ) -> Result<()> {
        let is_async = set.write_type == Some(WriteType::AsyncThrough);
        let command = Command::SetConf {
            path: path.clone(),
            set,
            unset,
        };
        self.commands.submit(command).await?;
        self.new_paths.clear();
        if is_async
            && self.metadata.path_conf(path).await?.own.write_type == Some(WriteType::CacheThrough)
        {
            let message = "write.type was set to CACHE_THROUGH, because a metadata server does not \
                           support ASYNC_THROUGH; upgrade all of them, and set it again";
            return Err(FsError::on(ErrorKind::Unsupported, path, message));
        }
        Ok(())
    }

    fn parse_mount(&self, request: &MountRequest) -> Result<OpenRequest> {
        let options = request.options.iter();
        let options = options.map(|(key, value)| (key.as_str(), value.as_str()));
        self.mounts.parse(&request.uri, options)
    }

    fn spec(&self, request: &MountRequest, open_request: &OpenRequest) -> MountSpec {
        let secret = &open_request.options.secret;
        let bound_to = self.mounts.binding(open_request.uri.scheme());
        let bound_to = bound_to.filter(|_| !open_request.options.is_shared_directory());
        MountSpec {
            path: request.path.clone(),
            uri: open_request.uri.to_string(),
            options: open_request.options.plain.clone(),
            credential: if secret.is_empty() {
                Credential::Provider
            } else {
                Credential::Clear(secret.clone())
            },
            readonly: request.readonly || open_request.uri.scheme().is_read_only(),
            capabilities: MountCapabilities::default(),
            bound_to: bound_to.map(str::to_owned),
        }
    }

    /// Fails if the mount point `path`, or one of its ancestors, is a file. The check sends no
    /// request to the store that is being mounted.
    async fn check_mount_path(&self, path: &FsPath) -> Result<()> {
        // Force a sync, or the mount could hide a file that has not been synced yet.
        match self.lookup.stat(path, Freshness::Refresh).await {
            Ok(status) if !status.is_dir() => Err(FsError::on(
                ErrorKind::NotADirectory,
                path,
                "the path is a file; mount on a directory or a path that does not exist",
            )),
            Err(error) if error.kind() != ErrorKind::NotFound => Err(error),
            _ => Ok(()),
        }
    }

    /// Fails if a new writable mount would share objects with an existing writable mount that uses
    /// a different endpoint URL. Two URLs can lead to the same store, so if the mounts' URIs
    /// overlap, this compares the objects that are visible through each endpoint.
    async fn check_endpoint_aliases(
        &self,
        spec: &MountSpec,
        open_request: &OpenRequest,
        mounts: &[MountEntry],
        has_default_retention: bool,
    ) -> Result<()> {
        let other_endpoint = |other: &&MountEntry| {
            let other = &other.spec;
            let writable = !(other.readonly || spec.readonly);
            writable
                && other.path != spec.path
                && other.shares_host_with(spec)
                && uris_overlap(spec, other)
        };
        for other in mounts.iter().filter(other_endpoint) {
            let failed = |cause| failed_comparison_error(spec, &other.spec, &cause);
            let mounted = self.mounts.mounted(other.id).await.map_err(failed)?;
            let ours = (self.mounts.open(open_request)?, spec.uri.as_str());
            let theirs = (Arc::clone(&mounted.ufs), other.spec.uri.as_str());
            let (deeper, shallower) = if is_under(ours.1, theirs.1) {
                (ours, theirs)
            } else {
                (theirs, ours)
            };
            let relative = deeper.1.strip_prefix(shallower.1.trim_end_matches('/'));
            let relative = relative.unwrap_or_default().trim_matches('/');
            let comparison = StorePair {
                nested: deeper.0,
                enclosing: shallower.0,
                prefix: directory_key(relative).as_str().to_owned(),
            };
            let seed = self.entropy.bits();
            let compare = async move {
                if has_default_retention {
                    return comparison.compare_listings().await;
                }
                comparison
                    .compare_stores(seed, SMALL_REQUEST_DEADLINE)
                    .await
            };
            // The other mount's store may have been gone for a long time.
            let compare =
                arustio_ufs::layer::with_retry_timeout(std::time::Duration::ZERO, compare);
            // It has to delete its temporary object even if the mount is canceled.
            let found = self.tasks.run_to_completion(compare).await;
            match found {
                Ok(StoreComparison::Different) => {}
                Ok(StoreComparison::Same) => return Err(overlap_error(spec, &other.spec)),
                Ok(StoreComparison::Unknown) => {
                    return Err(possible_overlap_error(spec, &other.spec));
                }
                // The probe has just found the bucket of the new mount.
                Err(error) if error.is_root_missing() => {}
                Err(error) => return Err(failed(FsError::caused_by(error))),
            }
        }
        Ok(())
    }

    /// Probes the store, with `writable_scope` unless the mount is read-only. Returns the report
    /// and whether the store can be mounted. Fails if the store cannot even be listed.
    async fn probe_store(
        &self,
        ufs: &dyn UnderFileSystem,
        open_request: &OpenRequest,
        readonly: bool,
        writable_scope: ProbeScope,
    ) -> Result<(ProbeReport, Result<()>)> {
        let has_objects = check_list_permission(ufs)
            .await
            .map_err(FsError::caused_by)?;
        let scope = if readonly || open_request.uri.scheme().is_read_only() {
            ProbeScope::ReadOnly
        } else {
            writable_scope
        };
        let seed = self.entropy.bits();
        let (registry, request) = self.mounts.probe_access(open_request);
        let run_probe = async move {
            let probe = StoreProbe::new(&registry, &request, seed, SMALL_REQUEST_DEADLINE);
            let mut probe = probe.map_err(FsError::caused_by)?;
            let verdict = probe.run(scope).await.map_err(FsError::caused_by);
            probe.report.is_empty = !has_objects;
            Ok((probe.report, verdict))
        };
        // It has to delete its temporary objects even if the mount is canceled.
        self.tasks.run_to_completion(run_probe).await
    }

    async fn record_mount(&self, command: Command) -> Result<MountOutcome> {
        match self.commands.submit(command).await? {
            Outcome::Mounted { entry, already } => Ok(MountOutcome {
                entry,
                already_mounted: already,
                is_prefix_empty: false,
            }),
            other => Err(unexpected("mounting", &other)),
        }
    }
}

/// Fails if `spec` overlaps another writable mount. The metadata service checks this too; doing it
/// first avoids waiting for a store that may not respond.
fn check_overlap(spec: &MountSpec, mounts: &[MountEntry]) -> Result<()> {
    let same_store = |other: &MountSpec| {
        other.options.get("endpoint") == spec.options.get("endpoint")
            && other.shares_host_with(spec)
    };
    let clash = mounts.iter().map(|entry| &entry.spec).find(|other| {
        !(other.readonly || spec.readonly) && same_store(other) && uris_overlap(spec, other)
    });
    clash.map_or(Ok(()), |other| Err(overlap_error(spec, other)))
}

fn uris_overlap(spec: &MountSpec, other: &MountSpec) -> bool {
    let ours = resolve_links(&spec.uri);
    let theirs = resolve_links(&other.uri);
    is_under(&spec.uri, &other.uri)
        || is_under(&other.uri, &spec.uri)
        || is_under(&ours, &theirs)
        || is_under(&theirs, &ours)
}

/// Resolves the symbolic links in a `file://` URI. Returns any other URI, and that of a directory
/// that does not exist, unchanged.
fn resolve_links(uri: &str) -> String {
    let resolved = uri.strip_prefix("file://").map(std::fs::canonicalize);
    match resolved {
        Some(Ok(path)) => format!("file://{}", path.display()),
        _ => uri.to_owned(),
    }
}

fn overlap_error(spec: &MountSpec, other: &MountSpec) -> FsError {
    let message = format!(
        "{} overlaps {}, which is mounted writable at {}; mount one of them read-only (library: \
         `readonly`, CLI: --read-only)",
        spec.uri, other.uri, other.path
    );
    FsError::from_rejection(Rejection::on(ErrorKind::Conflict, &spec.path, message))
}

fn possible_overlap_error(spec: &MountSpec, other: &MountSpec) -> FsError {
    let message = format!(
        "{} may be the store that is mounted writable at {} through another endpoint: both are \
         empty, and the credentials cannot delete a test object. Put an object into one of \
         them, or mount one read-only (library: `readonly`, CLI: --read-only)",
        spec.uri, other.path
    );
    FsError::from_rejection(Rejection::on(ErrorKind::Conflict, &spec.path, message))
}

fn failed_comparison_error(spec: &MountSpec, other: &MountSpec, cause: &FsError) -> FsError {
    let message = format!(
        "cannot determine whether {} is the store that is mounted writable at {} through another \
         endpoint: {cause}; repair or unmount that mount, or mount this one read-only (library: \
         `readonly`, CLI: --read-only)",
        spec.uri, other.path
    );
    FsError::on(cause.kind(), &spec.path, message)
}

fn is_under(uri: &str, ancestor: &str) -> bool {
    let ancestor = ancestor.trim_end_matches('/');
    uri.strip_prefix(ancestor)
        .is_some_and(|rest| rest.is_empty() || rest.starts_with('/'))
}
