//! Opens the stores of mounts and maps paths to store keys.
//!
//! The metadata service resolves a path to its mount. This module opens that mount's store and
//! keeps its secrets private. Open stores are cached by mount ID, and reopened if the mount's
//! generation, options or credentials have changed. That is checked once per session TTL, and after
//! the store rejects the credentials.
//!
//! Only administrators get a mount's secrets. The module `issued` holds the credential of other
//! writers, and `presigned` the URLs of readers.

pub mod copy_route;
mod issued;
mod presigned;

use std::borrow::Cow;
use std::collections::HashMap;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use arustio_client_core::config::UfsConfig;
use arustio_client_core::error::{FsError, Result};
use arustio_client_core::runtime::budget::Budget;
use arustio_client_core::runtime::copy_limits::CopyLimits;
use arustio_client_core::runtime::tasks::ClientTasks;
use arustio_client_core::telemetry::usage_counters::{MountCounters, NO_MOUNT, UsageCounters};
use arustio_types::meta::credential::SecretOptions;
use arustio_types::meta::mount::{MountEntry, MountSpec};
use arustio_types::meta::store_access::StoreAccessMode;
use arustio_types::meta::{Consistency, FileStatus, Query, QueryResponse};
use arustio_types::{Classify, ErrorKind, FsPath, MountId, Source, UfsKey};
use arustio_ufs::key::{directory_key, file_key};
use arustio_ufs::layer::StoreRetryConfig;
use arustio_ufs::presign::ReadSigner;
use arustio_ufs::registry::{COMMIT_OPTION, Environment, OpenRequest, OpenedUfs, UfsRegistry};
use arustio_ufs::secrets::Secrets;
use arustio_ufs::uri::{Scheme, UfsUri};
use arustio_ufs::{ObjectTags, UfsError, UnderFileSystem};
use futures::FutureExt as _;
use futures::future::BoxFuture;
use parking_lot::Mutex;
use tokio::time::Instant;

use self::copy_route::Bucket;
use self::issued::IssuedSecrets;
use crate::{MetadataClient, unexpected};

/// The number of large batch deletes that a client runs concurrently in one mount. Further ones wait
/// in order. Otherwise all would advance together, and none would finish before its caller times out.
const MAX_DELETE_BATCHES: usize = 4;

/// The name of the mount option that holds the store's endpoint URL.
pub const ENDPOINT: &str = "endpoint";

/// The backends, credentials and overrides with which this client opens stores.
#[derive(Debug)]
pub struct StoreAccess {
    /// The supported store types.
    pub registry: Arc<UfsRegistry>,
    /// How requests to a store are retried.
    pub retry: StoreRetryConfig,
    /// The variables from which a store takes its options and credentials.
    pub environment: Environment,
    /// This client's own settings for stores.
    pub overrides: UfsConfig,
    /// The stores that this process may access with its own credentials, or `None` for all stores.
    /// A recovery service sets this, because it finishes operations that other clients started.
    pub trusted_stores: Option<Vec<UfsUri>>,
    /// Whether to get access from the leader to a store that is not trusted and has no credentials.
    /// The S3 endpoint does, because an administrator cannot use their own identity there.
    pub uses_leader_identity: bool,
}

/// A cache of open mounts. Its single lock is held briefly and never across an await.
#[derive(Debug)]
pub struct MountTable {
    metadata: Arc<dyn MetadataClient>,
    /// How long a cached mount is used without revalidation. This is the session TTL, which is how
    /// long a session lasts without contact with the metadata service.
    revalidate_after: Duration,
    tasks: ClientTasks,
    /// How this client authenticates to the store.
    pub access: StoreAccess,
    /// This machine's host name, to which `file://` mounts are bound.
    host: String,
    /// A text that identifies this process, to which `mem://` mounts are bound.
    process: String,
    open: Mutex<HashMap<MountId, (Instant, Arc<OpenedMount>)>>,
    usage_counters: Arc<UsageCounters>,
}

