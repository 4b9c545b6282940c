//! Runs the commands that `docs/operations/recovery.md` gives for restoring a backup and for
//! losing all metadata, as they are written there.

use std::fs;

use arustio_testkit::s3::{FaultAction, FaultRule, S3Operation, S3Server};
use arustio_testkit::test_cluster::{BUCKET, SECRET};
use tokio::process::Command;

use crate::security::machine::{CLI, Machine, SERVER, finish};

const GUIDE: &str = include_str!("../../../../../../docs/operations/recovery.md");

/// Returns the commands in the section `heading` of the guide, with `values` for its placeholders.
fn commands(heading: &str, values: &[(&str, &str)]) -> Vec<String> {
    let (_, section) = GUIDE.split_once(&format!("### {heading}\n")).unwrap();
    let (section, _) = section.split_once("\n##").unwrap();
    let blocks = section.split("```sh").skip(1);
    let lines = blocks.flat_map(|block| block.split("```").next().unwrap().lines());
    let fill = |line: &str| {
        let words = line
            .trim()
            .split_inclusive([' ', '=', '/', ':'])
            .map(|word| {
                let name = word.trim_end_matches([' ', '=', '/', ':']);
                match values.iter().find(|(placeholder, _)| *placeholder == name) {
                    Some((_, value)) => word.replacen(name, value, 1),
                    None => word.to_owned(),
                }
            });
        words.collect::<String>()
    };
    lines.map(fill).filter(|line| !line.is_empty()).collect()
}

/// Runs one command of the guide. A server that joins runs on `other`, and all else on `first`.
async fn run(command: &str, first: &mut Machine, other: &mut Machine) {
    let (program, arguments) = command.split_once(' ').unwrap();
    let result = match program {
        "arustio-server" if arguments.contains("--init") => return first.start(arguments).await,
        "arustio-server" if arguments.contains("--join") => {
            let file = other.home.path().join("join.token");
            fs::write(file, first.printed_join_token()).unwrap();
            return other.start(arguments).await;
        }
        "arustio-server" => first.run(SERVER, arguments).await,
        "arustio" => first.run(CLI, arguments).await,
        _ => {
            let mut command = Command::new(program);
            command.args(arguments.split(' '));
            finish(command.current_dir(first.home.path())).await
        }
    };
    result.unwrap_or_else(|error| panic!("{command}: {error}"));
}

async fn start_store(keys: &[&str]) -> S3Server {
    let store = S3Server::builder().credentials("test", SECRET);
    let store = store.bucket(BUCKET).start().await.unwrap();
    for key in keys {
        store.backdoor().put(BUCKET, key, "bytes");
    }
    store
}

#[tokio::test]
async fn the_steps_for_restoring_a_backup_work_as_written() {
    let store = start_store(&["old/1", "old/2", "table/1", "table/2"]).await;
    let (mut first, _) = Machine::init().await;
    let endpoint = store.endpoint();
    let credentials = format!("-o access_key_id=test -o secret_access_key={SECRET}");
    let mount = format!("fs mount /data s3://{BUCKET} -o endpoint={endpoint} {credentials}");
    first.cli(&mount).await;
    first.cli("fs set-conf /data sync.interval=never").await;
    first.cli("fs ls /data").await;
    let token = first.cli("admin user add ann --admin").await;
    for operation in [S3Operation::DeleteObject, S3Operation::DeleteObjects] {
        let rule = FaultRule::new(FaultAction::SlowDown).on(operation);
        store.faults().add(rule);
    }
    fs::write(
        first.home.path().join("brief.toml"),
        "store_timeout = \"0s\"",
    )
    .unwrap();
    for dir in ["old", "table"] {
        let arguments = format!("--config brief.toml fs rm -r /data/{dir}");
        first.run(CLI, &arguments).await.unwrap_err();
    }
    first.cli("admin metadata backup backup").await;
    first.kill().await;
    store.faults().clear();
    store.backdoor().put(BUCKET, "later", "bytes");
    fs::copy(first.data("cluster.key"), first.home.path().join("key")).unwrap();

    let mut other = Machine::new();
    let values = [
        ("FILE", "backup"),
        ("KEY", "key"),
        ("DIR", "restored"),
        ("HOST", &first.host),
        ("OTHER_HOST", &other.host),
        ("MOUNT", "/data"),
        ("ACCESS_KEY", "test"),
        ("SECRET_KEY", SECRET),
        ("FINISHED_PATH", "/data/old"),
        ("UNWANTED_PATH", "/data/table"),
    ];
    for command in commands("Restoring a backup", &values) {
        run(&command, &mut first, &mut other).await;
    }
    let members = first.cli("admin raft list").await;
    assert!(members.contains(&other.address()), "{members}");
    assert_eq!(first.cli("fs pending").await, "");
    let keys = store.backdoor().list(BUCKET, "");
    assert_eq!(keys, ["later", "table/1", "table/2"]);
    // An old token works on another machine.
    let listing = other.cli_as(&token, "fs ls -R /data").await.unwrap();
    assert!(keys.iter().all(|key| listing.contains(key)), "{listing}");
}

#[tokio::test]
async fn the_steps_for_losing_all_metadata_work_as_written() {
    // The move of `old` was interrupted, and `new/4` was written after the rename.
    let store = start_store(&["new/1", "new/2", "new/4", "old/2", "old/3"]).await;
    let mut first = Machine::new();
    let mut other = Machine::new();
    let values = [
        ("DIR", "new"),
        ("HOST", &first.host),
        ("MOUNT", "/data"),
        ("URI", &format!("s3://{BUCKET}")),
        ("ENDPOINT", &store.endpoint()),
        ("ACCESS_KEY", "test"),
        ("SECRET_KEY", SECRET),
        ("OLD_PATH", "/data/old"),
        ("NEW_PATH", "/data/new"),
    ];
    for command in commands("Losing all metadata", &values) {
        run(&command, &mut first, &mut other).await;
    }
    let keys = store.backdoor().list(BUCKET, "");
    assert_eq!(keys, ["new/1", "new/2", "new/3", "new/4"]);
}
