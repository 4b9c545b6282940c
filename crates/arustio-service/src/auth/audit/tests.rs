//! Tests of the audit log's format and bounds.

use std::fs;
use std::os::unix::fs::MetadataExt as _;

use arustio_types::ByteSize;
use arustio_types::meta::command::Principal;
use arustio_types::time::ManualClock;
use serde_json::{Value, json};
use tempfile::TempDir;

use super::*;

const FILE_SIZE: ByteSize = ByteSize::kib(256);

struct Fixture {
    dir: TempDir,
    audit: Audit,
    dropped: Counter,
}

impl Fixture {
    /// Opens a log whose writer is not running, as if the disk had stalled.
    fn open() -> (Self, AuditWriter) {
        let dir = tempfile::tempdir().unwrap();
        let config = AuditConfig {
            file_size: FILE_SIZE,
            rotated_files: 2,
            ..AuditConfig::default()
        };
        let clock = Arc::new(ManualClock::new(Timestamp::from_millis(1_500)));
        let dropped = Counter::default();
        let opened = Audit::open(&config, dir.path(), clock, dropped.clone());
        let (audit, writer) = opened.unwrap().unwrap();
        let fixture = Self {
            dir,
            audit,
            dropped,
        };
        (fixture, writer)
    }

    fn lines(&self, name: &str) -> Vec<Value> {
        let text = fs::read_to_string(self.dir.path().join(name)).unwrap();
        assert!(text.lines().all(|line| line.len() <= 3 << 10));
        let lines = text.lines();
        lines.map(|line| line.parse().unwrap()).collect()
    }

    /// Returns the names of all files, after checking their size and mode.
    fn files(&self) -> Vec<String> {
        let mut names = Vec::new();
        for entry in fs::read_dir(self.dir.path()).unwrap() {
            let entry = entry.unwrap();
            let metadata = entry.metadata().unwrap();
            assert!(metadata.len() <= FILE_SIZE.get());
            assert_eq!(metadata.mode() & 0o777, 0o600);
            names.push(entry.file_name().into_string().unwrap());
        }
        names.sort();
        names
    }
}

async fn drain(writer: AuditWriter) {
    let stop = CancellationToken::new();
    stop.cancel();
    writer.run(stop).await;
}

fn user(name: &str) -> Caller {
    Caller {
        principal: Principal {
            user: name.to_owned(),
            groups: Vec::new(),
            authority: Authority::User,
        },
        peer: "10.0.0.7:4000".parse().unwrap(),
    }
}

#[tokio::test]
async fn each_record_is_one_bounded_json_line() {
    let (log, writer) = Fixture::open();
    log.audit
        .record(&user("ann"), "mkdir", "/a\nb", AuditOutcome::Ok);
    let long = "\u{1}".repeat(100_000);
    log.audit.record_denial(&user(&long), &long, &long, &long);
    let wide = format!("a{}", "€".repeat(10_000));
    log.audit
        .record(&user("ann"), "mkdir", &wide, AuditOutcome::Ok);
    drop(
        log.audit
            .start(Privilege::Write, &user("ann"), "delete", "/a".to_owned()),
    );
    drain(writer).await;
    let lines = log.lines(FILE_NAME);
    let expected = json!({
        "time": "1970-01-01T00:00:01.500Z", "user": "ann", "auth": "token",
        "peer": "10.0.0.7:4000", "action": "mkdir", "target": "/a\nb", "outcome": "ok",
    });
    assert_eq!(lines[0], expected);
    assert_eq!(lines[1]["outcome"], "denied");
    assert!(lines[2]["target"].as_str().unwrap().ends_with("€..."));
    assert_eq!(lines[3]["outcome"], "unknown");
}

#[tokio::test]
async fn rotation_bounds_the_log_and_keeps_the_newest_records() {
    let (log, writer) = Fixture::open();
    for number in 0..20_000 {
        let target = format!("/{number}");
        log.audit.record_as(
            Privilege::Write,
            &user("ann"),
            "mkdir",
            &target,
            AuditOutcome::Ok,
        );
    }
    drain(writer).await;
    assert_eq!(log.files(), ["audit.log", "audit.log.1", "audit.log.2"]);
    let files = log.files().into_iter().rev();
    let lines: Vec<_> = files.flat_map(|name| log.lines(&name)).collect();
    for (line, number) in lines.iter().rev().zip((0..20_000).rev()) {
        assert_eq!(line["target"], format!("/{number}"));
    }
    assert_eq!(log.dropped.get(), 0);
}

