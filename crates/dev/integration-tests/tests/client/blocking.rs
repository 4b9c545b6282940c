//! The blocking client, with its reader and writer.

use std::io::{self, Read as _, Seek as _, SeekFrom, Write as _};

use arustio_client::{Builder, ErrorKind, MountControl as _, blocking};
use arustio_testkit::size::test_size;
use arustio_testkit::test_cluster::{BUCKET, TestCluster, p};
use tokio::runtime::Runtime;

use crate::client::clients::{FileSystemExt as _, assert_fails, multipart_content};

/// Starts a cluster on a runtime of its own, and connects a blocking client to it.
fn start() -> (Runtime, TestCluster, blocking::Client) {
    let runtime = Runtime::new().unwrap();
    let (cluster, _) = runtime.block_on(TestCluster::mounted());
    let builder = Builder::isolated().config(cluster.client_config());
    let fs = blocking::Client::from_builder(builder).unwrap();
    (runtime, cluster, fs)
}

#[test]
fn blocking_client_writes_reads_seeks_and_lists() {
    let (_runtime, cluster, fs) = start();
    let contents = multipart_content();
    fs.create_dir("/data/d").unwrap();
    let mut writer = fs.create("/data/d/large").unwrap();
    io::copy(&mut contents.as_bytes(), &mut writer).unwrap();
    writer.flush().unwrap();
    assert!(!fs.exists("/data/d/large").unwrap());
    writer.commit().unwrap();
    assert!(cluster.object("d/large").unwrap() == contents);

    let mut reader = fs.open("/data/d/large").unwrap();
    let mut text = String::new();
    reader.read_to_string(&mut text).unwrap();
    assert!(text == contents);
    reader.seek(SeekFrom::End(-3)).unwrap();
    assert_eq!(reader.read_at(1, 2).unwrap(), "12");
    assert_eq!(io::read_to_string(&mut reader).unwrap(), "def");

    fs.write("/data/d/small", "x").unwrap();
    let mut batch = fs.read_many(["/data/d/small", "/data/d/missing"]).unwrap();
    assert_fails(batch.remove(1), ErrorKind::NotFound);
    assert_eq!(batch.remove(0).unwrap(), b"x");
    let entries = fs.read_dir("/data/d").unwrap();
    let paths: Vec<_> = entries.map(|entry| entry.unwrap().path).collect();
    assert_eq!(paths, [p("/data/d/large"), p("/data/d/small")]);
    let mounts = fs.call(async |client| client.mounts().await).unwrap();
    assert_eq!(mounts[0].spec.path, p("/data"));

    // An open file keeps the client's runtime running.
    drop(fs);
    reader.rewind().unwrap();
    assert!(io::read_to_string(reader).unwrap() == contents);
}

#[test]
fn a_dropped_blocking_writer_leaves_nothing() {
    let (runtime, cluster, fs) = start();
    let mut writer = fs.create("/data/f").unwrap();
    writer.write_all(multipart_content().as_bytes()).unwrap();
    writer.flush().unwrap();
    drop(writer);
    fs.close().unwrap();
    assert_fails(fs.exists("/data/f"), ErrorKind::Closed);
    let pending = runtime.block_on(async { cluster.client().await.pending_ops().await });
    assert_eq!(pending, []);
    assert_eq!(cluster.bucket().uploads(BUCKET), []);
    assert!(cluster.keys().is_empty());
}

#[test]
fn blocking_calls_work_in_spawn_blocking_and_inside_a_runtime() {
    let (runtime, cluster, _) = start();
    let builder = Builder::isolated().config(cluster.client_config());
    let connect = runtime.spawn_blocking(|| {
        let fs = blocking::Client::from_builder(builder).unwrap();
        fs.write("/data/f", "x").unwrap();
        fs
    });
    let fs = runtime.block_on(connect).unwrap();
    let single_thread = tokio::runtime::Builder::new_current_thread().build();
    single_thread.unwrap().block_on(async move {
        // These are more calls than tokio lets a task make without yielding.
        for _ in 0..test_size(130, 200) {
            assert_eq!(
                io::read_to_string(fs.open("/data/f").unwrap()).unwrap(),
                "x"
            );
        }
        fs.create("/data/g").unwrap().commit().unwrap();
    });
    assert_eq!(cluster.keys(), ["f", "g"]);
}
