//! The same calls through a mount, the S3 endpoint and the library, as programs make them.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::{self, Read as _};
use std::path::PathBuf;

use arustio_client::{
    Builder, Client, FileSystem as _, ListOptions, MountControl as _, ObjectsMove, RenameOptions,
    S3KeyControl as _, S3KeyOptions, SyncOptions,
};
use arustio_testkit::direct_s3;
use arustio_testkit::test_cluster::{client_config, p};
use futures::TryStreamExt as _;
use object_store::aws::AmazonS3;
use object_store::path::Path;
use object_store::{ObjectStore as _, ObjectStoreExt as _};
use tokio::runtime::Handle;

use crate::fixture;
use crate::model::Run;

pub(super) const MOUNTS: usize = 2;
/// The size of each ranged request with which an S3 client downloads an object, in bytes.
const RANGE_BYTES: u64 = 200 << 10;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Interface {
    Mount(usize),
    S3,
    Library,
}

impl Interface {
    pub(super) const ALL: [Self; 4] = [Self::Mount(0), Self::Mount(1), Self::S3, Self::Library];
}

/// One client of each interface.
pub(super) struct Actors {
    pub(super) library: Client,
    s3: AmazonS3,
    mounts: [PathBuf; MOUNTS],
    runtime: Handle,
}

impl Actors {
    pub(super) fn start(run: &Run) -> Self {
        Self::connect(run, [0, 1].map(|index| run.mount(&mount_name(index))))
    }

    /// Replaces the library client and the S3 client, whose endpoint changes with a restart.
    pub(super) fn reconnect(&mut self, run: &Run) {
        *self = Self::connect(run, self.mounts.clone());
    }

    fn connect(run: &Run, mounts: [PathBuf; MOUNTS]) -> Self {
        let runtime = run.cluster.runtime.handle().clone();
        let config = client_config(vec![run.cluster.address.clone()]);
        let (library, s3) = runtime.block_on(async {
            let library = Builder::isolated().config(config).connect().await.unwrap();
            let url = library.s3_endpoint().await.unwrap().url;
            let key = library.create_s3_key(S3KeyOptions::new()).await.unwrap();
            let s3 = direct_s3::bucket(&url, "data", &key.info.id, key.secret.reveal());
            (library, s3.unwrap())
        });
        Self {
            library,
            s3,
            mounts,
            runtime,
        }
    }

    pub(super) fn block_on<T>(&self, future: impl Future<Output = T>) -> T {
        self.runtime.block_on(future)
    }

    pub(super) fn call<T, E>(&self, future: impl Future<Output = Result<T, E>>) -> io::Result<T>
    where
        E: std::error::Error + Send + Sync + 'static,
    {
        self.block_on(future).map_err(io::Error::other)
    }

    /// Returns the local path of `path` in the mount `index`.
    pub(super) fn local(&self, index: usize, path: &str) -> PathBuf {
        self.mounts[index].join(path)
    }

    pub(super) fn write(&self, via: Interface, path: &str, bytes: &[u8]) -> io::Result<()> {
        match via {
            Interface::Mount(index) => fixture::write(self.local(index, path), bytes),
            Interface::S3 => self
                .call(self.s3.put(&Path::from(path), bytes.to_vec().into()))
                .map(drop),
            Interface::Library => self.call(self.library.write(absolute(path), bytes)),
        }
    }

    /// Reads as many bytes as the interface reports as the file's size.
    pub(super) fn read(&self, via: Interface, path: &str) -> io::Result<Vec<u8>> {
        let mut bytes = Vec::new();
        match via {
            Interface::Mount(index) => {
                let file = File::open(self.local(index, path))?;
                let size = file.metadata()?.len();
                file.take(size).read_to_end(&mut bytes)?;
            }
            Interface::S3 => {
                let key = Path::from(path);
                let size = self.call(self.s3.head(&key))?.size;
                for start in (0..size).step_by(RANGE_BYTES as usize) {
                    let range = start..size.min(start + RANGE_BYTES);
                    bytes.extend(self.call(self.s3.get_range(&key, range))?);
                }
            }
            Interface::Library => bytes = self.call(self.library.read(absolute(path)))?,
        }
        Ok(bytes)
    }

