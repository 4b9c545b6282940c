//! Tests that run ordinary programs on real FUSE mounts.
//!
//! Each mount and each program that uses it runs in its own process. Anything that hangs can
//! therefore be killed, and killing a mount's process closes its connection to the kernel.

use std::path::PathBuf;
use std::process::Stdio;

use arustio_testkit::s3::{FaultAction, FaultRule, S3Operation};
use arustio_testkit::size::test_size;
use arustio_testkit::test_cluster::{BUCKET, HANG_TIMEOUT, eventually, with_timeout};
use rustix::process::Signal;
use tokio::io::{AsyncBufReadExt as _, BufReader};
use tokio::process::{Child, Command};
use tokio::time::timeout;

use super::env::{CommandOutput, TestEnv, signal};

/// Returns the soft limit on descriptors with which a mount starts.
fn soft_descriptor_limit() -> usize {
    test_size(40, 128)
}

/// A FUSE mount point and the process that serves it.
pub(crate) struct FuseMount {
    pub(crate) dir: PathBuf,
    process: Child,
    /// The line that the mount process printed when it became ready.
    ready_message: String,
}

impl Drop for FuseMount {
    fn drop(&mut self) {
        // Kill the process first, so that nothing blocks waiting for a FUSE response.
        let _killed = self.process.start_kill();
        let _unmounted = arustio_fuse::unmount(&self.dir, true);
    }
}

impl TestEnv {
    /// Mounts `/data` with FUSE at `name` in the test's temporary directory.
    async fn fuse(&self, name: &str) -> FuseMount {
        self.fuse_with(name, &[]).await
    }

    async fn fuse_with(&self, name: &str, options: &[&str]) -> FuseMount {
        self.fuse_as(None, name, options).await
    }

    /// Mounts as the user with `token`, or as an administrator.
    pub(crate) async fn fuse_as(
        &self,
        token: Option<&str>,
        name: &str,
        options: &[&str],
    ) -> FuseMount {
        let dir = self.path(name);
        std::fs::create_dir_all(&dir).unwrap();
        // Start with a low soft limit on descriptors, like a login shell. The mount must raise it.
        let mut command = self.program("bash");
        command.envs(token.map(|token| ("ARUSTIO_TOKEN", token)));
        let limit = soft_descriptor_limit();
        command.args(["-c", &format!("ulimit -Sn {limit}; exec \"$0\" \"$@\"")]);
        command.arg(env!("CARGO_BIN_EXE_arustio-under-test"));
        command
            .args(["fuse", "mount", "--foreground"])
            .args(options)
            .arg(&dir)
            .arg("/data");
        command.env("XDG_CACHE_HOME", self.path("cache"));
        command.stdin(Stdio::null()).kill_on_drop(true);
        let mut process = command.stdout(Stdio::piped()).spawn().unwrap();
        let mut lines = BufReader::new(process.stdout.take().unwrap()).lines();
        let ready_message = timeout(HANG_TIMEOUT, lines.next_line())
            .await
            .expect("timed out waiting for the mount")
            .unwrap();
        FuseMount {
            dir,
            process,
            ready_message: ready_message
                .expect("the mount process exited before it was ready; see its stderr"),
        }
    }
}

impl FuseMount {
    pub(crate) fn script(&self, script: &str) -> Command {
        let mut command = Command::new("bash");
        // The shell changes the directory, so that a failure to do so is a result of the script.
        let script = format!("LC_ALL=C cd \"$0\"; {script}");
        command.args(["-euc", &script]).arg(&self.dir);
        command.stdin(Stdio::null()).kill_on_drop(true);
        command
    }

    /// Runs a shell script in the mount point and waits for it to exit.
    pub(crate) async fn run(&self, script: &str) -> CommandOutput {
        let output = timeout(HANG_TIMEOUT, self.script(script).output()).await;
        CommandOutput::from_output(
            output
                .unwrap_or_else(|_| panic!("the script timed out: {script}"))
                .unwrap(),
        )
    }

    /// Runs a shell script, asserts that it succeeds, and returns its stdout without trailing
    /// whitespace.
    pub(crate) async fn stdout_of(&self, script: &str) -> String {
        self.run(script).await.ok().trim_end().to_owned()
    }
}

