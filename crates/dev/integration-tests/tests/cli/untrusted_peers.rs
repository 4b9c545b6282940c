//! Tests that a server rejects other users of the same machine with an actionable error.
//!
//! Another user is simulated by a command that cannot find the server's token. The server stores
//! the token in a runtime directory, which only the owner's commands are given.

use super::env::TestEnv;

#[tokio::test]
async fn server_accepts_its_owner_and_rejects_other_users_with_advice() {
    let runtime = tempfile::tempdir().unwrap();
    let runtime_dir: &'static str = runtime.path().to_str().unwrap().to_owned().leak();
    let settings = vec![("XDG_RUNTIME_DIR", runtime_dir)].leak();
    let mut env = TestEnv::with_settings(settings).await;
    let run_as_owner = async |env: &TestEnv, arguments: &[&str]| {
        let mut command = env.command();
        command.env("XDG_RUNTIME_DIR", runtime_dir).args(arguments);
        env.finish(command).await
    };
    run_as_owner(&env, &["fs", "mkdir", "/mine"]).await.ok();
    let other_user = env.run(&["fs", "ls", "/"]).await;
    other_user.fails("Unauthenticated", 5, &[runtime_dir, "uid", "--insecure"]);
    let other_user = env.run(&["admin", "raft", "list"]).await;
    other_user.fails("Unauthenticated", 5, &[runtime_dir]);
    // A restart invalidates the old token, and the owner picks up the new one automatically.
    let name = format!("arustio/{}.token", env.address);
    let old_token = std::fs::read(runtime.path().join(name)).unwrap();
    env.crash().await;
    let listed = run_as_owner(&env, &["fs", "ls", "/"]).await.ok();
    assert!(listed.contains("mine"), "{listed}");
    let other = tempfile::tempdir().unwrap();
    let name = format!("{}.token", env.address);
    std::fs::create_dir(other.path().join("arustio")).unwrap();
    std::fs::write(other.path().join("arustio").join(name), old_token).unwrap();
    let mut command = env.command();
    command.env("XDG_RUNTIME_DIR", other.path());
    command.args(["fs", "ls", "/"]);
    env.finish(command)
        .await
        .fails("Unauthenticated", 5, &[runtime_dir]);
}

#[tokio::test]
async fn the_owner_keeps_access_after_the_runtime_directory_is_emptied() {
    let runtime = tempfile::tempdir().unwrap();
    let directory: &'static str = runtime.path().to_str().unwrap().to_owned().leak();
    let env = TestEnv::with_settings(vec![("XDG_RUNTIME_DIR", directory)].leak()).await;
    // A rename is atomic, so it cannot race with the server restoring its files.
    std::fs::rename(runtime.path().join("arustio"), runtime.path().join("old")).unwrap();
    let mut command = env.command();
    command.env("XDG_RUNTIME_DIR", directory);
    command.args(["fs", "ls", "/"]);
    env.finish(command).await.ok();
    let other_user = env.run(&["fs", "ls", "/"]).await;
    other_user.fails("Unauthenticated", 5, &[directory]);
}
