//! Tests of the error messages and exit codes for common user mistakes.

use std::sync::Arc;

use arustio_testkit::test_cluster::{BUCKET, HANG_TIMEOUT, TestServer};
use arustio_types::token::{BearerToken, CaFingerprint, TokenKind};
use tokio::time::timeout;
use tokio_rustls::TlsAcceptor;
use tokio_rustls::rustls::ServerConfig;
use tokio_rustls::rustls::crypto::ring::sign::any_supported_type;
use tokio_rustls::rustls::pki_types::pem::PemObject as _;
use tokio_rustls::rustls::pki_types::{CertificateDer, PrivateKeyDer};
use tokio_rustls::rustls::sign::{CertifiedKey, SingleCertAndKey};

use super::env::{CommandOutput, TestEnv, server_command};

#[tokio::test]
async fn invalid_mounts_are_rejected_with_the_reason() {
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
    env.mount("/other", "s3://no-such-bucket").await.fails(
        "NotFound",
        3,
        &["no-such-bucket", "create it first"],
    );
    env.mount("/other", "s3://test-bucket/inside")
        .await
        .fails("Conflict", 6, &["/data"]);
}

#[tokio::test]
async fn http_server_that_is_not_s3_is_not_reported_as_a_missing_bucket() {
    let env = TestEnv::shared().await;
    let options = format!(
        "-o access_key=a -o secret_key=b -o endpoint=http://{}",
        env.http
    );
    let output = env.line(&format!("fs mount /data s3://b {options}")).await;
    assert!(!output.stderr.contains("create it"), "{output:?}");
    output.fails("NotFound", 3, &[&env.http, "may not be an S3 server"]);
}

#[tokio::test]
async fn advice_names_only_the_option_of_the_cli() {
    let env = TestEnv::mounted().await;
    let advice = "or allow existing directories (--parents)";
    let output = env.line("fs mkdir /data").await;
    output.fails("AlreadyExists", 4, &[advice]);
    let output = env.line("fs mkdir /data /data/new").await;
    output.partially_fails(&[advice]);
}

#[tokio::test]
async fn malformed_credential_provider_settings_name_their_variable() {
    let env = TestEnv::shared().await;
    let endpoint = format!("endpoint={}", env.s3.endpoint());
    for (variable, value) in [
        ("AWS_EC2_METADATA_SERVICE_ENDPOINT", "127.0.0.1"),
        ("AWS_CONTAINER_CREDENTIALS_RELATIVE_URI", "/a b"),
        ("AWS_CONTAINER_CREDENTIALS_FULL_URI", "http://h:90000"),
    ] {
        let mut command = env.command();
        command.args(["fs", "mount", "-o", &endpoint, "/data", "s3://test-bucket"]);
        command.env(variable, value);
        command.env_remove("AWS_EC2_METADATA_DISABLED");
        let output = env.finish(command).await;
        assert!(output.stderr.contains(variable), "{output:?}");
    }
}

#[tokio::test]
async fn malformed_credentials_cause_no_panic_and_are_not_printed() {
    let env = TestEnv::shared().await;
    let endpoint = format!("endpoint={}", env.s3.endpoint());
    let uri = "s3://user:hidden@test-bucket";
    let mount = |key_id, token| {
        let options = [endpoint.as_str(), key_id, token, "secret_access_key=hidden"];
        let mut args = vec!["fs", "mount", "/data", "s3://test-bucket"];
        args.extend(options.into_iter().flat_map(|option| ["-o", option]));
        args
    };
    for (args, expected) in [
        (mount("access_key_id=a\rb", "session_token=t"), "line break"),
        (mount("access_key_id=a", "session_token=t\nu"), "line break"),
        (vec!["fs", "mount", "/data", uri], "REDACTED"),
        (vec!["fs", "mount", "--check", "/data", uri], "REDACTED"),
        (vec!["fs", "ls", uri], "REDACTED"),
        (vec!["fs", "cp", uri, "/data/f"], "REDACTED"),
    ] {
        let output = env.run(&args).await;
        assert!(
            output.stderr.contains(expected) && !output.stderr.contains("hidden"),
            "{output:?}"
        );
    }
}

