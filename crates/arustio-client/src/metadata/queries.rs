//! Questions to the metadata service that more than one part of the client asks.

use arustio_types::meta::guard::MAX_GUARDS;
use arustio_types::meta::query::{MAX_LIST_ENTRIES, Page};
use arustio_types::meta::{Consistency, FileStatus, Guard, Query, QueryResponse};
use arustio_types::{ErrorKind, FsPath, InodeId, LogIndex};

use super::{ArrivedPage, MetadataClient, PageAnswer, unexpected};
use crate::error::{FsError, Result};
use crate::fs::PathConfView;

impl dyn MetadataClient {
    /// Asks the namespace alone.
    pub(crate) async fn ask_stat(&self, path: &FsPath) -> Result<QueryResponse> {
        self.ask_stat_guarded(path, &[]).await
    }

    /// Queries the namespace for one path. Fails with `Moved` unless all `guards` hold.
    pub(crate) async fn ask_stat_guarded(
        &self,
        path: &FsPath,
        guards: &[Guard],
    ) -> Result<QueryResponse> {
        // Stats are sent in batches, and the server rejects a batch if one query is malformed.
        if guards.len() > MAX_GUARDS {
            let message = format!("a request can have at most {MAX_GUARDS} guards");
            return Err(FsError::on(ErrorKind::InvalidArgument, path, message));
        }
        let query = Query::Stat {
            path: path.clone(),
            guards: guards.to_vec(),
        };
        self.ask(query, Consistency::Linearizable).await
    }

    /// Queries the namespace for the current status of a directory.
    pub(crate) async fn locate(&self, directory: InodeId) -> Result<FileStatus> {
        match self
            .ask(Query::Locate { directory }, Consistency::Linearizable)
            .await?
        {
            QueryResponse::Status(status) => Ok(status),
            other => Err(unexpected("locating a directory", &other)),
        }
    }

    pub(crate) async fn path_conf(&self, path: &FsPath) -> Result<PathConfView> {
        let query = Query::Conf { path: path.clone() };
        match self.ask(query, Consistency::Linearizable).await? {
            QueryResponse::Conf {
                own,
                effective,
                origins,
            } => Ok(PathConfView {
                own,
                effective,
                origins,
            }),
            other => Err(unexpected("asking for settings", &other)),
        }
    }

    /// One page of a directory of the namespace.
    pub(crate) async fn page(
        &self,
        dir: &FsPath,
        after: Option<String>,
        limit: usize,
        consistency: Consistency,
    ) -> Result<Page> {
        self.page_guarded(dir, after, limit, consistency, &[]).await
    }

    /// Reads one page of a directory. Fails with `Moved` unless all `guards` hold.
    pub(crate) async fn page_guarded(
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
        match self.ask(query, consistency).await? {
            QueryResponse::Page(page) => Ok(page),
            other => Err(no_page(dir, other)),
        }
    }

    /// A page behind a name as it came: its entries are still to be read.
    pub(crate) async fn arrived_page(
        &self,
        dir: &FsPath,
        after: Option<String>,
        consistency: Consistency,
        guards: Vec<Guard>,
    ) -> Result<ArrivedPage> {
        let query = Query::List {
            path: dir.clone(),
            after,
            limit: MAX_LIST_ENTRIES,
            guards,
        };
        match self.query_page(query, consistency).await? {
            PageAnswer::Page(page) => Ok(page),
            PageAnswer::Other(other) => Err(no_page(dir, *other)),
        }
    }

    /// The position of the log that a look which begins now is merged under.
    pub(crate) async fn position(&self) -> Result<LogIndex> {
        match self.ask(Query::Identity, Consistency::Linearizable).await? {
            QueryResponse::Identity { applied, .. } => Ok(applied),
            other => Err(unexpected("asking for the position", &other)),
        }
    }
}

/// What was said instead of a page.
fn no_page(dir: &FsPath, answer: QueryResponse) -> FsError {
    match answer {
        QueryResponse::Rejected(refusal) => FsError::from_rejection(refusal),
        QueryResponse::Absent(_) => crate::error::not_found(dir),
        other => unexpected("listing a directory", &other),
    }
}
