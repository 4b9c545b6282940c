//! What people get wrong, and what they are told.

use arustio_testkit::test_cluster::{BUCKET, HANG_TIMEOUT};
use tokio::time::timeout;

use super::env::{TestEnv, server_command};

#[tokio::test]
async fn mounts_that_cannot_be_are_refused_with_the_reason() {
    let env = TestEnv::mounted().await;
    let again = env.mount("/data", "s3a://test-bucket").await;
    assert!(again.ok().contains("already mounted"));
    env.mount("/data", "s3://other")
        .await
        .fails("AlreadyExists", 4, &["/data"]);
    env.put("/data/f", b"x").await;
    env.mount("/data/f/below", "s3://test-bucket")
        .await
        .fails("NotADirectory", 9, &["/data/f"]);
    env.mount("/other", "s3://no-such-bucket")
        .await
        .fails("NotFound", 3, &["no-such-bucket"]);
    env.mount("/other", "s3://test-bucket/inside")
        .await
        .fails("Conflict", 6, &["/data"]);
}

#[tokio::test]
async fn a_wrong_key_a_dead_endpoint_an_unknown_option_and_scheme_say_what_to_do() {
    let env = TestEnv::start().await;
    let endpoint = format!("endpoint={}", env.s3.endpoint());
    let keys = ["-o", "access_key_id=a", "-o", "secret_access_key=b"];
    let mount = |options: &[&str], uri: &'static str| {
        let mut line = vec!["fs", "mount"];
        line.extend(keys);
        line.extend(options);
        line.extend(["/data", uri]);
        line.into_iter().map(str::to_owned).collect::<Vec<_>>()
    };
    let run = async |line: Vec<String>| {
        let line: Vec<&str> = line.iter().map(String::as_str).collect();
        env.run(&line).await
    };
    let wrong = run(mount(&["-o", &endpoint], "s3://test-bucket")).await;
    assert!(
        wrong.err.contains("error[PermissionDenied]")
            || wrong.err.contains("error[Unauthenticated]"),
        "{wrong:?}"
    );
    assert_eq!(wrong.code, 5);
    let dead = "endpoint=http://127.0.0.1:1";
    run(mount(&["-o", dead], "s3://test-bucket")).await.fails(
        "Unavailable",
        7,
        &["/data", "http://127.0.0.1:1", "refused", "curl"],
    );
    run(mount(&["-o", "acess_key=x"], "s3://test-bucket"))
        .await
        .fails("InvalidArgument", 2, &["acess_key", "access_key_id"]);
    run(mount(&[], "s4://test-bucket")).await.fails(
        "InvalidArgument",
        2,
        &["s4", "did you mean \"s3\"?"],
    );
    run(mount(&[], "gs://test-bucket"))
        .await
        .fails("Unsupported", 9, &["gs://", "s3://"]);
    run(mount(&[], "s3n://test-bucket"))
        .await
        .fails("Unsupported", 9, &["s3n", "use s3://"]);
    assert_eq!(env.run(&["fs", "list"]).await.ok(), "");
}

#[tokio::test]
async fn a_proxy_that_is_gone_is_named_with_the_variable_that_says_so() {
    let env = TestEnv::start().await;
    let mut command = env.command();
    for variable in ["NO_PROXY", "no_proxy"] {
        command.env_remove(variable);
    }
    command.env("HTTP_PROXY", "http://me:hush@127.0.0.1:1");
    command.args(["fs", "mount", "-o", "access_key=a", "-o", "secret_key=b"]);
    command.args(["-o", "endpoint=http://store.test:9000", "/data", "s3://b"]);
    let done = env.finish(command).await;
    assert!(!done.err.contains("hush"), "{done:?}");
    let words = [
        "store.test:9000",
        "proxy 127.0.0.1:1",
        "HTTP_PROXY",
        "refused",
        "NO_PROXY",
    ];
    done.fails("Unavailable", 7, &words);
}