#[tokio::test]
async fn bad_key_endpoint_option_or_scheme_gives_an_actionable_error() {
    let env = TestEnv::shared().await;
    let endpoint = format!("endpoint={}", env.s3.endpoint());
    let credentials = ["-o", "access_key_id=a", "-o", "secret_access_key=b"];
    let mount = |options: &[&str], uri: &'static str| {
        let mut args = vec!["fs", "mount"];
        args.extend(credentials);
        args.extend(options);
        args.extend(["/data", uri]);
        args.into_iter().map(str::to_owned).collect::<Vec<_>>()
    };
    let run = async |args: Vec<String>| {
        let args: Vec<&str> = args.iter().map(String::as_str).collect();
        env.run(&args).await
    };
    let wrong_key = run(mount(&["-o", &endpoint], "s3://test-bucket")).await;
    assert!(
        wrong_key.stderr.contains("error[PermissionDenied]")
            || wrong_key.stderr.contains("error[Unauthenticated]"),
        "{wrong_key:?}"
    );
    assert_eq!(wrong_key.code, 5);
    let dead_endpoint = "endpoint=http://127.0.0.1:1";
    run(mount(&["-o", dead_endpoint], "s3://test-bucket"))
        .await
        .fails(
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
    run(mount(&[], "s3n://test-bucket"))
        .await
        .fails("Unsupported", 9, &["s3n", "use s3://"]);
    assert_eq!(env.run(&["fs", "list"]).await.ok(), "");
}

#[tokio::test]
async fn unreachable_proxy_error_names_the_proxy_and_its_variable() {
    let env = TestEnv::shared().await;
    let mut command = env.command();
    for variable in ["NO_PROXY", "no_proxy"] {
        command.env_remove(variable);
    }
    command.env("HTTP_PROXY", "http://me:hush@127.0.0.1:1");
    command.args(["fs", "mount", "-o", "access_key=a", "-o", "secret_key=b"]);
    command.args(["-o", "endpoint=http://store.test:9000", "/data", "s3://b"]);
    let output = env.finish(command).await;
    assert!(!output.stderr.contains("hush"), "{output:?}");
    let expected_text = [
        "store.test:9000",
        "proxy 127.0.0.1:1",
        "HTTP_PROXY",
        "refused",
        "NO_PROXY",
    ];
    output.fails("Unavailable", 7, &expected_text);
}

