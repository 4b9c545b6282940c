//! [`Connection`], the client of one process, and the settings from which it is created.

use std::collections::{BTreeMap, HashMap};
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use arustio_client::key_order::is_unusable_key;
use arustio_client::types::meta::command::CreateMode;
use arustio_client::types::settings::from_table;
use arustio_client::{
    Builder, Bytes, CacheControl as _, Client, ClientConfig, DeleteOptions, DeleteOutcome,
    DeleteTarget, ErrorKind, FileSystem as _, FirstRead, Freshness, FsError, FsPath, ListOptions,
    LoadEvent, LoadOptions, LookupUse, MkdirOptions, MountControl as _, MountRequest, Precondition,
    Principal, ReadStart, RenameOptions, StatOptions, SyncOptions, UsageOptions,
};
use arustio_client_core::user_settings::Overrides;
use futures::{FutureExt as _, StreamExt as _, TryStreamExt as _, stream};
use pyo3::IntoPyObjectExt as _;
use pyo3::buffer::PyBuffer;
use pyo3::exceptions::PyValueError;
use pyo3::prelude::*;
use pyo3::pybacked::PyBackedBytes;
use tokio::task::JoinHandle;
use tokio::time::timeout;

use crate::buffer::{Chunk, Destination};
use crate::convert::{Info, file_ref, info, parse};
use crate::error::os_error;
use crate::read::{
    Body, MAX_QUEUED_CHUNKS, Reader, collect, open_for_range, read_options, read_range,
};
use crate::runtime::{GilCell, Pipe, Runtime, wait};
use crate::unusable;
use crate::write::{ObjectOptions, Unfinished, Writer, append, write_file};

/// The most concurrent reads of `read_ranges`, and writes of `write_files`. It is enough to saturate
/// a CPU core with small requests to a store with 30 ms of latency.
const MAX_CONCURRENT_FILES: usize = 128;
/// The number of entries or events that are converted per acquisition of the GIL.
const ROWS_PER_BATCH: usize = 1024;
/// How often a copy checks whether another thread has canceled it.
const CANCELLATION_CHECK_INTERVAL: Duration = Duration::from_millis(50);

/// Resolves the settings as the CLI does, and returns them as JSON, and the token separately.
#[pyfunction]
pub(crate) fn load_settings(
    addresses: Vec<String>,
    token: Option<String>,
    token_file: Option<PathBuf>,
    ca: Option<String>,
    config_file: Option<PathBuf>,
) -> PyResult<(String, Option<String>)> {
    let token = token.map(Into::into);
    let overrides = Overrides {
        config_file,
        addresses,
        token,
        token_file,
        ca,
    };
    let mut config = overrides.load().map_err(value_error)?;
    let token = config.token.take().map(|token| token.reveal().to_owned());
    Ok((serde_json::to_string(&config).map_err(value_error)?, token))
}

/// Parses the settings in a JSON object, with the same errors as for a configuration file.
fn parse_settings(json: &str) -> PyResult<ClientConfig> {
    let mut object: serde_json::Map<_, _> = serde_json::from_str(json).map_err(value_error)?;
    // TOML has no null.
    object.retain(|_, value| !value.is_null());
    let table = serde_json::from_value(serde_json::Value::Object(object)).map_err(value_error)?;
    from_table(&table).map_err(|reason| value_error(format!("invalid setting: {reason}")))
}

fn value_error(error: impl ToString) -> PyErr {
    PyValueError::new_err(error.to_string())
}

/// A client that works only in the process that created it.
#[pyclass(frozen, module = "arustio._native")]
pub(crate) struct Connection {
    pub(crate) runtime: &'static Runtime,
    /// `None` only during `drop`.
    client: Option<Client>,
}

impl Connection {
    pub(crate) fn client(&self) -> PyResult<Client> {
        self.runtime.check_process()?;
        Ok(self.client.clone().expect("not dropped"))
    }

    /// Closes `client` in the background, which aborts its unfinished writes.
    fn start_close(&self, client: Client) -> Option<JoinHandle<()>> {
        self.runtime.clean_up(async move {
            // A session that cannot be closed expires.
            let _ = client.close().await;
        })
    }