#[tokio::test]
async fn n6_names_that_are_none_are_refused_by_component() {
    let env = TestEnv::mounted().await;
    env.run(&["fs", "ls", "/data/../x"])
        .await
        .fails("InvalidPath", 2, &["'..'"]);
    env.run(&["fs", "ls", "/data//x"])
        .await
        .fails("InvalidPath", 2, &["empty"]);
    env.run(&["fs", "ls", "data"])
        .await
        .fails("InvalidPath", 2, &["start with '/'"]);
    let long = format!("/data/{}", "n".repeat(256));
    env.run(&["fs", "mkdir", &long])
        .await
        .fails("InvalidPath", 2, &["255"]);
    use std::os::unix::ffi::OsStrExt;
    let mut command = env.command();
    command
        .args(["fs", "ls"])
        .arg(std::ffi::OsStr::from_bytes(b"/data/\xff"));
    let output = command.output().await.unwrap();
    assert_eq!(output.status.code(), Some(2));
    assert!(String::from_utf8_lossy(&output.stderr).contains("UTF-8"));
}

#[tokio::test]
async fn copies_that_cannot_be_are_refused_before_anything_is_written() {
    let env = TestEnv::mounted().await;
    env.run(&["fs", "copy-from-local", "/nonexistent/f", "/data/f"])
        .await
        .fails("NotFound", 3, &["/nonexistent/f"]);
    let folder = env.file("d/f", b"x").replace("/d/f", "/d");
    env.run(&["fs", "copy-from-local", &folder, "/data/d"])
        .await
        .fails("IsADirectory", 9, &["-r"]);
    env.put("/data/f", b"old").await;
    let local = env.file("new", b"new");
    env.run(&["fs", "copy-from-local", &local, "/data/f"])
        .await
        .fails("AlreadyExists", 4, &["/data/f", "-f"]);
    env.run(&["fs", "mkdir", "/data/dir"]).await.ok();
    env.run(&["fs", "copy-from-local", &local, "/data/dir"])
        .await
        .ok();
    assert_eq!(env.run(&["fs", "cat", "/data/dir/new"]).await.ok(), "new");
    env.run(&["fs", "cat", "/data/dir"])
        .await
        .fails("IsADirectory", 9, &["/data/dir"]);
    env.run(&["fs", "copy-to-local", "/data/f", &local])
        .await
        .fails("AlreadyExists", 4, &["-f"]);
    env.run(&["fs", "cat", "/data/none"])
        .await
        .fails("NotFound", 3, &["/data/none"]);
    assert_eq!(env.s3.backdoor().uploads(BUCKET).len(), 0);
}

#[tokio::test]
async fn a_full_local_disk_has_its_own_message() {
    let env = TestEnv::mounted().await;
    env.s3.backdoor().put(BUCKET, "f", vec![1; 1 << 20]);
    // Every write to this device fails as a full disk does.
    let full = std::fs::File::options().write(true).open("/dev/full");
    let mut command = env.command();
    command
        .args(["fs", "cat", "/data/f"])
        .stdout(full.unwrap())
        .stderr(std::process::Stdio::piped());
    let child = command.spawn().unwrap();
    let output = child.wait_with_output().await.unwrap();
    let said = String::from_utf8_lossy(&output.stderr);
    assert_eq!(output.status.code(), Some(8), "{said}");
    assert!(
        said.contains("error[NoSpace]") && said.contains("full"),
        "{said}"
    );
}

#[tokio::test]
async fn a_copy_to_a_local_disk_that_cannot_take_it_leaves_no_half_file() {
    let env = TestEnv::mounted().await;
    env.s3.backdoor().put(BUCKET, "f", vec![1; 1 << 20]);
    let target = env.path("out");
    std::fs::create_dir(&target).unwrap();
    // A limit on the size of files stands for a disk that is full.
    let limited = "trap '' XFSZ; ulimit -f 100; exec \"$@\"";
    let arustio = env.command().as_std().get_program().to_owned();
    let mut command = tokio::process::Command::new("sh");
    command.args(["-c", limited, "sh"]).arg(arustio);
    command
        .args(["fs", "copy-to-local", "/data/f"])
        .arg(&target);
    command.envs(env.environment());
    let output = command.output().await.unwrap();
    let said = String::from_utf8_lossy(&output.stderr);
    assert_ne!(output.status.code(), Some(0), "{said}");
    assert!(said.contains("out/f"), "{said}");
    assert_eq!(std::fs::read_dir(&target).unwrap().count(), 0, "{said}");
}