#[tokio::test]
async fn invalid_paths_are_rejected_naming_the_bad_component() {
    let env = TestEnv::mounted().await;
    env.run(&["fs", "ls", "/data/../x"])
        .await
        .fails("InvalidPath", 2, &["'..'"]);
    env.run(&["fs", "ls", "/data//./x"])
        .await
        .fails("InvalidPath", 2, &["'.'"]);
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
async fn invalid_copies_are_rejected_before_anything_is_written() {
    let env = TestEnv::mounted().await;
    env.run(&["fs", "copy-from-local", "/nonexistent/f", "/data/f"])
        .await
        .fails("NotFound", 3, &["/nonexistent/f"]);
    let dir = env.file("d/f", b"x").replace("/d/f", "/d");
    env.run(&["fs", "copy-from-local", &dir, "/data/d"])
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
    // Every write to `/dev/full` fails with `ENOSPC`.
    let full = std::fs::File::options().write(true).open("/dev/full");
    let mut command = env.command();
    command
        .args(["fs", "cat", "/data/f"])
        .stdout(full.unwrap())
        .stderr(std::process::Stdio::piped());
    let child = command.spawn().unwrap();
    let output = child.wait_with_output().await.unwrap();
    let stderr = String::from_utf8_lossy(&output.stderr);
    assert_eq!(output.status.code(), Some(8), "{stderr}");
    assert!(
        stderr.contains("error[NoSpace]") && stderr.contains("full"),
        "{stderr}"
    );
}

#[tokio::test]
async fn copy_to_a_full_local_disk_leaves_no_partial_file() {
    let env = TestEnv::mounted().await;
    env.s3.backdoor().put(BUCKET, "f", vec![1; 1 << 20]);
    let target = env.path("out");
    std::fs::create_dir(&target).unwrap();
    // A file size limit simulates a full disk.
    let limited = "trap '' XFSZ; ulimit -f 100; exec \"$@\"";
    let arustio = env.command().as_std().get_program().to_owned();
    let mut command = env.program("sh");
    command.args(["-c", limited, "sh"]).arg(arustio);
    command
        .args(["fs", "copy-to-local", "/data/f"])
        .arg(&target);
    let output = command.output().await.unwrap();
    let stderr = String::from_utf8_lossy(&output.stderr);
    assert_ne!(output.status.code(), Some(0), "{stderr}");
    assert!(stderr.contains("out/f"), "{stderr}");
    assert_eq!(std::fs::read_dir(&target).unwrap().count(), 0, "{stderr}");
}

#[tokio::test]
async fn cli_suggests_starting_a_server_if_none_is_running() {
    let env = TestEnv::shared().await;
    // The CLI should fail within three seconds. To avoid depending on timing, the test only checks
    // that it does not wait for the request timeout.
    let config = env.file("timeout.toml", b"request_timeout = \"1h\"\n");
    let mut command = env.command();
    command
        .env("ARUSTIO_SERVER", "127.0.0.1:1")
        .args(["--config", &config, "fs", "ls", "/"]);
    let output = timeout(HANG_TIMEOUT, command.output())
        .await
        .unwrap()
        .unwrap();
    assert_eq!(output.status.code(), Some(7));
    let stderr = String::from_utf8_lossy(&output.stderr);
    assert!(stderr.contains("cannot reach 127.0.0.1:1"), "{stderr}");
    assert!(
        stderr.contains("is it running?") || stderr.contains("running?"),
        "{stderr}"
    );
}

#[tokio::test]
async fn connecting_to_the_http_port_reports_that_it_is_not_grpc() {
    let env = TestEnv::shared().await;
    let config = env.file("timeout.toml", b"request_timeout = \"10s\"\n");
    env.run(&["--config", &config, "--server", &env.http, "fs", "ls", "/"])
        .await
        .fails(
            "Unavailable",
            7,
            &[&env.http, "check that this is the gRPC port"],
        );
}

#[tokio::test]
async fn connecting_to_the_frame_port_reports_that_it_is_not_a_metadata_server() {
    let env = TestEnv::start().await;
    let mut server = TestServer::new(|_| ());
    server.start().await;
    let frames = server.server().addresses().frames.unwrap().to_string();
    let config = env.file("timeout.toml", b"request_timeout = \"10s\"\n");
    let expected_text = [&frames, "does not look like a metadata server", "gRPC port"];
    env.run(&["--config", &config, "--server", &frames, "fs", "ls", "/"])
        .await
        .fails("Unavailable", 7, &expected_text);
}

#[tokio::test]
async fn a_ca_certificate_on_a_store_endpoint_gives_one_error_with_advice() {
    const AUTHORITY: &str = concat!(
        env!("CARGO_MANIFEST_DIR"),
        "/../../arustio-ufs/testdata/tls/authority.pem"
    );
    // The key need not match: the client rejects the certificate before it checks the signature.
    let key = include_bytes!("../../../../arustio-ufs/testdata/tls/localhost.pem");
    let key = any_supported_type(&PrivateKeyDer::from_pem_slice(key).unwrap()).unwrap();
    let certificate = CertificateDer::from_pem_file(AUTHORITY).unwrap();
    let identity = SingleCertAndKey::from(CertifiedKey::new(vec![certificate], key));
    #[allow(
        deprecated,
        reason = "rustls 0.23.48 deprecates ring, but aws-lc is slow to build"
    )]
    let provider = rustls::crypto::ring::default_provider();
    let config = ServerConfig::builder_with_provider(provider.into())
        .with_safe_default_protocol_versions()
        .unwrap()
        .with_no_client_auth()
        .with_cert_resolver(Arc::new(identity));
    let acceptor = TlsAcceptor::from(Arc::new(config));
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let endpoint = format!("endpoint=https://{}", listener.local_addr().unwrap());
    tokio::spawn(async move {
        while let Ok((stream, _)) = listener.accept().await {
            let _rejected = acceptor.accept(stream).await;
        }
    });

    let env = TestEnv::start().await;
    let mut command = env.command();
    command
        .env("SSL_CERT_FILE", AUTHORITY)
        .env("NO_PROXY", "127.0.0.1");
    command.args(["fs", "mount", "-o", "access_key=a", "-o", "secret_key=b"]);
    command.args(["-o", &endpoint, "/data", "s3://b"]);
    let output = env.finish(command).await;
    assert!(!output.stderr.contains("ERROR"), "{output:?}");
    output.fails("Unavailable", 7, &["CaUsedAsEndEntity", "CA:FALSE"]);
}