    /// Runs an operation on one path, and waits for its result.
    fn call<T, F>(
        &self,
        py: Python<'_>,
        path: &str,
        work: impl FnOnce(Client, FsPath) -> F,
    ) -> PyResult<T>
    where
        T: Send + 'static,
        F: Future<Output = Result<T, FsError>> + Send + 'static,
    {
        self.runtime
            .run(py, Some(path), work(self.client()?, parse(path)?))
    }

    fn start_read(
        &self,
        py: Python<'_>,
        path: &str,
        offset: i64,
        length: Option<u64>,
    ) -> PyResult<Body> {
        let runtime = self.runtime;
        self.call(py, path, |fs, path| async move {
            Body::start(
                runtime,
                &*open_for_range(&fs, &path, offset, length).await?,
                offset,
                length,
            )
            .await
        })
    }

    /// Returns the rows of a stream that `start` creates on a worker, in batches of up to `limit`.
    fn rows<S>(
        &self,
        limit: usize,
        start: impl FnOnce(Client) -> S + Send + 'static,
    ) -> PyResult<Rows>
    where
        S: futures::Stream<Item = Result<Row, FsError>> + Send + 'static,
    {
        let client = self.client()?;
        let rows = async move { start(client) }.flatten_stream();
        Ok(Rows {
            runtime: self.runtime,
            pipe: GilCell::new(Some(self.runtime.pipe(limit, rows))),
            limit,
        })
    }
}

#[pymethods]
impl Connection {
    #[new]
    fn new(py: Python<'_>, settings: &str, token: Option<String>) -> PyResult<Self> {
        let mut config = parse_settings(settings)?;
        config.token = token.map(Into::into);
        config.validate().map_err(value_error)?;
        let mut principal = Principal::default();
        let user = std::env::var("USER").or_else(|_| std::env::var("LOGNAME"));
        principal.user = user.unwrap_or_default();
        // Python changes the environment only with the GIL, so read it before releasing that.
        let builder = Builder::new().principal(principal);
        let builder = builder.kind(arustio_client::ClientKind::Python);
        let runtime = Runtime::get(py)?;
        let client = runtime.run(py, None, async move {
            // The settings are final: a variable that was set since then must not add a token.
            let credentials = config.credentials()?;
            builder
                .config(config)
                // The workers run no Python code, and are paused during a fork.
                .runtime(tokio::runtime::Handle::current())
                .credentials(credentials)
                .connect()
                .await
        })?;
        Ok(Self {
            runtime,
            client: Some(client),
        })
    }

    fn close(&self, py: Python<'_>, block: bool) -> PyResult<()> {
        let client = self.client.clone().expect("not dropped");
        if let Some(task) = self.start_close(client).filter(|_| block) {
            drop(wait(py, task)?);
        }
        Ok(())
    }

    fn stats(&self) -> PyResult<(u64, u64, u64, u64)> {
        let traffic = self.client()?.traffic();
        let store = traffic.ufs_total();
        Ok((
            store.requests,
            store.bytes_in,
            traffic.cache_bytes,
            store.bytes_out,
        ))
    }

    fn open(&self, py: Python<'_>, path: &str) -> PyResult<Reader> {
        Reader::open(py, self.runtime, self.client()?, path, None)
    }

    fn reopen(&self, py: Python<'_>, reader: &Reader) -> PyResult<Reader> {
        reader.reopen(py, self.runtime, self.client()?)
    }

