//! From a path to a key of an under file system.
//!
//! The metadata service says which mount a name lies in; this module opens that mount
//! (with its secrets, which stay in here) and turns paths into keys. Open stores are kept
//! by mount id and opened anew when the mount's generation, options or credential have
//! changed, which is looked at once in the time of a session and after the credentials
//! were refused.

use std::borrow::Cow;
use std::collections::HashMap;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use arustio_types::meta::credential::SecretOptions;
use arustio_types::meta::mount::{MountEntry, MountSpec};
use arustio_types::meta::{Consistency, Query, QueryResponse};
use arustio_types::{Classify, ErrorKind, FsPath, MountId, UfsKey};
use arustio_ufs::key::{directory_key, file_key};
use arustio_ufs::registry::{Environment, OpenRequest, UfsRegistry};
use arustio_ufs::secrets::Secrets;
use arustio_ufs::uri::{Scheme, UfsUri};
use arustio_ufs::{UfsError, UnderFileSystem};
use futures::FutureExt as _;
use parking_lot::Mutex;
use tokio::time::Instant;

use crate::budget::Budget;
use crate::config::UfsConfig;
use crate::error::{FsError, Result};
use crate::metadata::{MetadataClient, unexpected};
use crate::tasks::ClientTasks;
use crate::usage_reporter::UsageCounters;

/// The option of a mount that says where its store answers.
pub(crate) const ENDPOINT: &str = "endpoint";

/// What this client may open, and how it gets there.
#[derive(Debug)]
pub(crate) struct StoreAccess {
    pub(crate) registry: Arc<UfsRegistry>,
    pub(crate) environment: Environment,
    pub(crate) reach: UfsConfig,
    /// Set for who works for others: the stores that he reaches with his own rights all the same.
    pub(crate) lent: Option<Vec<UfsUri>>,
}

/// Open mounts. One short lock, never held across an await.
#[derive(Debug)]
pub(crate) struct MountTable {
    metadata: Arc<dyn MetadataClient>,
    /// How long an open mount is taken as unchanged: as long as a session lives without a word
    /// from the service.
    unchanged_for: Duration,
    tasks: ClientTasks,
    registry: Arc<UfsRegistry>,
    environment: Environment,
    /// How stores are reached from here.
    reach: UfsConfig,
    /// Set for who works for others: the stores that he reaches with his own rights all the same.
    lent: Option<Vec<UfsUri>>,
    /// The name of this host.
    pub(crate) host: String,
    /// Tells this process from others.
    pub(crate) process: String,
    open: Mutex<HashMap<MountId, (Instant, Arc<Mounted>)>>,
    pub(crate) tally: Arc<UsageCounters>,
}

/// A mount and its open store.
#[derive(Debug)]
pub(crate) struct Mounted {
    pub(crate) entry: MountEntry,
    pub(crate) ufs: Arc<dyn UnderFileSystem>,
    /// How long the last look at one object has taken.
    pub(crate) round_trip: Mutex<Option<Duration>>,
    /// Room for parts on their way, from the first one on. A store that hangs holds up no other.
    pub(crate) parts: OnceLock<Budget>,
    secrets: SecretOptions,
}

impl Mounted {
    /// Whether a server can open the store without its operator's consent.
    pub(crate) fn has_credentials_of_its_own(&self) -> bool {
        !self.secrets.is_empty()
    }
}

impl MountTable {
    pub(crate) fn new(
        metadata: Arc<dyn MetadataClient>,
        unchanged_for: Duration,
        tasks: ClientTasks,
        access: StoreAccess,
    ) -> Self {
        let system = rustix::system::uname();
        let host = system.nodename().to_string_lossy();
        Self {
            metadata,
            unchanged_for,
            tasks,
            process: format!("process {} of {host}", std::process::id()),
            host: host.into(),
            registry: access.registry,
            environment: access.environment,
            reach: access.reach,
            lent: access.lent,
            open: Mutex::default(),
            tally: Arc::default(),
        }
    }

