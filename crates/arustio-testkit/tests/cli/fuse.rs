//! The namespace as a directory: programs that know nothing of Arustio, on real mounts.
//!
//! A mount is a process of its own, and so is every program that uses one. Whatever hangs can be killed,
//! and the end of a mount's process ends its connection to the kernel.

use std::path::PathBuf;
use std::process::Stdio;
use std::time::Duration;

use arustio_testkit::s3::{FaultAction, FaultRule, S3Operation};
use arustio_testkit::test_cluster::{BUCKET, HANG_TIMEOUT, eventually, with_timeout};
use rustix::process::Signal;
use tokio::io::{AsyncBufReadExt as _, BufReader};
use tokio::process::{Child, Command};
use tokio::time::timeout;

use super::env::{Done, TestEnv, can_mount, signal};

/// A mounted directory, and the process that serves it.
struct Mounted {
    dir: PathBuf,
    process: Child,
    /// What it said when it was ready.
    first: String,
}

impl Drop for Mounted {
    fn drop(&mut self) {
        // Its process first: then nothing waits for an answer any more.
        let _ended = self.process.start_kill();
        let _gone = arustio_fuse::unmount(&self.dir, true);
    }
}

impl TestEnv {
    /// Mounts /data in a folder of the test.
    async fn fuse(&self, name: &str) -> Mounted {
        self.fuse_with(name, &[]).await
    }

    async fn fuse_with(&self, name: &str, options: &[&str]) -> Mounted {
        let dir = self.path(name);
        std::fs::create_dir_all(&dir).unwrap();
        // Few descriptors, as a login has them: it has to take more.
        let mut command = Command::new("bash");
        command.args(["-c", "ulimit -Sn 128; exec \"$0\" \"$@\""]);
        command.arg(env!("CARGO_BIN_EXE_arustio-under-test"));
        command
            .args(["fuse", "mount", "--foreground"])
            .args(options)
            .arg(&dir)
            .arg("/data");
        command
            .envs(self.environment())
            .env("XDG_CACHE_HOME", self.path("cache"));
        command.stdin(Stdio::null()).kill_on_drop(true);
        let mut process = command.stdout(Stdio::piped()).spawn().unwrap();
        let mut lines = BufReader::new(process.stdout.take().unwrap()).lines();
        let first = timeout(HANG_TIMEOUT, lines.next_line())
            .await
            .expect("it never mounted")
            .unwrap();
        Mounted {
            dir,
            process,
            first: first.expect("it said why on stderr"),
        }
    }
}

impl Mounted {
    fn script(&self, script: &str) -> Command {
        let mut command = Command::new("bash");
        command.args(["-euc", script]).current_dir(&self.dir);
        command.stdin(Stdio::null()).kill_on_drop(true);
        command
    }

    /// Runs a script in the directory, to its end.
    async fn run(&self, script: &str) -> Done {
        let output = timeout(HANG_TIMEOUT, self.script(script).output()).await;
        Done::of(
            output
                .unwrap_or_else(|_| panic!("it never ended: {script}"))
                .unwrap(),
        )
    }

