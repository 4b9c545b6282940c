//! The commands for users, grants and logging in.

use std::fs;
use std::os::unix::fs::MetadataExt as _;

use arustio_testkit::test_cluster::BUCKET;
use serde_json::{Value, json};

use super::env::{CommandOutput, TestEnv};

impl TestEnv {
    /// Runs a command line with the server's local token.
    async fn as_root(&self, line: &str) -> CommandOutput {
        self.run(&line.split(' ').collect::<Vec<_>>()).await
    }

    /// Runs a command line with a separate configuration directory and only the given variables.
    async fn as_user(&self, variables: &[(&str, &str)], stdin: &str, line: &str) -> CommandOutput {
        let mut command = self.command();
        command.args(line.split(' ')).env_remove("ARUSTIO_SERVER");
        command.env("XDG_CONFIG_HOME", self.path("user"));
        command.envs(variables.iter().copied());
        command.stdin(fs::File::open(self.file("stdin", stdin.as_bytes())).unwrap());
        self.finish(command).await
    }
}

fn parse(output: CommandOutput) -> Value {
    output.ok().parse().unwrap()
}

#[tokio::test(flavor = "multi_thread")]
async fn a_user_is_added_granted_rotated_and_removed() {
    let env = TestEnv::mounted().await;
    let added = parse(
        env.as_root("admin user add ann --group ml --expires 90d --json")
            .await,
    );
    assert!(added["expires"].is_string());
    let token = added["token"].as_str().unwrap();
    let ann = async |token: &str, line: &str| {
        let variables = [("ARUSTIO_SERVER", &*env.address), ("ARUSTIO_TOKEN", token)];
        env.as_user(&variables, "", line).await
    };
    let again = env.as_root("admin user add ann").await;
    again.fails("AlreadyExists", 4, &["ann"]);
    ann(token, "fs mkdir /data/a")
        .await
        .fails("PermissionDenied", 5, &["no grant"]);

    let granted = env.as_root("admin grant ann /data read").await.ok();
    assert!(granted.contains("cannot change"), "{granted}");
    let identity = parse(ann(token, "whoami --json").await);
    let grant = json!({"name": "ann", "path": "/data", "access": "read"});
    assert_eq!(identity["user"], "ann");
    assert_eq!(identity["grants"], json!([grant]));
    assert_eq!(parse(env.as_root("admin grants --json").await), grant);
    env.as_root("admin revoke ann /data").await.ok();
    env.as_root("admin grant group:ml /data write").await.ok();
    ann(token, "fs mkdir /data/a").await.ok();
    let identity = ann(token, "whoami").await.ok();
    assert!(identity.contains("group:ml  /data  write"), "{identity}");
    let denied = ann(token, "admin user list").await;
    denied.fails("PermissionDenied", 5, &["administrator"]);

    let new = env
        .as_root("admin user rotate-token ann --keep-old 1h")
        .await
        .ok();
    let list = env.as_root("admin user list").await.ok();
    assert!(list.contains("ann   user  ml      until "), "{list}");
    assert!(!list.contains("arustio_"), "{list}");
    ann(token, "whoami").await.ok();
    ann(&new, "whoami").await.ok();
    let advice = env.as_root("admin user remove ann").await.ok();
    assert!(advice.contains("arustio fs free /data\n"), "{advice}");
    let removed = ann(&new, "fs ls /data").await;
    removed.fails("Unauthenticated", 5, &["removed"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn login_stores_a_verified_token_for_later_commands() {
    let env = TestEnv::start().await;
    let ann = env.as_root("admin user add ann").await.ok();
    let bob = env.as_root("admin user add bob").await.ok();
    let login = format!("login --server {}", env.address);
    let stored = env.path("user/arustio/login.toml");
    let truncated = env.as_user(&[], &ann[..100], &login).await;
    truncated.fails("Unauthenticated", 5, &["truncated"]);
    assert!(!stored.exists());
    env.as_user(&[], &ann, &login).await.ok();
    let mut tokens = fs::read_dir(env.path("user/arustio/login.d")).unwrap();
    for file in [stored, tokens.next().unwrap().unwrap().path()] {
        assert_eq!(fs::metadata(file).unwrap().mode() & 0o777, 0o600);
    }

    let user = async |variables: &[(&str, &str)], options: &str| {
        let line = format!("whoami --json{options}");
        parse(env.as_user(variables, "", &line).await)["user"].clone()
    };
    assert_eq!(user(&[], "").await, "ann");
    let file = env.file("token", bob.as_bytes());
    assert_eq!(user(&[("ARUSTIO_TOKEN", &bob)], "").await, "bob");
    assert_eq!(user(&[("ARUSTIO_TOKEN_FILE", &file)], "").await, "bob");
    let option = format!(" --token-file {file}");
    assert_eq!(user(&[("ARUSTIO_TOKEN", &ann)], &option).await, "bob");
    let settings = env.as_user(&[], "", "--print-config").await.ok();
    assert!(!settings.contains("arustio_user"), "{settings}");

    // The token is not used for another server.
    let other = TestEnv::start().await;
    assert_eq!(
        user(&[("ARUSTIO_SERVER", &other.address)], "").await,
        "system"
    );
    env.as_user(&[], "", "logout").await.ok();
    assert_eq!(
        user(&[("ARUSTIO_SERVER", &env.address)], "").await,
        "system"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn a_stored_login_never_replaces_an_address_and_is_used_only_for_its_own() {
    let env = TestEnv::start().await;
    let ann = env.as_root("admin user add ann").await.ok();
    let login = format!("login --server {}", env.address);
    env.as_user(&[], &ann, &login).await.ok();
    // Returns the effective addresses, and whether there is a token.
    let effective = async |variables: &[(&str, &str)], options: &str| {
        let line = format!("--print-config --json{options}");
        let settings = parse(env.as_user(variables, "", &line).await);
        (
            settings["addresses"].clone(),
            !settings["token_file"].is_null(),
        )
    };
    let stored = (json!([env.address]), true);
    let no_address = env.file("none.toml", b"session_ttl = '5s'");
    assert_eq!(
        effective(&[("ARUSTIO_CONFIG", &no_address)], "").await,
        stored
    );
    assert_eq!(
        effective(&[("ARUSTIO_SERVER", &env.address)], "").await,
        stored
    );

    let default = "127.0.0.1:7411";
    let explicit = (json!([default]), false);
    let file = env.file("dev.toml", format!("addresses = ['{default}']").as_bytes());
    assert_eq!(effective(&[], &format!(" --config {file}")).await, explicit);
    assert_eq!(effective(&[("ARUSTIO_CONFIG", &file)], "").await, explicit);
    assert_eq!(
        effective(&[("ARUSTIO_SERVER", default)], "").await,
        explicit
    );
    assert_eq!(
        effective(&[], &format!(" --server {default}")).await,
        explicit
    );
    let both = format!(" --server {default},{}", env.address);
    assert_eq!(
        effective(&[], &both).await,
        (json!([default, env.address]), false)
    );
    fs::copy(&file, env.path("user/arustio/config.toml")).unwrap();
    assert_eq!(effective(&[], "").await, explicit);
}

#[tokio::test(flavor = "multi_thread")]
#[cfg_attr(lacks = "fuse", ignore = "needs FUSE")]
async fn a_fuse_mount_uses_the_stored_login_and_has_only_its_grants() {
    let env = TestEnv::start().await;
    let bucket = env.s3.backdoor();
    for (path, prefix) in [
        ("/data", "own"),
        ("/data/shared", "shared"),
        ("/data/secret", "secret"),
    ] {
        bucket.put(BUCKET, &format!("{prefix}/f"), prefix);
        env.mount(path, &format!("s3://{BUCKET}/{prefix}"))
            .await
            .ok();
    }
    // These commands use another configuration directory, which has no login.
    let admin = async |line: &str| {
        let variables = [("ARUSTIO_SERVER", &*env.address)];
        env.as_user(&variables, "", line).await.ok()
    };
    let token = admin("admin user add ann").await;
    admin("admin grant ann /data write").await;
    admin("admin grant ann /data/shared read").await;
    let mut login = env.command();
    login.stdin(fs::File::open(env.file("token", token.as_bytes())).unwrap());
    login.arg("login");
    env.finish(login).await.ok();

    // Without the login, the mount would find the local token and be an administrator.
    let mount = env.fuse_as(None, "one", &[]).await;
    let fails = async |script: &str, expected: &str| {
        let output = mount.run(&format!("export LC_ALL=C; {script}")).await;
        assert!(
            output.code != 0 && output.stderr.contains(expected),
            "{script}: {output:?}"
        );
    };
    assert_eq!(mount.stdout_of("ls").await, "f\nshared");
    assert_eq!(mount.stdout_of("cp shared/f g; cat g").await, "shared");
    fails("cat secret/f", "No such file").await;
    fails("cp f shared/f", "Read-only").await;
    for script in ["rm shared/f", "mkdir shared/d", "chmod 600 shared/f"] {
        fails(script, "Permission denied").await;
    }

    admin("admin revoke ann /data/shared").await;
    fails("cat shared/f", "No such file").await;
    admin("admin grant ann /data read").await;
    fails("rm g", "Permission denied").await;
    assert_ne!(mount.run("cp f new").await.code, 0);
    assert_eq!(mount.stdout_of("cat f").await, "own");
    admin("admin user remove ann").await;
    // Entering the mount point fails too once its attributes have expired.
    fails("cat f", "Permission denied").await;
    let keys = ["own/f", "own/g", "secret/f", "shared/f"];
    assert_eq!(bucket.list(BUCKET, ""), keys);
    assert_eq!(bucket.get(BUCKET, "shared/f").unwrap(), "shared");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_new_token_expires_by_default_and_a_grant_on_a_directory_warns() {
    let env = TestEnv::mounted().await;
    let added = parse(env.as_root("admin user add ann --json").await);
    assert!(added["expires"].is_string());
    let dir = tempfile::tempdir().unwrap();
    let mount = format!("fs mount /files file://{}", dir.path().display());
    env.as_root(&mount).await.ok();
    for (path, warns) in [("/files", true), ("/data", false)] {
        let printed = env
            .as_root(&format!("admin grant ann {path} write"))
            .await
            .ok();
        assert_eq!(printed.contains("Unix permissions"), warns, "{printed}");
    }
}