/// A mount and its open store.
#[derive(Debug)]
pub struct OpenedMount {
    /// The entry in the mount table.
    pub entry: MountEntry,
    /// The mount's store.
    pub ufs: Arc<dyn UnderFileSystem>,
    /// The mount's counters for this client's usage reports.
    pub usage: Arc<MountCounters>,
    /// The latency of the most recent `HEAD` request to the store, or `None` if there was none yet.
    pub round_trip: Mutex<Option<Duration>>,
    /// One permit for each large batch delete in progress.
    pub delete_batches: tokio::sync::Semaphore,
    /// Limits the upload parts in flight, and is created with the first part. Each mount
    /// has its own budget, so a store that hangs does not block the others.
    pub upload_budget: OnceLock<Budget>,
    /// Limits the copies within this store.
    pub copy_limits: CopyLimits,
    /// The bucket that contains the store, if that is in S3.
    bucket: Option<Bucket>,
    secrets: SecretOptions,
    mode: StoreAccessMode,
    is_reader: bool,
    /// The credential of a writer who is not an administrator.
    issued: Option<Arc<IssuedSecrets>>,
    /// The source of a reader's presigned URLs, if the store needs them.
    read_signer: Option<ReadSigner>,
}

impl OpenedMount {
    /// Fails with `Unsupported` if the store cannot hold what the caller has specified for `path`.
    pub fn check_attributes(
        &self,
        path: &FsPath,
        tags: Option<&ObjectTags>,
        storage: &arustio_ufs::StorageOptions,
    ) -> Result<()> {
        let what = if self.ufs.describe().scheme == "s3" {
            return Ok(());
        } else if tags.is_some_and(|tags| !tags.is_empty()) {
            "tags"
        } else if storage.encryption.is_some() {
            "encryption settings"
        } else if storage.class.as_ref().is_some_and(|it| it != "STANDARD") {
            "storage classes"
        } else {
            return Ok(());
        };
        let message =
            format!("{what} are supported only in S3 stores; write the file without them");
        Err(FsError::on(ErrorKind::Unsupported, path, message))
    }

    /// Returns whether the credentials are the mount's or are issued by a server, which shows that a
    /// server can open the store.
    pub fn has_mount_credentials(&self) -> bool {
        !self.secrets.is_empty() || self.issued.is_some()
    }

    /// Returns whether a rename should leave its objects to a server. A server needs the mount's own
    /// credentials for that, and an atomic rename is as fast as the handover.
    pub fn suits_server_moves(&self) -> bool {
        self.has_mount_credentials() && !self.ufs.capabilities().atomic_rename
    }

    /// Returns whether this client has only a read grant. It can then read given versions of
    /// objects, and needs a server for everything else.
    pub fn is_reader(&self) -> bool {
        self.is_reader
    }

    /// Obtains the presigned URL for `source` ahead of a read, if the read needs one.
    pub async fn prepare_read(&self, source: &Source) {
        if let Some(signer) = &self.read_signer {
            // Only a read of a noncurrent version sends the version ID.
            let mut source = source.clone();
            source.version.version_id = None;
            // The read itself reports any error.
            let _ = signer.sign(source, None).await;
        }
    }
}

impl MountTable {
    /// Creates a table in which no store is open yet.
    pub fn new(
        metadata: Arc<dyn MetadataClient>,
        revalidate_after: Duration,
        tasks: ClientTasks,
        usage_counters: Arc<UsageCounters>,
        access: StoreAccess,
    ) -> Self {
        let system = rustix::system::uname();
        let host = system.nodename().to_string_lossy();
        Self {
            metadata,
            revalidate_after,
            tasks,
            process: format!("process {} of {host}", std::process::id()),
            host: host.into(),
            access,
            open: Mutex::default(),
            usage_counters,
        }
    }

    /// Returns the host or process to which a mount with this `scheme` is bound if this client
    /// creates it, or `None` if its URI refers to the same data everywhere.
    pub fn binding(&self, scheme: Scheme) -> Option<&str> {
        match scheme {
            Scheme::File => Some(&self.host),
            Scheme::Mem => Some(&self.process),
            Scheme::S3 | Scheme::Gcs | Scheme::Azure | Scheme::HuggingFace => None,
        }
    }