    /// What a script prints that succeeds.
    async fn says(&self, script: &str) -> String {
        self.run(script).await.ok().trim_end().to_owned()
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn m1_an_open_sees_what_was_closed_anywhere_before() {
    if !can_mount() {
        return;
    }
    let env = TestEnv::mounted().await;
    let (one, other) = (env.fuse("one").await, env.fuse("other").await);
    for round in 0..10 {
        one.says(&format!("echo {round} > f")).await;
        assert_eq!(other.says("cat f").await, round.to_string());
        // A listing gives the kernel the name and what it leads to for a moment.
        let (next, listed) = (round + 100, "ls -l > /dev/null");
        let script = format!(
            "{listed}; : > {0}/seen; {listed}; cat f",
            env.folder.path().display()
        );
        other.says(listed).await;
        one.says(&format!("echo {next} > f")).await;
        assert_eq!(other.says(&script).await, next.to_string());
    }
    // One thread finds that a listed name is gone, and then opens one that was replaced.
    let script = format!(
        "cat f > g; ls -l > /dev/null; rm {0}/g; echo last > {0}/f; read a < g && exit 1; read a < f; echo $a",
        one.dir.display()
    );
    assert_eq!(other.says(&script).await, "last");
}

#[tokio::test(flavor = "multi_thread")]
async fn m2_attributes_that_are_changed_here_show_at_once_and_soon_elsewhere() {
    if !can_mount() {
        return;
    }
    let env = TestEnv::mounted().await;
    let (one, other) = (env.fuse("one").await, env.fuse("other").await);
    let shown = one
        .says("echo 12345 > f; chmod 640 f; touch -d @1000000000 f; truncate -s 3 f; stat -c '%s %a' f")
        .await;
    assert_eq!(shown, "3 640");
    let until = "until [ \"$(stat -c '%s %a' f)\" = '3 640' ]; do sleep 0.01; done; cat f";
    assert_eq!(other.says(until).await, "123");
    assert_eq!(
        one.says("mkdir d; mv d e; touch e/x; ls e; ls").await,
        "x\ne\nf"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn m3_others_see_a_file_whole_when_it_is_closed_and_its_own_mount_sees_every_write() {
    if !can_mount() {
        return;
    }
    let env = TestEnv::mounted().await;
    let (one, other) = (env.fuse("one").await, env.fuse("other").await);
    let go_on = env.path("go-on").display().to_string();
    let written = env.path("written").display().to_string();
    let writer = format!(
        "mkfifo {go_on} {written}; exec 5> f; echo first >&5; echo > {written}; cat {go_on}; \
         echo second >&5; exec 5>&-"
    );
    let mut writer = one.script(&writer).spawn().unwrap();
    let waits =
        format!("until [ -p {written} ]; do sleep 0.01; done; cat {written}; cat f; stat -c %s f");
    assert_eq!(one.says(&waits).await, "\nfirst\n6");
    assert_eq!(other.run("cat f").await.code, 1);
    assert!(env.s3.backdoor().list(BUCKET, "").is_empty());
    one.says(&format!("echo > {go_on}")).await;
    assert!(
        timeout(HANG_TIMEOUT, writer.wait())
            .await
            .unwrap()
            .unwrap()
            .success()
    );
    assert_eq!(other.says("cat f").await, "first\nsecond");
    assert_eq!(
        env.s3.backdoor().get(BUCKET, "f").unwrap(),
        "first\nsecond\n"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn m4_an_edit_replaces_only_the_version_that_was_opened() {
    if !can_mount() {
        return;
    }
    let env = TestEnv::mounted().await;
    let (one, other) = (env.fuse("one").await, env.fuse("other").await);
    one.says("echo old > f").await;
    // The file is modified in place, and another host replaces it before it is closed.
    let pipe = env.path("pipe").display().to_string();
    let edit = format!("mkfifo {pipe}; exec 5<> f; echo more >&5; cat {pipe}; exec 5>&-");
    let mut edit = one.script(&edit).spawn().unwrap();
    other
        .says(&format!(
            "until [ -p {pipe} ]; do sleep 0.01; done; echo new > f; echo > {pipe}"
        ))
        .await;
    timeout(HANG_TIMEOUT, edit.wait()).await.unwrap().unwrap();
    assert_eq!(other.says("cat f").await, "new");
    assert_eq!(one.says("cat f").await, "new");
    // Who wants nothing of what was there replaces whatever there is.
    one.says("echo last > f").await;
    assert_eq!(other.says("cat f").await, "last");
}

#[tokio::test(flavor = "multi_thread")]
async fn m5_what_a_dead_mount_has_not_published_is_named_by_the_next() {
    if !can_mount() {
        return;
    }
    let env = TestEnv::mounted().await;
    let mut one = env.fuse("one").await;
    assert!(one.first.contains("Mounted /data at"), "{}", one.first);
    let pipe = env.path("pipe").display().to_string();
    let writer =
        format!("mkfifo {pipe}; exec 5> lost; echo precious >&5; echo > {pipe}; exec sleep 1000");
    let mut writer = one.script(&writer).spawn().unwrap();
    let there = format!("until [ -p {pipe} ]; do sleep 0.01; done; cat {pipe}");
    let mut there = Command::new("bash").args(["-c", &there]).spawn().unwrap();
    assert!(
        timeout(HANG_TIMEOUT, there.wait())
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
    // A dead mount point answers, and the next mount takes its place.
    let code = i32::from(arustio_types::ErrorKind::Unavailable.exit_code());
    env.run(&["fuse", "status", dir])
        .await
        .fails("Unavailable", code, &["has died"]);

    let mut command = env.command();
    command.env("XDG_CACHE_HOME", env.path("cache"));
    command.args(["fuse", "mount", "--foreground", dir, "/data"]);
    command.stdout(Stdio::piped()).stderr(Stdio::piped());
    let mut next = command.spawn().unwrap();
    let mut said = BufReader::new(next.stderr.take().unwrap()).lines();
    let line = timeout(HANG_TIMEOUT, said.next_line())
        .await
        .unwrap()
        .unwrap()
        .unwrap();
    let next = Mounted {
        dir: one.dir.clone(),
        process: next,
        first: String::new(),
    };
    assert!(line.contains("/data/lost"), "{line}");
    let file = line.rsplit(' ').next().unwrap();
    assert_eq!(std::fs::read_to_string(file).unwrap(), "precious\n");
    drop(next);
}

#[tokio::test(flavor = "multi_thread")]
async fn m6_a_file_that_is_replaced_all_the_time_is_always_there() {
    if !can_mount() {
        return;
    }
    let env = TestEnv::mounted().await;
    let (one, other) = (env.fuse("one").await, env.fuse("other").await);
    one.says("echo 000 000 > f").await;
    let writes =
        "for i in $(seq 101 160); do echo $i $i > t; mv t f; done; echo end end > t; mv t f";
    let mut writes = one.script(writes).spawn().unwrap();
    let reads =
        "while read -r a b < f; do [ \"$a\" = \"$b\" ]; [ $a = end ] && exit 0; done; exit 1";
    other.says(reads).await;
    assert!(
        timeout(HANG_TIMEOUT, writes.wait())
            .await
            .unwrap()
            .unwrap()
            .success()
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn m3_who_reads_a_large_file_sees_what_others_write_into_it() {
    if !can_mount() {
        return;
    }
    let env = TestEnv::mounted().await;
    let other = env.fuse("other").await;
    for (name, options) in [("with", &[][..]), ("without", &["-o", "passthrough=no"])] {
        let mount = env.fuse_with(name, options).await;
        if !options.is_empty() {
            assert!(mount.first.contains("no passthrough"), "{}", mount.first);
        }
        let script = "head -c 3000000 /dev/zero > f; exec 5< f; exec 6< f
            printf abc | dd of=f conv=notrunc bs=1 seek=2000000 status=none
            echo more >> f
            tail -c +2000001 <&5 | head -c 3; stat -L -c ' %s' /proc/self/fd/5; tail -c 5 <&6
            exec 7< f; cmp f /proc/self/fd/7; mv f g; echo new > f; tail -c 5 <&7
            truncate -s 7 g; exec 8< g; wc -c <&8; : > g; wc -c < g; cat f";
        let said = mount.says(script).await;
        assert_eq!(said, "abc 3000005\nmore\nmore\n7\n0\nnew", "{name}");
        assert_eq!(other.says("cat f; stat -c %s g; rm f g").await, "new\n0");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn m8_a_lock_keeps_others_out_until_its_holder_closes_the_file() {
    if !can_mount() {
        return;
    }
    let env = TestEnv::mounted().await;
    let mount = env.fuse("one").await;
    let script = "for size in 10 2000000; do
            head -c $size /dev/zero > f
            exec 5< f; flock 5; flock -n f true && exit 1
            exec 5<&-; flock -n f true
            exec 6<> f; flock 6; flock -n f true && exit 1
            exec 6<&-
        done; echo held";
    assert_eq!(mount.says(script).await, "held");
}

#[tokio::test(flavor = "multi_thread")]
async fn programs_that_everybody_has_work_in_the_directory() {
    if !can_mount() {
        return;
    }
    let env = TestEnv::mounted().await;
    for name in ["src/a", "src/d/b", "src/d/with blank"] {
        env.file(name, name.repeat(1_000).as_bytes());
    }
    let one = env.fuse("one").await;
    let src = env.path("src").display().to_string();
    let scripts = [
        format!("cp -a {src} copy && diff -r {src} copy"),
        format!("tar cf t.tar -C {src} . && mkdir t && tar xf t.tar -C t && diff -r {src} t"),
        "echo abc > s && sed -i s/b/X/ s && [ $(cat s) = aXc ]".into(),
        "(echo a; echo b) > ab && [ \"$(cat ab)\" = $'a\\nb' ] && echo c >> ab && [ $(wc -l < ab) = 3 ]".into(),
        "dd if=/dev/zero of=z bs=1k count=10 && printf x | dd of=z bs=1 seek=5000 conv=notrunc \
         && [ $(stat -c %s z) = 10240 ] && [ \"$(tr -d '\\0' < z)\" = x ]"
            .into(),
        "exec 5<> gone; rm gone; echo still >&5; [ $(cat /proc/self/fd/5) = still ]; [ ! -e gone ]".into(),
        "git init -q g && cd g && git config user.email a@b && git config user.name n && echo 1 > f \
         && git add . && git commit -qm one && git fsck && cd .. && git clone -q g h && diff g/f h/f"
            .into(),
        "mkdir m; cd m; for i in {1..150}; do exec {fd}> $i; echo $i >&$fd; done; [ $(cat * | wc -l) = 150 ]; cd ..; \
         rm -r m"
            .into(),
        "ln -s s link && [ $(readlink link) = s ] && [ $(cat link) = aXc ] && [ -L link ] && rm link"
            .into(),
        "ln a b 2> /dev/null && exit 1; mkfifo p 2> /dev/null && exit 1; : > new; [ -f new ]".into(),
        "rm -rf copy t g h && [ \"$(ls | tr '\\n' ' ')\" = 'ab new s t.tar z ' ]".into(),
    ];
    for script in scripts {
        let done = one.run(&script).await;
        assert_eq!(done.code, 0, "{script}: {done:?}");
    }
    env.run(&["fuse", "unmount", one.dir.to_str().unwrap()])
        .await
        .ok();
    assert!(!arustio_fuse::is_mounted(&one.dir).unwrap());
}

#[tokio::test(flavor = "multi_thread")]
async fn names_move_and_go_while_files_below_them_are_written() {
    if !can_mount() {
        return;
    }
    let env = TestEnv::mounted().await;
    let (one, other) = (env.fuse("one").await, env.fuse("other").await);
    let large = "head -c 20000000 /dev/zero";
    let scripts = [
        // What is refused changes nothing.
        "mkdir d; echo x > d/f; rmdir d 2> /dev/null && exit 1; [ $(cat d/f) = x ]".into(),
        "mkdir e; exec 5> e/f; rmdir e 2> /dev/null && exit 1; mv -T d e 2> /dev/null && exit 1; \
         echo y >&5; exec 5>&-; [ $(cat e/f) = y ]"
            .into(),
        // A part of each file is on its way to the store.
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
        let done = one.run(&script).await;
        assert_eq!(done.code, 0, "{script}: {done:?}");
    }
    let there = other
        .says("cat f h/f; tail -c 5 h/g; tail -c 5 k; find . | wc -l")
        .await;
    assert_eq!(there, "new\ny\nmore\nmore\n8");
}

#[tokio::test(flavor = "multi_thread")]
async fn what_a_program_saw_of_its_file_is_true_after_it_has_closed_it() {
    if !can_mount() {
        return;
    }
    let env = TestEnv::mounted().await;
    let (one, other) = (env.fuse("one").await, env.fuse("other").await);
    let scripts = [
        "exec 5> f; echo x >&5; a=$(stat -c '%i %y %a %s' f); exec 5>&-; sleep 1.1; \
         [ \"$a\" = \"$(stat -c '%i %y %a %s' f)\" ]",
        "chmod 750 f; echo new > f; [ $(stat -c %a f) = 750 ]; sed -i s/new/newer/ f; [ $(stat -c %a f) = 750 ]",
        "mkdir d; chmod g+s d; mkdir d/e; [ -g d/e ]",
        // What is done to an open file is done to none that has its name by now.
        "echo a > o; exec 5< o; echo b > p; mv p o; chmod 600 /proc/self/fd/5; chmod 640 o; \
         [ $(stat -L -c %a-%h /proc/self/fd/5) = 600-0 ]; sleep 1.1; [ $(stat -c %a-%h o) = 640-1 ]; [ $(cat <&5) = a ]",
    ];
    for script in scripts {
        let done = one.run(script).await;
        assert_eq!(done.code, 0, "{script}: {done:?}");
    }
    // Who only reads it holds up nobody, and may ask for the bytes of others to be made safe.
    let pipe = env.path("pipe").display().to_string();
    let reads = format!(
        "mkfifo {pipe}; exec 5> g 6> h 7< g; echo closed >&5; echo safe >&6; exec 5>&-; sync h; echo > {pipe}; \
         cat {pipe}"
    );
    let mut reads = one.script(&reads).spawn().unwrap();
    let there =
        format!("until [ -p {pipe} ]; do sleep 0.01; done; cat {pipe}; cat g h; echo > {pipe}");
    assert_eq!(other.says(&there).await, "\nclosed\nsafe");
    assert!(
        timeout(HANG_TIMEOUT, reads.wait())
            .await
            .unwrap()
            .unwrap()
            .success()
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn bytes_that_the_store_refused_are_not_taken_for_the_file() {
    if !can_mount() {
        return;
    }
    let env = TestEnv::mounted().await;
    let one = env.fuse("one").await;
    one.says("echo old > f; cat f").await;
    let refused = env
        .s3
        .faults()
        .add(FaultRule::new(FaultAction::Deny).on(S3Operation::PutObject));
    let done = one.run("exec 5<> f; echo bad >&5; cat f; sync f").await;
    assert_ne!(done.code, 0, "{done:?}");
    assert_eq!(done.out, "bad\n");
    assert_eq!(one.says("cat f").await, "old");
    let why = |name: &str| {
        let mut text = [0; 2048];
        let read = rustix::fs::getxattr(one.dir.join(name), "user.arustio.error", &mut text[..]);
        read.map(|length| String::from_utf8_lossy(&text[..length]).into_owned())
    };
    one.run("echo never > new").await;
    assert!(why("f").unwrap().contains("s3:PutObject"), "{:?}", why("f"));
    assert!(why(".").unwrap().contains("/data/new"), "{:?}", why("."));
    env.s3.faults().remove(refused);
    assert_eq!(
        one.says("cat f; echo more >> f; cat f").await,
        "old\nold\nmore"
    );
    assert_eq!(why("f"), Err(rustix::io::Errno::NODATA));
}

#[tokio::test(flavor = "multi_thread")]
async fn m7_a_log_that_nobody_closes_is_published_while_it_is_written() {
    if !can_mount() {
        return;
    }
    let env = TestEnv::mounted().await;
    let (one, other) = (env.fuse("one").await, env.fuse("other").await);
    let mut writer = one
        .script("exec 5>> log 6> file; echo first >&5; echo half >&6; exec sleep 1000")
        .spawn()
        .unwrap();
    let seen = other
        .says("until [ -e log ]; do sleep 0.1; done; cat log; ls")
        .await;
    assert_eq!(seen, "first\nlog");
    writer.kill().await.unwrap();
    assert_eq!(one.says("cat file").await, "half");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_mount_says_why_it_cannot_be() {
    if !can_mount() {
        return;
    }
    let env = TestEnv::mounted().await;
    env.put("/data/file", b"x").await;
    env.file("full/file", b"x");
    env.file("empty/keep/file", b"x");
    std::fs::create_dir(env.path("free")).unwrap();
    let cases = [
        ("full", "/data", "NotEmpty", 9, "not empty"),
        ("missing", "/data", "NotFound", 3, "make it first"),
        ("free", "/none", "NotFound", 3, "/none"),
        (
            "free",
            "/data/file",
            "NotADirectory",
            9,
            "its parent directory",
        ),
    ];
    for (dir, path, kind, code, words) in cases {
        let dir = env.path(dir);
        let done = env
            .run(&["fuse", "mount", dir.to_str().unwrap(), path])
            .await;
        done.fails(kind, code, &[words]);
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
async fn a_mount_in_the_background_is_ready_when_it_returns_and_keeps_nothing_open() {
    if !can_mount() {
        return;
    }
    let env = TestEnv::mounted().await;
    let dir = env.path("one");
    std::fs::create_dir(&dir).unwrap();
    // Whoever reads the pipe sees its end only if the mount does not keep it.
    let script = "exec 7>&1; \"$0\" fuse mount \"$1\" /data; echo hello > \"$1/f\"";
    let mut command = Command::new("bash");
    command
        .envs(env.environment())
        .env("XDG_CACHE_HOME", env.path("cache"));
    command
        .args(["-euc", script, env!("CARGO_BIN_EXE_arustio-under-test")])
        .arg(&dir);
    let done = env.finish(command).await.ok();
    assert!(done.contains("Mounted /data at"), "{done}");
    assert_eq!(env.s3.backdoor().get(BUCKET, "f").unwrap(), "hello\n");
    env.run(&["fuse", "unmount", dir.to_str().unwrap()])
        .await
        .ok();
}

#[tokio::test(flavor = "multi_thread")]
async fn m9_in_a_tree_that_rests_names_are_as_old_as_was_allowed() {
    if !can_mount() {
        return;
    }
    let env = TestEnv::mounted().await;
    env.run(&["fs", "mkdir", "/data/rests", "/data/moves"])
        .await
        .ok();
    env.run(&["fs", "set-conf", "/data/rests", "names.ttl=1h"])
        .await
        .ok();
    let (one, other) = (env.fuse("one").await, env.fuse("other").await);
    one.says("echo old > rests/f; echo old > moves/f").await;
    let both = "cat rests/f moves/f";
    let listed = format!("ls -l rests moves > /dev/null; {both}");
    assert_eq!(other.says(&listed).await, "old\nold");
    one.says("echo new > rests/f; echo new > moves/f").await;
    assert_eq!(one.says(both).await, "new\nnew", "its own changes show");
    assert_eq!(other.says(both).await, "old\nnew");
    let own = "cd rests; ls; : > g; ls; mv g h; ls; rm f; ls";
    assert_eq!(one.says(own).await.replace('\n', ""), "ffgfhh");
}

#[tokio::test(flavor = "multi_thread")]
async fn the_server_of_another_user_is_shown_the_token_that_is_named() {
    if !can_mount() {
        return;
    }
    let runtime = tempfile::tempdir().unwrap();
    let folder: &'static str = runtime.path().to_str().unwrap().to_owned().leak();
    let env = TestEnv::with(vec![("XDG_RUNTIME_DIR", folder)].leak()).await;
    let mut own = env.command();
    own.env("XDG_RUNTIME_DIR", folder)
        .args(["fs", "mkdir", "/data"]);
    env.finish(own).await.ok();
    let token = format!("token=@{folder}/arustio/{}.token", env.address);
    let one = env.fuse_with("one", &["-o", &token]).await;
    assert_eq!(one.says("mkdir d; ls").await, "d");
    let typed = env.run(&["fuse", "mount", "-o", "token=hush", "/"]).await;
    assert!(!format!("{typed:?}").contains("hush"));
    typed.fails("InvalidArgument", 2, &["token=@FILE"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_descriptor_that_somebody_else_has_mounted_is_served() {
    // Only root mounts without the helper.
    if !can_mount() || !rustix::process::geteuid().is_root() {
        return;
    }
    let env = TestEnv::mounted().await;
    let script = "mkdir \"$1\"; exec 7<> /dev/fuse
        mount -i -t fuse -o fd=7,rootmode=40000,user_id=0,group_id=0 driver \"$1\"
        trap 'umount -clf \"$1\"' EXIT
        \"$0\" fuse mount --fd 7 \"$1\" /data; exec 7>&-; echo hello > \"$1/f\"";
    let mut command = Command::new("bash");
    command
        .envs(env.environment())
        .env("XDG_CACHE_HOME", env.path("cache"));
    command
        .args(["-euc", script, env!("CARGO_BIN_EXE_arustio-under-test")])
        .arg(env.path("one"));
    env.finish(command).await.ok();
    assert_eq!(env.s3.backdoor().get(BUCKET, "f").unwrap(), "hello\n");
    for number in ["0", "99"] {
        let done = env.run(&["fuse", "mount", "--fd", number, "/mnt"]).await;
        done.fails("InvalidArgument", 2, &["not an open /dev/fuse"]);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn only_the_parts_of_a_file_that_have_changed_are_sent_again() {
    if !can_mount() {
        return;
    }
    let env = TestEnv::mounted().await;
    let (one, twin) = (env.fuse("one").await, env.path("twin"));
    let both = format!("f {}", twin.display());
    one.says(&format!(
        "head -c 25M /dev/urandom | tee {both} > /dev/null"
    ))
    .await;
    let parts = async |change: &str| {
        env.s3.stats().reset();
        one.says(&format!("for f in {both}; do {change}; done"))
            .await;
        let stored = env.s3.backdoor().get(BUCKET, "f").unwrap();
        assert!(stored == std::fs::read(&twin).unwrap(), "{change}");
        let seen = env.s3.stats().snapshot();
        [S3Operation::UploadPart, S3Operation::UploadPartCopy].map(|kind| seen.requests(kind))
    };
    assert_eq!(parts("echo more >> $f").await, [1, 3]);
    let poke = |at| format!("printf xy | dd of=$f bs=1 seek={at} conv=notrunc status=none");
    assert_eq!(parts(&poke(9 << 20)).await, [1, 3]);
    assert_eq!(parts(&poke((16 << 20) - 1)).await, [2, 2]);
    assert_eq!(parts("truncate -s 17M $f").await, [0, 3]);
    let refusal = FaultRule::new(FaultAction::Deny).on(S3Operation::UploadPartCopy);
    env.s3.faults().add(refusal);
    assert_eq!(parts(&poke(0)).await, [3, 2]);
}

#[tokio::test(flavor = "multi_thread")]
async fn r1_an_open_file_is_read_on_when_its_object_has_followed_a_move() {
    if !can_mount() {
        return;
    }
    let env = TestEnv::mounted().await;
    for key in ["d/before", "d/after"] {
        env.s3.backdoor().put(BUCKET, key, vec![7; 2 << 20]);
    }
    let one = env.fuse("one").await;
    let not_yet = FaultRule::new(FaultAction::SlowDown).on(S3Operation::CopyObject);
    let not_yet = env.s3.faults().add(not_yet);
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
    env.s3.faults().remove(not_yet);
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
async fn p2_nobody_waits_for_the_objects_of_a_tree_that_was_moved() {
    if !can_mount() {
        return;
    }
    let env = TestEnv::mounted().await;
    let store = env.s3.backdoor();
    let first = (0..256).map(|number| format!("d/a/{number}"));
    for key in first.chain(["d/z/1", "d/z/2", "d/z/3", "d/z/4", "few/f"].map(String::from)) {
        store.put(BUCKET, &key, format!("{key}\n"));
    }
    // Neither move ever ends.
    for key in ["e/a/0", "some/f"] {
        let rule = FaultRule::new(FaultAction::Hang).on(S3Operation::CopyObject);
        env.s3.faults().add(rule.key_prefix(key));
    }
    let (one, other) = (env.fuse("one").await, env.fuse("other").await);
    let script = "mv d e; mkdir -p d/z e/new; echo again > d/z/1; echo replaced > e/z/2; mv e/z/3 d/z/3
        rm e/z/4; echo new > e/new/f; mkdir e/gone; rmdir e/gone; mv few some; mkdir few; echo g > few/g";
    one.says(script).await;
    let seen = other.says("grep -r . d e/z e/new few some | sort").await;
    let expected =
        "d/z/1:again d/z/3:d/z/3 e/new/f:new e/z/1:d/z/1 e/z/2:replaced few/g:g some/f:few/f";
    assert_eq!(seen.replace('\n', " "), expected);
    assert!(store.get(BUCKET, "d/a/0").is_some());
}

#[tokio::test(flavor = "multi_thread")]
async fn small_files_that_are_read_as_a_set_are_fetched_ahead_of_their_program() {
    if !can_mount() {
        return;
    }
    let env = TestEnv::mounted().await;
    for number in 100..200 {
        env.s3
            .backdoor()
            .put(BUCKET, &format!("set/{number}"), format!("{number}\n"));
    }
    let one = env.fuse("one").await;
    let distant =
        FaultRule::new(FaultAction::Delay(Duration::from_millis(15))).on(S3Operation::GetObject);
    let fetched = env.s3.faults().add(distant.clone().key_prefix("set/100"));
    env.s3.faults().add(distant);
    one.says("cat set/1[4-9]?").await;
    eventually(async || {
        (env.s3.faults().hits(fetched) > 0)
            .then_some(())
            .ok_or("not fetched")
    })
    .await;
    one.says("cat set/* | cmp - <(seq 100 199)").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn m3_no_page_that_is_read_during_a_write_outlives_it() {
    if !can_mount() {
        return;
    }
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
    assert_eq!(one.says(script).await, "");
}