#[tokio::test(flavor = "multi_thread")]
#[cfg_attr(lacks = "fuse", ignore = "needs FUSE")]
async fn log_lines_have_a_time_and_a_level() {
    let env = TestEnv::mounted().await;
    let dir = env.path("one");
    let log = env.path("log");
    let mut command = env.command();
    command.env("XDG_CACHE_HOME", env.path("cache"));
    command
        .args(["fuse", "mount", "--foreground", "-o", "X-mount.mkdir"])
        .arg(&dir);
    command
        .stdout(Stdio::piped())
        .stderr(std::fs::File::create(&log).unwrap());
    let mut process = command.spawn().unwrap();
    let mut lines = BufReader::new(process.stdout.take().unwrap()).lines();
    let ready_message = with_timeout(lines.next_line()).await.unwrap().unwrap();
    let mut mount = FuseMount {
        dir,
        process,
        ready_message,
    };
    signal(&mount.process, Signal::TERM);
    with_timeout(mount.process.wait()).await.unwrap();
    let log = std::fs::read_to_string(log).unwrap();
    assert!(
        log.contains("INFO") && log.contains("received SIGTERM"),
        "{log}"
    );
    for line in log.lines() {
        let time = line.split(' ').next().unwrap();
        assert!(chrono::DateTime::parse_from_rfc3339(time).is_ok(), "{log}");
    }
}

#[tokio::test(flavor = "multi_thread")]
#[cfg_attr(lacks = "fuse", ignore = "needs FUSE")]
async fn open_sees_every_earlier_close_on_any_mount() {
    let env = TestEnv::mounted().await;
    let one = env.fuse("one").await;
    let other = env.fuse("other").await;
    for round in 0..test_size(3, 10) {
        one.stdout_of(&format!("echo {round} > f")).await;
        assert_eq!(other.stdout_of("cat f").await, round.to_string());
        // A listing makes the kernel cache the directory entry and its inode briefly.
        let next = round + 100;
        let listed = "ls -l > /dev/null";
        let script = format!(
            "{listed}; : > {0}/seen; {listed}; cat f",
            env.temp_dir.path().display()
        );
        other.stdout_of(listed).await;
        one.stdout_of(&format!("echo {next} > f")).await;
        assert_eq!(other.stdout_of(&script).await, next.to_string());
    }
    // A single thread finds that a listed file was deleted, and then opens one that was replaced.
    let script = format!(
        "cat f > g; ls -l > /dev/null; rm {0}/g; echo last > {0}/f; read a < g && exit 1; read a < f; echo $a",
        one.dir.display()
    );
    assert_eq!(other.stdout_of(&script).await, "last");
}

#[tokio::test(flavor = "multi_thread")]
#[cfg_attr(lacks = "fuse", ignore = "needs FUSE")]
async fn attribute_changes_show_immediately_locally_and_soon_on_other_mounts() {
    let env = TestEnv::mounted().await;
    let one = env.fuse("one").await;
    let other = env.fuse("other").await;
    let shown = one
        .stdout_of("echo 12345 > f; chmod 640 f; touch -d @1000000000 f; truncate -s 3 f; stat -c '%s %a' f")
        .await;
    assert_eq!(shown, "3 640");
    let until = "until [ \"$(stat -c '%s %a' f)\" = '3 640' ]; do sleep 0.01; done; cat f";
    assert_eq!(other.stdout_of(until).await, "123");
    assert_eq!(
        one.stdout_of("mkdir d; mv d e; touch e/x; ls e; ls").await,
        "x\ne\nf"
    );
}

#[tokio::test(flavor = "multi_thread")]
#[cfg_attr(lacks = "fuse", ignore = "needs FUSE")]
async fn writes_show_immediately_locally_and_atomically_elsewhere_on_close() {
    let env = TestEnv::mounted().await;
    let one = env.fuse("one").await;
    let other = env.fuse("other").await;
    let resume_pipe = env.path("go-on").display().to_string();
    let written_pipe = env.path("written").display().to_string();
    let writer = format!(
        "mkfifo {resume_pipe} {written_pipe}; exec 5> f; echo first >&5; echo > {written_pipe}; cat {resume_pipe}; \
         echo second >&5; exec 5>&-"
    );
    let mut writer = one.script(&writer).spawn().unwrap();
    let wait_and_read = format!(
        "until [ -p {written_pipe} ]; do sleep 0.01; done; cat {written_pipe}; cat f; stat -c %s f"
    );
    assert_eq!(one.stdout_of(&wait_and_read).await, "\nfirst\n6");
    assert_eq!(other.run("cat f").await.code, 1);
    assert!(env.s3.backdoor().list(BUCKET, "").is_empty());
    one.stdout_of(&format!("echo > {resume_pipe}")).await;
    assert!(
        timeout(HANG_TIMEOUT, writer.wait())
            .await
            .unwrap()
            .unwrap()
            .success()
    );
    assert_eq!(other.stdout_of("cat f").await, "first\nsecond");
    assert_eq!(
        env.s3.backdoor().get(BUCKET, "f").unwrap(),
        "first\nsecond\n"
    );
}

