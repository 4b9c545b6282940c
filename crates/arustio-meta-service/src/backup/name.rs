//! The names of the backups in a location, and the rule that selects which ones are retained.

use std::collections::BTreeSet;
use std::fmt;

use arustio_types::{ClusterId, Incarnation, Timestamp, UfsKey};
use chrono::{DateTime, NaiveDateTime};

/// The start of the name of every backup.
pub(super) const PREFIX: &str = "arustio-";
/// The end of the name of every backup.
pub(super) const EXTENSION: &str = ".backup";
/// What the key of a marker adds to the name of its backup.
pub(super) const MARKER_EXTENSION: &str = ".verified";
const TIME_FORMAT: &str = "%Y%m%dT%H%M%SZ";
const SECONDS_PER_DAY: i64 = 86_400;
/// The number of newest backups that are always retained: one day's with the default interval.
const RETAINED_NEWEST: usize = 24;
/// The number of days whose last backup is retained.
const RETAINED_DAYS: usize = 30;

/// The name of a backup. The names of one incarnation sort from oldest to newest, even if the
/// clocks of its leaders were wrong.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct BackupName {
    pub(crate) cluster: ClusterId,
    pub(crate) incarnation: Incarnation,
    /// Exceeds that of every earlier backup of the incarnation in the location.
    pub(crate) sequence: u64,
    /// The Unix time at which the backup was started.
    pub(crate) seconds: i64,
}

impl BackupName {
    /// Returns the name that is formatted as exactly `text`, or `None` if there is none.
    pub(super) fn parse(text: &str) -> Option<Self> {
        let mut fields = text
            .strip_prefix(PREFIX)?
            .strip_suffix(EXTENSION)?
            .split('-');
        let name = Self {
            cluster: fields.next()?.parse().ok()?,
            incarnation: fields.next()?.parse().ok()?,
            sequence: fields.next()?.parse().ok()?,
            seconds: NaiveDateTime::parse_from_str(fields.next()?, TIME_FORMAT)
                .ok()?
                .and_utc()
                .timestamp(),
        };
        (name.to_string() == text).then_some(name)
    }

    /// Returns the cluster and the incarnation that wrote the backup.
    pub(crate) fn owner(&self) -> (ClusterId, Incarnation) {
        (self.cluster, self.incarnation)
    }

    /// Returns the time at which the backup was started.
    pub(crate) fn started_at(&self) -> Timestamp {
        Timestamp::from_millis(self.seconds.saturating_mul(1000))
    }

    pub(super) fn key(&self) -> UfsKey {
        UfsKey::new(&self.to_string())
    }

    pub(super) fn marker_key(&self) -> UfsKey {
        UfsKey::new(&format!("{self}{MARKER_EXTENSION}"))
    }
}

impl fmt::Display for BackupName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let time = DateTime::from_timestamp(self.seconds, 0).unwrap_or_default();
        write!(
            f,
            "{PREFIX}{}-{}-{:08}-{}{EXTENSION}",
            self.cluster,
            self.incarnation,
            self.sequence,
            time.format(TIME_FORMAT)
        )
    }
}

/// Returns which of one incarnation's `verified` backups are retained.
///
/// The rule counts days that have a backup, and ignores the current time. So neither an outage nor
/// a clock that jumps makes backups expire.
pub(super) fn retained(verified: &BTreeSet<BackupName>) -> BTreeSet<BackupName> {
    let mut days = BTreeSet::new();
    let mut retained = BTreeSet::new();
    for (newer, name) in verified.iter().rev().enumerate() {
        let day = name.seconds.div_euclid(SECONDS_PER_DAY);
        let is_daily = days.len() < RETAINED_DAYS && days.insert(day);
        if is_daily || newer < RETAINED_NEWEST {
            retained.insert(*name);
        }
    }
    retained
}

#[cfg(test)]
mod tests {
    use super::*;

    /// 2027-01-04T00:00:00Z.
    const START: i64 = 1_799_020_800;

    fn hourly(sequence: u64) -> BackupName {
        BackupName {
            cluster: ClusterId::new(0xabc),
            incarnation: Incarnation::new(7),
            sequence,
            seconds: START + sequence as i64 * 3600,
        }
    }

    #[test]
    fn only_an_exact_name_is_parsed() {
        let text = "arustio-00000000000000000000000000000abc-7-00000008-20270104T080000Z.backup";
        assert_eq!(hourly(8).to_string(), text);
        assert_eq!(BackupName::parse(text), Some(hourly(8)));
        for other in [
            text.replace("abc", "ABC"),
            text.replace("-00000008", "-8"),
            text.replace("Z.", "Z-copy."),
            format!("{text}.gz"),
            "arustio-2027-01-04.backup".to_owned(),
        ] {
            assert_eq!(BackupName::parse(&other), None, "{other}");
        }
    }

    #[test]
    fn the_newest_24_backups_and_the_last_of_30_days_are_retained() {
        let forty_days: BTreeSet<_> = (0..40 * 24).map(hourly).collect();
        let daily = (10..39).map(|day| day * 24 + 23);
        let expected: BTreeSet<_> = daily.chain(39 * 24..40 * 24).map(hourly).collect();
        assert_eq!(retained(&forty_days), expected);
    }

    #[test]
    fn a_clock_that_jumps_by_years_expires_no_further_backups() {
        let before = retained(&(0..10 * 24).map(hourly).collect());
        let after_jump = |seconds: i64| {
            let mut newest = hourly(10 * 24);
            newest.seconds += seconds;
            let mut all = before.clone();
            all.insert(newest);
            let sequences = retained(&all).into_iter().map(|name| name.sequence);
            sequences.collect::<Vec<_>>()
        };
        for days in [-3650, 3650] {
            assert_eq!(after_jump(days * SECONDS_PER_DAY), after_jump(0));
        }
    }
}
