//! Interrupts each operation at each of its steps, runs a conflicting write and an unrelated one,
//! and compares the namespace and the store with a model. Only the exhaustive run covers all
//! steps; the default run covers those of [`Scenario::sample_steps`].
//!
//! A dropped call must have taken effect before the conflicting write, or not at all. A call that is
//! left unpolled is concurrent with that write, and must not block the unrelated one.

use std::collections::BTreeMap;
use std::time::Duration;

use arustio_client::object_store::ArustioStore;
use arustio_client::types::BlockSize;
use arustio_client::types::meta::command::CreateMode;
use arustio_client::types::meta::setting::PathConf;
use arustio_client::{
    AttributeChange, CacheControl as _, Client, CreateOptions, DeleteTarget, ErrorKind,
    FileSystem as _, Freshness, FsError, FsPath, ListOptions, LoadOptions, MountControl as _,
    MultipartControl as _, Precondition, RecoveryControl as _, RenameOptions, Result, StatOptions,
    SyncOptions, UploadOptions, UsageOptions,
};
use arustio_testkit::s3::{FaultAction, FaultRule};
use arustio_testkit::size::test_size;
use arustio_testkit::test_cluster::{BUCKET, TestCluster, p, with_timeout};
use futures::future::LocalBoxFuture;
use futures::{FutureExt as _, StreamExt as _, TryStreamExt as _};
use object_store::ObjectStoreExt as _;

use super::poll_until_wake_up;
use crate::client::clients::{DelayingClient, FileSystemExt as _, multipart_content};
use crate::client::freshness::set_interval;

/// How long the message at the point of interruption is delayed, which gives the conflicting write
/// the time to overtake it. On a slow machine the test detects less, but still passes.
const DELAY: Duration = Duration::from_millis(60);

/// A call with more store requests, such as a probe, is also sampled at its middle request.
const MAX_REQUESTS_OF_SHORT_CALL: u64 = 10;

/// The model: the contents of each key. Its only directory marker is `new/`.
type Files = BTreeMap<String, String>;

fn initial_files() -> Files {
    let keys = ["source", "target", "dir/a", "dir/b"];
    keys.map(|key| (key.to_owned(), key.to_owned())).into()
}

fn set(files: &mut Files, key: &str, contents: &str) {
    if !files.contains_key(&format!("{key}/")) {
        files.insert(key.to_owned(), contents.to_owned());
    }
}

fn create(files: &mut Files, key: &str, contents: &str) {
    if !files.contains_key(key.trim_end_matches('/')) {
        set(files, key, contents);
    }
}

fn remove(files: &mut Files, prefix: &str) {
    files.retain(|key, _| !key.starts_with(prefix));
}

fn rename(files: &mut Files, from: &str, to: &str) {
    let moved: Vec<_> = files
        .extract_if(.., |key, _| key.starts_with(from))
        .collect();
    for (key, contents) in moved {
        files.insert(key.replacen(from, to, 1), contents);
    }
}

/// What happens to the call, and at which of its steps.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Interruption {
    UnpolledAtWakeUp,
    DroppedAtWakeUp,
    DroppedAtMetadataMessage,
    DroppedAtStoreRequest,
}

/// The arguments of the call under test.
struct Context<'a> {
    fs: &'a Client,
    cluster: &'a TestCluster,
    /// Returns the path of a key of the model.
    path: &'a dyn Fn(&str) -> String,
}

/// An operation with its model, and the cluster that it runs on.
struct Scenario {
    cluster: TestCluster,
    observer: Client,
    /// The key of the conflicting write.
    conflict: &'static str,
    effect: fn(&mut Files),
    call: for<'a> fn(Context<'a>) -> LocalBoxFuture<'a, Result<()>>,
}

