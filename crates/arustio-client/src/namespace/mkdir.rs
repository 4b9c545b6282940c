//! Creates directories, and the marker objects that keep them in the store while they are empty.

use std::sync::Arc;

use arustio_client_core::error::Result;
use arustio_client_core::fs::MkdirOptions;
use arustio_client_core::runtime::cancellation;
use arustio_client_core::runtime::entropy::Entropy;
use arustio_meta_client::mounts::MountTable;
use arustio_meta_client::unexpected;
use arustio_types::FsPath;
use arustio_types::meta::command::{CreateMode, MkdirArgs, Proof};
use arustio_types::meta::{Command, FileStatus, Guard, Outcome};
use arustio_ufs::StorageOptions;

use super::commands::CommandRunner;
use crate::effects::{EffectScheduler, MarkerAttributes};
use crate::sync::entry::{EntrySync, SyncOutcome};
use crate::sync::proof::AbsenceProver;

/// Creates directories and their markers.
#[derive(Debug)]
pub(crate) struct DirCreator {
    pub(super) mounts: Arc<MountTable>,
    pub(super) commands: Arc<CommandRunner>,
    pub(super) entry_sync: Arc<EntrySync>,
    pub(super) prover: Arc<AbsenceProver>,
    pub(super) effects: Arc<EffectScheduler>,
    pub(super) entropy: Arc<Entropy>,
}

impl DirCreator {
    /// Creates a directory and, inside a mount, its marker object in the store.
    pub(crate) async fn mkdir(&self, path: &FsPath, options: MkdirOptions) -> Result<FileStatus> {
        let write_id = self.entropy.write_id();
        let lookup_proof = if options.after_lookup {
            self.prover.prove_from_probe(path)
        } else {
            None
        };
        let build_command = |mut proofs: Vec<Proof>| {
            proofs.extend(lookup_proof.clone());
            Command::Mkdir(MkdirArgs {
                path: path.clone(),
                parents: options.parents,
                exist_ok: options.exist_ok,
                write_id,
                attributes: options.attributes.clone(),
                guards: options.guards.clone(),
                proofs,
            })
        };
        let mut executed = self
            .commands
            .execute_create(path, |_| false, build_command)
            .await?;
        if let (Outcome::DirectoryCreated { status, effects }, _) = &executed
            && effects.is_empty()
        {
            // The namespace already has the directory, but it may have been deleted in the store.
            cancellation::checkpoint()?;
            let checked = self.entry_sync.check_version(status).await;
            if checked.map_err(|error| error.unguarded(&options.guards))? != SyncOutcome::Unchanged
            {
                executed = self
                    .commands
                    .execute_create(path, |_| false, build_command)
                    .await?;
            }
        }
        match executed {
            (Outcome::DirectoryCreated { status, effects }, session) => {
                let is_new = options.after_lookup && !effects.is_empty();
                let record = async {
                    if is_new {
                        self.prover.record_empty_listing(&status).await;
                    }
                };
                let marker = self
                    .marker_with_mode(&status, options.attributes.mode)
                    .await;
                let execute = self.effects.execute_with_marker(effects, session, marker);
                let (executed, ()) = tokio::join!(biased; execute, Box::pin(record));
                executed?;
                Ok(status)
            }
            (other, _) => Err(unexpected("creating a directory", &other)),
        }
    }

    /// Returns the attributes that give the new directory `dir` its `mode` in a store that has modes.
    async fn marker_with_mode(
        &self,
        dir: &FileStatus,
        mode: Option<u32>,
    ) -> Option<Arc<MarkerAttributes>> {
        let permissions = Some(mode?);
        // Without the mount, the marker cannot be written either.
        let mounted = self.mounts.mounted(dir.mount?).await.ok()?;
        mounted.entry.spec.has_modes().then(|| {
            Arc::new(MarkerAttributes {
                headers: Arc::default(),
                tags: None,
                storage: StorageOptions {
                    permissions,
                    ..StorageOptions::default()
                },
                written: std::sync::OnceLock::new(),
            })
        })
    }

    /// Writes the marker of `path`, unless the store has one.
    pub(crate) async fn write_marker(
        &self,
        path: &FsPath,
        mode: CreateMode,
        guards: &[Guard],
    ) -> Result<FileStatus> {
        self.create_marker(path, mode, guards, None).await
    }

    /// Writes the marker of `path` with `attributes`, unless the store has one.
    pub(super) async fn create_marker(
        &self,
        path: &FsPath,
        mode: CreateMode,
        guards: &[Guard],
        attributes: Option<Arc<MarkerAttributes>>,
    ) -> Result<FileStatus> {
        let write_id = Some(self.entropy.write_id());
        let build_command = |proofs| Command::SetMarker {
            path: path.clone(),
            write_id,
            exclusive: mode == CreateMode::Exclusive,
            proofs,
            guards: guards.to_vec(),
        };
        match self
            .commands
            .execute_create(path, |_| false, build_command)
            .await?
        {
            (Outcome::DirectoryCreated { status, effects }, session) => {
                let executed = (self.effects).execute_with_marker(effects, session, attributes);
                executed.await.map(|()| status)
            }
            (other, _) => Err(unexpected("writing a marker", &other)),
        }
    }
}