#[tokio::test]
async fn without_a_server_the_command_says_how_to_start_one() {
    let env = TestEnv::start().await;
    // The promise is three seconds; what is checked is that nobody waits as for an answer.
    let config = env.file("patience.toml", b"request_timeout = \"1h\"\n");
    let mut command = env.command();
    command
        .env("ARUSTIO_SERVER", "127.0.0.1:1")
        .args(["--config", &config, "fs", "ls", "/"]);
    let output = timeout(HANG_TIMEOUT, command.output())
        .await
        .unwrap()
        .unwrap();
    assert_eq!(output.status.code(), Some(7));
    let said = String::from_utf8_lossy(&output.stderr);
    assert!(said.contains("cannot reach 127.0.0.1:1"), "{said}");
    assert!(
        said.contains("is it running?") || said.contains("running?"),
        "{said}"
    );
}

#[tokio::test]
async fn a_port_that_does_not_speak_grpc_is_said_not_to() {
    let env = TestEnv::start().await;
    let config = env.file("patience.toml", b"request_timeout = \"10s\"\n");
    env.run(&["--config", &config, "--server", &env.http, "fs", "ls", "/"])
        .await
        .fails("Unavailable", 7, &[&env.http, "not the gRPC port"]);
}

#[tokio::test]
async fn a_host_that_is_not_there_is_said_to_be_out_of_reach() {
    let env = TestEnv::start().await;
    let address = "no-such-host.invalid:7411";
    let reach = format!("cannot reach {address}");
    let config = env.file("usual.toml", b"");
    env.run(&["--config", &config, "--server", address, "fs", "ls", "/"])
        .await
        .fails("Unavailable", 7, &[&reach]);
}

#[tokio::test]
async fn n7_mount_points_are_neither_removed_nor_moved_and_a_name_above_them_is_not_removed() {
    let env = TestEnv::start().await;
    env.run(&["fs", "mkdir", "/top"]).await.ok();
    env.mount("/top/data", "s3://test-bucket").await.ok();
    env.run(&["fs", "rm", "-r", "/top/data"]).await.fails(
        "Unsupported",
        9,
        &["/top/data", "unmount"],
    );
    env.run(&["fs", "mv", "/top/data", "/x"])
        .await
        .fails("Unsupported", 9, &["/top/data"]);
    env.run(&["fs", "rm", "-r", "/top"])
        .await
        .fails("Unsupported", 9, &["/top/data"]);
    env.run(&["fs", "unmount", "/top/data"]).await.ok();
    env.run(&["fs", "rm", "-r", "/top"]).await.ok();
    env.run(&["fs", "unmount", "/top"])
        .await
        .fails("NotFound", 3, &["/top"]);
}

#[tokio::test]
async fn u5_a_read_only_mount_refuses_every_change() {
    let env = TestEnv::start().await;
    env.s3.backdoor().put(BUCKET, "f", "x");
    let endpoint = format!("endpoint={}", env.s3.endpoint());
    env.run(&[
        "fs",
        "mount",
        "--readonly",
        "-o",
        "access_key_id=minioadmin",
        "-o",
        "secret_access_key=minioadmin",
        "-o",
        &endpoint,
        "/data",
        "s3://test-bucket",
    ])
    .await
    .ok();
    assert_eq!(env.run(&["fs", "cat", "/data/f"]).await.ok(), "x");
    env.run(&["fs", "rm", "/data/f"])
        .await
        .fails("ReadOnly", 9, &["/data/f"]);
    env.run(&["fs", "mkdir", "/data/d"])
        .await
        .fails("ReadOnly", 9, &["/data/d"]);
    let local = env.file("l", b"y");
    env.run(&["fs", "copy-from-local", "-f", &local, "/data/f"])
        .await
        .fails("ReadOnly", 9, &["/data/f"]);
    assert_eq!(env.s3.backdoor().get(BUCKET, "f").unwrap(), "x");
}