/// Interrupts `call` in every way. `effect` applies it to the model.
async fn check(
    conflict: &'static str,
    effect: fn(&mut Files),
    call: for<'a> fn(Context<'a>) -> LocalBoxFuture<'a, Result<()>>,
) {
    let start = async || {
        let (cluster, observer) = TestCluster::mounted().await;
        // A listing that renews expired metadata could see a step's objects before all are written.
        set_interval(&observer, Duration::from_secs(3_600)).await;
        Scenario {
            cluster,
            observer,
            conflict,
            effect,
            call,
        }
    };
    let mut interrupted = 0;
    let is_sampled = test_size(true, false);
    if is_sampled {
        let scenario = start().await;
        let mut tried = Vec::new();
        for (interruption, sampled) in with_timeout(Box::pin(scenario.sample_steps())).await {
            // A run can take fewer steps than the counted one.
            for step in (0..=sampled).rev() {
                if tried.contains(&(interruption, step)) {
                    break;
                }
                tried.push((interruption, step));
                if with_timeout(Box::pin(scenario.run(interruption, step))).await {
                    interrupted += 1;
                    break;
                }
            }
        }
    } else {
        for interruption in [
            Interruption::UnpolledAtWakeUp,
            Interruption::DroppedAtWakeUp,
            Interruption::DroppedAtMetadataMessage,
            Interruption::DroppedAtStoreRequest,
        ] {
            for step in 0.. {
                // In a shared cluster, a lookup would soon list the directories of all earlier
                // steps, so the call would always have more steps than were tried.
                let scenario = start().await;
                if !with_timeout(Box::pin(scenario.run(interruption, step))).await {
                    break;
                }
                interrupted += 1;
            }
        }
    }
    assert!(interrupted > 0);
}

impl Scenario {
    /// Writes the initial files of the model to `dir` in the store.
    async fn create_files(&self, dir: &str) {
        for (key, contents) in initial_files() {
            self.cluster.put(&format!("{dir}/{key}"), contents);
        }
        self.cluster.put(&format!("{dir}/empty/"), "");
        // The namespace learns of the directory, but not of its entries.
        let top = p(&format!("/data/{dir}"));
        let found = self
            .observer
            .stat(&top, StatOptions::new().freshness(Freshness::Refresh));
        found.await.unwrap();
    }

    /// Runs the call once to count its steps, and returns a sample of them: the middle wake-up, the
    /// last store request, and the first and last proposals of a change, which the conflicting write
    /// could overtake. A call without a change is interrupted at its middle message instead.
    async fn sample_steps(&self) -> Vec<(Interruption, u64)> {
        let cluster = &self.cluster;
        self.create_files("counted").await;
        let client = DelayingClient::connect(cluster).await;
        let fs = &client.fs;
        let path = |key: &str| format!("/data/counted/{key}");
        let mut call = (self.call)(Context {
            fs,
            cluster,
            path: &path,
        });
        let mut polls = 0_u64;
        let counted = std::future::poll_fn(|context| {
            polls += 1;
            call.poll_unpin(context).map(|result| result.unwrap())
        });
        cluster.s3.stats().reset();
        let (messages, changes) = client.count_messages(counted).await;
        let requests = cluster.s3.stats().snapshot().total().requests;
        fs.wait_until_no_pending_ops().await;
        fs.close().await.unwrap();

        let wake_up = (polls - 1) / 2;
        let mut steps = vec![
            (Interruption::UnpolledAtWakeUp, wake_up),
            (Interruption::DroppedAtWakeUp, wake_up),
        ];
        for change in [changes.first(), changes.last()] {
            let message = change.copied().unwrap_or(messages / 2);
            steps.push((Interruption::DroppedAtMetadataMessage, message));
        }
        if requests > MAX_REQUESTS_OF_SHORT_CALL {
            steps.push((Interruption::DroppedAtStoreRequest, requests / 2));
        }
        if requests > 0 {
            steps.push((Interruption::DroppedAtStoreRequest, requests - 1));
        }
        steps
    }