    /// Validates a store URI and options from user input, and returns the request that opens the
    /// store.
    pub fn parse<'a>(
        &self,
        uri: &str,
        options: impl IntoIterator<Item = (&'a str, &'a str)>,
    ) -> Result<OpenRequest> {
        self.access
            .registry
            .check_scheme(uri)
            .map_err(FsError::caused_by)?;
        let parsed = OpenRequest::parse(uri, options, Environment::default());
        let mut request = parsed.map_err(FsError::caused_by)?;
        request.retry = self.access.retry.clone();
        request.environment = match self.access.overrides.environment_of(&request.uri) {
            Some(variables) => self.access.environment.with_overrides(variables),
            None => self.access.environment.clone(),
        };
        Ok(request)
    }

    /// Returns whether `store` may be accessed with this process's own credentials and files.
    fn may_use_own_credentials(&self, store: &UfsUri) -> bool {
        let trusted_stores = self.access.trusted_stores.as_ref();
        trusted_stores
            .is_none_or(|trusted_stores| trusted_stores.iter().any(|item| item.covers(store)))
    }

    /// Adds the store's region to the options of `request`, if they have none and this client's
    /// default is wrong. Call this before `pin_location`, which derives the endpoint from it.
    pub async fn discover_region(&self, request: &mut OpenRequest) -> Result<()> {
        if request.options.get("region").is_some() {
            return Ok(());
        }
        let mut guess = request.clone();
        guess.metrics = Arc::clone(&self.usage_counters.mount(NO_MOUNT).ufs);
        self.pin_location(&mut guess, None)?;
        let guess = self.with_mapped_endpoint(&guess);
        let discovered = self.access.registry.discover_region(&guess).await;
        if let Some(region) = discovered.map_err(FsError::caused_by)? {
            request.pin_option("region".to_owned(), region);
        }
        Ok(())
    }

    /// Adds the store's location to the options of `request`, so that every client resolves the
    /// mount to the same store. Missing values are taken from the `existing` mount, or else from
    /// this client's environment.
    pub fn pin_location(
        &self,
        request: &mut OpenRequest,
        existing: Option<&MountSpec>,
    ) -> Result<()> {
        let location = self
            .access
            .registry
            .location(request)
            .map_err(FsError::caused_by)?;
        for (key, value) in location {
            let known = existing.and_then(|spec| spec.options.get(&key)).cloned();
            request.pin_option(key, known.unwrap_or(value));
        }
        Ok(())
    }

    /// Pins a versioned store to a commit, so that all clients read the same files. The commit of
    /// the `existing` mount is kept, unless the URI changes or the request has another commit or an
    /// empty one.
    pub async fn pin_commit(
        &self,
        request: &mut OpenRequest,
        existing: Option<&MountSpec>,
    ) -> Result<()> {
        let pinned = existing.and_then(|spec| Some((&spec.uri, spec.options.get(COMMIT_OPTION)?)));
        let options = &mut request.options.plain;
        if let Some((uri, commit)) = pinned
            && options.get(COMMIT_OPTION).is_none_or(|it| it == commit)
        {
            if *uri == request.uri.to_string() {
                options.insert(COMMIT_OPTION.to_owned(), commit.clone());
                return Ok(());
            }
            options.remove(COMMIT_OPTION);
        }
        let mapped_request = self.with_mapped_endpoint(request);
        let resolved = self.access.registry.resolve_commit(&mapped_request).await;
        if let Some(commit) = resolved.map_err(FsError::caused_by)? {
            let options = &mut request.options.plain;
            options.insert(COMMIT_OPTION.to_owned(), commit);
        }
        Ok(())
    }

    /// Adds the properties of the store that all clients must know to the options of `request`.
    pub async fn detect_options(&self, request: &mut OpenRequest) -> Result<()> {
        let mapped_request = self.with_mapped_endpoint(request);
        let detected = self.access.registry.detect_options(&mapped_request).await;
        let mut options = detected.map_err(FsError::caused_by)?;
        // The mount records the original endpoint.
        options.extend(request.options.plain.remove_entry(ENDPOINT));
        request.options.plain = options;
        Ok(())
    }

    /// Opens a store for probing, without caching it.
    pub fn open(&self, request: &OpenRequest) -> Result<Arc<dyn UnderFileSystem>> {
        let mut request = request.clone();
        request.metrics = Arc::clone(&self.usage_counters.mount(NO_MOUNT).ufs);
        Ok(self.open_store(&request).map_err(FsError::caused_by)?.ufs)
    }

    /// Returns the registry and the request with which a probe opens the store of `request`.
    pub fn probe_access(&self, request: &OpenRequest) -> (Arc<UfsRegistry>, OpenRequest) {
        let mut request = self.with_mapped_endpoint(request).into_owned();
        request.metrics = Arc::clone(&self.usage_counters.mount(NO_MOUNT).ufs);
        (Arc::clone(&self.access.registry), request)
    }

    fn open_store(&self, request: &OpenRequest) -> Result<OpenedUfs, UfsError> {
        let mapped_request = self.with_mapped_endpoint(request);
        self.access.registry.open(mapped_request.as_ref())
    }

    /// Returns `request` with its endpoint replaced according to `ufs.endpoint_map`. The result is
    /// only used to open the store; the mount is recorded with the original endpoint.
    fn with_mapped_endpoint<'a>(&self, request: &'a OpenRequest) -> Cow<'a, OpenRequest> {
        let endpoint = request.options.get(ENDPOINT);
        let Some(mapped) =
            endpoint.and_then(|endpoint| self.access.overrides.mapped_endpoint(endpoint))
        else {
            return Cow::Borrowed(request);
        };
        let mut mapped_request = request.clone();
        let options = &mut mapped_request.options.plain;
        options.insert(ENDPOINT.to_owned(), mapped.to_owned());
        Cow::Owned(mapped_request)
    }

    /// Returns the open, writable mounts that have no credentials of their own. This client can
    /// write to them, but a server cannot unless its operator has authorized it.
    pub fn writable_with_own_credentials(&self) -> Vec<MountId> {
        let open = self.open.lock();
        let writable = open
            .values()
            .filter(|(_, item)| !item.entry.spec.readonly && !item.is_reader());
        let without_credentials = writable.filter(|(_, item)| !item.has_mount_credentials());
        without_credentials.map(|(_, item)| item.id()).collect()
    }

    /// Makes the mount `entry` use `ufs`, a store from [`open`](Self::open), until the mount changes
    /// or is invalidated.
    pub async fn reuse_store(
        &self,
        entry: &MountEntry,
        ufs: Arc<dyn UnderFileSystem>,
    ) -> Result<()> {
        let current = self.fetch_mount(entry.id, None).await?;
        if current.entry == *entry {
            let opened = self.open_entry(entry.clone(), current.secrets.clone(), current.mode)?;
            self.cache(Arc::new(OpenedMount { ufs, ..opened }));
        }
        Ok(())
    }

    /// Returns a counter that changes while work advances in any store that `path` may involve.
    pub fn progress(&self, path: &FsPath) -> u64 {
        let open = self.open.lock();
        let unrelated = open.iter().filter(|(_, (_, mount))| {
            let root = &mount.entry.spec.path;
            !path.starts_with(root) && !root.starts_with(path)
        });
        let unrelated = unrelated.map(|(id, _)| *id).collect();
        drop(open);
        self.usage_counters.progress(&unrelated)
    }

    /// Records that another process has advanced work in `mount`, or in an unknown mount.
    pub fn record_progress(&self, mount: Option<MountId>) {
        self.usage_counters.record_progress(mount);
    }

    /// Removes a mount from the cache, so that its next use reopens it.
    pub fn invalidate(&self, mount: MountId) {
        self.open.lock().remove(&mount);
    }

    /// Removes all mounts from the cache, because this client's grants have changed.
    pub fn invalidate_all(&self) {
        self.open.lock().clear();
    }

    /// Fails with `Unsupported` if a `file://` or `mem://` mount is bound to another host or
    /// process, where the same URI refers to different data.
    fn check_host_binding(&self, uri: &UfsUri, spec: &MountSpec) -> Result<()> {
        let Some(local_id) = self.binding(uri.scheme()) else {
            return Ok(());
        };
        match &spec.bound_to {
            Some(bound) if bound != local_id => Err(FsError::on(
                ErrorKind::Unsupported,
                &spec.path,
                format!("{} exists only on {bound}; use it from there", spec.uri),
            )),
            _ => Ok(()),
        }
    }

    fn cached_entry(&self, mount: MountId) -> Option<(Instant, Arc<OpenedMount>)> {
        self.open.lock().get(&mount).cloned()
    }

    fn cache(&self, mounted: Arc<OpenedMount>) -> Arc<OpenedMount> {
        let cached = (Instant::now(), Arc::clone(&mounted));
        self.open.lock().insert(mounted.entry.id, cached);
        mounted
    }

    /// Opens the store of a mount. If the store rejects the secrets, they are fetched again from
    /// the metadata service, so that open files survive a credential update.
    fn open_entry(
        &self,
        entry: MountEntry,
        secrets: SecretOptions,
        mode: StoreAccessMode,
    ) -> Result<OpenedMount> {
        let spec = &entry.spec;
        let store_environment =
            |store: &UfsUri| self.access.overrides.environment_of(store).cloned();
        let request =
            OpenRequest::from_mount(spec, &secrets, &self.access.environment, store_environment);
        let mut request = request.map_err(|error| FsError::caused_by(error).at(&spec.path))?;
        self.check_host_binding(&request.uri, spec)?;
        request.mount_credentials_only = !self.may_use_own_credentials(&request.uri);
        let usage = self.usage_counters.mount(entry.id);
        request.metrics = Arc::clone(&usage.ufs);
        request.retry = self.access.retry.clone();
        let mut issued = None;
        let needs_cloud_identity = request.needs_process_credentials()
            && matches!(
                request.uri.scheme(),
                Scheme::S3 | Scheme::Gcs | Scheme::Azure
            );
        let needs_leader = needs_cloud_identity
            && request.mount_credentials_only
            && self.access.uses_leader_identity;
        let effective_mode = match mode {
            StoreAccessMode::Direct if needs_leader && spec.readonly => StoreAccessMode::Reader,
            StoreAccessMode::Direct if needs_leader => StoreAccessMode::Issued,
            mode => mode,
        };
        match effective_mode {
            StoreAccessMode::Direct => {
                request.secrets = Some(refreshable_secrets(&entry, &secrets, &self.metadata));
            }
            StoreAccessMode::Issued => {
                let on_demand = IssuedSecrets::new(&self.metadata, entry.id, &self.tasks);
                request.secrets = Some(on_demand.secrets.clone());
                request.mount_credentials_only = true;
                issued = Some(on_demand);
            }
            StoreAccessMode::Reader if needs_cloud_identity => {
                request.read_signer = Some(presigned::cached_signer(&self.metadata, entry.id));
                request.mount_credentials_only = true;
            }
            // Local directories and public buckets need no signature.
            StoreAccessMode::Reader => {}
        }
        let opened = self.open_store(&request).map_err(FsError::from_store)?;
        Ok(OpenedMount {
            ufs: opened.ufs,
            bucket: Bucket::new(&request.uri, opened.unprefixed),
            entry,
            usage,
            round_trip: Mutex::default(),
            delete_batches: tokio::sync::Semaphore::new(MAX_DELETE_BATCHES),
            upload_budget: OnceLock::new(),
            copy_limits: CopyLimits::default(),
            secrets,
            mode,
            is_reader: effective_mode == StoreAccessMode::Reader,
            issued,
            read_signer: request.read_signer,
        })
    }

    /// Returns the open store of a mount, for an operation that needs more than a read grant. Fails
    /// with `PermissionDenied` if this client is only a reader.
    pub async fn mounted_for_write(&self, mount: MountId) -> Result<Arc<OpenedMount>> {
        let mut mounted = self.mounted(mount).await?;
        if mounted.is_reader() {
            // The grant may have changed since the mount was cached.
            mounted = self.fetch_mount(mount, Some(mounted)).await?;
        }
        if mounted.is_reader() {
            let path = &mounted.entry.spec.path;
            let message = format!(
                "this requires write access to {path}, and you have only read access; an \
                 administrator can change that with: arustio admin grant"
            );
            return Err(FsError::new(ErrorKind::PermissionDenied, message));
        }
        Ok(mounted)
    }

    /// Returns whether `dir` is in a store with real directories, which has no separate markers.
    pub async fn has_real_directories(&self, dir: &FileStatus) -> Result<bool> {
        let Some(mount) = dir.mount else {
            return Ok(false);
        };
        let mounted = self.mounted(mount).await?;
        Ok(mounted.entry.spec.has_real_directories())
    }

    /// Checks with the metadata service that `mount` exists and that this client may write to it, and
    /// returns its current state. Fails with `Stale` or `PermissionDenied` otherwise.
    pub async fn confirm_write_access(&self, mount: MountId) -> Result<Arc<OpenedMount>> {
        let cached = self.cached_entry(mount).map(|(_, mounted)| mounted);
        let current = self.fetch_mount(mount, cached).await?;
        self.mounted_for_write(mount).await?;
        Ok(current)
    }

    /// Returns whether `error`, from a sync that this client ran as a writer, means that its grant on
    /// `mount` has been reduced to read access. The caller then has a server run the sync.
    pub async fn became_reader(&self, mount: MountId, error: &FsError) -> bool {
        if error.kind() != ErrorKind::PermissionDenied {
            return false;
        }
        let cached = self.cached_entry(mount).map(|(_, mounted)| mounted);
        let current = self.fetch_mount(mount, cached).await;
        current.is_ok_and(|mounted| mounted.is_reader())
    }

    /// Returns the open store of a mount. Queries the metadata service unless the cached entry is
    /// recent enough.
    pub async fn mounted(&self, mount: MountId) -> Result<Arc<OpenedMount>> {
        let cached = self.cached_entry(mount);
        if let Some((checked_at, mounted)) = &cached
            && checked_at.elapsed() < self.revalidate_after
        {
            return Ok(Arc::clone(mounted));
        }
        self.fetch_mount(mount, cached.map(|(_, mounted)| mounted))
            .await
    }

    /// Fetches a mount from the metadata service and caches it. Reuses the open store in `cached`
    /// if the mount has not changed.
    fn fetch_mount(
        &self,
        mount: MountId,
        cached: Option<Arc<OpenedMount>>,
    ) -> BoxFuture<'_, Result<Arc<OpenedMount>>> {
        Box::pin(async move {
            let query = Query::OpenMount { mount };
            let (entry, secrets, mode) = match self
                .metadata
                .checked_query(query, Consistency::Linearizable)
                .await
            {
                Ok(QueryResponse::OpenedMount {
                    entry,
                    secrets,
                    mode,
                }) => (entry, secrets, mode),
                Ok(other) => return Err(unexpected("opening a mount", &other)),
                Err(error) => {
                    if error.kind() == ErrorKind::Stale {
                        self.invalidate(mount);
                    }
                    return Err(error);
                }
            };
            // A concurrent call may have opened the store. Sharing it also shares its limits.
            let current = self.cached_entry(mount).map(|(_, mounted)| mounted);
            if let Some(mounted) = current.or(cached)
                && mounted.entry == entry
                && mounted.secrets == secrets
                && mounted.mode == mode
            {
                return Ok(self.cache(mounted));
            }
            let mounted = self.open_entry(entry, secrets, mode)?;
            Ok(self.cache(Arc::new(mounted)))
        })
    }

    /// Fails with `Stale` if the mount of an open file has been unmounted.
    ///
    /// The result comes from the cache where possible. An expired entry is revalidated in the
    /// background, so that open files keep working while the metadata service is down.
    pub async fn check_still_mounted(self: &Arc<Self>, mount: MountId) -> Result<()> {
        if self.revalidate_in_background(mount, self.revalidate_after) {
            return Ok(());
        }
        match self.mounted(mount).await {
            Err(error) if error.kind() == ErrorKind::Stale => Err(error),
            // Any other problem surfaces in the read itself.
            Ok(_) | Err(_) => Ok(()),
        }
    }

    /// Returns whether `mount` is open. If so, [`mounted`](Self::mounted) does not wait for the
    /// metadata service during the next half of a session TTL.
    pub fn keep_open(self: &Arc<Self>, mount: MountId) -> bool {
        self.revalidate_in_background(mount, self.revalidate_after / 2)
    }

    /// Starts to revalidate `mount` if it is older than `max_age`. Returns whether it is open.
    fn revalidate_in_background(self: &Arc<Self>, mount: MountId, max_age: Duration) -> bool {
        let Some((checked_at, mounted)) = self.cached_entry(mount) else {
            return false;
        };
        if checked_at.elapsed() >= max_age {
            // Reset the entry's age first, so that only one task revalidates it and a failure is
            // not retried immediately.
            self.cache(Arc::clone(&mounted));
            let table = Arc::clone(self);
            let refresh = async move { drop(table.fetch_mount(mount, Some(mounted)).await) };
            self.tasks.background(refresh);
        }
        true
    }

    /// Converts a store error like `store_failed`, and adds `path` to it.
    pub fn ufs_failed(&self, mounted: &OpenedMount, path: &FsPath, error: UfsError) -> FsError {
        self.store_failed(mounted, error).at(path)
    }

    /// Converts an error of a mount's store; the caller adds the path. If the credentials were
    /// rejected or the store's root is missing, the mount is invalidated so that its next use
    /// fetches it again.
    pub fn store_failed(&self, mounted: &OpenedMount, error: UfsError) -> FsError {
        if matches!(
            error.kind(),
            ErrorKind::Unauthenticated | ErrorKind::PermissionDenied
        ) || error.is_root_missing()
        {
            self.invalidate(mounted.entry.id);
        }
        FsError::from_store(error)
    }
}