    /// Checks a URI and options as they were typed.
    pub(crate) fn parse<'a>(
        &self,
        uri: &str,
        options: impl IntoIterator<Item = (&'a str, &'a str)>,
    ) -> Result<OpenRequest> {
        self.registry
            .check_scheme(uri)
            .map_err(FsError::caused_by)?;
        let parsed = OpenRequest::parse(uri, options, Environment::default());
        let mut request = parsed.map_err(FsError::caused_by)?;
        request.environment = match self.reach.environment_of(&request.uri) {
            Some(own) => self.environment.with_overrides(own),
            None => self.environment.clone(),
        };
        Ok(request)
    }

    /// Whether a store may be reached with the rights of this process.
    fn lends(&self, store: &UfsUri) -> bool {
        let lent = self.lent.as_ref();
        lent.is_none_or(|lent| lent.iter().any(|one| one.covers(store)))
    }

    /// Writes down where the store of a mount is, so that no other client can take it for another:
    /// as the mount that stands there says, else as it is seen from here.
    pub(crate) fn locate(
        &self,
        request: &mut OpenRequest,
        existing: Option<&MountSpec>,
    ) -> Result<()> {
        let here = self
            .registry
            .location(request)
            .map_err(FsError::caused_by)?;
        for (key, value) in here {
            let known = existing.and_then(|spec| spec.options.get(&key)).cloned();
            let options = &mut request.options.plain;
            options.entry(key).or_insert(known.unwrap_or(value));
        }
        Ok(())
    }

    /// Opens a store without keeping it.
    pub(crate) fn open(&self, request: &OpenRequest) -> Result<Arc<dyn UnderFileSystem>> {
        self.open_store(request).map_err(FsError::caused_by)
    }

    fn open_store(&self, request: &OpenRequest) -> Result<Arc<dyn UnderFileSystem>, UfsError> {
        let here = self.seen_from_here(request);
        let opened = self.registry.open(here.as_ref())?;
        self.tally.watch(opened.metrics);
        Ok(opened.ufs)
    }

    /// The request with the endpoint that this client reaches the store at. Only what is
    /// opened changes: a mount is recorded as it was asked for.
    fn seen_from_here<'a>(&self, request: &'a OpenRequest) -> Cow<'a, OpenRequest> {
        let endpoint = request.options.get(ENDPOINT);
        let Some(reached) = endpoint.and_then(|endpoint| self.reach.reached_at(endpoint)) else {
            return Cow::Borrowed(request);
        };
        let mut here = request.clone();
        let options = &mut here.options.plain;
        options.insert(ENDPOINT.to_owned(), reached.to_owned());
        Cow::Owned(here)
    }

    /// Open mounts that this client could write to and a server could not, unless its operator
    /// says so.
    pub(crate) fn used_with_own_rights(&self) -> Vec<MountId> {
        let open = self.open.lock();
        let writable = open.values().filter(|(_, one)| !one.entry.spec.readonly);
        let own = writable.filter(|(_, one)| !one.has_credentials_of_its_own());
        own.map(|(_, one)| one.id()).collect()
    }

    /// Forgets an open mount: the next use opens it anew.
    pub(crate) fn forget(&self, mount: MountId) {
        self.open.lock().remove(&mount);
    }

    /// Another host or process has other bytes under the same URI (U8).
    fn check_bound(&self, uri: &UfsUri, spec: &MountSpec) -> Result<()> {
        let here = match uri.scheme() {
            Scheme::File => &self.host,
            Scheme::Mem => &self.process,
            Scheme::S3 | Scheme::Gcs | Scheme::Azure => return Ok(()),
        };
        match &spec.bound_to {
            Some(bound) if bound != here => Err(FsError::on(
                ErrorKind::Unsupported,
                &spec.path,
                format!("{} exists only on {bound}; use it from there", spec.uri),
            )),
            _ => Ok(()),
        }
    }

    fn kept(&self, mount: MountId) -> Option<(Instant, Arc<Mounted>)> {
        self.open.lock().get(&mount).cloned()
    }

    fn keep(&self, mounted: Arc<Mounted>) -> Arc<Mounted> {
        let kept = (Instant::now(), Arc::clone(&mounted));
        self.open.lock().insert(mounted.entry.id, kept);
        mounted
    }

    /// Opens the store of a mount. It asks the metadata service itself when its secrets are
    /// refused, so that open handles go on with new ones.
    fn open_entry(&self, entry: MountEntry, secrets: SecretOptions) -> Result<Mounted> {
        let spec = &entry.spec;
        let own = |store: &UfsUri| self.reach.environment_of(store).cloned();
        let request = OpenRequest::from_mount(spec, &secrets, &self.environment, own);
        let mut request = request.map_err(|error| FsError::caused_by(error).at(&spec.path))?;
        self.check_bound(&request.uri, spec)?;
        request.secrets = Some(secrets_of(&entry, &secrets, &self.metadata));
        request.mount_credentials_only = !self.lends(&request.uri);
        Ok(Mounted {
            ufs: self.open_store(&request).map_err(FsError::from_store)?,
            entry,
            round_trip: Mutex::default(),
            parts: OnceLock::new(),
            secrets,
        })
    }

    /// The open store of a mount.
    pub(crate) async fn mounted(&self, mount: MountId) -> Result<Arc<Mounted>> {
        let kept = self.kept(mount);
        if let Some((at, mounted)) = &kept
            && at.elapsed() < self.unchanged_for
        {
            return Ok(Arc::clone(mounted));
        }
        self.ask_mount(mount, kept.map(|(_, mounted)| mounted))
            .await
    }

    /// Asks for a mount; `kept` stays open if it has not changed.
    async fn ask_mount(&self, mount: MountId, kept: Option<Arc<Mounted>>) -> Result<Arc<Mounted>> {
        let query = Query::OpenMount { mount };
        let (entry, secrets) = match self.metadata.ask(query, Consistency::Linearizable).await {
            Ok(QueryResponse::OpenedMount { entry, secrets }) => (entry, secrets),
            Ok(other) => return Err(unexpected("opening a mount", &other)),
            Err(error) => {
                if error.kind() == ErrorKind::Stale {
                    self.forget(mount);
                }
                return Err(error);
            }
        };
        if let Some(mounted) = kept
            && mounted.entry == entry
            && mounted.secrets == secrets
        {
            return Ok(self.keep(mounted));
        }
        let mounted = self.open_entry(entry, secrets)?;
        Ok(self.keep(Arc::new(mounted)))
    }

    /// Fails when a mount is gone that a handle reads from (N8). Told from memory: what is
    /// old there is asked for beside, so that an open handle outlives the metadata service.
    pub(crate) async fn stands(self: &Arc<Self>, mount: MountId) -> Result<()> {
        match self.kept(mount) {
            Some((at, _)) if at.elapsed() < self.unchanged_for => return Ok(()),
            Some((_, mounted)) => {
                // One asks, and not again for a while if nobody answers.
                self.keep(Arc::clone(&mounted));
                let table = Arc::clone(self);
                let ask = async move { drop(table.ask_mount(mount, Some(mounted)).await) };
                self.tasks.background(ask);
                return Ok(());
            }
            None => {}
        }
        match self.mounted(mount).await {
            Err(error) if error.kind() == ErrorKind::Stale => Err(error),
            // Reading will tell.
            Ok(_) | Err(_) => Ok(()),
        }
    }

    /// An error of a mount's store, said of a path.
    pub(crate) fn ufs_failed(&self, mounted: &Mounted, path: &FsPath, error: UfsError) -> FsError {
        self.store_failed(mounted, error).at(path)
    }

    /// An error of a mount's store; whoever asked for something says of what. Credentials that were
    /// refused are asked for anew the next time.
    pub(crate) fn store_failed(&self, mounted: &Mounted, error: UfsError) -> FsError {
        if matches!(
            error.kind(),
            ErrorKind::Unauthenticated | ErrorKind::PermissionDenied
        ) || error.is_root_missing()
        {
            self.forget(mounted.entry.id);
        }
        FsError::from_store(error)
    }
}

