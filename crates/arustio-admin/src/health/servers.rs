//! The rules for the statuses that servers report: clocks, versions, disks, memory, certificates
//! and backup settings.

use std::collections::BTreeMap;
use std::time::Duration;

use arustio_proto::node::v1::{CertificateStatus, ServerStatus};
use arustio_types::{ByteSize, Timestamp};

use super::{HealthReason, degraded, rounded, warning};
use crate::servers::ServerReport;

/// The largest clock difference that is not reported. It is longer than the timeout of a status
/// report, so a delayed report does not count as skew. S3 rejects requests at 15 minutes.
const MAX_CLOCK_SKEW: Duration = Duration::from_secs(10);
/// How long before its expiry a certificate is reported, at most. The limit is a quarter of the
/// lifetime for short-lived certificates, because automatic renewal starts at a third or earlier.
const MAX_EXPIRY_NOTICE: Duration = Duration::from_secs(14 * 86_400);

pub(super) fn reasons(servers: &[ServerReport]) -> Vec<HealthReason> {
    let mut reasons = Vec::from_iter(versions(servers));
    reasons.extend(missing_backup_location(servers));
    let median = median_clock_offset(servers);
    for server in servers {
        let status = &server.status;
        let ahead_millis = server.clock_offset_millis.saturating_sub(median);
        reasons.extend(clock_skew(&status.address, ahead_millis));
        reasons.extend(metadata_disk(status));
        reasons.extend(memory(status));
        let certificates = status.certificates.iter();
        reasons.extend(certificates.filter_map(|it| certificate(status, it)));
    }
    reasons
}

/// Returns the offset of the cluster's clock. It is the median, so that one wrong clock is one problem.
pub(crate) fn median_clock_offset(servers: &[ServerReport]) -> i64 {
    let mut offsets: Vec<i64> = servers.iter().map(|it| it.clock_offset_millis).collect();
    offsets.sort_unstable();
    offsets.get(offsets.len() / 2).copied().unwrap_or(0)
}

/// Checks the clock of `host`, which is `ahead_millis` ahead of the cluster's.
pub(crate) fn clock_skew(host: &str, ahead_millis: i64) -> Option<HealthReason> {
    let skew = Duration::from_millis(ahead_millis.unsigned_abs());
    if skew <= MAX_CLOCK_SKEW {
        return None;
    }
    let direction = if ahead_millis > 0 {
        "ahead of"
    } else {
        "behind"
    };
    let amount = rounded(skew);
    let message = format!("the clock of {host} is {amount} {direction} the cluster's");
    let fix = "synchronize the clocks with NTP, for example: timedatectl set-ntp true";
    Some(degraded("clock_skew", message, fix))
}

/// Warns about mixed releases. They do not degrade the cluster, because every upgrade has them.
fn versions(servers: &[ServerReport]) -> Option<HealthReason> {
    let mut hosts: BTreeMap<&str, Vec<&str>> = BTreeMap::new();
    for ServerReport { status, .. } in servers {
        let same = hosts.entry(status.version.as_str()).or_default();
        same.push(status.address.as_str());
    }
    let describe = |(version, hosts): (&&str, &Vec<&str>)| {
        let more = match hosts.len() - 1 {
            0 => String::new(),
            count => format!(" and {count} more"),
        };
        format!("{version} on {}{more}", hosts[0])
    };
    let releases: Vec<String> = hosts.iter().map(describe).collect();
    let message = format!("different releases are running: {}", releases.join("; "));
    let fix = "finish the upgrade, so that all servers run the same release";
    (releases.len() > 1).then(|| warning("version_mismatch", message, fix))
}

/// Reports the metadata servers that have no backup location although another one has.
fn missing_backup_location(servers: &[ServerReport]) -> Option<HealthReason> {
    let statuses = servers.iter().map(|server| &server.status);
    let members = statuses.filter(|status| status.metadata_disk.is_some());
    let (with, without): (Vec<_>, Vec<_>) = members.partition(|it| it.has_backup_location);
    if with.is_empty() || without.is_empty() {
        return None;
    }
    let addresses: Vec<&str> = without.iter().map(|it| it.address.as_str()).collect();
    let message = format!(
        "backup.location is not set on {}, so backups stop while such a server is the leader",
        addresses.join(", ")
    );
    let fix = "set the same backup.location on every metadata server, and restart them in turn";
    Some(degraded("backup_location_missing", message, fix))
}

fn metadata_disk(server: &ServerStatus) -> Option<HealthReason> {
    let disk = server.metadata_disk.as_ref()?;
    if disk.free_bytes >= disk.reserve_bytes.saturating_mul(2) {
        return None;
    }
    let message = format!(
        "the metadata disk of {} ({}) has {} free, and its reserve is {}",
        server.address,
        disk.path,
        ByteSize(disk.free_bytes).human(),
        ByteSize(disk.reserve_bytes).human()
    );
    let fix = "free space on that disk, or enlarge it";
    if disk.free_bytes < disk.reserve_bytes {
        return Some(degraded("disk_full", message, fix));
    }
    Some(warning("disk_low", message, fix))
}

