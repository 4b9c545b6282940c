//! Tests of how the ledger counts reports and bounds its memory.

use arustio_proto::common::v1::Caller;

use super::*;
use crate::usage::clients::{MAX_CLIENTS, MAX_LISTED_CLIENTS};

fn ledger() -> (Ledger, Instant) {
    let now = Instant::now();
    (Ledger::new(now), now)
}

/// Returns a report that `client` has read `cache_bytes` from `mount` in five seconds.
fn report(client: u128, sequence: u64, mount: u64, cache_bytes: u64) -> wire::ReportUsageRequest {
    let usage = Some(wire::ClientUsage {
        cache_bytes,
        ..wire::ClientUsage::default()
    });
    wire::ReportUsageRequest {
        caller: Some(Caller {
            client: Some(client.into()),
            request: 0,
        }),
        sequence,
        mounts: vec![wire::MountUsage { mount, usage }],
        period: Some(Duration::from_secs(5).into()),
        ..wire::ReportUsageRequest::default()
    }
}

#[test]
fn a_repeated_report_is_counted_once() {
    let (mut ledger, now) = ledger();
    for (user, sequence) in [("ann", 1), ("ann", 1), ("ann", 2), ("ann", 1), ("bob", 1)] {
        ledger.record(user, &Permissions::Admin, report(1, sequence, 1, 10), now);
    }
    assert_eq!(ledger.total().cache_bytes, 30);
}

#[test]
fn unreadable_mounts_and_implausible_counts_are_ignored() {
    let (mut ledger, now) = ledger();
    let reader = Permissions::Mounts([(MountId::new(1), Access::Read)].into());
    for (sequence, mount, bytes) in [(1, 1, 5), (2, 2, 5), (3, 0, 5), (4, 1, u64::MAX)] {
        ledger.record("ann", &reader, report(1, sequence, mount, bytes), now);
    }
    assert_eq!(ledger.total().cache_bytes, 5);
}

#[test]
fn a_report_that_lists_a_mount_twice_is_ignored() {
    let (mut ledger, now) = ledger();
    let mut forged = report(1, 1, 1, MAX_REPORTED_COUNT);
    for mount in [2, 1] {
        forged.mounts.extend(report(1, 1, mount, 5).mounts);
    }
    let counted = ledger.record("ann", &Permissions::Admin, forged, now);
    assert!(counted.is_empty());
    assert!(ledger.total().is_zero());
}

#[test]
fn the_total_includes_removed_mounts() {
    let (mut ledger, now) = ledger();
    for mount in 1..=3 {
        ledger.record("ann", &Permissions::Admin, report(1, mount, mount, 10), now);
    }
    ledger.retain_mounts(&[MountId::new(2)].into());
    assert_eq!(ledger.total().cache_bytes, 30);
    let bytes = [1, 2, 3].map(|mount| {
        let traffic = ledger.mount_traffic(MountId::new(mount), "/data", now);
        traffic.usage.unwrap_or_default().cache_bytes
    });
    assert_eq!(bytes, [0, 10, 10]);
}

#[test]
fn history_covers_the_last_hour() {
    let (mut ledger, start) = ledger();
    let at = |seconds| start + Duration::from_secs(seconds);
    for (sequence, seconds) in [(1, 0), (2, 3_000), (3, 3_701), (4, 3_702)] {
        ledger.record(
            "ann",
            &Permissions::Admin,
            report(1, sequence, 1, 10),
            at(seconds),
        );
    }
    assert_eq!(ledger.recent(at(3_705)).cache_bytes, 20);
    let samples = ledger
        .history(at(3_705), Timestamp::from_millis(3_705_000))
        .samples;
    assert_eq!((samples.len(), samples[0].start_millis), (360, 110_000));
    let bytes =
        |sample: admin::TrafficSample| (sample.start_millis, sample.usage.unwrap().cache_bytes);
    let nonzero: Vec<_> = samples
        .into_iter()
        .map(bytes)
        .filter(|(_, bytes)| *bytes > 0)
        .collect();
    assert_eq!(nonzero, [(3_000_000, 10), (3_700_000, 20)]);
}

#[test]
fn store_errors_are_recent_for_five_minutes_and_only_for_their_mount() {
    let (mut ledger, start) = ledger();
    let at = |seconds| start + Duration::from_secs(seconds);
    let mut usage = ClientUsage::default();
    (usage.ufs[0].requests, usage.ufs[0].errors) = (7, 6);
    for (sequence, seconds) in [(1, 0), (2, 100)] {
        let mut failures = report(1, sequence, 2, 0);
        failures.mounts[0].usage = Some((&usage).into());
        ledger.record("ann", &Permissions::Admin, failures, at(seconds));
    }
    for (mount, seconds, expected) in [
        (1, 299, (0, 0)),
        (2, 299, (14, 12)),
        (2, 300, (7, 6)),
        (2, 400, (0, 0)),
    ] {
        let traffic = ledger.mount_traffic(MountId::new(mount), "/data", at(seconds));
        assert_eq!(
            (traffic.recent_ufs_requests, traffic.recent_ufs_errors),
            expected
        );
    }
}

