//! Runs every command in `docs/getting-started.md`, in order.
//!
//! Each machine is simulated by a long-lived shell with its own home directory and loopback
//! address. A fake `scp` copies between the home directories. The test replaces the addresses and
//! the local bucket path in the page with its own, and changes nothing else.

use std::os::unix::fs::{PermissionsExt as _, symlink};
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::Duration;

use arustio_testkit::s3::S3Server;
use tokio::io::{AsyncBufReadExt as _, AsyncWriteExt as _, BufReader, Lines};
use tokio::process::{Child, ChildStdin, ChildStdout, Command};
use tokio::time::timeout;

/// Timeout for each line of output of a code block. A block may have to wait for three servers to
/// bootstrap a cluster on a busy machine.
const BLOCK_TIMEOUT: Duration = Duration::from_secs(300);
const MACHINES: [&str; 3] = ["node1", "node2", "node3"];
const END_MARKER: &str = "--- the block has ended";

/// A code block of the getting started guide, and the machine that it runs on.
#[derive(Debug)]
struct CodeBlock {
    machine_name: String,
    commands: String,
}

/// Returns the code blocks of the Markdown text `page`. The machine on which each block runs comes
/// from the `**On ...:**` line above it.
fn code_blocks(page: &str) -> Vec<CodeBlock> {
    let mut parsed = Vec::new();
    let mut machine_name = String::new();
    let mut open: Option<String> = None;
    for line in page.lines() {
        match open.take() {
            Some(commands) if line == "```" => parsed.push(CodeBlock {
                machine_name: std::mem::take(&mut machine_name),
                commands,
            }),
            Some(commands) => open = Some(commands + line + "\n"),
            None if line.starts_with("```") => {
                assert_eq!(
                    line, "```sh",
                    "only `sh` code blocks are tested, so the page must not have others"
                );
                open = Some(String::new());
            }
            None => {
                let on = line
                    .strip_prefix("**On ")
                    .and_then(|l| l.strip_suffix(":**"));
                machine_name = on.map_or(std::mem::take(&mut machine_name), str::to_owned);
            }
        }
    }
    parsed
}

/// A shell that simulates one machine.
struct Machine {
    name: &'static str,
    child: Child,
    input: ChildStdin,
    output: Lines<BufReader<ChildStdout>>,
}

impl Machine {
    fn open(name: &'static str, home: &Path, bin: &Path, variables: &[(&str, String)]) -> Self {
        std::fs::create_dir_all(home).unwrap();
        let mut command = Command::new("sh");
        command.arg("-e").current_dir(home).env_clear();
        // `cargo xtask test` finds the servers of an interrupted run by this variable.
        command.envs(std::env::vars_os().filter(|(name, _)| name == "XTASK_RUN_DIR"));
        let path = std::env::var("PATH").unwrap();
        command.env("PATH", format!("{}:{path}", bin.display()));
        command.env("HOME", home).env("ARUSTIO_LOG", "warn");
        command.envs(variables.iter().map(|(name, value)| (name, value)));
        // Use a separate process group, so that the shell's background jobs are killed when the
        // test ends.
        command.process_group(0).kill_on_drop(true);
        command.stdin(Stdio::piped()).stdout(Stdio::piped());
        let mut child = command.spawn().unwrap();
        let input = child.stdin.take().unwrap();
        let output = BufReader::new(child.stdout.take().unwrap()).lines();
        Self {
            name,
            child,
            input,
            output,
        }
    }

    /// Runs `commands` in the shell, and returns their combined stdout and stderr.
    async fn run(&mut self, commands: &str) -> String {
        let script = format!("{{ {commands}\n}} 2>&1\necho '{END_MARKER}'\n");
        self.input.write_all(script.as_bytes()).await.unwrap();
        let mut printed = String::new();
        loop {
            let line = timeout(BLOCK_TIMEOUT, self.output.next_line()).await;
            let line = line.unwrap_or_else(|_| panic!("{}: {commands}\n{printed}", self.name));
            match line.unwrap() {
                Some(line) if line == END_MARKER => return printed,
                Some(line) => printed = printed + &line + "\n",
                None => panic!(
                    "a command failed on {} in this block:\n{commands}\n{printed}",
                    self.name
                ),
            }
        }
    }
}

