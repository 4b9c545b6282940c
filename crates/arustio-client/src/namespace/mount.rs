//! Mounting: options first, then the namespace, then overlaps, then the store itself.
//!
//! What a store obeys is measured on an object of our own before the mount is recorded
//! (U7). Secrets go to the metadata service in clear once, and are sealed there (C1).

use std::sync::Arc;

use arustio_types::meta::command::Rejection;
use arustio_types::meta::credential::{Credential, SecretOptions};
use arustio_types::meta::mount::{MountCapabilities, MountEntry, MountSpec};
use arustio_types::meta::{Command, Consistency, Outcome, Query, QueryResponse};
use arustio_types::{ErrorKind, FsPath};
use arustio_ufs::key::directory_key;
use arustio_ufs::probe::{StoreComparison, StorePair, check_list_permission, probe};
use arustio_ufs::registry::OpenRequest;
use arustio_ufs::uri::Scheme;

use super::NamespaceOps;
use crate::block::BlockSelector;
use crate::effects::SMALL_REQUEST;
use crate::error::{FsError, Result};
use crate::fs::{MountCheck, MountOutcome, MountRequest, UnmountSummary};
use crate::metadata::unexpected;
use crate::mounts::ENDPOINT;
use crate::namespace::Knowledge;
use crate::ufs_sync::tree::Depth;

impl NamespaceOps {
    pub(crate) async fn mounts(&self) -> Result<Vec<MountEntry>> {
        match self
            .metadata
            .ask(Query::Mounts, Consistency::Linearizable)
            .await?
        {
            QueryResponse::Mounts(mounts) => Ok(mounts),
            other => Err(unexpected("listing the mounts", &other)),
        }
    }

    pub(crate) async fn mount(self: &Arc<Self>, request: MountRequest) -> Result<MountOutcome> {
        let mut open = self.parse_mount(&request)?;
        let mounts = self.mounts().await?;
        let existing = mounts.iter().find(|entry| entry.spec.path == request.path);
        // A mount of an earlier release may not say where it is: the same one, mounted again, is
        // still the same.
        if existing.is_none_or(|entry| entry.spec.options.contains_key(ENDPOINT)) {
            self.mounts
                .pin_location(&mut open, existing.map(|entry| &entry.spec))?;
        }
        let mut spec = self.spec(&request, &open);
        match existing {
            // Whether it is the same is the namespace's to say.
            Some(existing) => spec.capabilities = existing.spec.capabilities.clone(),
            None => {
                self.check_place(&request.path).await?;
                check_overlap(&spec, &mounts)?;
                spec.capabilities = self.measure(&open, request.readonly).await?.capabilities;
                self.check_names_of_one_store(&spec, &open, &mounts).await?;
            }
        }
        self.record_mount(Command::Mount(spec)).await
    }

    pub(crate) async fn update_mount(
        self: &Arc<Self>,
        request: MountRequest,
    ) -> Result<MountOutcome> {
        let mut open = self.parse_mount(&request)?;
        self.keep_secrets(&request.path, &mut open).await?;
        self.mounts.pin_location(&mut open, None)?;
        let mut spec = self.spec(&request, &open);
        spec.capabilities = self.measure(&open, request.readonly).await?.capabilities;
        let outcome = self.record_mount(Command::UpdateMount(spec)).await?;
        self.mounts.invalidate(outcome.entry.id);
        self.ufs_sync.freshness.forget();
        Ok(outcome)
    }

    /// Secrets that are not given anew stay as they are.
    async fn keep_secrets(&self, path: &FsPath, open: &mut OpenRequest) -> Result<()> {
        let mounts = self.mounts().await?;
        let Some(existing) = mounts.iter().find(|entry| entry.spec.path == *path) else {
            return Ok(());
        };
        let query = Query::OpenMount { mount: existing.id };
        let opened = match self.metadata.ask(query, Consistency::Linearizable).await {
            // They cannot be opened any more (another cluster key, a restored cluster):
            // whoever updates the mount gives all of them.
            Err(error) if error.kind() == ErrorKind::Unauthenticated => return Ok(()),
            opened => opened?,
        };
        match opened {
            QueryResponse::OpenedMount { secrets, .. } => {
                let mut kept = secrets.reveal().clone();
                kept.extend(open.options.secret.reveal().clone());
                open.options.secret = SecretOptions::new(kept);
                Ok(())
            }
            other => Err(unexpected("opening a mount", &other)),
        }
    }