#[tokio::test(flavor = "multi_thread")]
#[cfg_attr(lacks = "fuse", ignore = "needs FUSE")]
async fn an_edit_replaces_only_the_version_that_was_opened() {
    let env = TestEnv::mounted().await;
    let one = env.fuse("one").await;
    let other = env.fuse("other").await;
    one.stdout_of("echo old > f").await;
    // The file is modified in place, and another host replaces it before it is closed.
    let pipe = env.path("pipe").display().to_string();
    let edit = format!("mkfifo {pipe}; exec 5<> f; echo more >&5; cat {pipe}; exec 5>&-");
    let mut edit = one.script(&edit).spawn().unwrap();
    other
        .stdout_of(&format!(
            "until [ -p {pipe} ]; do sleep 0.01; done; echo new > f; echo > {pipe}"
        ))
        .await;
    timeout(HANG_TIMEOUT, edit.wait()).await.unwrap().unwrap();
    assert_eq!(other.stdout_of("cat f").await, "new");
    assert_eq!(one.stdout_of("cat f").await, "new");
    // An open that truncates does not depend on the old content, so it replaces any version.
    one.stdout_of("echo last > f").await;
    assert_eq!(other.stdout_of("cat f").await, "last");
}

#[tokio::test(flavor = "multi_thread")]
#[cfg_attr(lacks = "fuse", ignore = "needs FUSE")]
async fn next_mount_reports_files_that_a_killed_mount_did_not_publish() {
    let env = TestEnv::mounted().await;
    let mut one = env.fuse("one").await;
    assert!(
        one.ready_message.contains("Mounted /data at"),
        "{}",
        one.ready_message
    );
    let pipe = env.path("pipe").display().to_string();
    let writer =
        format!("mkfifo {pipe}; exec 5> lost; echo precious >&5; echo > {pipe}; exec sleep 1000");
    let mut writer = one.script(&writer).spawn().unwrap();
    let wait_for_write = format!("until [ -p {pipe} ]; do sleep 0.01; done; cat {pipe}");
    let mut wait_for_write = Command::new("bash")
        .args(["-c", &wait_for_write])
        .spawn()
        .unwrap();
    assert!(
        timeout(HANG_TIMEOUT, wait_for_write.wait())
            .await
            .unwrap()
            .unwrap()
            .success()
    );
    let dir = one.dir.to_str().unwrap();
    env.run(&["fuse", "status", dir]).await.ok();
    env.run(&["fuse", "mount", dir])
        .await
        .fails("AlreadyExists", 4, &["fuse unmount"]);
    signal(&one.process, Signal::KILL);
    one.process.wait().await.unwrap();
    writer.kill().await.unwrap();
    // The mount point of a killed mount fails instead of hanging, and a new mount replaces it.
    let code = i32::from(arustio_types::ErrorKind::Unavailable.exit_code());
    env.run(&["fuse", "status", dir])
        .await
        .fails("Unavailable", code, &["has died"]);

    let mut command = env.command();
    command.env("XDG_CACHE_HOME", env.path("cache"));
    // No log filter may hide the notice.
    command.env("ARUSTIO_LOG", "error");
    command.args(["fuse", "mount", "--foreground", dir, "/data"]);
    command.stdout(Stdio::piped()).stderr(Stdio::piped());
    let mut next = command.spawn().unwrap();
    let mut stderr_lines = BufReader::new(next.stderr.take().unwrap()).lines();
    let line = timeout(HANG_TIMEOUT, stderr_lines.next_line())
        .await
        .unwrap()
        .unwrap()
        .unwrap();
    let next = FuseMount {
        dir: one.dir.clone(),
        process: next,
        ready_message: String::new(),
    };
    assert!(line.contains("/data/lost"), "{line}");
    let file = line.rsplit(' ').next().unwrap();
    assert_eq!(std::fs::read_to_string(file).unwrap(), "precious\n");
    drop(next);
}

#[tokio::test(flavor = "multi_thread")]
#[cfg_attr(lacks = "fuse", ignore = "needs FUSE")]
async fn file_never_disappears_while_it_is_repeatedly_replaced() {
    let env = TestEnv::mounted().await;
    let one = env.fuse("one").await;
    let other = env.fuse("other").await;
    one.stdout_of("echo 000 000 > f").await;
    let last = test_size(112, 160);
    let writes = format!(
        "for i in $(seq 101 {last}); do echo $i $i > t; mv t f; done; echo end end > t; mv t f"
    );
    let mut writes = one.script(&writes).spawn().unwrap();
    let reads =
        "while read -r a b < f; do [ \"$a\" = \"$b\" ]; [ $a = end ] && exit 0; done; exit 1";
    other.stdout_of(reads).await;
    assert!(
        timeout(HANG_TIMEOUT, writes.wait())
            .await
            .unwrap()
            .unwrap()
            .success()
    );
}