    fn read<'py>(
        &self,
        py: Python<'py>,
        path: &str,
        offset: i64,
        length: Option<u64>,
    ) -> PyResult<Bound<'py, PyAny>> {
        self.start_read(py, path, offset, length)?
            .read_all(py, path)
    }

    fn stream(
        &self,
        py: Python<'_>,
        path: &str,
        offset: i64,
        length: Option<u64>,
    ) -> PyResult<Rows> {
        let runtime = self.runtime;
        let (_, chunks) = self.call(py, path, |fs, path| async move {
            read_range(
                &*open_for_range(&fs, &path, offset, length).await?,
                offset,
                length,
            )
            .await
        })?;
        self.rows(MAX_QUEUED_CHUNKS, move |_| {
            chunks.map_ok(move |bytes| Row::Chunk(Chunk { runtime, bytes }))
        })
    }

    fn download(&self, py: Python<'_>, path: &str) -> PyResult<(u64, Rows)> {
        let runtime = self.runtime;
        let options = read_options(FirstRead::Whole)
            .freshness(Freshness::Strict)
            .revalidate(true);
        let (range, chunks) = self.call(py, path, |fs, path| async move {
            let file = fs.open_with(&path, options).await?;
            read_range(&*file, 0, None).await
        })?;
        let rows = self.rows(MAX_QUEUED_CHUNKS, move |_| {
            chunks.map_ok(move |bytes| Row::Chunk(Chunk { runtime, bytes }))
        });
        Ok((range.end, rows?))
    }

    fn read_into(
        &self,
        py: Python<'_>,
        path: &str,
        buffer: PyBuffer<u8>,
        offset: i64,
        length: Option<u64>,
    ) -> PyResult<usize> {
        let mut to = Destination::of(&buffer)?;
        let mut body = self.start_read(py, path, offset, length)?;
        let needed = body.len();
        let capacity = to.remaining();
        if needed > capacity {
            return Err(value_error(format!(
                "the buffer is too small: it has {capacity} bytes, but reading {path} needs \
                 {needed}; pass a larger buffer, or `length` to read only a part"
            )));
        }
        body.copy_to(py, path, &mut to)?;
        Ok(needed)
    }

    fn read_many<'py>(
        &self,
        py: Python<'py>,
        files: Vec<(String, PyBackedBytes)>,
        return_exceptions: bool,
    ) -> PyResult<Vec<Option<Bound<'py, PyAny>>>> {
        let refs = files.iter().map(|(path, packed)| file_ref(path, packed));
        let contents = self.client()?.read_unordered(refs.collect());
        let contents = contents.map(|(position, file)| (position, file.map(|bytes| vec![bytes])));
        let paths: Vec<_> = files.into_iter().map(|(path, _)| path).collect();
        collect(py, self.runtime, &paths, return_exceptions, contents)
    }

    fn read_ranges<'py>(
        &self,
        py: Python<'py>,
        requests: Vec<(String, i64, Option<u64>)>,
        return_exceptions: bool,
    ) -> PyResult<Vec<Option<Bound<'py, PyAny>>>> {
        let client = self.client()?;
        let paths: Vec<_> = requests.iter().map(|(path, ..)| path.clone()).collect();
        // The ranges of a file share one lookup, and so come from one version.
        let mut files = HashMap::new();
        let reads =
            requests
                .into_iter()
                .enumerate()
                .map(move |(position, (path, offset, length))| {
                    let file = files.entry(path).or_insert_with_key(|path: &String| {
                        let client = client.clone();
                        let path = path.clone();
                        async move {
                            let options = read_options(crate::read::first_read(offset, length));
                            let file = client.open_with(&FsPath::new(&path)?, options).await;
                            file.map(Arc::new)
                        }
                        .boxed()
                        .shared()
                    });
                    let file = file.clone();
                    async move {
                        let (_, chunks) = read_range(&**file.await?, offset, length).await?;
                        chunks.try_collect().await
                    }
                    .map(move |chunks| (position, chunks))
                });
        let results = stream::iter(reads).buffer_unordered(MAX_CONCURRENT_FILES);
        collect(py, self.runtime, &paths, return_exceptions, results)
    }

    fn create(
        &self,
        py: Python<'_>,
        path: &str,
        mode: char,
        length: Option<u64>,
        object: Option<ObjectOptions>,
    ) -> PyResult<(Writer, u64)> {
        let runtime = self.runtime;
        let object = object.unwrap_or_default();
        let options = object
            .for_create()
            .precondition(Precondition::overwrite_if(mode == 'w'))
            .no_wait(mode == 'x' && length.is_none())
            .length(length);
        let (file, position) = self.call(py, path, |fs, path| async move {
            let (file, position) = match mode {
                'a' => append(&fs, &path, &object).await?,
                _ => (fs.create_with(&path, options).await?, 0),
            };
            Ok((Unfinished::new(runtime, file), position))
        })?;
        Ok((Writer::new(path, file), position))
    }

    fn write_files(
        &self,
        py: Python<'_>,
        files: Vec<(String, PyBackedBytes)>,
        overwrite: bool,
        object: Option<ObjectOptions>,
    ) -> PyResult<()> {
        let options = object.unwrap_or_default().for_create();
        let options = options.precondition(Precondition::overwrite_if(overwrite));
        let mut writes = Vec::new();
        for (path, data) in &files {
            let client = self.client()?;
            let path = parse(path)?;
            let data = Bytes::copy_from_slice(data);
            let options = options.clone();
            writes.push(
                async move {
                    let written = write_file(&client, &path, data, options).await;
                    written.map_err(|error| (path, error))
                }
                .boxed(),
            );
        }
        // Every write finishes before the first failure is reported.
        let writes = stream::iter(writes).buffer_unordered(MAX_CONCURRENT_FILES);
        let results = self
            .runtime
            .run(py, None, writes.collect::<Vec<_>>().map(Ok))?;
        let written: Result<(), _> = results.into_iter().collect();
        written.map_err(|(path, error)| os_error(&error, Some(path.as_str())))
    }

    fn stat(&self, py: Python<'_>, path: &str, follow_links: bool) -> PyResult<Info> {
        let options = StatOptions::new()
            .resolve_link(true)
            .resolve_time(true)
            .follow_links(follow_links);
        self.call(py, path, |fs, path| async move {
            Ok(info(&fs.stat(&path, options).await?))
        })
    }

    fn is_directory(&self, py: Python<'_>, path: &str) -> PyResult<bool> {
        self.call(py, path, |fs, path| async move {
            Ok(fs.stat(&path, StatOptions::new()).await?.is_dir())
        })
    }

    fn is_in_mount(&self, py: Python<'_>, path: &str) -> PyResult<bool> {
        self.call(py, path, |fs, path| async move {
            Ok(fs.stat(&path, StatOptions::new()).await?.mount.is_some())
        })
    }

    fn refresh(&self, py: Python<'_>, path: &str, with_entries: bool) -> PyResult<()> {
        self.call(py, path, |fs, path| async move {
            if with_entries {
                return fs.sync(&path, SyncOptions::new()).await.map(drop);
            }
            let status = fs
                .stat(&path, StatOptions::new().freshness(Freshness::Refresh))
                .await;
            status.map(drop)
        })
    }

    fn invalidate(&self, path: &str) -> PyResult<()> {
        self.client()?.invalidate_metadata(&parse(path)?);
        Ok(())
    }

    fn exists(&self, py: Python<'_>, path: &str) -> PyResult<bool> {
        self.call(py, path, |fs, path| async move { fs.exists(path).await })
    }

    /// Returns the entry at `path` if it is a directory, which is about to be listed.
    fn directory_to_list(&self, py: Python<'_>, path: &str) -> PyResult<Option<Info>> {
        let mut options = StatOptions::new();
        options.usage = LookupUse::Listing;
        self.call(py, path, |fs, path| async move {
            let status = fs.stat(&path, options).await?;
            Ok(status.is_dir().then(|| info(&status)))
        })
    }

    /// With `with_unusable`, the keys that are not valid paths follow the entries.
    fn entries(&self, path: &str, recursive: bool, with_unusable: bool) -> PyResult<Rows> {
        let path = parse(path)?;
        let start = ReadStart::default();
        let mut options = ListOptions::new().recursive(recursive).walk_in_caller();
        options.start = Some(start.clone());
        self.rows(ROWS_PER_BATCH, move |fs| {
            let entries = fs
                .list(&path, options)
                .map_ok(|status| Row::Entry(info(&status)));
            let fs = fs.clone();
            let unusable = stream::once(async move {
                let mut keys = Vec::new();
                if with_unusable && start.has_unusable() {
                    keys = unusable::list(&fs, &path, recursive).await?;
                }
                Ok::<_, FsError>(stream::iter(keys).map(|key| Ok(Row::Unusable(key))))
            });
            entries.chain(unusable.try_flatten())
        })
    }

    /// Returns whether the store has the object `path`, which is not a valid path.
    fn has_unusable_key(&self, py: Python<'_>, path: &str) -> PyResult<bool> {
        let key = path.trim_start_matches('/').to_owned();
        self.call(py, "/", |fs, root| async move {
            is_unusable_key(&fs, &root, &key).await
        })
    }

    fn mkdir(&self, py: Python<'_>, path: &str, parents: bool, exist_ok: bool) -> PyResult<()> {
        let options = MkdirOptions::new().parents(parents).exist_ok(exist_ok);
        self.call(py, path, |fs, path| async move {
            fs.mkdir(&path, options).await.map(drop)
        })
    }

    fn rename(&self, py: Python<'_>, source: &str, target: &str, overwrite: bool) -> PyResult<()> {
        let fs = self.client()?;
        let source = parse(source)?;
        let target = parse(target)?;
        let options = RenameOptions::new().replace(overwrite).keep_parent(true);
        self.runtime.run(py, None, async move {
            fs.rename_with(&source, &target, options).await.map(drop)
        })
    }

    fn rename_without_markers(&self, py: Python<'_>, source: &str, target: &str) -> PyResult<()> {
        let fs = self.client()?;
        let source = parse(source)?;
        let target = parse(target)?;
        self.runtime.run(py, None, async move {
            Box::pin(fs.rename_without_markers(&source, &target)).await
        })
    }

    fn write_marker(&self, py: Python<'_>, path: &str) -> PyResult<()> {
        self.call(py, path, |fs, path| async move {
            let written = fs.write_marker(&path, CreateMode::Overwrite).await;
            written.map(drop)
        })
    }

    fn copy(
        &self,
        py: Python<'_>,
        source: &str,
        target: &str,
        cancellation: &Cancellation,
        follow_links: bool,
        object: Option<ObjectOptions>,
    ) -> PyResult<()> {
        let fs = self.client()?;
        let source = parse(source)?;
        let target = parse(target)?;
        let is_canceled = Arc::clone(&cancellation.0);
        self.runtime.run(py, None, async move {
            let options = object
                .unwrap_or_default()
                .for_copy()
                .precondition(Precondition::Any)
                .follow_links(follow_links);
            let mut copy = fs.copy_with(&source, &target, options);
            while !is_canceled.load(Ordering::Relaxed) {
                if let Ok(copied) = timeout(CANCELLATION_CHECK_INTERVAL, &mut copy).await {
                    return copied.map(drop);
                }
            }
            Err(FsError::new(ErrorKind::Closed, "the copy was canceled"))
        })
    }

    fn remove(&self, py: Python<'_>, path: &str, recursive: bool) -> PyResult<()> {
        let options = DeleteOptions::new().recursive(recursive).keep_parent(true);
        self.call(py, path, |fs, path| async move {
            fs.delete(&path, options).await?.check_complete(&path)
        })
    }

    /// Deletes files as an object store deletes keys. A path that ends in a slash names the marker
    /// of a directory. Returns for each path whether it existed, or its exception.
    fn remove_files<'py>(
        &self,
        py: Python<'py>,
        paths: Vec<String>,
    ) -> PyResult<Vec<Bound<'py, PyAny>>> {
        let mut targets = Vec::new();
        for path in &paths {
            targets.push(if path.ends_with('/') {
                DeleteTarget::marker(parse(path)?)
            } else {
                DeleteTarget::file(parse(path)?)
            });
        }
        let fs = self.client()?;
        let delete = async move { Ok(fs.delete_files(targets, Some(&FsPath::root())).await) };
        let outcomes = self.runtime.run(py, None, delete)?;
        let convert = |(outcome, path): (Result<DeleteOutcome, FsError>, &String)| match outcome {
            Ok(outcome) => (outcome == DeleteOutcome::Deleted).into_bound_py_any(py),
            Err(error) => os_error(&error, Some(path)).into_bound_py_any(py),
        };
        outcomes.into_iter().zip(&paths).map(convert).collect()
    }

    /// Deletes a tree without writing a marker for its parent, and prunes the directories above it.
    fn remove_tree(&self, py: Python<'_>, path: &str) -> PyResult<()> {
        self.call(py, path, |fs, path| async move {
            let deleted = fs
                .delete(&path, DeleteOptions::new().recursive(true))
                .await?;
            let root = FsPath::root();
            let parent = path.parent().unwrap_or_else(FsPath::root);
            // The tree has been deleted, and a sync removes empty directories too.
            let _ = fs.prune_dirs(&parent, &root).await;
            deleted.check_complete(&path)
        })
    }

    fn mount(
        &self,
        py: Python<'_>,
        path: &str,
        uri: String,
        read_only: bool,
        options: BTreeMap<String, String>,
    ) -> PyResult<()> {
        let mut request = MountRequest::new(parse(path)?, uri).readonly(read_only);
        request.options = options;
        self.call(py, path, |fs, _| async move {
            fs.mount(request).await.map(drop)
        })
    }

    fn unmount(&self, py: Python<'_>, path: &str) -> PyResult<()> {
        self.call(py, path, |fs, path| async move {
            fs.unmount(&path, false).await.map(drop)
        })
    }

    fn total_bytes(&self, py: Python<'_>, path: &str) -> PyResult<u64> {
        self.call(py, path, |fs, path| async move {
            Ok(fs.usage(&path, UsageOptions::new()).await?.bytes)
        })
    }

    fn load(&self, paths: Vec<String>) -> PyResult<Rows> {
        let paths = paths
            .iter()
            .map(|path| parse(path))
            .collect::<PyResult<_>>()?;
        self.rows(ROWS_PER_BATCH, |fs| {
            fs.load(paths, LoadOptions::new())
                .map_ok(|event| match event {
                    LoadEvent::Bytes(bytes) => Row::Progress(bytes),
                    LoadEvent::File(file) => Row::Loaded(
                        file.size,
                        file.cache_bytes,
                        file.ufs_bytes,
                        file.ufs_requests,
                        file.error
                            .map(|error| os_error(&error, Some(file.path.as_str()))),
                    ),
                    _ => Row::Progress(0),
                })
        })
    }
}

