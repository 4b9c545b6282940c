//! Copies and mirrors trees between stores of different types.

use std::path::Path;

use arustio_client::{Client, ErrorKind, MountControl as _};
use arustio_testkit::test_cluster::{TestCluster, p};
use arustio_tree::copy::CopyOptions;
use arustio_tree::mirror::MirrorOptions;
use arustio_tree::place::TreePath;
use arustio_tree::plan::TreeTarget;
use arustio_tree::{TreeRunner, TreeSummary};

use crate::emulators::{BUCKET, Emulator};
use crate::fixture::mount_request;

/// The size of a file that needs a multipart or resumable upload, in bytes.
const LARGE_FILE_BYTES: u32 = 40 << 20;

fn namespace(path: &str) -> TreePath {
    TreePath::Namespace(p(path))
}

async fn copy(fs: &Client, from: TreePath, to: TreePath) -> TreeSummary {
    let target = TreeTarget {
        place: to,
        is_directory: false,
    };
    let mut summary = TreeSummary::default();
    let runner = TreeRunner::new(fs, None, &|_| ());
    let options = CopyOptions::default().recursive(true);
    let copied = runner.copy(vec![from], &target, options, &mut summary);
    copied.await.unwrap();
    summary
}

fn write_file(path: &Path, bytes: &[u8]) {
    std::fs::create_dir_all(path.parent().unwrap()).unwrap();
    std::fs::write(path, bytes).unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn cp_and_mirror_work_between_stores_of_different_types() {
    let azure = Emulator::azurite();
    let gcs = Emulator::fake_gcs();
    let (_cluster, fs) = TestCluster::mounted().await;
    for (emulator, path) in [(&azure, "/az"), (&gcs, "/gs")] {
        let request = mount_request(emulator, path, &emulator.uri());
        fs.mount(request).await.unwrap();
    }
    let dir = tempfile::tempdir().unwrap();
    let large = (0..LARGE_FILE_BYTES / 4).flat_map(u32::to_le_bytes);
    let files = [
        ("empty", Vec::new()),
        ("a dir/100% ü+#?", b"small".to_vec()),
        ("large", large.collect()),
    ];
    for (name, bytes) in &files {
        write_file(&dir.path().join("in").join(name), bytes);
    }

    // The route takes every direction between S3, Azure and GCS once, and one hop within each.
    let route = [
        "/data", "/az", "/az", "/gs", "/gs", "/data", "/gs", "/az", "/data", "/data",
    ];
    let mut from = TreePath::Local(dir.path().join("in"));
    for (hop, mount) in route.iter().enumerate() {
        let to = namespace(&format!("{mount}/copy-{hop}"));
        let summary = copy(&fs, from, to.clone()).await;
        assert_eq!(summary.failed, 0, "{to}: {summary:?}");
        from = to;
    }
    std::fs::write(dir.path().join("extra"), "x").unwrap();
    let runner = TreeRunner::new(&fs, None, &|_| ());
    let options = MirrorOptions::new().delete(true);
    for (hop, mount) in route.iter().enumerate().skip(1) {
        let to = namespace(&format!("{mount}/mirror-{hop}"));
        let first = runner.mirror(&from, &to, &options).await.unwrap();
        assert_eq!((first.done, first.failed), (3, 0), "{to}: {first:?}");
        let extra = TreePath::Local(dir.path().join("extra"));
        copy(&fs, extra, to.join("extra").unwrap()).await;
        let second = runner.mirror(&from, &to, &options).await.unwrap();
        let counts = (second.done, second.removed, second.failed);
        assert_eq!(counts, (0, 1, 0), "{to}: {second:?}");
        from = to;
    }

    copy(&fs, from, TreePath::Local(dir.path().join("out"))).await;
    for (name, bytes) in &files {
        let found = std::fs::read(dir.path().join("out").join(name)).unwrap();
        assert!(found == *bytes, "{name} differs");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn overlaps_are_detected_through_the_aliases_of_a_scheme() {
    let cluster = TestCluster::start().await;
    let fs = cluster.client().await;
    let dir = tempfile::tempdir().unwrap();
    write_file(&dir.path().join("file"), b"x");
    let azure_alias = format!("abfss://{BUCKET}/dir");
    let gcs_alias = format!("gcs://{BUCKET}/dir");
    for (emulator, name, alias) in [
        (Emulator::azurite(), "/az", azure_alias),
        (Emulator::fake_gcs(), "/gs", gcs_alias),
    ] {
        let request = mount_request(&emulator, name, &emulator.uri());
        fs.mount(request).await.unwrap();
        let target = namespace(&format!("{name}/dir"));
        copy(&fs, TreePath::Local(dir.path().to_owned()), target.clone()).await;

        let view = format!("{name}-view");
        let mut request = mount_request(&emulator, &view, &alias);
        let error = fs.mount(request.clone()).await.unwrap_err();
        assert!(error.to_string().contains("overlaps"), "{error}");
        request.readonly = true;
        fs.mount(request).await.unwrap();

        let runner = TreeRunner::new(&fs, None, &|_| ());
        let options = MirrorOptions::new().delete(true);
        let mirrored = runner.mirror(&namespace(&view), &target, &options).await;
        let error = mirrored.unwrap_err();
        assert_eq!(error.kind(), ErrorKind::InvalidArgument, "{error}");
        assert!(error.to_string().contains("overlaps"), "{error}");
    }
}