#[tokio::test(flavor = "multi_thread")]
#[cfg_attr(lacks = "fuse", ignore = "needs FUSE")]
async fn reader_of_a_large_file_sees_writes_by_other_processes() {
    let env = TestEnv::mounted().await;
    let other = env.fuse("other").await;
    for (name, options) in [("with", &[][..]), ("without", &["-o", "passthrough=no"])] {
        let mount = env.fuse_with(name, options).await;
        assert_eq!(
            mount.ready_message.contains("no passthrough"),
            !options.is_empty(),
            "{}",
            mount.ready_message
        );
        let script = "head -c 3000000 /dev/zero > f; exec 5< f; exec 6< f
            printf abc | dd of=f conv=notrunc bs=1 seek=2000000 status=none
            echo more >> f
            tail -c +2000001 <&5 | head -c 3; stat -L -c ' %s' /proc/self/fd/5; tail -c 5 <&6
            exec 7< f; cmp f /proc/self/fd/7; mv f g; echo new > f; tail -c 5 <&7
            truncate -s 7 g; exec 8< g; wc -c <&8; : > g; wc -c < g; cat f";
        let stdout = mount.stdout_of(script).await;
        assert_eq!(stdout, "abc 3000005\nmore\nmore\n7\n0\nnew", "{name}");
        assert_eq!(
            other.stdout_of("cat f; stat -c %s g; rm f g").await,
            "new\n0"
        );
    }
}

#[tokio::test(flavor = "multi_thread")]
#[cfg_attr(lacks = "fuse", ignore = "needs FUSE")]
async fn lock_excludes_others_until_its_holder_closes_the_file() {
    let env = TestEnv::mounted().await;
    let mount = env.fuse("one").await;
    let script = "for size in 10 2000000; do
            head -c $size /dev/zero > f
            exec 5< f; flock 5; flock -n f true && exit 1
            exec 5<&-; flock f true
            exec 6<> f; flock 6; flock -n f true && exit 1
            exec 6<&-
        done; echo held";
    assert_eq!(mount.stdout_of(script).await, "held");
}

#[tokio::test(flavor = "multi_thread")]
#[cfg_attr(lacks = "fuse", ignore = "needs FUSE")]
async fn common_unix_tools_work_on_the_mount() {
    let env = TestEnv::mounted().await;
    for name in ["src/a", "src/d/b", "src/d/with blank"] {
        env.file(name, name.repeat(1_000).as_bytes());
    }
    let one = env.fuse("one").await;
    let src = env.path("src").display().to_string();
    let open_files = soft_descriptor_limit() + test_size(1, 22);
    // Without a template, Git does not copy its sample hooks.
    let template = test_size("--template=", "");
    let scripts = [
        format!("cp -a {src} copy && diff -r {src} copy"),
        format!("tar cf t.tar -C {src} . && mkdir t && tar xf t.tar -C t && diff -r {src} t"),
        "echo abc > s && sed -i s/b/X/ s && [ $(cat s) = aXc ]".into(),
        "(echo a; echo b) > ab && [ \"$(cat ab)\" = $'a\\nb' ] && echo c >> ab && [ $(wc -l < ab) = 3 ]".into(),
        "dd if=/dev/zero of=z bs=1k count=10 && printf x | dd of=z bs=1 seek=5000 conv=notrunc \
         && [ $(stat -c %s z) = 10240 ] && [ \"$(tr -d '\\0' < z)\" = x ]"
            .into(),
        "exec 5<> gone; rm gone; echo still >&5; [ $(cat /proc/self/fd/5) = still ]; [ ! -e gone ]".into(),
        // Each Git command sends hundreds of requests, so each has its own timeout.
        format!("git init -q {template} g"),
        "cd g && git config user.email a@b && git config user.name n".into(),
        "cd g && echo 1 > f && git add . && git commit -qm one".into(),
        "cd g && git fsck".into(),
        format!("git clone -q {template} g h && diff g/f h/f"),
        format!(
            "mkdir m; cd m; for i in $(seq {open_files}); do exec {{fd}}> $i; echo $i >&$fd; done; \
             [ $(cat * | wc -l) = {open_files} ]; cd ..; rm -r m"
        ),
        "ln -s s link && [ $(readlink link) = s ] && [ $(cat link) = aXc ] && [ -L link ] && rm link"
            .into(),
        "ln s b; cmp s b; rm b; mkfifo p 2> /dev/null && exit 1; : > new; [ -f new ]".into(),
        "rm -rf copy t g h && [ \"$(ls | tr '\\n' ' ')\" = 'ab new s t.tar z ' ]".into(),
    ];
    for script in scripts {
        let output = one.run(&script).await;
        assert_eq!(output.code, 0, "{script}: {output:?}");
    }
    env.run(&["fuse", "unmount", one.dir.to_str().unwrap()])
        .await
        .ok();
    assert!(!arustio_fuse::is_mounted(&one.dir).unwrap());
}