#[tokio::test]
async fn w2_exclusive_create_of_a_name_that_only_the_bucket_has_is_refused() {
    let env = TestEnv::mounted().await;
    env.run(&["fs", "ls", "/data"]).await.ok();
    env.s3.backdoor().put(BUCKET, "f", "theirs");
    let local = env.file("ours", b"ours");
    env.run(&["fs", "copy-from-local", &local, "/data/f"])
        .await
        .fails("AlreadyExists", 4, &["/data/f"]);
    assert_eq!(env.s3.backdoor().get(BUCKET, "f").unwrap(), "theirs");
}

#[tokio::test]
async fn names_can_be_used_again_right_after_a_move_or_a_removal() {
    let env = TestEnv::mounted().await;
    env.put("/data/a", b"first").await;
    env.run(&["fs", "mv", "/data/a", "/data/b"]).await.ok();
    env.put("/data/a", b"second").await;
    assert_eq!(
        env.run(&["fs", "cat", "/data/a", "/data/b"]).await.ok(),
        "secondfirst"
    );
    env.put("/data/d/x", b"1").await;
    env.run(&["fs", "rm", "-r", "/data/d"]).await.ok();
    env.put("/data/d/x", b"2").await;
    assert_eq!(env.run(&["fs", "cat", "/data/d/x"]).await.ok(), "2");
    assert_eq!(env.run(&["fs", "pending"]).await.ok(), "");
}

#[tokio::test]
async fn u4_a_move_onto_a_name_that_somebody_just_put_into_the_bucket_destroys_nothing() {
    let env = TestEnv::mounted().await;
    env.put("/data/a", b"ours").await;
    env.run(&["fs", "ls", "/data"]).await.ok();
    env.s3.backdoor().put(BUCKET, "b", "theirs");
    let moved = env.run(&["fs", "mv", "/data/a", "/data/b"]).await;
    assert!(moved.code == 4 || moved.code == 6, "{moved:?}");
    assert_eq!(env.s3.backdoor().get(BUCKET, "a").unwrap(), "ours");
    assert_eq!(env.s3.backdoor().get(BUCKET, "b").unwrap(), "theirs");
    env.run(&["fs", "sync", "/data"]).await.ok();
    assert_eq!(
        env.run(&["fs", "cat", "/data/a", "/data/b"]).await.ok(),
        "ourstheirs"
    );
}

#[tokio::test]
async fn a_second_daemon_on_the_same_folder_is_refused() {
    let env = TestEnv::start().await;
    let output = server_command(&env.path("data")).output().await.unwrap();
    let said = String::from_utf8_lossy(&output.stderr);
    assert!(!output.status.success());
    assert!(
        said.contains("in use") || said.contains("already"),
        "{said}"
    );
}

#[tokio::test]
async fn unknown_settings_of_the_daemon_are_refused_with_a_suggestion() {
    let env = TestEnv::start().await;
    let config = env.file("server.toml", b"[metadata]\ndata_dirr = \"x\"\n");
    let mut command = server_command(&env.path("other"));
    let output = command.args(["--config", &config]).output().await.unwrap();
    let said = String::from_utf8_lossy(&output.stderr);
    assert_eq!(output.status.code(), Some(2), "{said}");
    assert!(said.contains("data_dirr"), "{said}");
}

#[tokio::test]
async fn usage_errors_end_with_two_and_help_with_zero() {
    let env = TestEnv::start().await;
    assert_eq!(env.run(&["fs", "lss"]).await.code, 2);
    assert_eq!(env.run(&["fs", "cat"]).await.code, 2);
    assert_eq!(env.run(&["--help"]).await.code, 0);
    assert_eq!(env.run(&["fs", "ls", "--help"]).await.code, 0);
    assert!(env.run(&["version"]).await.ok().starts_with("arustio "));
    env.run(&["fs", "set-conf", "/", "blok.size=1MiB"])
        .await
        .fails("InvalidArgument", 2, &["block.size"]);
    env.run(&["fs", "set-conf", "/", "write.type=ASYNC_THROUGH"])
        .await
        .fails("Unsupported", 9, &["write.type=CACHE_THROUGH"]);
}
