//! Other users of the machine reach the ports of a server, and are told what to do instead.
//!
//! Here a stranger is a command that does not find the token: the server keeps it in a folder that
//! only some commands are told of.

use super::env::TestEnv;

#[tokio::test]
async fn a_server_answers_its_own_user_and_tells_others_what_to_do() {
    let runtime = tempfile::tempdir().unwrap();
    let folder: &'static str = runtime.path().to_str().unwrap().to_owned().leak();
    let settings = vec![("XDG_RUNTIME_DIR", folder)].leak();
    let mut env = TestEnv::with(settings).await;
    let own = async |env: &TestEnv, arguments: &[&str]| {
        let mut command = env.command();
        command.env("XDG_RUNTIME_DIR", folder).args(arguments);
        env.finish(command).await
    };
    own(&env, &["fs", "mkdir", "/mine"]).await.ok();
    let stranger = env.run(&["fs", "ls", "/"]).await;
    stranger.fails("Unauthenticated", 5, &[folder, "uid", "--insecure"]);
    let stranger = env.run(&["admin", "raft", "list"]).await;
    stranger.fails("Unauthenticated", 5, &[folder]);
    // Yesterday's token is worth nothing, and nobody has to do anything about today's.
    let name = format!("arustio/{}.token", env.address);
    let yesterday = std::fs::read(runtime.path().join(name)).unwrap();
    env.crash().await;
    let listed = own(&env, &["fs", "ls", "/"]).await.ok();
    assert!(listed.contains("mine"), "{listed}");
    let other = tempfile::tempdir().unwrap();
    let name = format!("{}.token", env.address);
    std::fs::create_dir(other.path().join("arustio")).unwrap();
    std::fs::write(other.path().join("arustio").join(name), yesterday).unwrap();
    let mut command = env.command();
    command.env("XDG_RUNTIME_DIR", other.path());
    command.args(["fs", "ls", "/"]);
    env.finish(command)
        .await
        .fails("Unauthenticated", 5, &[folder]);
}

#[tokio::test]
async fn the_owner_keeps_access_after_the_runtime_directory_is_emptied() {
    let runtime = tempfile::tempdir().unwrap();
    let directory: &'static str = runtime.path().to_str().unwrap().to_owned().leak();
    let env = TestEnv::with(vec![("XDG_RUNTIME_DIR", directory)].leak()).await;
    // A rename is atomic, so it cannot race with the server restoring its files.
    std::fs::rename(runtime.path().join("arustio"), runtime.path().join("old")).unwrap();
    let mut command = env.command();
    command.env("XDG_RUNTIME_DIR", directory);
    command.args(["fs", "ls", "/"]);
    env.finish(command).await.ok();
    let other_user = env.run(&["fs", "ls", "/"]).await;
    other_user.fails("Unauthenticated", 5, &[directory]);
}