#[tokio::test(flavor = "multi_thread")]
#[cfg_attr(lacks = "fuse", ignore = "needs FUSE")]
async fn rename_and_delete_work_while_files_are_being_written() {
    let env = TestEnv::mounted().await;
    let one = env.fuse("one").await;
    let other = env.fuse("other").await;
    let large = "head -c 20000000 /dev/zero";
    let scripts = [
        // A rejected operation changes nothing.
        "mkdir d; echo x > d/f; rmdir d 2> /dev/null && exit 1; [ $(cat d/f) = x ]".into(),
        "mkdir e; exec 5> e/f; rmdir e 2> /dev/null && exit 1; mv -T d e 2> /dev/null && exit 1; \
         echo y >&5; exec 5>&-; [ $(cat e/f) = y ]"
            .into(),
        // Part of each file is already being uploaded to the store.
        format!(
            "exec 5> f; {large} >&5; echo new > t; mv t f; echo more >&5; exec 5>&-; [ $(cat f) = new ]"
        ),
        format!(
            "exec 5> e/g; {large} >&5; mv e h; echo more >&5; exec 5>&-; [ $(stat -c %s h/g) = 20000005 ]"
        ),
        format!("exec 5> h/i; {large} >&5; rm h/i; echo more >&5; exec 5>&-; [ ! -e h/i ]"),
        format!(
            "exec 5> h/j; {large} >&5; mv h/j k; echo more >&5; exec 5>&-; [ $(stat -c %s k) = 20000005 ]"
        ),
        "[ \"$(find . -type f | sort | tr '\\n' ' ')\" = './d/f ./f ./h/f ./h/g ./k ' ]".into(),
    ];
    for script in scripts {
        let output = one.run(&script).await;
        assert_eq!(output.code, 0, "{script}: {output:?}");
    }
    let remote_view = other
        .stdout_of("cat f h/f; tail -c 5 h/g; tail -c 5 k; find . | wc -l")
        .await;
    assert_eq!(remote_view, "new\ny\nmore\nmore\n8");
}

#[tokio::test(flavor = "multi_thread")]
#[cfg_attr(lacks = "fuse", ignore = "needs FUSE")]
async fn attributes_seen_while_a_file_is_open_still_hold_after_close() {
    let env = TestEnv::mounted().await;
    let one = env.fuse("one").await;
    let other = env.fuse("other").await;
    let scripts = [
        "exec 5> f; echo x >&5; a=$(stat -c '%i %y %a %s' f); exec 5>&-; sleep 1.1; \
         [ \"$a\" = \"$(stat -c '%i %y %a %s' f)\" ]",
        "chmod 750 f; echo new > f; [ $(stat -c %a f) = 750 ]; sed -i s/new/newer/ f; [ $(stat -c %a f) = 750 ]",
        "mkdir d; chmod g+s d; mkdir d/e; [ -g d/e ]",
        // A change through an open descriptor does not affect the file that has since taken its
        // name.
        "echo a > o; exec 5< o; echo b > p; mv p o; chmod 600 /proc/self/fd/5; chmod 640 o; \
         [ $(stat -L -c %a-%h /proc/self/fd/5) = 600-0 ]; sleep 1.1; [ $(stat -c %a-%h o) = 640-1 ]; [ $(cat <&5) = a ]",
    ];
    for script in scripts {
        let output = one.run(script).await;
        assert_eq!(output.code, 0, "{script}: {output:?}");
    }
    // A read-only descriptor does not delay publishing, and its `fsync` publishes the writes made
    // through other descriptors.
    let pipe = env.path("pipe").display().to_string();
    let reads = format!(
        "mkfifo {pipe}; exec 5> g 6> h 7< g; echo closed >&5; echo safe >&6; exec 5>&-; sync h; echo > {pipe}; \
         cat {pipe}"
    );
    let mut reads = one.script(&reads).spawn().unwrap();
    let wait_and_read =
        format!("until [ -p {pipe} ]; do sleep 0.01; done; cat {pipe}; cat g h; echo > {pipe}");
    assert_eq!(other.stdout_of(&wait_and_read).await, "\nclosed\nsafe");
    assert!(
        timeout(HANG_TIMEOUT, reads.wait())
            .await
            .unwrap()
            .unwrap()
            .success()
    );
}

