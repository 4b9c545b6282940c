//! Populates the namespace without a store, by proposing the merges that a store listing would
//! produce. It calls the client library's metadata interface directly.
//!
//! Entries are generated deterministically, so every run loads the same data. File names resemble
//! those of real data sets, and object versions resemble S3 ETags: 32 hexadecimal digits, which
//! compress poorly.

use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use arustio_client::ClientConfig;
use arustio_client_core::runtime::entropy::Entropy;
use arustio_meta_client::{ClusterIdentity, MetadataClient, RemoteMetadata};
use arustio_proto::convert;
use arustio_proto::meta::v1 as wire;
use arustio_types::meta::command::{AttributeChange, MkdirArgs, Principal};
use arustio_types::meta::merge::{KeyRange, MAX_MERGE_ENTRIES, Merge, MergeEntry, MergeKind};
use arustio_types::meta::{
    Command, Consistency, FileStatus, Outcome, Query, QueryResponse, RequestContext,
};
use arustio_types::{
    FsPath, LogIndex, ObjectVersion, RequestId, SessionId, SystemClock, Timestamp, WallClock as _,
    WriteId,
};
use prost::Message as _;
use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};

use crate::etcd::MessageSizes;

/// The timeout for one merge (a command that adds a listing of entries to the namespace), including
/// retries.
const MERGE_TIMEOUT: Duration = Duration::from_secs(60);

/// The time to live of the loader's session with the metadata service. It is longer than populating
/// the namespace takes, so the session never needs to be renewed.
const SESSION_TTL: Duration = Duration::from_secs(6 * 60 * 60);

/// A client that populates the namespace using only the metadata service.
#[derive(Debug)]
pub(crate) struct NamespaceLoader {
    metadata: Arc<RemoteMetadata>,
    identity: ClusterIdentity,
}

impl NamespaceLoader {
    /// Connects to the metadata server at `address`.
    pub(crate) async fn connect(address: &str) -> Result<Self> {
        let config = ClientConfig::new().addresses(vec![address.to_owned()]);
        let entropy = Arc::new(Entropy::from_os());
        let metadata = RemoteMetadata::new(&config, Principal::default(), entropy)?;
        let identity = metadata.identity().await?;
        Ok(Self { metadata, identity })
    }

    /// Returns the status of `path`.
    pub(crate) async fn stat(&self, path: &FsPath) -> Result<FileStatus> {
        match self.query_stat(path).await? {
            QueryResponse::Status(status) => Ok(status),
            other => bail!("unexpected response to a stat of {path}: {other:?}"),
        }
    }

    async fn query_stat(&self, path: &FsPath) -> Result<QueryResponse> {
        let query = Query::Stat {
            path: path.clone(),
            guards: Vec::new(),
            headers: false,
        };
        Ok(self
            .metadata
            .query(query, Consistency::Linearizable)
            .await?)
    }

    /// Returns the encoded sizes of a typical stat request and its response.
    pub(crate) async fn stat_sizes(&self) -> Result<MessageSizes> {
        let path = FsPath::new("/bench-00000000")?;
        let query = Query::Stat {
            path,
            guards: Vec::new(),
            headers: false,
        };
        let request = wire::QueryRequest {
            consistency: Some((&Consistency::Linearizable).into()),
            query: Some((&query).into()),
            principal: Some((&Principal::default()).into()),
            deadline_millis: 30_000,
            more: Vec::new(),
            incarnation: None,
        };
        let status = self.ensure_directory(&FsPath::new("/bench-sizes")?).await?;
        let response = wire::QueryResponse {
            result: Some((&QueryResponse::Status(status)).into()),
            more: Vec::new(),
        };
        Ok(MessageSizes {
            request: request.encoded_len(),
            response: response.encoded_len(),
        })
    }

    /// Returns the encoded sizes of a typical create request and its response.
    pub(crate) async fn create_sizes(&self) -> Result<MessageSizes> {
        let status = self
            .ensure_directory(&FsPath::new("/bench-sizes-1000")?)
            .await?;
        let outcome = Outcome::DirectoryCreated {
            status,
            effects: Vec::new(),
        };
        let command = mkdir(&FsPath::new("/bench-00000000/100-1000")?);
        let mut context = self.context();
        context.id = RequestId {
            session: SessionId::new(1_000),
            sequence: 10_000,
            first_unacked: 9_990,
        };
        let request = wire::ProposeRequest {
            context: Some((&context).into()),
            command: convert::encode_command_with_secrets(&command).into(),
            more: Vec::new(),
        };
        let response = wire::ProposeResponse {
            outcome: convert::encode_outcome(&outcome).into(),
            position: 100_000,
            more: Vec::new(),
            rejected: false,
        };
        Ok(MessageSizes {
            request: request.encoded_len(),
            response: response.encoded_len(),
        })
    }

    fn context(&self) -> RequestContext {
        RequestContext {
            cluster: self.identity.cluster,
            incarnation: self.identity.incarnation,
            deadline: MERGE_TIMEOUT,
            now: SystemClock.now(),
            ..RequestContext::default()
        }
    }

