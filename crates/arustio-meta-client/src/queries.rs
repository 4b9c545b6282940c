//! Metadata queries that several parts of the client use.

use arustio_client_core::error::{FsError, Result};
use arustio_types::meta::guard::MAX_GUARDS;
use arustio_types::meta::mount::MountEntry;
use arustio_types::meta::query::Page;
use arustio_types::meta::setting::{Origin, PathConf};
use arustio_types::meta::{Consistency, FileStatus, Guard, Query, QueryResponse};
use arustio_types::{ErrorKind, FsPath, InodeId, LogIndex};

use super::{MetadataClient, PageResponse, UndecodedPage, unexpected};

/// The settings of a path, as returned by `MountControl::conf`.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct PathConfView {
    /// The settings that are set on the path itself.
    pub own: PathConf,
    /// The settings that apply to the path, including those inherited from its ancestors.
    pub effective: PathConf,
    /// The path on which each effective setting was set. A setting that is not listed has its
    /// default value.
    pub origins: Vec<Origin>,
}

impl PathConfView {
    /// Returns the path on which the setting with the canonical key `key` was set, or `None` if it
    /// has its default value.
    pub fn origin(&self, key: &str) -> Option<&FsPath> {
        let origin = self.origins.iter().find(|origin| origin.key == key);
        origin.map(|origin| &origin.path)
    }
}

impl dyn MetadataClient {
    /// Returns the mounts that the caller can access.
    pub async fn query_mounts(&self) -> Result<Vec<MountEntry>> {
        let query = self.checked_query(Query::Mounts, Consistency::Linearizable);
        match query.await? {
            QueryResponse::Mounts(mounts) => Ok(mounts),
            other => Err(unexpected("listing the mounts", &other)),
        }
    }

    /// Queries the namespace for one path, without checking the store.
    pub async fn query_stat(&self, path: &FsPath) -> Result<QueryResponse> {
        self.query_stat_guarded(path, &[]).await
    }

    /// Queries the namespace for one path. Fails with `Moved` unless each path in `guards` still
    /// resolves to its expected id.
    pub async fn query_stat_guarded(
        &self,
        path: &FsPath,
        guards: &[Guard],
    ) -> Result<QueryResponse> {
        self.query_status(path, guards, false).await
    }

    /// Queries the namespace like `query_stat_guarded`. If `headers` is set, the status of a file
    /// includes its headers, provided that they are recorded.
    pub async fn query_status(
        &self,
        path: &FsPath,
        guards: &[Guard],
        headers: bool,
    ) -> Result<QueryResponse> {
        // Stats are sent in batches, and the server rejects a batch if one query is malformed.
        if guards.len() > MAX_GUARDS {
            let message = format!("a request can have at most {MAX_GUARDS} guards");
            return Err(FsError::on(ErrorKind::InvalidArgument, path, message));
        }
        let query = Query::Stat {
            path: path.clone(),
            guards: guards.to_vec(),
            headers,
        };
        self.checked_query(query, Consistency::Linearizable).await
    }

    /// Queries the namespace for the current status of a directory or a renamed file.
    pub async fn locate(&self, inode: InodeId) -> Result<FileStatus> {
        match self
            .checked_query(Query::Locate { inode }, Consistency::Linearizable)
            .await?
        {
            QueryResponse::Status(status) => Ok(status),
            other => Err(unexpected("locating an inode", &other)),
        }
    }

    /// Returns the settings that apply to `path`, and where each was set.
    pub async fn path_conf(&self, path: &FsPath) -> Result<PathConfView> {
        let query = Query::Conf { path: path.clone() };
        match self.checked_query(query, Consistency::Linearizable).await? {
            QueryResponse::Conf {
                own,
                effective,
                origins,
            } => Ok(PathConfView {
                own,
                effective,
                origins,
            }),
            other => Err(unexpected("querying path settings", &other)),
        }
    }

    /// Reads up to `limit` entries of a directory from the namespace, starting after the name
    /// `after`.
    pub async fn page(
        &self,
        dir: &FsPath,
        after: Option<String>,
        limit: usize,
        consistency: Consistency,
    ) -> Result<Page> {
        self.page_guarded(dir, after, limit, consistency, &[]).await
    }

    /// Reads up to `limit` entries of a directory, starting after the name `after`. Fails with
    /// `Moved` unless each path in `guards` still resolves to its expected id.
    pub async fn page_guarded(
        &self,
        dir: &FsPath,
        after: Option<String>,
        limit: usize,
        consistency: Consistency,
        guards: &[Guard],
    ) -> Result<Page> {
        let query = Query::List {
            guards: guards.to_vec(),
            path: dir.clone(),
            after,
            limit,
        };
        match self.checked_query(query, consistency).await? {
            QueryResponse::Page(page) => Ok(page),
            other => Err(page_error(dir, other)),
        }
    }

    /// Reads the page of a directory that starts after the name `after`, without decoding its
    /// entries.
    pub async fn undecoded_page(
        &self,
        dir: &FsPath,
        after: Option<String>,
        limit: usize,
        consistency: Consistency,
        guards: Vec<Guard>,
    ) -> Result<UndecodedPage> {
        let query = Query::List {
            path: dir.clone(),
            after,
            limit,
            guards,
        };
        match self.query_page(query, consistency).await? {
            PageResponse::Page(page) => Ok(page),
            PageResponse::Other(other) => Err(page_error(dir, *other)),
        }
    }

    /// Returns the index of the last applied Raft log entry. A sync reads it before it lists the
    /// store and submits it with the results, so that they cannot undo later changes to the
    /// namespace.
    pub async fn applied_index(&self) -> Result<LogIndex> {
        match self
            .checked_query(Query::Identity, Consistency::Linearizable)
            .await?
        {
            QueryResponse::Identity { applied, .. } => Ok(applied),
            other => Err(unexpected("querying the log index", &other)),
        }
    }
}

/// Converts a response that is not a page into an error.
fn page_error(dir: &FsPath, response: QueryResponse) -> FsError {
    match response {
        QueryResponse::Rejected(rejection) => FsError::from_rejection(rejection),
        QueryResponse::Absent(_) => arustio_client_core::error::not_found(dir),
        other => unexpected("listing a directory", &other),
    }
}