#[tokio::test(flavor = "multi_thread")]
#[cfg_attr(lacks = "fuse", ignore = "needs FUSE")]
async fn data_that_the_store_rejected_is_not_served_as_the_file_content() {
    let env = TestEnv::mounted().await;
    let one = env.fuse("one").await;
    one.stdout_of("echo old > f; cat f").await;
    let deny_rule = env
        .s3
        .faults()
        .add(FaultRule::new(FaultAction::Deny).on(S3Operation::PutObject));
    let output = one.run("exec 5<> f; echo bad >&5; cat f; sync f").await;
    assert_ne!(output.code, 0, "{output:?}");
    assert_eq!(output.stdout, "bad\n");
    let refused = one.run("cat f").await;
    assert!(
        refused.code != 0 && refused.stdout.is_empty(),
        "{refused:?}"
    );
    let last_error = |name: &str| {
        let mut text = [0; 2048];
        let read = rustix::fs::getxattr(one.dir.join(name), "user.arustio.error", &mut text[..]);
        read.map(|length| String::from_utf8_lossy(&text[..length]).into_owned())
    };
    one.run("echo never > new").await;
    assert!(
        last_error("f").unwrap().contains("s3:PutObject"),
        "{:?}",
        last_error("f")
    );
    assert!(
        last_error(".").unwrap().contains("/data/new"),
        "{:?}",
        last_error(".")
    );
    env.s3.faults().remove(deny_rule);
    let stored = env.fuse("two").await.stdout_of("cat f").await;
    assert_eq!(stored, "old");
    assert_eq!(one.stdout_of("echo new > f; cat f").await, "new");
    assert_eq!(last_error("f"), Err(rustix::io::Errno::NODATA));
}

#[tokio::test(flavor = "multi_thread")]
#[cfg_attr(lacks = "fuse", ignore = "needs FUSE")]
async fn log_that_stays_open_is_published_while_it_is_written() {
    let env = TestEnv::mounted().await;
    let one = env.fuse("one").await;
    let other = env.fuse("other").await;
    let mut writer = one
        .script("exec 5>> log 6> file; echo first >&5; echo half >&6; exec sleep 1000")
        .spawn()
        .unwrap();
    let seen = other
        .stdout_of("until [ -e log ]; do sleep 0.1; done; cat log; ls")
        .await;
    assert_eq!(seen, "first\nlog");
    writer.kill().await.unwrap();
    assert_eq!(one.stdout_of("cat file").await, "half");
}

#[tokio::test(flavor = "multi_thread")]
#[cfg_attr(lacks = "fuse", ignore = "needs FUSE")]
async fn failed_fuse_mount_reports_the_reason() {
    let env = TestEnv::mounted().await;
    env.put("/data/file", b"x").await;
    env.file("full/file", b"x");
    env.file("empty/keep/file", b"x");
    std::fs::create_dir(env.path("free")).unwrap();
    let cases = [
        ("full", "/data", "NotEmpty", 9, "not empty"),
        ("missing", "/data", "NotFound", 3, "create it first"),
        ("free", "/none", "NotFound", 3, "/none"),
        (
            "free",
            "/data/file",
            "NotADirectory",
            9,
            "its parent directory",
        ),
    ];
    for (dir, path, kind, code, expected_text) in cases {
        let dir = env.path(dir);
        let output = env
            .run(&["fuse", "mount", dir.to_str().unwrap(), path])
            .await;
        output.fails(kind, code, &[expected_text]);
    }
    let free = env.path("free").display().to_string();
    env.run(&["fuse", "mount", "-o", "nonsense", &free])
        .await
        .fails("InvalidArgument", 2, &["nonsense", "allow_other"]);
    env.run(&["fuse", "unmount", &free])
        .await
        .fails("NotFound", 3, &["not an Arustio mount"]);
}

#[tokio::test(flavor = "multi_thread")]
#[cfg_attr(lacks = "fuse", ignore = "needs FUSE")]
async fn background_mount_is_ready_on_return_and_closes_inherited_descriptors() {
    let env = TestEnv::mounted().await;
    let dir = env.path("one");
    std::fs::create_dir(&dir).unwrap();
    // The reader of the pipe sees end-of-file only if the mount closes its inherited copy.
    let script = "exec 7>&1; \"$0\" fuse mount \"$1\" /data; echo hello > \"$1/f\"";
    let mut command = env.program("bash");
    command.env("XDG_CACHE_HOME", env.path("cache"));
    command
        .args(["-euc", script, env!("CARGO_BIN_EXE_arustio-under-test")])
        .arg(&dir);
    let output = env.finish(command).await.ok();
    assert!(output.contains("Mounted /data at"), "{output}");
    assert_eq!(env.s3.backdoor().get(BUCKET, "f").unwrap(), "hello\n");
    env.run(&["fuse", "unmount", dir.to_str().unwrap()])
        .await
        .ok();
}

