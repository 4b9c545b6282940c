//! Lists objects. Directories are not objects, and count as prefixes only if they lead to one.

use std::future::ready;

use arustio_client_core::error::Result;
use arustio_client_core::fs::{FileSystem as _, ListOptions};
use arustio_client_core::runtime::cancellation::Reach;
use arustio_types::meta::FileStatus;
use arustio_types::{ErrorKind, FsPath};
use futures::stream::{self, BoxStream};
use futures::{StreamExt as _, TryStreamExt as _};
use object_store::path::Path;
use object_store::{Extensions, ListResult, ObjectMeta};
use tokio::sync::mpsc;

use super::error::{is_absent, read_error};
use super::{ArustioStore, object_meta};
use crate::key_order::{KeyKind, KeyQuery, KeyWalk};

/// The maximum number of subdirectories that a delimited listing searches for a file concurrently.
const MAX_CONCURRENT_SEARCHES: usize = 16;
/// The maximum number of files that a listing reads ahead of its consumer.
const MAX_QUEUED_FILES: usize = 64;

impl ArustioStore {
    /// Lists the objects under `prefix` in key order, starting after the key `offset`.
    pub(super) fn list_objects(
        &self,
        prefix: Path,
        offset: Option<Path>,
    ) -> BoxStream<'static, object_store::Result<ObjectMeta>> {
        let store = self.clone();
        let listed = prefix.clone();
        let walk = |sender| Box::pin(store.send_files(listed, offset, sender)) as _;
        // The listing of each directory waits for the canceled changes there.
        let files = self
            .client
            .tasks()
            .stream(&[], Reach::Entry, MAX_QUEUED_FILES, walk);
        let store = self.clone();
        let to_object = move |file: Result<FileStatus>| {
            let file = file.map_err(|error| read_error(&prefix, error))?;
            Ok(object_meta(store.key_of(&file.path)?, &file))
        };
        files.map(to_object).boxed()
    }

    async fn send_files(
        self,
        prefix: Path,
        offset: Option<Path>,
        sender: mpsc::Sender<FileStatus>,
    ) -> Result<()> {
        let prefix: String = prefix
            .parts()
            .map(|part| format!("{}/", part.as_ref()))
            .collect();
        let query = KeyQuery {
            prefix: &prefix,
            after: offset.as_ref().map_or("", Path::as_ref),
            skip_markers: true,
            ..KeyQuery::default()
        };
        let mut walk = KeyWalk::start(&self.client, &self.root, query).await?;
        while let Some(entry) = walk.next().await? {
            if let KeyKind::Entry(file) = entry.kind {
                // If the receiver was dropped, this task is about to be aborted.
                let _ = sender.send(*file).await;
            }
        }
        walk.check_complete().await
    }

    pub(super) async fn list_directory(&self, prefix: Path) -> object_store::Result<ListResult> {
        let to_error = |error| read_error(&prefix, error);
        let mut entries = self.entries(self.path_of(&prefix)?, ListOptions::new());
        let mut objects = Vec::new();
        let mut dirs = Vec::new();
        while let Some(entry) = entries.try_next().await.map_err(to_error)? {
            if entry.is_dir() {
                dirs.push(entry.path);
            } else {
                objects.push(object_meta(self.key_of(&entry.path)?, &entry));
            }
        }
        dirs.sort_by_cached_key(|dir| format!("{dir}/"));
        let search = |dir: FsPath| async move {
            let first_file = self.files_under(dir.clone()).try_next().await;
            match first_file {
                Err(error) if is_absent(&error) || error.kind() == ErrorKind::Moved => Ok(None),
                first_file => first_file.map(|file| file.map(|_| dir)),
            }
        };
        let mut searches = stream::iter(dirs)
            .map(search)
            .buffered(MAX_CONCURRENT_SEARCHES);
        let mut common_prefixes = Vec::new();
        while let Some(found) = searches.try_next().await.map_err(to_error)? {
            if let Some(dir) = found {
                common_prefixes.push(self.key_of(&dir)?);
            }
        }
        Ok(ListResult {
            common_prefixes,
            objects,
            extensions: Extensions::new(),
        })
    }

    fn files_under(&self, dir: FsPath) -> BoxStream<'static, Result<FileStatus>> {
        let entries = self.entries(dir, ListOptions::new().recursive(true));
        entries.try_filter(|entry| ready(!entry.is_dir())).boxed()
    }

    /// Lists `dir`, without the temporary files of uploads. The stream is empty if `dir` is missing
    /// or is a file.
    fn entries(&self, dir: FsPath, options: ListOptions) -> BoxStream<'static, Result<FileStatus>> {
        let entries = self.client.list(&dir, options);
        let mut has_started = false;
        let mut is_visible = move |entry: &Result<FileStatus>| match entry {
            Ok(entry) => {
                has_started = true;
                entry.path != dir
            }
            // A directory that disappears later would make a partial listing look complete.
            Err(error) => has_started || !is_absent(error),
        };
        entries
            .filter(move |entry| ready(is_visible(entry)))
            .boxed()
    }

    /// Returns the key of a path under the root. Fails if the path contains a control character,
    /// which a key cannot.
    fn key_of(&self, path: &FsPath) -> object_store::Result<Path> {
        Ok(Path::parse(
            path.relative_to(&self.root).unwrap_or_default(),
        )?)
    }
}
