//! Replays the reads of training jobs, and compares the hit ratios with the optimum.

use std::ops::Range;

use super::*;

const CAPACITY: u64 = 500;
const MINUTE: Duration = Duration::from_secs(60);
/// A data set of twice the capacity.
const OLD_DATA: Range<u32> = 10_000..11_000;

/// A job that reads through a cache which evicts in batches of 2%, like the disk tier.
struct Job {
    cache: TestCache,
    /// The source of each epoch's order, or `None` for a fixed order.
    shuffle: Option<SeededRng>,
    now: Duration,
    epoch_duration: Duration,
    /// The number of consecutive reads of each key. Only the first counts toward the hit ratio.
    ranks: u32,
}

fn fixed_and_shuffled_jobs() -> [Job; 2] {
    [None, Some(SeededRng::new(1))].map(|shuffle| Job {
        cache: TestCache::new(),
        shuffle,
        now: Duration::ZERO,
        epoch_duration: Duration::ZERO,
        ranks: 1,
    })
}

impl Job {
    fn read(&mut self, key_id: u32) -> bool {
        let cache = &mut self.cache;
        cache.policy.set_time(self.now);
        if cache.policy.weight() == CAPACITY && !cache.slots.contains_key(&key_id) {
            for _ in 0..CAPACITY / 50 {
                cache.pop();
            }
        }
        let hit = cache.read(key_id, CAPACITY);
        for _ in 1..self.ranks {
            cache.touch(key_id);
        }
        hit
    }

    fn load(&mut self, data: Range<u32>) {
        for key_id in data {
            self.read(key_id);
            self.cache.promote(key_id);
        }
    }

    /// Runs `count` epochs, and returns the hits of each as a percentage of the optimum.
    fn epochs(&mut self, data: Range<u32>, count: usize) -> Vec<u64> {
        let mut keys = Vec::from_iter(data);
        let mut percentages = Vec::new();
        for _ in 0..count {
            if let Some(rng) = &mut self.shuffle {
                keys.sort_by_cached_key(|_| rng.next());
            }
            let mut hits = 0;
            for key_id in &keys {
                self.now += self.epoch_duration / keys.len() as u32;
                hits += u64::from(self.read(*key_id));
            }
            percentages.push(hits * 100 / CAPACITY.min(keys.len() as u64));
        }
        percentages
    }
}

#[track_caller]
fn assert_near_optimum(percentages: &[u64]) {
    assert!(
        percentages.iter().all(|percent| *percent >= 85),
        "{percentages:?}"
    );
}

#[test]
fn data_larger_than_the_cache_is_near_the_optimum_from_the_third_epoch() {
    for size in [625, 1000, 2000] {
        for mut job in fixed_and_shuffled_jobs() {
            assert_near_optimum(&job.epochs(0..size, 12)[2..]);
        }
    }
}

#[test]
fn data_slightly_larger_than_the_cache_is_near_the_optimum_from_the_second_epoch() {
    for (minutes, ranks, old_epochs) in [(0, 1, 0), (0, 8, 0), (0, 1, 3), (600, 1, 1), (600, 1, 0)]
    {
        for size in [525, 625, 1000] {
            for mut job in fixed_and_shuffled_jobs() {
                job.epochs(OLD_DATA, old_epochs);
                job.now += 10 * MINUTE;
                job.epoch_duration = minutes * MINUTE;
                job.ranks = ranks;
                assert_near_optimum(&job.epochs(0..size, 3)[1..]);
            }
        }
    }
}

#[test]
fn a_few_repeated_reads_do_not_make_a_scan_outlast_a_new_data_set() {
    for mut job in fixed_and_shuffled_jobs() {
        job.epochs(OLD_DATA, 1);
        job.epochs(OLD_DATA.start..OLD_DATA.start + 40, 1);
        assert_eq!(job.epochs(0..450, 2), [0, 100]);
    }
}

#[test]
fn slow_epochs_and_repeated_reads_do_not_lower_the_hit_ratio() {
    for (minutes, ranks) in [
        (0, 8),
        (8, 1),
        (30, 8),
        (600, 1),
        (600, 8),
        (7 * 24 * 60, 1),
    ] {
        for mut job in fixed_and_shuffled_jobs() {
            job.epoch_duration = minutes * MINUTE;
            job.ranks = ranks;
            assert_near_optimum(&job.epochs(0..1000, 8)[3..]);
        }
    }
}

#[test]
fn a_new_data_set_is_near_the_optimum_from_its_fourth_epoch() {
    for size in [100, 480, 625, 1000] {
        for mut job in fixed_and_shuffled_jobs() {
            job.epochs(20_000..25_000, 1);
            job.epochs(OLD_DATA, 10);
            assert_near_optimum(&job.epochs(0..size, 6)[3..]);
        }
    }
}

#[test]
fn a_new_data_set_immediately_displaces_one_that_is_idle_or_was_read_once() {
    for (old_epochs, idle_minutes) in [(5, 10), (1, 0)] {
        for mut job in fixed_and_shuffled_jobs() {
            job.epochs(OLD_DATA, old_epochs);
            job.now += idle_minutes * MINUTE;
            assert_eq!(job.epochs(0..480, 2), [0, 100]);
        }
    }
}

#[test]
fn a_loaded_data_set_displaces_a_busy_one_and_waits_a_day_for_its_reader() {
    for (hours, expected_percent) in [(0, 100), (23, 100), (24, 0)] {
        for mut job in fixed_and_shuffled_jobs() {
            job.epochs(OLD_DATA, 5);
            job.load(0..450);
            job.now += hours * 60 * MINUTE;
            job.epochs(20_000..22_000, 1);
            assert_eq!(job.epochs(0..450, 1), [expected_percent]);
        }
    }
}