#[tokio::test(flavor = "multi_thread")]
#[cfg_attr(lacks = "fuse", ignore = "needs FUSE")]
async fn names_ttl_allows_stale_metadata_only_under_its_path() {
    let env = TestEnv::mounted().await;
    env.run(&["fs", "mkdir", "/data/rests", "/data/moves"])
        .await
        .ok();
    env.run(&["fs", "set-conf", "/data/rests", "names.ttl=1h"])
        .await
        .ok();
    let one = env.fuse("one").await;
    let other = env.fuse("other").await;
    one.stdout_of("echo old > rests/f; echo old > moves/f")
        .await;
    let both = "cat rests/f moves/f";
    let listed = format!("ls -l rests moves > /dev/null; {both}");
    assert_eq!(other.stdout_of(&listed).await, "old\nold");
    one.stdout_of("echo new > rests/f; echo new > moves/f")
        .await;
    assert_eq!(
        one.stdout_of(both).await,
        "new\nnew",
        "a mount should see its own changes"
    );
    assert_eq!(other.stdout_of(both).await, "old\nnew");
    let local_changes = "cd rests; ls; : > g; ls; mv g h; ls; rm f; ls";
    assert_eq!(
        one.stdout_of(local_changes).await.replace('\n', ""),
        "ffgfhh"
    );
}

#[tokio::test(flavor = "multi_thread")]
#[cfg_attr(lacks = "fuse", ignore = "needs FUSE")]
async fn token_option_authenticates_to_the_server_of_another_user() {
    let runtime = tempfile::tempdir().unwrap();
    let runtime_dir: &'static str = runtime.path().to_str().unwrap().to_owned().leak();
    let env = TestEnv::with_settings(vec![("XDG_RUNTIME_DIR", runtime_dir)].leak()).await;
    let mut owner_command = env.command();
    owner_command
        .env("XDG_RUNTIME_DIR", runtime_dir)
        .args(["fs", "mkdir", "/data"]);
    env.finish(owner_command).await.ok();
    let token = format!("token=@{runtime_dir}/arustio/{}.token", env.address);
    let one = env.fuse_with("one", &["-o", &token]).await;
    assert_eq!(one.stdout_of("mkdir d; ls").await, "d");
    let inline_token = env.run(&["fuse", "mount", "-o", "token=hush", "/"]).await;
    assert!(!format!("{inline_token:?}").contains("hush"));
    inline_token.fails("InvalidArgument", 2, &["token=@FILE"]);
}

#[tokio::test(flavor = "multi_thread")]
#[cfg_attr(lacks = "fuse-as-root", ignore = "needs FUSE and root")]
async fn fd_option_serves_a_descriptor_mounted_by_another_process() {
    let env = TestEnv::mounted().await;
    let script = "mkdir \"$1\"; exec 7<> /dev/fuse
        mount -i -t fuse -o fd=7,rootmode=40000,user_id=0,group_id=0 driver \"$1\"
        trap 'umount -clf \"$1\"' EXIT
        \"$0\" fuse mount --fd 7 \"$1\" /data; exec 7>&-; echo hello > \"$1/f\"";
    let mut command = env.program("bash");
    command.env("XDG_CACHE_HOME", env.path("cache"));
    command
        .args(["-euc", script, env!("CARGO_BIN_EXE_arustio-under-test")])
        .arg(env.path("one"));
    env.finish(command).await.ok();
    assert_eq!(env.s3.backdoor().get(BUCKET, "f").unwrap(), "hello\n");
    for number in ["0", "99"] {
        let output = env.run(&["fuse", "mount", "--fd", number, "/mnt"]).await;
        output.fails("InvalidArgument", 2, &["not an open /dev/fuse"]);
    }
}

#[tokio::test(flavor = "multi_thread")]
#[cfg_attr(lacks = "fuse", ignore = "needs FUSE")]
async fn edit_uploads_only_the_changed_parts_of_a_file() {
    let env = TestEnv::mounted().await;
    let one = env.fuse("one").await;
    let local_copy = env.path("twin");
    let both = format!("f {}", local_copy.display());
    one.stdout_of(&format!(
        "head -c 25M /dev/urandom | tee {both} > /dev/null"
    ))
    .await;
    let parts = async |change: &str| {
        env.s3.stats().reset();
        one.stdout_of(&format!("for f in {both}; do {change}; done"))
            .await;
        let stored = env.s3.backdoor().get(BUCKET, "f").unwrap();
        assert!(stored == std::fs::read(&local_copy).unwrap(), "{change}");
        let stats = env.s3.stats().snapshot();
        [S3Operation::UploadPart, S3Operation::UploadPartCopy].map(|kind| stats.requests(kind))
    };
    assert_eq!(parts("echo more >> $f").await, [1, 3]);
    let overwrite_at = |at| format!("printf xy | dd of=$f bs=1 seek={at} conv=notrunc status=none");
    assert_eq!(parts(&overwrite_at(9 << 20)).await, [1, 3]);
    assert_eq!(parts(&overwrite_at((16 << 20) - 1)).await, [2, 2]);
    assert_eq!(parts("truncate -s 17M $f").await, [0, 3]);
    let deny_copy = FaultRule::new(FaultAction::Deny).on(S3Operation::UploadPartCopy);
    env.s3.faults().add(deny_copy);
    assert_eq!(parts(&overwrite_at(0)).await, [3, 2]);
}