#[test]
fn only_live_nodes_flag_a_client_and_its_state_expires() {
    let (mut ledger, start) = ledger();
    let mut cut_off = report(1, 1, 1, 50);
    cut_off.unreachable_nodes = vec![4, 5];
    ledger.record("ann", &Permissions::Admin, cut_off, start);
    ledger.record("bob", &Permissions::Admin, report(2, 1, 1, 0), start);
    let clients = &mut ledger.clients;
    let live = BTreeSet::from([4]);
    let first = clients.list(&live, start).clients.remove(0);
    assert_eq!((&*first.user, first.read_bytes_per_second), ("ann", 10));
    assert_eq!(first.unreachable_nodes, [4]);
    assert_eq!(clients.count_cut_off(&live, start), 1);
    assert_eq!(clients.count_cut_off(&[6].into(), start), 0);

    let later = start + Duration::from_secs(90);
    assert_eq!(clients.count_cut_off(&live, later), 0);
    assert_eq!(clients.active_by_kind(later).iter().sum::<u64>(), 0);
    clients.expire(start + Duration::from_secs(600));
    assert_eq!(clients.list(&live, later).total, 0);
}

#[test]
fn a_user_without_a_grant_cannot_affect_health_and_other_users_are_named() {
    let (mut ledger, now) = ledger();
    let mut usage = ClientUsage::default();
    (usage.ufs[0].requests, usage.ufs[0].errors) = (50, 50);
    let mut failures = report(1, 1, 1, 0);
    failures.mounts[0].usage = Some((&usage).into());
    failures.unreachable_nodes = vec![4];
    failures.failed_publishes = Some(wire::FailedPublishes {
        count: 1,
        path: "x".repeat(100_000),
        staging_file: String::new(),
    });
    let live = BTreeSet::from([4]);
    ledger.record("eve", &Permissions::NONE, failures.clone(), now);
    assert_eq!(ledger.clients.count_cut_off(&live, now), 0);
    assert!(ledger.recent(now).is_zero());
    assert_eq!(ledger.clients.failed_publishes(), []);

    let reader = Permissions::Mounts([(MountId::new(1), Access::Read)].into());
    ledger.record("ann", &reader, failures, now);
    ledger.record("bob", &reader, report(2, 1, 1, 10), now);
    let failed = ledger.clients.failed_publishes().remove(0);
    assert_eq!(failed.user, "ann");
    assert_eq!(failed.files.unwrap().path.len(), 512);
    assert_eq!(
        ledger.clients.cut_off_by_user(&live, now),
        [("ann", 1)].into()
    );
}

#[test]
fn a_user_with_many_clients_does_not_displace_those_of_other_users() {
    let (mut ledger, start) = ledger();
    let mut closed = report(1, 1, 1, 0);
    closed.closed = true;
    ledger.record("ann", &Permissions::Admin, closed, start);
    let now = start + Duration::from_secs(1);
    for id in 2..20_000 {
        ledger.record("eve", &Permissions::NONE, report(id, 1, 1, 0), now);
    }
    let clients = ledger.clients.list(&BTreeSet::new(), now).clients;
    assert_eq!(clients.len(), MAX_LISTED_CLIENTS);
    assert_eq!(clients.last().unwrap().user, "ann");
}

#[test]
fn memory_is_bounded_for_any_number_of_clients_and_mounts() {
    let (mut ledger, now) = ledger();
    for id in 1..=20_000_u64 {
        let mut report = report(id.into(), 1, id, 1);
        report.description = Some(wire::ClientDescription {
            host: "é".repeat(1_000),
            ..wire::ClientDescription::default()
        });
        ledger.record("ann", &Permissions::Admin, report, now);
        if id == 10_000 {
            assert_eq!(ledger.clients.active_by_kind(now).iter().sum::<u64>(), id);
        }
    }
    assert_eq!(ledger.total().cache_bytes, 20_000);
    assert!(ledger.mounts.len() <= MAX_MOUNTS);
    assert!(ledger.store_samples[0].len() <= MAX_MOUNTS);
    let list = ledger.clients.list(&BTreeSet::new(), now);
    assert!(list.total <= MAX_CLIENTS as u64);
    assert_eq!(list.clients.len(), MAX_LISTED_CLIENTS);
    assert_eq!(list.clients[0].description.as_ref().unwrap().host.len(), 64);
}