    pub(crate) async fn check_mount(&self, request: MountRequest) -> Result<MountCheck> {
        let open = self.parse_mount(&request)?;
        self.measure(&open, request.readonly).await
    }

    pub(crate) async fn unmount(
        self: &Arc<Self>,
        path: &FsPath,
        force: bool,
    ) -> Result<UnmountSummary> {
        let make = |_| Command::Unmount {
            path: path.clone(),
            force,
        };
        let (mount, abandoned) = match self.commands.execute(Depth::Entries, make).await?.outcome {
            Outcome::Unmounted { mount, abandoned } => (mount, abandoned),
            other => return Err(unexpected("unmounting", &other)),
        };
        self.mounts.invalidate(mount);
        self.ufs_sync.freshness.forget();
        // Best effort: the blocks can never be taken for anything else.
        self.cache.remove(BlockSelector::Mount(mount)).await;
        Ok(UnmountSummary { abandoned })
    }

    fn parse_mount(&self, request: &MountRequest) -> Result<OpenRequest> {
        let options = request.options.iter();
        let options = options.map(|(key, value)| (key.as_str(), value.as_str()));
        self.mounts.parse(&request.uri, options)
    }

    fn spec(&self, request: &MountRequest, open: &OpenRequest) -> MountSpec {
        let secret = &open.options.secret;
        let bound_to = match open.uri.scheme() {
            Scheme::File => Some(self.mounts.host.clone()),
            Scheme::Mem => Some(self.mounts.process.clone()),
            Scheme::S3 | Scheme::Gcs | Scheme::Azure => None,
        };
        MountSpec {
            path: request.path.clone(),
            uri: open.uri.to_string(),
            options: open.options.plain.clone(),
            credential: if secret.is_empty() {
                Credential::Provider
            } else {
                Credential::Clear(secret.clone())
            },
            readonly: request.readonly,
            shared: request.shared,
            capabilities: MountCapabilities::default(),
            bound_to,
        }
    }

    /// A path below a file cannot be mounted on; the store need not be asked for that.
    async fn check_place(&self, path: &FsPath) -> Result<()> {
        // Looked at now: a file that nobody has looked at yet would be hidden (L3).
        match self.stat(path, Knowledge::Now).await {
            Ok(status) if !status.is_dir() => Err(FsError::on(
                ErrorKind::NotADirectory,
                path,
                "a file stands there; mount on a directory or a path that does not exist",
            )),
            Err(error) if error.kind() != ErrorKind::NotFound => Err(error),
            _ => Ok(()),
        }
    }

    /// A store may answer under several endpoints. Where the URIs of two writable mounts overlap
    /// and only their endpoints differ, what is seen through both says whether they are one (N7).
    async fn check_names_of_one_store(
        &self,
        spec: &MountSpec,
        open: &OpenRequest,
        mounts: &[MountEntry],
    ) -> Result<()> {
        let other_endpoint = |other: &&MountEntry| {
            let other = &other.spec;
            let writable = !(other.readonly || spec.readonly);
            writable && other.bound_to == spec.bound_to && uris_overlap(spec, other)
        };
        for other in mounts.iter().filter(other_endpoint) {
            // A store that this client cannot reach cannot be compared; nor can it write there.
            let Ok(mounted) = self.mounts.mounted(other.id).await else {
                continue;
            };
            let ours = (self.mounts.open(open)?, spec.uri.as_str());
            let theirs = (Arc::clone(&mounted.ufs), other.spec.uri.as_str());
            let (deeper, higher) = match below(ours.1, theirs.1) {
                true => (ours, theirs),
                false => (theirs, ours),
            };
            let way = deeper.1.strip_prefix(higher.1.trim_end_matches('/'));
            let way = way.unwrap_or_default().trim_matches('/');
            let ways = StorePair {
                nested: deeper.0,
                enclosing: higher.0,
                prefix: directory_key(way).as_str().to_owned(),
            };
            let found = ways
                .compare_stores(self.entropy.bits(), SMALL_REQUEST)
                .await;
            match found.map_err(FsError::caused_by)? {
                StoreComparison::Different => {}
                StoreComparison::Same => return Err(overlap(spec, &other.spec)),
                StoreComparison::Unknown => return Err(may_overlap(spec, &other.spec)),
            }
        }
        Ok(())
    }

