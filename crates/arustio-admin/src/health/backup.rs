//! The health rule for scheduled backups.

use std::time::Duration;

use super::{HealthReason, degraded};
use crate::summary::ClusterSummary;

/// How much older than two intervals the newest backup may be. It covers an election.
const OVERDUE_GRACE: Duration = Duration::from_secs(60);

/// Returns a reason if the last scheduled backup has failed, or the newest one is overdue.
pub(super) fn reasons(summary: &ClusterSummary) -> Option<HealthReason> {
    let backup = summary.backup.as_ref()?;
    let max_age = backup
        .interval
        .saturating_mul(2)
        .saturating_add(OVERDUE_GRACE);
    let newest = match backup.age {
        Some(age) => format!("the newest backup is {} min old", age.as_secs() / 60),
        None => "the leader has found no backup".to_owned(),
    };
    let (code, message, fix) = match &backup.last_error {
        Some(error) => (
            "backup_failing",
            format!("{newest}, and the last attempt failed: {error}"),
            "check backup.location and its store; the leader retries by itself",
        ),
        None if backup.age.unwrap_or(summary.period) > max_age => (
            "backup_overdue",
            format!("{newest}, and the next one is overdue"),
            "see the leader's log; if a backup takes longer than backup.interval, raise that",
        ),
        None => return None,
    };
    Some(degraded(code, message, fix))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::summary::BackupStatus;

    fn message(age: Option<u64>, leading: u64, error: Option<&str>) -> Option<String> {
        let minutes = |count: u64| Duration::from_secs(count * 60);
        let summary = ClusterSummary {
            period: minutes(leading),
            backup: Some(BackupStatus {
                interval: minutes(60),
                age: age.map(minutes),
                last_error: error.map(str::to_owned),
            }),
            ..ClusterSummary::default()
        };
        reasons(&summary).map(|reason| reason.message)
    }

    #[test]
    fn a_backup_is_reported_if_it_fails_or_is_two_intervals_old() {
        assert_eq!(reasons(&ClusterSummary::default()), None);
        assert_eq!(message(Some(120), 500, None), None);
        assert_eq!(message(None, 5, None), None);
        assert!(message(Some(122), 0, None).unwrap().contains("122 min old"));
        assert!(message(None, 122, None).unwrap().contains("overdue"));
        let failing = message(Some(61), 5, Some("no space left")).unwrap();
        assert!(failing.ends_with("failed: no space left"), "{failing}");
    }
}