    /// Runs the call in a new directory with a new client. Returns `false` if it completed before
    /// `step`.
    async fn run(&self, interruption: Interruption, step: u64) -> bool {
        let cluster = &self.cluster;
        let dir = format!("{interruption:?}-{step}");
        // The output of a failed test thus names the step that hung.
        eprintln!("{dir}");
        self.create_files(&dir).await;
        let client = DelayingClient::connect(cluster).await;
        let fs = &client.fs;
        let path = |key: &str| format!("/data/{dir}/{key}");
        let mut call = (self.call)(Context {
            fs,
            cluster,
            path: &path,
        });
        let completed = self.advance(&mut call, &client, interruption, step).await;
        let is_interrupted = completed.is_none();
        completed.transpose().unwrap();
        let is_concurrent = is_interrupted && interruption == Interruption::UnpolledAtWakeUp;
        let unpolled = is_concurrent.then_some(call);

        let conflict_path = path(self.conflict);
        let conflict = async {
            let written = fs.overwrite(&conflict_path, "conflict").await;
            match written.as_ref().map_err(FsError::kind) {
                // The call has changed the file since this write opened it.
                Err(ErrorKind::Conflict | ErrorKind::AlreadyExists) if is_concurrent => {
                    fs.overwrite(&conflict_path, "conflict").await
                }
                _ => written,
            }
        };
        let others = async {
            if is_interrupted {
                tokio::time::sleep(DELAY).await;
            }
            client.deliver();
            fs.overwrite(&path("unrelated"), "unrelated").await.unwrap();
            // An unfinished write holds its path, so the conflicting write may be waiting for it.
            Some(unpolled?.await.is_ok())
        };
        let (conflict, succeeded) = tokio::join!(conflict, others);
        if let Err(error) = conflict {
            assert_eq!(error.kind(), ErrorKind::IsADirectory, "{dir}: {error}");
        }
        fs.wait_until_no_pending_ops().await;
        fs.close().await.unwrap();
        // An upload with a record stays open until its owner aborts it.
        let observer = &self.observer;
        for upload in observer
            .list_uploads(&p("/data"), "", None, 10)
            .await
            .unwrap()
        {
            observer
                .abort_upload(&upload.path, &upload.id)
                .await
                .unwrap();
        }

        let is_applied = succeeded.or((!is_interrupted).then_some(true));
        self.compare(&dir, is_applied, is_concurrent).await;
        is_interrupted
    }

    /// Polls `call` up to `step`. Returns its result if it completes first.
    async fn advance(
        &self,
        call: &mut LocalBoxFuture<'_, Result<()>>,
        client: &DelayingClient,
        interruption: Interruption,
        step: u64,
    ) -> Option<Result<()>> {
        match interruption {
            Interruption::UnpolledAtWakeUp | Interruption::DroppedAtWakeUp => {
                poll_until_wake_up(call, step).await
            }
            Interruption::DroppedAtMetadataMessage => {
                client.delay_after(step);
                tokio::select! {
                    result = call => Some(result),
                    () = client.delayed() => None,
                }
            }
            Interruption::DroppedAtStoreRequest => {
                let delay = FaultRule::new(FaultAction::Delay(DELAY));
                let rule = self.cluster.fault(delay.nth(step + 1));
                let result = tokio::select! {
                    biased;
                    () = self.cluster.wait_for_fault(rule) => None,
                    result = call => Some(result),
                };
                self.cluster.s3.faults().remove(rule);
                result
            }
        }
    }

    /// Asserts that the store and the namespace have a state that the model allows. `is_applied` is
    /// `None` if the call was dropped.
    async fn compare(&self, dir: &str, is_applied: Option<bool>, is_concurrent: bool) {
        let conflict = |files: &mut Files| set(files, self.conflict, "conflict");
        let after = |steps: &[&dyn Fn(&mut Files)]| {
            let mut files = initial_files();
            steps.iter().for_each(|step| step(&mut files));
            set(&mut files, "unrelated", "unrelated");
            files
        };
        let mut allowed = Vec::new();
        if is_applied != Some(true) {
            allowed.push(after(&[&conflict]));
        }
        if is_applied != Some(false) {
            allowed.push(after(&[&self.effect, &conflict]));
            allowed.extend(is_concurrent.then(|| after(&[&conflict, &self.effect])));
        }

        let prefix = format!("{dir}/");
        let is_modeled = |key: &str| key == "new/" || !(key.is_empty() || key.ends_with('/'));
        let mut stored = Files::new();
        for key in self.cluster.bucket().list(BUCKET, &prefix) {
            let contents = self.cluster.object(&key).unwrap();
            stored.insert(key[prefix.len()..].to_owned(), contents);
        }
        stored.retain(|key, _| is_modeled(key));
        let shown = format!("{dir}: {:.300}", format!("{stored:?}"));
        assert!(allowed.contains(&stored), "{shown}");

        // A listing may have seen the temporary objects of a probe, which bypasses the namespace.
        let probed = p(&format!("/data/{dir}/probed"));
        if self.observer.metadata(probed.as_str()).await.is_ok() {
            let synced = self
                .observer
                .sync(&probed, SyncOptions::new().recursive(true));
            assert!(
                !synced
                    .await
                    .is_err_and(|it| it.kind() != ErrorKind::NotFound)
            );
        }
        let entries = self.observer.tree(&format!("/data/{dir}")).await;
        let to_key = |(path, contents): (String, Option<String>)| match contents {
            Some(contents) => (path, contents),
            None => (format!("{path}/"), String::new()),
        };
        let mut namespace: Files = entries.into_iter().map(to_key).collect();
        namespace.retain(|key, _| is_modeled(key));
        assert!(namespace == stored, "{shown}: {:?}", namespace.keys());
        assert_eq!(self.observer.pending_ops().await, [], "{dir}");
        assert_eq!(self.cluster.bucket().uploads(BUCKET), [], "{dir}");
    }
}