    /// Tries a store: a listing, and where it may be written, what it obeys (U7).
    async fn measure(&self, open: &OpenRequest, readonly: bool) -> Result<MountCheck> {
        let ufs = self.mounts.open(open)?;
        check_list_permission(&*ufs)
            .await
            .map_err(FsError::caused_by)?;
        let mut tried = vec!["list: yes".to_owned()];
        let off = open.options.flag("probe").map_err(FsError::caused_by)? == Some(false);
        let capabilities = if readonly || off {
            tried.push("write: not tried".to_owned());
            ufs.capabilities().to_mount()
        } else {
            let probed = probe(&*ufs, self.entropy.bits(), SMALL_REQUEST).await;
            let probed = probed.map_err(FsError::caused_by)?;
            tried.push(match probed.capabilities.measured {
                true => "write, read, copy and delete of an object of its own: yes".to_owned(),
                false => "delete: no, and so nothing was written".to_owned(),
            });
            probed.to_mount()
        };
        Ok(MountCheck {
            uri: open.uri.to_string(),
            capabilities,
            checks: tried,
        })
    }

    async fn record_mount(self: &Arc<Self>, command: Command) -> Result<MountOutcome> {
        match self
            .commands
            .execute(Depth::Entries, |_| command.clone())
            .await?
            .outcome
        {
            Outcome::Mounted { entry, already } => Ok(MountOutcome {
                entry,
                already_mounted: already,
            }),
            other => Err(unexpected("mounting", &other)),
        }
    }
}

/// What the namespace will say of overlaps, before a store is asked that may not answer.
fn check_overlap(spec: &MountSpec, mounts: &[MountEntry]) -> Result<()> {
    let same_store = |other: &MountSpec| {
        other.options.get("endpoint") == spec.options.get("endpoint")
            && other.bound_to == spec.bound_to
    };
    let clash = mounts.iter().map(|entry| &entry.spec).find(|other| {
        !(other.readonly || spec.readonly) && same_store(other) && uris_overlap(spec, other)
    });
    clash.map_or(Ok(()), |other| Err(overlap(spec, other)))
}

fn uris_overlap(spec: &MountSpec, other: &MountSpec) -> bool {
    below(&spec.uri, &other.uri) || below(&other.uri, &spec.uri)
}

fn overlap(spec: &MountSpec, other: &MountSpec) -> FsError {
    let message = format!(
        "{} overlaps {}, which is mounted writable at {}; mount one of them with --readonly",
        spec.uri, other.uri, other.path
    );
    FsError::from_rejection(Rejection::on(ErrorKind::Conflict, &spec.path, message))
}

fn may_overlap(spec: &MountSpec, other: &MountSpec) -> FsError {
    let message = format!(
        "{} may be what is mounted writable at {} by another endpoint: both are empty, and the \
         credentials may not delete what would tell. Put an object into one of them, or mount one \
         with --readonly",
        spec.uri, other.path
    );
    FsError::from_rejection(Rejection::on(ErrorKind::Conflict, &spec.path, message))
}

fn below(uri: &str, ancestor: &str) -> bool {
    let ancestor = ancestor.trim_end_matches('/');
    uri.strip_prefix(ancestor)
        .is_some_and(|rest| rest.is_empty() || rest.starts_with('/'))
}
