//! Files as people save them and values as they type them give the same results as clean ones.

use std::fs::{self, File, Permissions};
use std::os::unix::fs::PermissionsExt as _;

use arustio_testkit::processes::{ACCESS_KEY, SECRET_KEY};
use arustio_testkit::test_cluster::BUCKET;
use base64::prelude::{BASE64_STANDARD, Engine as _};
use serde_json::Value;
use tokio::process::Command;

use super::env::{CommandOutput, TestEnv, server_command};

/// Returns `text` as Notepad and as PowerShell save it.
fn saved_forms(text: &str) -> [Vec<u8>; 2] {
    let text = format!("\u{feff}{}\r\n\r\n", text.trim().replace('\n', "\r\n"));
    let utf16 = text.encode_utf16().flat_map(u16::to_le_bytes).collect();
    [text.into_bytes(), utf16]
}

/// Returns a command of a user whose home is the test's directory, and who has no AWS variables.
fn typed(env: &TestEnv, line: &str) -> Command {
    let mut command = env.command();
    for (name, _) in std::env::vars().filter(|(name, _)| name.starts_with("AWS_")) {
        command.env_remove(name);
    }
    command.env("AWS_EC2_METADATA_DISABLED", "true");
    command.env("HOME", env.temp_dir.path());
    command.args(line.split(' '));
    command
}

async fn run(env: &TestEnv, line: &str) -> CommandOutput {
    env.finish(typed(env, line)).await
}

fn check_store(env: &TestEnv) -> String {
    let endpoint = env.s3.endpoint();
    format!("fs mount --check --read-only /x s3://{BUCKET} -o endpoint={endpoint}")
}

#[tokio::test]
async fn tokens_secrets_certificates_and_keys_may_have_a_byte_order_mark() {
    let env = TestEnv::start().await;
    let user: Value = run(&env, "--json admin user add alice")
        .await
        .ok()
        .parse()
        .unwrap();
    let token = user["token"].as_str().unwrap();
    let ca = rcgen::generate_simple_self_signed(["ca".to_owned()]).unwrap();
    let ca = BASE64_STANDARD.encode(ca.cert.der());
    let ca = format!("-----BEGIN CERTIFICATE-----\n{ca}\n-----END CERTIFICATE-----");
    let check = format!(
        "{} -o access_key_id={ACCESS_KEY} -o secret_access_key=",
        check_store(&env)
    );
    for (text, line) in [
        (token, "--token-file=~/file whoami".to_owned()),
        (
            "request_timeout = '1H'",
            "--config=~/file whoami".to_owned(),
        ),
        (SECRET_KEY, format!("{check}@~/file")),
        (&ca, format!("{check}{SECRET_KEY} -o ca_bundle=@~/file")),
    ] {
        for saved in saved_forms(text) {
            env.file("file", &saved);
            run(&env, &line).await.ok();
        }
    }
    for saved in saved_forms(&fs::read_to_string(env.path("data/cluster.key")).unwrap()) {
        let file = env.file("key", &saved);
        fs::set_permissions(&file, Permissions::from_mode(0o600)).unwrap();
        let mut command = server_command(&env.path("none"));
        command.args(["join-token", "--key-file", &file]);
        env.finish(command).await.ok();
    }
    for saved in saved_forms(token) {
        let mut login = typed(&env, "login");
        login.stdin(File::open(env.file("file", &saved)).unwrap());
        env.finish(login).await.ok();
    }
    env.file("file", b"0\x82\x01\x00");
    let der = run(&env, &format!("{check}{SECRET_KEY} -o ca_bundle=@~/file")).await;
    der.fails("InvalidArgument", 2, &["~/file", "not a text file", "PEM"]);
}

#[tokio::test]
async fn an_aws_identity_is_used_or_the_error_names_its_file() {
    let env = TestEnv::shared().await;
    let check = check_store(&env);
    let mut with_variables = typed(&env, &check);
    with_variables.env("AWS_ACCESS_KEY_ID", format!("{ACCESS_KEY}\r"));
    with_variables.env("AWS_SECRET_ACCESS_KEY", format!("{SECRET_KEY}\r\n"));
    env.finish(with_variables).await.ok();

    let text =
        format!("[default]\nAWS_ACCESS_KEY_ID: {ACCESS_KEY}\nAWS_SECRET_ACCESS_KEY: {SECRET_KEY}");
    for saved in saved_forms(&text) {
        env.file(".aws/credentials", &saved);
        run(&env, &check).await.ok();
    }
    let file = env.file(".aws/credentials", text.as_bytes());
    let opened = File::options().write(true).open(&file).unwrap();
    opened.set_len(1 << 30).unwrap();
    let error = run(&env, &check).await;
    error.fails("InvalidArgument", 2, &[&file, "larger than 1 MiB"]);
}