    /// Reads the first byte of a file, which leaves a large one partly cached.
    pub(super) fn read_start(&self, path: &str) -> io::Result<()> {
        let read = async { self.library.open(absolute(path)).await?.read_at(0, 1).await };
        self.call(read).map(drop)
    }

    pub(super) fn delete(&self, via: Interface, path: &str) -> io::Result<()> {
        match via {
            Interface::Mount(index) => fs::remove_file(self.local(index, path)),
            Interface::S3 => match self.call(self.s3.delete(&Path::from(path))) {
                // The endpoint rejects a delete after a stale read, as a mount does with `ESTALE`.
                Err(error) if error.to_string().contains("PreconditionFailed") => {
                    Err(rustix::io::Errno::STALE.into())
                }
                deleted => deleted,
            },
            Interface::Library => self.call(self.library.remove_file(absolute(path))),
        }
    }

    /// Renames a file or directory, without waiting for its objects. An S3 client copies and deletes.
    pub(super) fn rename(&self, via: Interface, from: &str, to: &str) -> io::Result<()> {
        match via {
            Interface::Mount(index) => fs::rename(self.local(index, from), self.local(index, to)),
            Interface::S3 => self.call(self.s3.rename(&Path::from(from), &Path::from(to))),
            Interface::Library => {
                let options = RenameOptions::new()
                    .replace(true)
                    .objects(ObjectsMove::ByClient);
                let from = p(&absolute(from));
                let to = p(&absolute(to));
                self.call(self.library.rename_with(&from, &to, options))
                    .map(drop)
            }
        }
    }

    pub(super) fn create_dir(&self, via: Interface, path: &str) -> io::Result<()> {
        match via {
            Interface::Mount(index) => fs::create_dir(self.local(index, path)),
            Interface::S3 | Interface::Library => {
                self.call(self.library.create_dir(absolute(path)))
            }
        }
    }

    pub(super) fn remove_tree(&self, path: &str) -> io::Result<()> {
        self.call(self.library.remove_dir_all(absolute(path)))
    }

    pub(super) fn sync(&self, path: &str) -> io::Result<()> {
        let options = SyncOptions::new().recursive(true);
        self.call(self.library.sync(&p(&absolute(path)), options))
            .map(drop)
    }

    pub(super) fn exists(&self, via: Interface, path: &str) -> io::Result<bool> {
        match via {
            Interface::Mount(index) => self.local(index, path).try_exists(),
            Interface::S3 => match self.block_on(self.s3.head(&Path::from(path))) {
                Ok(_) => Ok(true),
                Err(object_store::Error::NotFound { .. }) => Ok(false),
                Err(error) => Err(io::Error::other(error)),
            },
            Interface::Library => self.call(self.library.exists(absolute(path))),
        }
    }

    /// Lists `dir` recursively. The result has the paths of the files, and may have directories too.
    pub(super) fn list_tree(&self, via: Interface, dir: &str) -> io::Result<Vec<String>> {
        match via {
            Interface::Mount(index) => {
                let files = fixture::files_under(&self.local(index, dir));
                let root = &self.mounts[index];
                let paths = files.iter().map(|file| file.strip_prefix(root).unwrap());
                Ok(paths.map(|path| path.display().to_string()).collect())
            }
            Interface::S3 => Ok(self.list_objects(dir)?.into_keys().collect()),
            Interface::Library => self.call(async {
                let options = ListOptions::new().recursive(true);
                let entries = self.library.list(&p(&absolute(dir)), options);
                let root = absolute("");
                let paths = entries.map_ok(|entry| entry.path.to_string().replacen(&root, "", 1));
                paths.try_collect().await
            }),
        }
    }

    /// Returns the sizes of all objects under `dir`, from the S3 endpoint. Omits directory markers.
    pub(super) fn list_objects(&self, dir: &str) -> io::Result<BTreeMap<String, u64>> {
        let objects: Vec<_> = self.call(self.s3.list(Some(&Path::from(dir))).try_collect())?;
        // The client removes the slash of a marker, so only the name shows what a key is.
        let files = objects.into_iter().filter(|object| {
            object
                .location
                .filename()
                .is_some_and(|name| name.starts_with('f'))
        });
        Ok(files
            .map(|object| (object.location.to_string(), object.size))
            .collect())
    }
}

pub(super) fn mount_name(index: usize) -> String {
    format!("mount{index}")
}

pub(super) fn absolute(path: &str) -> String {
    format!("/data/{path}")
}