#[tokio::test(flavor = "multi_thread")]
#[cfg_attr(lacks = "fuse", ignore = "needs FUSE")]
async fn open_file_stays_readable_after_a_rename_moves_its_object() {
    let env = TestEnv::mounted().await;
    env.line("fs set-conf /data write.type=ASYNC_THROUGH")
        .await
        .ok();
    for key in ["d/before", "d/after"] {
        env.s3.backdoor().put(BUCKET, key, vec![7; 2 << 20]);
    }
    let one = env.fuse("one").await;
    let delay_copy = FaultRule::new(FaultAction::SlowDown).on(S3Operation::CopyObject);
    let delay_copy = env.s3.faults().add(delay_copy);
    let mut reader = one.script(
        "exec 5< d/before; mv d e; exec 6< e/after; echo; cat; cat <(cat <&5) - <&6 | wc -c",
    );
    let mut reader = reader
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .spawn()
        .unwrap();
    let mut lines = BufReader::new(reader.stdout.take().unwrap()).lines();
    with_timeout(lines.next_line()).await.unwrap();
    env.s3.faults().remove(delay_copy);
    eventually(async || {
        env.s3
            .backdoor()
            .list(BUCKET, "d/")
            .pop()
            .map_or(Ok(()), Err)
    })
    .await;
    drop(reader.stdin.take());
    assert_eq!(
        with_timeout(lines.next_line()).await.unwrap().unwrap(),
        "4194304"
    );
}

#[tokio::test(flavor = "multi_thread")]
#[cfg_attr(lacks = "fuse", ignore = "needs FUSE")]
async fn operations_do_not_wait_for_the_objects_of_a_renamed_tree() {
    let env = TestEnv::mounted().await;
    env.line("fs set-conf /data write.type=ASYNC_THROUGH")
        .await
        .ok();
    let store = env.s3.backdoor();
    let first = (0..256).map(|number| format!("d/a/{number}"));
    for key in first.chain(["d/z/1", "d/z/2", "d/z/3", "d/z/4", "few/f"].map(String::from)) {
        store.put(BUCKET, &key, format!("{key}\n"));
    }
    // Make both moves hang in the store, so that they stay pending. A copy that misses its deadline
    // is repeated in parts.
    for key in ["e/a/0", "some/f"] {
        for operation in [S3Operation::CopyObject, S3Operation::CreateMultipartUpload] {
            let rule = FaultRule::new(FaultAction::Hang).on(operation);
            env.s3.faults().add(rule.key_prefix(key));
        }
    }
    let one = env.fuse("one").await;
    let other = env.fuse("other").await;
    let script = "mv d e; mkdir -p d/z e/new; echo again > d/z/1; echo replaced > e/z/2; mv e/z/3 d/z/3
        rm e/z/4; echo new > e/new/f; mkdir e/gone; rmdir e/gone; mv few some; mkdir few; echo g > few/g";
    one.stdout_of(script).await;
    let seen = other
        .stdout_of("grep -r . d e/z e/new few some | sort")
        .await;
    let expected =
        "d/z/1:again d/z/3:d/z/3 e/new/f:new e/z/1:d/z/1 e/z/2:replaced few/g:g some/f:few/f";
    assert_eq!(seen.replace('\n', " "), expected);
    assert!(store.get(BUCKET, "d/a/0").is_some());
}

#[tokio::test(flavor = "multi_thread")]
#[cfg_attr(lacks = "fuse", ignore = "needs FUSE")]
async fn page_read_during_a_write_is_not_stale_after_the_write() {
    let env = TestEnv::mounted().await;
    let one = env.fuse("one").await;
    let script = "exec 5> f; printf 0 >&5
        (while [ ! -e ../end ]; do read -r _ < f || true; done) 5>&- &
        trap 'touch ../end; wait' EXIT
        all=0
        for n in $(seq 300); do
            printf $n >&5; all=$all$n
            read -r seen < f || true
            [ \"$seen\" = $all ] || echo $n
        done";
    assert_eq!(one.stdout_of(script).await, "");
}