impl Drop for Machine {
    fn drop(&mut self) {
        let id = self.child.id().and_then(|id| i32::try_from(id).ok());
        if let Some(group) = id.and_then(rustix::process::Pid::from_raw) {
            let _ = rustix::process::kill_process_group(group, rustix::process::Signal::KILL);
        }
    }
}

/// Creates a `bin` directory with a fake `scp` and with links to the binaries under the names that
/// the getting started guide uses. Returns its path.
fn install_programs(dir: &Path) -> PathBuf {
    let bin = dir.join("bin");
    std::fs::create_dir_all(&bin).unwrap();
    symlink(
        env!("CARGO_BIN_EXE_arustio-under-test"),
        bin.join("arustio"),
    )
    .unwrap();
    let server = env!("CARGO_BIN_EXE_arustio-server-under-test");
    symlink(server, bin.join("arustio-server")).unwrap();
    // Implements `scp FILE ADDRESS:PATH`. The last octet of the address is 10 plus the machine's
    // number.
    let homes = dir.display();
    let scp =
        format!("#!/bin/sh\nto=${{2%%:*}}\ncp \"$1\" \"{homes}/node${{to##*.1}}/${{2#*:}}\"\n");
    std::fs::write(bin.join("scp"), scp).unwrap();
    let executable = std::fs::Permissions::from_mode(0o755);
    std::fs::set_permissions(bin.join("scp"), executable).unwrap();
    bin
}

#[tokio::test]
#[cfg_attr(lacks = "fuse", ignore = "needs FUSE")]
async fn every_command_of_getting_started_works() {
    run_page(|_| true).await;
}

#[tokio::test]
#[cfg(lacks = "fuse")]
async fn every_command_of_getting_started_except_for_the_mount_works() {
    run_page(|commands| !commands.contains("arustio fuse")).await;
}

/// Runs the code blocks of the page for whose commands `is_selected` returns `true`.
async fn run_page(is_selected: fn(&str) -> bool) {
    let page = concat!(
        env!("CARGO_MANIFEST_DIR"),
        "/../../../docs/getting-started.md"
    );
    let page = std::fs::read_to_string(page).unwrap();
    let s3 = S3Server::builder()
        .credentials("your-access-key", "your-secret-key")
        .bucket("training")
        .start()
        .await
        .unwrap();
    let dir = tempfile::tempdir().unwrap();
    let bin = install_programs(dir.path());
    // Derive the loopback addresses from the process ID, so that no other process uses them.
    let pid = std::process::id();
    let net = format!("127.{}.{}", 1 + (pid >> 8) % 250, pid % 250);
    let bucket = dir.path().join("bucket").display().to_string();
    let page = page
        .replace("http://192.168.10.20:9000", &s3.endpoint())
        .replace("192.168.10", &net)
        .replace("/tmp/bucket", &bucket);

    // The single-machine setup uses the default loopback address and ports, which may be in use
    // here.
    let single_node_env = [
        ("ARUSTIO_SERVER__LISTEN", format!("{net}.10:7411")),
        ("ARUSTIO_HTTP__LISTEN", format!("{net}.10:7413")),
        ("ARUSTIO_SERVER", format!("{net}.10:7411")),
    ];
    let home = |name: &str| dir.path().join(name);
    let mut one = Machine::open("one machine", &home("one"), &bin, &single_node_env);
    let mut three = MACHINES.map(|name| Machine::open(name, &home(name), &bin, &[]));

    let code_blocks = code_blocks(&page);
    assert!(
        code_blocks.len() > 15,
        "the page has fewer code blocks than expected"
    );
    let mut printed = Vec::new();
    for CodeBlock {
        machine_name,
        commands,
    } in code_blocks
    {
        if !is_selected(&commands) {
            continue;
        }
        match machine_name.as_str() {
            "one machine" => printed.push(one.run(&commands).await),
            "each machine" => {
                for machine in &mut three {
                    printed.push(machine.run(&commands).await);
                }
            }
            machine_name => {
                let index = MACHINES.iter().position(|name| *name == machine_name);
                let index = index.unwrap_or_else(|| {
                    panic!("unknown machine {machine_name:?} for the block: {commands}")
                });
                printed.push(three[index].run(&commands).await);
            }
        }
    }
    let printed = printed.concat();
    for expected_text in ["from outside", "mounted s3://training", "written with two"] {
        assert!(
            printed.contains(expected_text),
            "{expected_text:?} is missing in\n{printed}"
        );
    }
}