fn memory(server: &ServerStatus) -> Option<HealthReason> {
    let memory = server
        .memory
        .filter(|it| it.cache_bytes >= it.limit_bytes)?;
    let message = format!(
        "{} has a memory cache of {} but may use only {}, so it will be killed as the cache fills",
        server.address,
        ByteSize(memory.cache_bytes).human(),
        ByteSize(memory.limit_bytes).human()
    );
    let fix = "lower block.memory.capacity or raise its memory limit, and restart it";
    Some(degraded("cache_exceeds_memory", message, fix))
}

fn certificate(server: &ServerStatus, certificate: &CertificateStatus) -> Option<HealthReason> {
    let now = Timestamp::from_millis(server.now_millis);
    let expires = Timestamp::from_millis(certificate.not_after_millis);
    let lifetime = expires.since(Timestamp::from_millis(certificate.not_before_millis));
    let (code, when) = match expires.since(now) {
        Duration::ZERO => {
            let ago = rounded(now.since(expires));
            ("certificate_expired", format!("expired {ago} ago"))
        }
        left if left < MAX_EXPIRY_NOTICE.min(lifetime / 4) => {
            let left = rounded(left);
            ("certificate_expiring", format!("expires in {left}"))
        }
        _ => return None,
    };
    let role = &certificate.role;
    let address = &server.address;
    let message = format!("the {role} certificate of {address}, or one in its chain, {when}");
    let fix = if certificate.from_files {
        "replace the certificate files in the server's settings; it reloads them without a restart"
    } else {
        "automatic renewal is failing; check that server's log and its clock"
    };
    Some(degraded(code, message, fix))
}

#[cfg(test)]
mod tests {
    use arustio_proto::node::v1::{DiskStatus, MemoryStatus};

    use super::*;
    use crate::HealthStatus::{self, Degraded, Healthy};

    const DAY: i64 = 86_400_000;

    fn server(address: &str, change: impl FnOnce(&mut ServerReport)) -> ServerReport {
        let mut server = ServerReport {
            status: ServerStatus {
                address: address.to_owned(),
                version: "0.2.0".to_owned(),
                ..ServerStatus::default()
            },
            member: None,
            clock_offset_millis: 0,
            age: None,
        };
        change(&mut server);
        server
    }

    fn problems(change: impl FnOnce(&mut ServerStatus)) -> Vec<(&'static str, HealthStatus)> {
        let changed = server("b:1", |it| change(&mut it.status));
        let found = reasons(&[server("a:1", |_| ()), changed]);
        assert!(found.iter().all(|it| it.message.contains("b:1")));
        found.iter().map(|it| (it.code, it.status)).collect()
    }

    #[test]
    fn only_the_clock_that_differs_from_the_majority_is_reported() {
        let skewed = |offsets: &[i64]| {
            let at = |(index, offset): (usize, &i64)| {
                server(&format!("s{index}"), |it| it.clock_offset_millis = *offset)
            };
            let all: Vec<_> = offsets.iter().enumerate().map(at).collect();
            let messages = reasons(&all).into_iter().map(|reason| reason.message);
            messages.collect::<Vec<_>>().join("\n")
        };
        assert_eq!(skewed(&[]) + &skewed(&[0, 9_000, 200]), "");
        assert_eq!(
            skewed(&[0, 300_000, 0]),
            "the clock of s1 is 5m ahead of the cluster's"
        );
        assert_eq!(
            skewed(&[0, 60_100, 60_000]),
            "the clock of s0 is 60s behind the cluster's"
        );
        assert!(skewed(&[i64::MIN, i64::MAX]).contains("s0"));
    }

    #[test]
    fn another_release_is_a_warning() {
        let older = problems(|status| status.version = "0.1.0".to_owned());
        assert_eq!(older, [("version_mismatch", Healthy)]);
    }

    #[test]
    fn disks_are_reported_before_and_after_they_fill() {
        let with_free = |free_bytes| {
            let disk = DiskStatus {
                path: "/data".to_owned(),
                free_bytes,
                reserve_bytes: 100,
            };
            problems(|status| status.metadata_disk = Some(disk))
        };
        assert!(with_free(200).is_empty());
        assert_eq!(with_free(199), [("disk_low", Healthy)]);
        assert_eq!(with_free(99), [("disk_full", Degraded)]);
    }

    #[test]
    fn a_memory_cache_must_be_smaller_than_the_memory_limit() {
        let with_cache = |cache_bytes| {
            let memory = MemoryStatus {
                cache_bytes,
                limit_bytes: 100,
            };
            problems(|status| status.memory = Some(memory))
        };
        assert!(with_cache(99).is_empty());
        assert_eq!(with_cache(100), [("cache_exceeds_memory", Degraded)]);
    }

    #[test]
    fn the_expiry_notice_depends_on_the_lifetime_of_the_certificate() {
        for (lifetime, left, expected) in [
            (365 * DAY, 15 * DAY, ""),
            (365 * DAY, 13 * DAY, "certificate_expiring"),
            (DAY, DAY / 2, ""),
            (DAY, DAY / 5, "certificate_expiring"),
            (DAY, -1, "certificate_expired"),
        ] {
            let certificate = CertificateStatus {
                not_before_millis: left - lifetime,
                not_after_millis: left,
                ..CertificateStatus::default()
            };
            let found = problems(|status| status.certificates = vec![certificate]);
            let codes: String = found.iter().map(|(code, _)| *code).collect();
            assert_eq!(codes, expected, "{lifetime} {left}");
        }
    }
}