/// Probes a prefix of the scenario's directory, and then mounts and unmounts it.
async fn mount_and_unmount(fs: &Client, cluster: &TestCluster, path: &FsPath) -> Result<()> {
    let dir = path.parent().unwrap();
    let uri = format!("s3://{BUCKET}/{}/probed", dir.name().unwrap());
    let checked = fs.check_mount(cluster.mount_request(path.as_str(), &uri));
    checked.await?.failure.map_or(Ok(()), Err)?;
    let request = cluster.mount_request(&format!("/{}", dir.name().unwrap()), &uri);
    let mounted = fs.mount(request.readonly(true)).await?;
    fs.unmount(&mounted.entry.spec.path, false).await.map(drop)
}

async fn upload(fs: &Client, path: &FsPath) -> Result<()> {
    let id = fs.create_upload(path, UploadOptions::new()).await?.id;
    let body = futures::stream::iter([Ok("uploaded".into())]).boxed();
    let part = fs.upload_part(path, &id, 1, 8, body).await?;
    let options = CreateOptions::new().precondition(Precondition::Any);
    let parts = vec![(1, part.etag)];
    fs.complete_upload(path, &id, parts, options)
        .await
        .map(drop)
}

async fn upload_object(fs: &Client, path: &str) -> Result<()> {
    let store = ArustioStore::new(fs.clone(), "/")?;
    let upload = async {
        let mut upload = store.put_multipart(&path.into()).await?;
        upload.put_part("uploaded".into()).await?;
        upload.complete().await
    };
    let failed = |error: object_store::Error| FsError::new(ErrorKind::Internal, error.to_string());
    upload.await.map(drop).map_err(failed)
}

/// Defines a test for each operation, with the key of the conflicting write and the model's effect.
macro_rules! operations {
    ($($name:ident: $conflict:literal, $effect:expr, |$context:pat_param| $call:expr;)*) => {$(
        #[tokio::test]
        async fn $name() {
            check($conflict, $effect, |$context| Box::pin(async move { $call.map(drop) })).await;
        }
    )*};
}