    /// Creates a directory outside any mount if it does not exist, and returns its status.
    async fn ensure_directory(&self, path: &FsPath) -> Result<FileStatus> {
        let mut session = self.session().await?;
        let outcome = session.propose(&mkdir(path)).await?;
        session.close().await?;
        match outcome {
            Outcome::DirectoryCreated { status, .. } => Ok(status),
            other => bail!("unexpected outcome of creating {path}: {other:?}"),
        }
    }

    async fn session(&self) -> Result<Session<'_>> {
        let open = Command::OpenSession {
            nonce: rand::random(),
            ttl: SESSION_TTL,
        };
        let context = self.context();
        match self.metadata.propose(&context, &open).await?.outcome {
            Outcome::SessionOpened { session } => Ok(Session {
                loader: self,
                id: session,
                sequence: 0,
            }),
            other => bail!("unexpected outcome of opening a session: {other:?}"),
        }
    }

    async fn applied_index(&self) -> Result<LogIndex> {
        match self
            .metadata
            .query(Query::Identity, Consistency::Linearizable)
            .await?
        {
            QueryResponse::Identity { applied, .. } => Ok(applied),
            other => bail!("unexpected response to the identity query: {other:?}"),
        }
    }

    /// Adds one generated file to `dir` for each number in the range. `dir` must be under a mount.
    /// Afterward the namespace treats the directory as completely listed from the store.
    pub(crate) async fn add_files(&self, dir: &FsPath, files: Range<u64>) -> Result<()> {
        let page = MAX_MERGE_ENTRIES as u64;
        let starts = files.clone().step_by(MAX_MERGE_ENTRIES);
        let pages = starts.map(|start| {
            let end = files.end.min(start + page);
            let entries: Vec<_> = (start..end).map(file).collect();
            let range = KeyRange {
                from: if start == files.start {
                    String::new()
                } else {
                    name(start)
                },
                to: (end < files.end).then(|| name(end)),
            };
            (range, entries)
        });
        let mut session = self.session().await?;
        self.merge(&mut session, dir, pages).await?;
        session.close().await
    }

    async fn merge(
        &self,
        session: &mut Session<'_>,
        dir: &FsPath,
        pages: impl Iterator<Item = (KeyRange, Vec<MergeEntry>)>,
    ) -> Result<()> {
        let status = self.stat(dir).await?;
        let mount = status.mount.context("the directory is not under a mount")?;
        let seen = self.applied_index().await?;
        // Merge one page at a time: pages that arrive in order mark the directory as completely
        // listed, and each page is large enough that the round trip is negligible.
        for (range, entries) in pages {
            let count = entries.len() as u64;
            let merge = Command::Merge(Merge {
                dir: dir.clone(),
                dir_inode: status.inode,
                mount,
                seen,
                range,
                entries,
                restamp: false,
                ticket: None,
                lookup: None,
                leaves: Vec::new(),
            });
            match session.propose(&merge).await? {
                Outcome::Merged(report) => {
                    ensure!(
                        report.added == count,
                        "expected the merge to add {count} entries to {dir}, got {report:?}"
                    );
                }
                other => bail!("unexpected outcome of a merge into {dir}: {other:?}"),
            }
        }
        Ok(())
    }
}

/// A client session with the metadata service, which submits one command at a time.
#[derive(Debug)]
struct Session<'a> {
    loader: &'a NamespaceLoader,
    id: SessionId,
    sequence: u64,
}

impl Session<'_> {
    async fn propose(&mut self, command: &Command) -> Result<Outcome> {
        self.sequence += 1;
        let mut context = self.loader.context();
        context.id = RequestId {
            session: self.id,
            sequence: self.sequence,
            first_unacked: self.sequence,
        };
        let metadata = &self.loader.metadata;
        Ok(metadata.propose(&context, command).await?.outcome)
    }

    async fn close(mut self) -> Result<()> {
        self.propose(&Command::CloseSession).await.map(drop)
    }
}

fn mkdir(path: &FsPath) -> Command {
    Command::Mkdir(MkdirArgs {
        path: path.clone(),
        parents: false,
        exist_ok: true,
        write_id: WriteId::new(u128::MAX),
        attributes: AttributeChange::default(),
        proofs: Vec::new(),
        guards: Vec::new(),
    })
}

fn name(n: u64) -> String {
    format!("sample-{n:010}.parquet")
}

fn file(n: u64) -> MergeEntry {
    let mut rng = SmallRng::seed_from_u64(n);
    let identity: u128 = rng.random();
    MergeEntry {
        mode: None,
        name: name(n),
        kind: MergeKind::File {
            size: rng.random_range(1..1 << 27),
            version: ObjectVersion::new(&format!("{identity:032x}")),
            modified: Timestamp::from_millis(1_760_000_000_000 + rng.random_range(0..86_400_000)),
            write_id: None,
            target: None,
            listed: false,
            headers: None,
        },
    }
}