#[tokio::test]
async fn a_flood_of_denials_displaces_no_other_record_and_its_losses_are_counted() {
    let (log, writer) = Fixture::open();
    log.audit.record_as(
        Privilege::Write,
        &user("ann"),
        "mkdir",
        "/1",
        AuditOutcome::Ok,
    );
    for caller in [user(""), user("mallory")] {
        for _ in 0..MAX_QUEUED_RECORDS {
            log.audit
                .record(&caller, "query", "/", AuditOutcome::Denied);
        }
    }
    log.audit.record_as(
        Privilege::Write,
        &user("ann"),
        "mkdir",
        "/2",
        AuditOutcome::Ok,
    );
    drain(writer).await;
    let expected = ["audit.log", "audit.log.denials", "audit.log.denials.1"];
    assert_eq!(log.files(), expected);
    let lines = log.lines(FILE_NAME);
    let count = |user: &str| lines.iter().filter(|line| line["user"] == user).count();
    assert_eq!(count("ann"), 2);
    assert_eq!(count("anonymous"), MAX_ANONYMOUS_RECORDS as usize);
    let queued_denials = MAX_QUEUED_RECORDS / 2 - 1;
    let dropped = (2 * MAX_QUEUED_RECORDS - queued_denials) as u64;
    assert_eq!(log.dropped.get(), dropped);
    let mut all = lines.iter().cloned().chain(log.lines("audit.log.denials"));
    let report = all.find(|line| line["action"] == "audit.dropped");
    assert_eq!(report.unwrap()["count"], dropped);
}

#[tokio::test]
async fn a_flood_displaces_no_record_of_a_higher_privilege() {
    use Privilege::{Admin, None, Read, Write};
    for flood in [None, Read, Write] {
        let (log, writer) = Fixture::open();
        let higher = [Read, Write, Admin].into_iter();
        let higher: Vec<_> = higher.filter(|privilege| *privilege > flood).collect();
        let record_higher = |target| {
            for privilege in &higher {
                log.audit
                    .record_as(*privilege, &user("ann"), "action", target, AuditOutcome::Ok);
            }
        };
        record_higher("before");
        for _ in 0..MAX_QUEUED_RECORDS {
            log.audit
                .record_as(flood, &user("mallory"), "action", "/", AuditOutcome::Ok);
        }
        record_higher("after");
        drain(writer).await;
        let name = if flood == Write {
            "audit.log.admin"
        } else {
            FILE_NAME
        };
        let retained = log
            .lines(name)
            .into_iter()
            .filter(|line| line["user"] == "ann");
        assert_eq!(retained.count(), 2 * higher.len(), "{flood:?}");
        assert!(log.files().iter().any(|name| name.ends_with(".1")));
    }
}

#[test]
fn lines_that_cannot_be_written_are_counted_and_the_log_recovers() {
    let (log, mut writer) = Fixture::open();
    fs::remove_dir_all(log.dir.path()).unwrap();
    writer.files.append(Privilege::Write, b"1\n");
    assert_eq!(writer.files.flush(), 1);
    fs::create_dir(log.dir.path()).unwrap();
    writer.files.append(Privilege::Write, b"2\n");
    assert_eq!(writer.files.flush(), 0);
    assert_eq!(log.lines(FILE_NAME), [json!(2)]);
}

#[tokio::test]
async fn other_mounts_do_not_displace_the_reads_of_an_audited_mount() {
    let (fixture, writer) = Fixture::open();
    let record = |privilege, target: &str| {
        let audit = &fixture.audit;
        audit.record_as(privilege, &user("ann"), "open", target, AuditOutcome::Ok);
    };
    record(Privilege::AuditedRead, "/evidence");
    for privilege in [Privilege::Read, Privilege::Write].repeat(500) {
        record(privilege, &"x".repeat(MAX_TARGET_BYTES));
    }
    drain(writer).await;
    assert_ne!(fixture.lines("audit.log.2")[0]["target"], "/evidence");
    assert_eq!(fixture.lines("audit.log.opens")[0]["target"], "/evidence");
}

#[tokio::test(start_paused = true)]
async fn opens_wait_for_a_slow_log_instead_of_being_dropped() {
    let (fixture, writer) = Fixture::open();
    let audit = &fixture.audit;
    while timeout(REPORT_INTERVAL, audit.wait_for_room())
        .await
        .is_ok()
    {
        audit.record_as(
            Privilege::AuditedRead,
            &user("ann"),
            "open",
            "/f",
            AuditOutcome::Ok,
        );
        assert_eq!(fixture.dropped.get(), 0);
    }
    drain(writer).await;
    audit.wait_for_room().await;
}