operations! {
    write: "target", |files| set(files, "target", "written"),
        |Context { fs, path, .. }|
        fs.write(path("target"), "written").await;
    write_in_parts: "target", |files| set(files, "target", &multipart_content()),
        |Context { fs, path, .. }|
        fs.write(path("target"), multipart_content()).await;
    copy: "target", |files| set(files, "target", "source"),
        |Context { fs, path, .. }|
        fs.copy(path("source"), path("target")).await;
    symlink: "new", |files| create(files, "new", "link"),
        |Context { fs, path, .. }|
        fs.symlink("link", path("new")).await;
    rename_onto_the_later_write: "target", |files| rename(files, "source", "target"),
        |Context { fs, path, .. }|
        fs.rename(path("source"), path("target")).await;
    rename_away_the_later_write: "source", |files| rename(files, "source", "target"),
        |Context { fs, path, .. }|
        fs.rename(path("source"), path("target")).await;
    rename_directory: "dir/a", |files| rename(files, "dir/", "moved/"),
        |Context { fs, path, .. }|
        fs.rename(path("dir"), path("moved")).await;
    rename_with_parents: "source", |files| rename(files, "source", "parent/moved"),
        |Context { fs, path, .. }|
        fs.rename_with(&p(&path("source")), &p(&path("parent/moved")),
            RenameOptions::new().parents(true)).await;
    remove_file: "target", |files| remove(files, "target"),
        |Context { fs, path, .. }|
        fs.remove_file(path("target")).await;
    delete_files: "target", |files| remove(files, "target"),
        |Context { fs, path, .. }|
        Ok::<_, FsError>(fs.delete_files(vec![DeleteTarget::file(p(&path("target")))], None).await);
    remove_dir_all: "dir/c", |files| remove(files, "dir/"),
        |Context { fs, path, .. }|
        fs.remove_dir_all(path("dir")).await;
    create_dir: "new", |files| create(files, "new/", ""),
        |Context { fs, path, .. }|
        fs.create_dir(path("new")).await;
    write_marker: "new", |files| create(files, "new/", ""),
        |Context { fs, path, .. }|
        fs.write_marker(&p(&path("new")), CreateMode::Overwrite).await;
    delete_marker: "dir/a", |_| (),
        |Context { fs, path, .. }|
        fs.delete_marker(&p(&path("dir"))).await;
    prune_dirs: "empty/f", |_| (),
        |Context { fs, path, .. }|
        fs.prune_dirs(&p(&path("empty")), &p(&path("empty"))).await;
    confirm_absent: "new", |_| (),
        |Context { fs, path, .. }|
        fs.confirm_absent(&p(&path("new"))).await;
    set_attributes: "target", |_| (),
        |Context { fs, path, .. }|
        fs.set_attributes(&p(&path("target")),
            AttributeChange { mode: Some(0o600), ..AttributeChange::default() }).await;
    set_conf: "dir/a", |_| (),
        |Context { fs, path, .. }|
        fs.set_conf(&p(&path("dir")),
            PathConf { block_size: BlockSize::from_bytes(1 << 20), ..PathConf::default() },
            Vec::new()).await;
    mount: "target", |_| (),
        |Context { fs, cluster, path }|
        mount_and_unmount(fs, cluster, &p(&path("mounted"))).await;
    recorded_upload: "target", |files| set(files, "target", "uploaded"),
        |Context { fs, path, .. }|
        upload(fs, &p(&path("target"))).await;
    object_store_upload: "target", |files| set(files, "target", "uploaded"),
        |Context { fs, path, .. }|
        upload_object(fs, &path("target")).await;
    read: "target", |_| (),
        |Context { fs, path, .. }|
        fs.read(path("target")).await;
    read_at: "target", |_| (),
        |Context { fs, path, .. }|
        async { fs.open(path("target")).await?.read_at(1, 2).await }.await;
    read_many: "dir/a", |_| (),
        |Context { fs, path, .. }|
        fs.read_many([path("dir/a"), path("dir/b")]).await.remove(0);
    metadata: "target", |_| (),
        |Context { fs, path, .. }|
        fs.metadata(path("target")).await;
    list: "dir/c", |_| (),
        |Context { fs, path, .. }|
        fs.list(&p(&path("dir")), ListOptions::new().recursive(true))
            .try_collect::<Vec<_>>().await;
    usage: "dir/c", |_| (),
        |Context { fs, path, .. }|
        fs.usage(&p(&path("dir")), UsageOptions::new()).await;
    sync: "dir/c", |_| (),
        |Context { fs, path, .. }|
        fs.sync(&p(&path("dir")), SyncOptions::new().recursive(true)).await;
    sync_report: "dir/c", |_| (),
        |Context { fs, path, .. }|
        fs.sync_report(&p(&path("dir"))).try_collect::<Vec<_>>().await;
    load: "dir/a", |_| (),
        |Context { fs, path, .. }|
        fs.load(vec![p(&path("dir"))], LoadOptions::new()).try_collect::<Vec<_>>().await;
    free: "dir/a", |_| (),
        |Context { fs, path, .. }|
        fs.free(&p(&path("dir"))).await;
    explain: "target", |_| (),
        |Context { fs, path, .. }|
        fs.explain(&p(&path("target"))).await;
    settle_pending: "target", |_| (),
        |Context { fs, .. }|
        fs.settle_pending().await;
}
