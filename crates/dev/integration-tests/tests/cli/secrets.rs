//! No secret reaches an error message or a log.

use std::process::Stdio;

use super::env::{CommandOutput, TestEnv, server_command};

/// A number, so that it can also have the wrong type. It is shorter than any limit on shown text.
const SECRET: &str = "8675309555123";

/// Each secret mount option, with a store that accepts it.
const OPTIONS: [(&str, &str); 6] = [
    ("s3://b", "access_key_id"),
    ("s3://b", "secret_access_key"),
    ("s3://b", "session_token"),
    ("az://b", "account_key"),
    ("az://b", "sas_token"),
    ("gs://b", "service_account_key"),
];

const URIS: [&str; 6] = [
    "s3://me:SECRET@b/p",
    "s3://b/p?X-Amz-Signature=SECRET",
    "az://b/p?sig=SECRET",
    "gs://b/p?key=SECRET",
    "hf://me:SECRET@org/model",
    "ftp://me:SECRET@127.0.0.1/p?SECRET",
];

/// The secret as TOML, with each type and with mistakes.
const VALUES: [&str; 8] = [
    "\"SECRET\"",
    "SECRET",
    "SECRET.5",
    "[SECRET]",
    "[\"SECRET\"]",
    "{ key = \"SECRET\" }",
    "\"SECRET",
    "xSECRET",
];

#[tokio::test]
async fn a_marked_secret_appears_in_no_output() {
    let env = TestEnv::start().await;
    let mark = |text: &str| text.replace("SECRET", SECRET);
    let file = |name: &str, text: &str| env.file(name, mark(text).as_bytes());
    let secret_file = file("secret", "SECRET\n");
    // No request leaves the host: these endpoints are rejected before they are used.
    let endpoint = "-o endpoint=ftp://me:SECRET@127.0.0.1:1/?SECRET";

    let mut cli = vec![
        format!("--token-file {secret_file} whoami"),
        "--token SECRET whoami".to_owned(),
        "--server http://me:SECRET@127.0.0.1:1 whoami".to_owned(),
    ];
    let mut server = vec![
        format!("--join 127.0.0.1:1 --token-file {secret_file}"),
        "--join 127.0.0.1:1 --token SECRET".to_owned(),
    ];
    let mut chart = Vec::new();
    for uri in URIS {
        cli.push(format!("fs mount /m {uri} {endpoint}"));
        cli.push(format!("fs ls / --unknown {uri}"));
        server.push(format!("metadata restore {uri}"));
        let config = file(
            &format!("{}.toml", server.len()),
            &format!("backup.location = \"{uri}\""),
        );
        server.push(format!("--config {config} --print-config"));
    }
    for (uri, option) in OPTIONS {
        for value in ["SECRET", &format!("@{secret_file}"), "env:MARKED"] {
            cli.push(format!("fs mount /m {uri} -o {option}={value} {endpoint}"));
        }
        cli.push(format!("fs mount /m {uri} {option}=SECRET"));
        cli.push(format!("fs mount /m {uri} -o {option} SECRET"));
        cli.push(format!("fs update-mount /m -o {option}=SECRET"));
        for value in ["SECRET", "[\"SECRET\"]", "\"SECRET\"", "\"SECRET"] {
            let options = format!(r#"{{"endpoint": "ftp://127.0.0.1", "{option}": {value}}}"#);
            let mounts = format!(r#"{{"/m": {{"uri": "{uri}", "options": {options}}}}}"#);
            let mounts = file(&format!("{}.json", chart.len()), &mounts);
            chart.push(format!("chart apply --marker oidc:chart {mounts}"));
        }
        for value in VALUES {
            let backup = format!("[backup]\nlocation = \"{uri}\"\noptions.{option} = {value}");
            let config = file(&format!("{}.toml", server.len()), &backup);
            server.push(format!("--config {config} --print-config"));
        }
    }
    for value in VALUES {
        let config = file(
            &format!("client-{}.toml", cli.len()),
            &format!("token = {value}"),
        );
        cli.push(format!("--config {config} whoami"));
    }

    let cli = cli.into_iter().map(|line| (env.command(), line));
    let server = server
        .into_iter()
        .map(|line| (server_command(&env.path("other")), line));
    let csi = env!("CARGO_BIN_EXE_arustio-csi-under-test");
    let chart = chart.into_iter().map(|line| (env.program(csi), line));
    let mut leaks = Vec::new();
    for (mut command, line) in cli.chain(server).chain(chart) {
        command.args(mark(&line).split(' ')).stdin(Stdio::null());
        command.env("MARKED", SECRET).env("RUST_LOG", "debug");
        command.env("AWS_ENDPOINT_URL", "ftp://127.0.0.1:1");
        let output = CommandOutput::from_output(command.output().await.unwrap());
        if format!("{output:?}").contains(SECRET) {
            leaks.push(format!("{line}: {output:?}"));
        }
    }
    assert_eq!(leaks, [""; 0]);
}