/// Returns the path of the object `key` in the mount at `root`, or `None` if it has no valid path.
pub fn path_of(root: &FsPath, key: &UfsKey) -> Option<FsPath> {
    root.join_relative(key.as_str().trim_end_matches('/')).ok()
}

/// Returns the mount's secrets with a callback that refetches them, because a mount update can
/// change them while the store is open.
fn refreshable_secrets(
    entry: &MountEntry,
    current: &SecretOptions,
    metadata: &Arc<dyn MetadataClient>,
) -> Secrets {
    let mount = entry.id;
    let metadata = Arc::clone(metadata);
    let refresh = move || {
        let metadata = Arc::clone(&metadata);
        let request = async move {
            let query = Query::OpenMount { mount };
            match metadata.query(query, Consistency::Linearizable).await {
                Ok(QueryResponse::OpenedMount {
                    secrets,
                    mode: StoreAccessMode::Direct,
                    ..
                }) => Some(secrets),
                Ok(_) | Err(_) => None,
            }
        };
        request.boxed()
    };
    Secrets::refreshable(current.clone(), Box::new(refresh))
}

impl OpenedMount {
    /// Returns the mount ID.
    pub fn id(&self) -> MountId {
        self.entry.id
    }

    /// Returns the store key of the file at `path`.
    pub fn file_key(&self, path: &FsPath) -> Result<UfsKey> {
        Ok(file_key(self.relative(path)?))
    }

    /// Returns the key prefix of the directory at `path`, which is also the key of its marker
    /// object.
    pub fn directory_key(&self, path: &FsPath) -> Result<UfsKey> {
        Ok(directory_key(self.relative(path)?))
    }

    /// Fails with `InvalidPath` if the key of a file at `path` is too long for the store.
    pub fn check_key_len(&self, path: &FsPath) -> Result<()> {
        let checked = self
            .entry
            .spec
            .check_key_len(path, self.relative(path)?.len());
        checked.map_err(FsError::from_rejection)
    }

    fn relative<'a>(&self, path: &'a FsPath) -> Result<&'a str> {
        path.relative_to(&self.entry.spec.path).ok_or_else(|| {
            FsError::on(
                ErrorKind::Conflict,
                path,
                format!(
                    "the mount {} changed during the operation; retry the command",
                    self.entry.spec.path
                ),
            )
        })
    }
}