impl Drop for Connection {
    fn drop(&mut self) {
        if let Some(client) = self.client.take() {
            drop(self.start_close(client));
        }
    }
}

/// Stops the copies of other threads, which Ctrl-C does not interrupt. It has no lock that a forked
/// child could inherit.
#[pyclass(frozen, module = "arustio._native")]
pub(crate) struct Cancellation(Arc<AtomicBool>);

#[pymethods]
impl Cancellation {
    #[new]
    fn new() -> Self {
        Self(Arc::default())
    }

    fn cancel(&self) {
        self.0.store(true, Ordering::Relaxed);
    }
}

/// An item of a listing, a read or a load.
#[derive(IntoPyObject)]
enum Row {
    Entry(Info),
    Unusable(unusable::UnusableRow),
    Chunk(Chunk),
    Progress(u64),
    /// A file's size, cached bytes, store bytes, store requests and error. The error is lazy, and so
    /// holds no Python object.
    Loaded(u64, u64, u64, u64, Option<PyErr>),
}

/// An iterator over the batches of a listing, a read or a load.
#[pyclass(frozen, module = "arustio._native")]
pub(crate) struct Rows {
    runtime: &'static Runtime,
    /// `None` during a call, and after an error.
    pipe: GilCell<Option<Pipe<Result<Row, FsError>>>>,
    /// The most rows in a batch.
    limit: usize,
}

#[pymethods]
impl Rows {
    fn __iter__(this: Bound<'_, Self>) -> Bound<'_, Self> {
        this
    }

    fn __next__(&self, py: Python<'_>) -> PyResult<Option<Vec<Row>>> {
        self.runtime.check_process()?;
        let ended = || {
            os_error(
                &FsError::new(ErrorKind::Closed, "the iterator has failed"),
                None,
            )
        };
        let mut pipe = self.pipe.with(py, Option::take).ok_or_else(ended)?;
        let rows = wait(py, pipe.next(self.limit))??;
        let rows: Result<Vec<_>, _> = rows.into_iter().collect();
        let rows = rows.map_err(|error| os_error(&error, None))?;
        self.pipe.with(py, |slot| *slot = Some(pipe));
        Ok(Some(rows).filter(|rows| !rows.is_empty()))
    }
}

impl Drop for Rows {
    fn drop(&mut self) {
        self.runtime.release(self.pipe.get_mut().take());
    }
}