/// The secrets of a mount, which whoever updates it may change while its store is open.
fn secrets_of(
    entry: &MountEntry,
    now: &SecretOptions,
    metadata: &Arc<dyn MetadataClient>,
) -> Secrets {
    let (mount, metadata) = (entry.id, Arc::clone(metadata));
    let ask = move || {
        let metadata = Arc::clone(&metadata);
        let asked = async move {
            let query = Query::OpenMount { mount };
            match metadata.query(query, Consistency::Linearizable).await {
                Ok(QueryResponse::OpenedMount { secrets, .. }) => Some(secrets),
                Ok(_) | Err(_) => None,
            }
        };
        asked.boxed()
    };
    Secrets::refreshable(now.clone(), Box::new(ask))
}

impl Mounted {
    /// The mount's number.
    pub(crate) fn id(&self) -> MountId {
        self.entry.id
    }

    /// The key of a file at `path`.
    pub(crate) fn file_key(&self, path: &FsPath) -> Result<UfsKey> {
        Ok(file_key(self.relative(path)?))
    }

    /// The prefix of a directory at `path`, which is the key of its marker.
    pub(crate) fn directory_key(&self, path: &FsPath) -> Result<UfsKey> {
        Ok(directory_key(self.relative(path)?))
    }

    /// Fails with `InvalidPath` if the key of a file at `path` is too long for the store.
    pub(crate) fn check_key_len(&self, path: &FsPath) -> Result<()> {
        let checked = self
            .entry
            .spec
            .check_key_len(path, self.relative(path)?.len());
        checked.map_err(FsError::refused)
    }

    fn relative<'a>(&self, path: &'a FsPath) -> Result<&'a str> {
        path.relative_to(&self.entry.spec.path).ok_or_else(|| {
            FsError::on(
                ErrorKind::Conflict,
                path,
                format!(
                    "the mount {} changed meanwhile; repeat the command",
                    self.entry.spec.path
                ),
            )
        })
    }
}