#[tokio::test]
async fn unknown_host_is_reported_as_unreachable() {
    let env = TestEnv::shared().await;
    let address = "no-such-host.invalid:7411";
    let expected_message = format!("cannot reach {address}");
    let config = env.file("usual.toml", b"");
    env.run(&["--config", &config, "--server", address, "fs", "ls", "/"])
        .await
        .fails("Unavailable", 7, &[&expected_message]);
}

#[tokio::test]
async fn removing_or_moving_a_mount_point_or_removing_its_parent_fails() {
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
async fn read_only_mount_rejects_every_change() {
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
async fn exclusive_create_fails_if_the_key_exists_only_in_the_bucket() {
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
async fn paths_can_be_reused_immediately_after_a_move_or_a_removal() {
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
async fn move_onto_an_externally_created_object_loses_no_data() {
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
async fn second_server_on_the_same_data_dir_fails_to_start() {
    let env = TestEnv::start().await;
    let output = server_command(&env.path("data")).output().await.unwrap();
    let stderr = String::from_utf8_lossy(&output.stderr);
    assert!(!output.status.success());
    assert!(
        stderr.contains("in use") || stderr.contains("already"),
        "{stderr}"
    );
}

#[tokio::test]
async fn unknown_server_setting_is_rejected_by_name() {
    let env = TestEnv::start().await;
    let config = env.file("server.toml", b"[metadata]\ndata_dirr = \"x\"\n");
    let mut command = server_command(&env.path("other"));
    let output = command.args(["--config", &config]).output().await.unwrap();
    let stderr = String::from_utf8_lossy(&output.stderr);
    assert_eq!(output.status.code(), Some(2), "{stderr}");
    assert!(stderr.contains("data_dirr"), "{stderr}");
}

#[tokio::test]
async fn usage_errors_exit_with_2_and_help_exits_with_0() {
    let env = TestEnv::shared().await;
    assert_eq!(env.run(&["fs", "lss"]).await.code, 2);
    assert_eq!(env.run(&["fs", "cat"]).await.code, 2);
    assert_eq!(env.run(&["--help"]).await.code, 0);
    assert_eq!(env.run(&["fs", "ls", "--help"]).await.code, 0);
    assert!(env.run(&["version"]).await.ok().starts_with("arustio "));
    env.run(&["fs", "set-conf", "/", "blok.size=1MiB"])
        .await
        .fails("InvalidArgument", 2, &["block.size"]);
    env.run(&["fs", "set-conf", "/", "write.type=MUST_CACHE"])
        .await
        .fails(
            "InvalidArgument",
            2,
            &["THROUGH, CACHE_THROUGH or ASYNC_THROUGH"],
        );
}

#[tokio::test]
async fn usage_errors_do_not_print_secrets() {
    let cli = env!("CARGO_BIN_EXE_arustio-under-test");
    let server = env!("CARGO_BIN_EXE_arustio-server-under-test");
    let token = |kind| {
        let ca = CaFingerprint([1; 32]);
        let body = vec![0xab; 40];
        BearerToken { kind, ca, body }.reveal()
    };
    let access_token = token(TokenKind::User);
    let join_token = token(TokenKind::Join);
    for (program, line, expected) in [
        (cli, "fs mount /a s3://b XYZ", "'REDACTED' (argument 5)"),
        (cli, "fs mount /a s3://b XYZ==", "'REDACTED' (argument 5)"),
        (cli, "fs mount /a XYZ", "expected a URI"),
        (cli, "fs mount XYZ s3://b", "expected a path"),
        (cli, "fs update-mount /a -o secret_key= XYZ", "key=value"),
        (cli, "fuse mount . XYZ", "expected a path"),
        (cli, "fuse mount -o XYZ .", "unknown option"),
        (cli, "login XYZ", "(argument 2)"),
        (cli, "XYZ", "(argument 1)"),
        (
            cli,
            "admin join-token --expires XYZ",
            "'--expires <DURATION>'",
        ),
        (cli, "admin join-token revoke XYZ", "expected an ID"),
        (cli, "admin join-token --role XYZ", "possible values"),
        (cli, "fs ls --token XYZ", "'--token-file'"),
        (cli, "fs ls ACCESS", "argument 3 contains a token"),
        (
            cli,
            "--token-file=ACCESS whoami",
            "argument 1 contains a token",
        ),
        (cli, "fs lss", "'lss'"),
        (cli, "admin grant bob /data rw", "invalid value 'rw'"),
        (cli, "fs unpin /a /b/c", "'/b/c'"),
        (cli, "admin join-token --expires soon", "'soon'"),
        (cli, "fs mount /a s3://b -o secret_key hush", "'REDACTED'"),
        (cli, "fs updateMount /a s3://b extra", "'extra'"),
        (cli, "fs ls -Z", "'-Z'"),
        (server, "--join a:1 XYZ", "(argument 3)"),
        (server, "--join a:1 JOIN", "argument 3 contains a token"),
        (server, "--join JOIN", "argument 2 contains a token"),
        (server, "--token-file JOIN", "argument 2 contains a token"),
        (server, "--token JOIN --token=JOIN", "multiple times"),
        (server, "join-token --expires XYZ", "(argument 3)"),
        (
            cli,
            "fs mount /a s3://b secret_access_key=XYZ",
            "'secret_access_key=REDACTED'",
        ),
        (cli, "fs mount /a s3://b key=XYZ@XYZ", "'key=REDACTED'"),
        (cli, "fs mount /a secret_access_key=XYZ", "put -o before"),
        (
            cli,
            "fs update-mount /a -o region=b secret_access_key=XYZ",
            "put -o before",
        ),
        (cli, "fuse mount . secret_access_key=XYZ", "put -o before"),
        (cli, "fuse mount . token=XYZ", "put -o before"),
        (
            cli,
            "fs mount /a s3://b -o secret_access_key= XYZ",
            "key=value",
        ),
        (cli, "fs update-mount /a secret_access_key XYZ", "key=value"),
        (
            cli,
            "fs mount /a s3://b -o secret_access_key XYZ",
            "key=value",
        ),
        (
            cli,
            "fuse mount -o misspelled=XYZ . /a",
            "misspelled=REDACTED",
        ),
        (
            cli,
            "fs mount /a s3://b s3://me:XYZ=XYZ@b",
            "'s3://me:REDACTED@b'",
        ),
        (
            cli,
            "fs mount /a s3://b https://b?signature=XYZ",
            "'https://b?REDACTED'",
        ),
        (cli, "fs mount /a s3://b -- --key=XYZ", "'--key=REDACTED'"),
        (cli, "fs mount /a s3://b --key=XYZ", "'--key'"),
        (cli, "fs mirror --threads=key=XYZ /a /b", "'key=REDACTED'"),
        (cli, "fs mirror --threads=2 /a /b XYZ", "(argument 6)"),
        (cli, "s3://me:XYZ@b", "'s3://me:REDACTED@b'"),
        (
            server,
            "secret_access_key=XYZ",
            "'secret_access_key=REDACTED'",
        ),
        (server, "--member http://me:XYZ@b", "me:REDACTED@b'"),
        (server, "--role=http://me:XYZ,XYZ@b", "REDACTED"),
    ] {
        let mut command = tokio::process::Command::new(program);
        let line = line
            .replace("XYZ", &"XYZ".repeat(9))
            .replace("ACCESS", &access_token)
            .replace("JOIN", &join_token);
        let output = command.args(line.split(' ')).output().await.unwrap();
        let output = CommandOutput::from_output(output);
        assert_eq!(output.code, 2, "{line}: {output:?}");
        assert!(output.stderr.contains(expected), "{line}: {output:?}");
        for secret in ["XYZ", "hush", "abababab"] {
            assert!(
                !format!("{output:?}").contains(secret),
                "{line}: {output:?}"
            );
        }
    }
}