#[tokio::test]
async fn typed_values_have_any_case_and_paths_may_have_double_slashes() {
    let env = TestEnv::mounted().await;
    for line in [
        "fs mkdir //data//dir/",
        "fs ls --sort SIZE /data//d*",
        "fs set-conf /data cache.prefetch=No sync.interval=Never names.ttl=1H",
        "fs pin --no-load --for 7D /data/dir",
        "admin user add bob --expires NEVER",
        "admin grant bob /data READ",
        "fs cp -r /data//dir local:~/copy",
    ] {
        run(&env, line).await.ok();
    }
    assert!(env.path("copy").is_dir());
    let settings = run(&env, "fs get-conf /data").await.ok();
    let has = |key, value| {
        settings
            .lines()
            .any(|it| it.contains(key) && it.contains(value))
    };
    assert!(
        has("cache.prefetch", "false") && has("sync.interval", "never"),
        "{settings}"
    );
    let servers = format!("{0}, {0},", env.address);
    env.run(&["--server", &servers, "whoami"]).await.ok();
    let ambiguous = run(&env, "fs pin --no-load --for 1M /data/dir").await;
    assert!(ambiguous.stderr.contains("\"1M\""), "{ambiguous:?}");
}

#[tokio::test]
async fn an_unusable_configuration_is_not_skipped_in_favor_of_the_local_token() {
    let env = TestEnv::shared().await;
    for name in ["config.toml", "login.toml"] {
        let path = env.path("config/arustio").join(name);
        let _may_not_exist = fs::remove_file(&path);
        fs::create_dir(&path).unwrap();
        run(&env, "whoami")
            .await
            .fails("InvalidArgument", 2, &[name]);
        fs::remove_dir(&path).unwrap();
    }
}

#[tokio::test]
async fn mounting_a_prefix_without_objects_says_so() {
    let env = TestEnv::start().await;
    env.s3.backdoor().put(BUCKET, "my data/a.txt", "a");
    for prefix in [
        "my data",
        "My Data",
        "my%20data",
        "my data/*",
        "my data/a.txt",
    ] {
        let mounted = env.mount("/x", &format!("s3://{BUCKET}/{prefix}")).await;
        let is_warned = mounted.stderr.contains("has no objects");
        assert_eq!(is_warned, prefix != "my data", "{prefix}: {mounted:?}");
        env.run(&["fs", "unmount", "/x"]).await.ok();
    }
}

#[tokio::test]
async fn the_settings_of_a_server_may_use_a_tilde_and_any_case() {
    let home = tempfile::tempdir().unwrap();
    let [_, saved] = saved_forms("[log]\nformat = 'JSON'\n[server]\ndata_dir = '~/state'");
    fs::write(home.path().join("server.toml"), saved).unwrap();
    let mut command = Command::new(env!("CARGO_BIN_EXE_arustio-server-under-test"));
    command.args([
        "--config=~/server.toml",
        "--role=METADATA",
        "--print-config",
    ]);
    command.env("HOME", home.path());
    command.env("ARUSTIO_SERVER__INSECURE", "Yes");
    let printed = CommandOutput::from_output(command.output().await.unwrap()).ok();
    let data_dir = format!("{:?}", home.path().join("state"));
    for expected in [&data_dir, "format = \"json\"", "insecure = true"] {
        assert!(printed.contains(expected), "{expected}: {printed}");
    }

    fs::create_dir_all(home.path().join("~/state")).unwrap();
    fs::write(home.path().join("~/state/node.json"), "").unwrap();
    let abandoned = command.current_dir(home.path()).output().await.unwrap();
    let abandoned = CommandOutput::from_output(abandoned);
    assert!(
        abandoned.stderr.contains("./~/state; move"),
        "{abandoned:?}"
    );
}
