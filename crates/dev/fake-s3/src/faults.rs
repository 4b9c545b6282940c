//! Rule-based fault injection: which requests fail, and how.
//!
//! A rule has a filter (operations, bucket, keys), a selection among the matching requests (skip
//! the first few, a probability, a maximum count), and an action. Rules are evaluated in the order
//! in which they were added. Delays accumulate, and the first other action that fires wins.
//!
//! Each rule has its own seeded RNG, so the same requests in the same order get the same faults.
//! Unless the action specifies otherwise, a fault is injected after the signature check and before
//! the body is read.

use std::sync::Arc;
use std::time::Duration;

use http::HeaderValue;
use parking_lot::Mutex;
use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};
use wildmatch::WildMatch;

use super::operation::S3Operation;

/// The fault that a [`FaultRule`] injects into a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FaultAction {
    /// The request is not executed; the response is 503 `SlowDown`.
    SlowDown,
    /// The request is not executed; the response is 500 `InternalError`.
    InternalError,
    /// The request is not executed; the response is 429 `TooManyRequests`.
    TooManyRequests,
    /// The request is not executed; the response is 403 `AccessDenied`, as for a missing
    /// permission.
    Deny,
    /// The request is not executed; the response is 400 `InvalidRequest`.
    BadRequest,
    /// A request with `If-Match` is not executed; the response is 412 `PreconditionFailed`. This
    /// applies only to `PutObject`.
    RejectIfMatch,
    /// The objects on a page of `ListObjectsV2` are in reverse order.
    ReverseListing,
    /// The request is not executed; the response is 507 `XMinioStorageFull`.
    StorageFull,
    /// The request is not executed; the connection is reset.
    Reset,
    /// The request is executed, but the connection is reset instead of sending the response.
    ApplyThenReset,
    /// The request is executed after this delay.
    Delay(Duration),
    /// The body is received, and the change is applied after this delay even if the client has
    /// disconnected. This simulates a request that outlives its sender. Reads and listings are not
    /// delayed.
    DelayApply(Duration),
    /// The request is executed, but the connection is closed after half of the response body.
    TruncateBody,
    /// The request is executed and the response is well-formed, but its body and its
    /// `Content-Length` are one byte shorter than the requested object or range.
    WrongLength,
    /// One bit of the request body is flipped before the server reads it.
    CorruptUpload,
    /// The request is not executed, and hangs until the client disconnects or the server stops.
    Hang,
}

/// Identifies a rule that was added to [`Faults`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct RuleId(u64);

/// A fault injection rule: which requests fail, and how.
///
/// ```
/// use arustio_fake_s3::{FaultAction, FaultRule, S3Operation};
///
/// // Truncate the responses to the third and fourth GET under `data/`.
/// let rule = FaultRule::new(FaultAction::TruncateBody)
///     .on(S3Operation::GetObject)
///     .key_prefix("data/")
///     .skip(2)
///     .times(2);
/// # drop(rule);
/// ```
#[derive(Clone, Debug)]
pub struct FaultRule {
    action: FaultAction,
    operations: Vec<S3Operation>,
    bucket: Option<String>,
    key: KeyPattern,
    query: String,
    skip: u64,
    times: u64,
    probability_and_rng: Option<(f64, SmallRng)>,
}

#[derive(Clone, Debug)]
enum KeyPattern {
    Any,
    Prefix(String),
    Glob(WildMatch),
}

impl FaultRule {
    /// Creates a rule that applies `action` to every request.
    #[must_use]
    pub fn new(action: FaultAction) -> Self {
        Self {
            action,
            operations: Vec::new(),
            bucket: None,
            key: KeyPattern::Any,
            query: String::new(),
            skip: 0,
            times: u64::MAX,
            probability_and_rng: None,
        }
    }

    /// Restricts the rule to `operation`. Call it repeatedly to match several operations.
    #[must_use]
    pub fn on(mut self, operation: S3Operation) -> Self {
        self.operations.push(operation);
        self
    }

    /// Restricts the rule to requests for `bucket`.
    #[must_use]
    pub fn bucket(mut self, bucket: impl Into<String>) -> Self {
        self.bucket = Some(bucket.into());
        self
    }

    /// Restricts the rule to requests whose query string contains `text`, such as a listing's prefix.
    #[must_use]
    pub fn query_containing(mut self, text: impl Into<String>) -> Self {
        self.query = text.into();
        self
    }

    /// Restricts the rule to keys that start with `prefix`. A listing has no key, so it never
    /// matches.
    #[must_use]
    pub fn key_prefix(mut self, prefix: impl Into<String>) -> Self {
        self.key = KeyPattern::Prefix(prefix.into());
        self
    }

    /// Restricts the rule to keys that match `glob`. `*` matches any characters, including slashes,
    /// and `?` matches one character.
    #[must_use]
    pub fn key_glob(mut self, glob: &str) -> Self {
        self.key = KeyPattern::Glob(WildMatch::new(glob));
        self
    }

    /// Lets the first `requests` matching requests pass without a fault.
    #[must_use]
    pub fn skip(mut self, requests: u64) -> Self {
        self.skip = requests;
        self
    }

    /// Limits the rule to injecting its fault into at most `requests` requests.
    #[must_use]
    pub fn times(mut self, requests: u64) -> Self {
        self.times = requests;
        self
    }

    /// Applies the rule only to the `n`th matching request, counting from 1.
    #[must_use]
    pub fn nth(self, n: u64) -> Self {
        self.skip(n.saturating_sub(1)).times(1)
    }

    /// Applies the rule to each matching request with this probability, using an RNG seeded with
    /// `seed`.
    #[must_use]
    pub fn probability(mut self, probability: f64, seed: u64) -> Self {
        self.probability_and_rng =
            Some((probability.clamp(0.0, 1.0), SmallRng::seed_from_u64(seed)));
        self
    }

    fn matches(&self, operation: S3Operation, bucket: Option<&str>, key: Option<&str>) -> bool {
        let operation = self.operations.is_empty() || self.operations.contains(&operation);
        let wanted = self.bucket.as_deref();
        operation && (wanted.is_none() || wanted == bucket) && self.key.matches(key)
    }

    /// Decides whether to inject the fault into a matching request, and updates the rule's
    /// remaining counts.
    fn should_fire(&mut self) -> bool {
        if self.skip > 0 {
            self.skip -= 1;
            return false;
        }
        if self.times == 0 {
            return false;
        }
        if let Some((probability, rng)) = &mut self.probability_and_rng
            && !rng.random_bool(*probability)
        {
            return false;
        }
        self.times -= 1;
        true
    }
}

impl KeyPattern {
    fn matches(&self, key: Option<&str>) -> bool {
        match (self, key) {
            (Self::Any, _) => true,
            (_, None) => false,
            (Self::Prefix(prefix), Some(key)) => key.starts_with(prefix),
            (Self::Glob(glob), Some(key)) => glob.matches(key),
        }
    }
}

/// The `Date` of responses to `ListObjectsV2`, from which clients derive the age of objects.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum ListingDate {
    /// All objects appear old, so the requests of a listing do not depend on the speed of a test.
    #[default]
    FarFuture,
    /// The time on the server's clock.
    Current,
}

/// The fault injection rules of one S3 server. Clones share the rules.
#[derive(Clone, Debug, Default)]
pub struct Faults(Arc<Mutex<Rules>>);

#[derive(Debug, Default)]
struct Rules {
    next_id: u64,
    rules: Vec<ActiveRule>,
    listing_date: ListingDate,
}

#[derive(Debug)]
struct ActiveRule {
    id: RuleId,
    rule: FaultRule,
    hits: u64,
}

impl Faults {
    /// Adds a rule after the existing ones and returns its ID.
    pub fn add(&self, rule: FaultRule) -> RuleId {
        let mut rules = self.0.lock();
        let id = RuleId(rules.next_id);
        rules.next_id += 1;
        rules.rules.push(ActiveRule { id, rule, hits: 0 });
        id
    }

    /// Removes a rule. Returns the number of requests that it affected, or `None` if it does not
    /// exist.
    pub fn remove(&self, id: RuleId) -> Option<u64> {
        let mut rules = self.0.lock();
        let index = rules.rules.iter().position(|active| active.id == id)?;
        Some(rules.rules.remove(index).hits)
    }

    /// Removes all rules. Requests that are already hanging continue to hang.
    pub fn clear(&self) {
        self.0.lock().rules.clear();
    }

    /// Sets the `Date` of later listings.
    pub fn set_listing_date(&self, date: ListingDate) {
        self.0.lock().listing_date = date;
    }

    /// Returns the header that replaces the current time in a listing, if any.
    pub(crate) fn listing_date(&self) -> Option<HeaderValue> {
        Some(HeaderValue::from_static(match self.0.lock().listing_date {
            ListingDate::FarFuture => "Fri, 01 Jan 2100 00:00:00 GMT",
            ListingDate::Current => return None,
        }))
    }

    /// Returns the number of requests that a rule has affected, or 0 if the rule does not exist.
    /// These requests have already been counted in the server's [`Stats`](crate::Stats).
    #[must_use]
    pub fn hits(&self, id: RuleId) -> u64 {
        let rules = self.0.lock();
        let found = rules.rules.iter().find(|active| active.id == id);
        found.map_or(0, |active| active.hits)
    }

    /// Evaluates the rules for a request and returns the faults to inject.
    ///
    /// Calls `count_request` with the result before [`hits`](Self::hits) can include the request. A
    /// test that waits for a hit can therefore read or reset the request counters without a race.
    pub(crate) fn decide(
        &self,
        operation: S3Operation,
        bucket: Option<&str>,
        key: Option<&str>,
        query: &str,
        count_request: impl FnOnce(FaultDecision),
    ) -> FaultDecision {
        let mut decision = FaultDecision::default();
        let mut rules = self.0.lock();
        for active in &mut rules.rules {
            let rule = &active.rule;
            let is_match = rule.matches(operation, bucket, key) && query.contains(&rule.query);
            if !is_match || !active.rule.should_fire() {
                continue;
            }
            active.hits += 1;
            decision.faults += 1;
            match active.rule.action {
                FaultAction::Delay(duration) => decision.delay += duration,
                FaultAction::DelayApply(duration) => decision.delay_apply += duration,
                other => {
                    decision.action = Some(other);
                    break;
                }
            }
        }
        count_request(decision);
        drop(rules);
        decision
    }
}

/// The faults to inject into one request.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct FaultDecision {
    pub(crate) faults: u64,
    pub(crate) delay: Duration,
    pub(crate) delay_apply: Duration,
    /// The fault to inject, if any. It is never `Delay` or `DelayApply`, which have their own
    /// fields.
    pub(crate) action: Option<FaultAction>,
}

#[cfg(test)]
mod tests {
    use super::*;

    fn affected_requests(rule: FaultRule, key: &str, requests: u64) -> Vec<u64> {
        let faults = Faults::default();
        faults.add(rule);
        let is_affected = |_: &u64| {
            let decision = faults.decide(S3Operation::GetObject, Some("b"), Some(key), "", |_| ());
            decision.action.is_some()
        };
        (1..=requests).filter(is_affected).collect()
    }

    #[test]
    fn rules_count_only_matching_requests() {
        let rule = || FaultRule::new(FaultAction::SlowDown);
        assert_eq!(affected_requests(rule().nth(3), "k", 6), [3]);
        assert_eq!(affected_requests(rule().skip(1).times(2), "k", 6), [2, 3]);
        assert!(affected_requests(rule().on(S3Operation::PutObject), "k", 3).is_empty());
        assert!(affected_requests(rule().bucket("other"), "k", 3).is_empty());
        assert_eq!(
            affected_requests(rule().key_prefix("a/").times(1), "a/x", 3),
            [1]
        );
        assert!(affected_requests(rule().key_glob("a/*.parquet"), "a/b/c.txt", 3).is_empty());
        assert_eq!(
            affected_requests(rule().key_glob("a/*.parquet"), "a/b/c.parquet", 1),
            [1]
        );
    }

    #[test]
    fn same_seed_affects_the_same_requests() {
        let rule = || FaultRule::new(FaultAction::SlowDown).probability(0.3, 42);
        let affected = affected_requests(rule(), "k", 200);
        assert_eq!(affected, affected_requests(rule(), "k", 200));
        assert!((30..90).contains(&affected.len()), "{affected:?}");
    }

    #[test]
    fn a_request_is_counted_before_its_hit_is_visible() {
        let faults = Faults::default();
        faults.add(FaultRule::new(FaultAction::Hang));
        let mut counted = None;
        faults.decide(S3Operation::ListBuckets, None, None, "", |decision| {
            assert!(faults.0.is_locked());
            counted = Some(decision.faults);
        });
        assert_eq!(counted, Some(1));
    }

    #[test]
    fn delays_add_up_before_the_action() {
        let faults = Faults::default();
        faults.add(FaultRule::new(FaultAction::Delay(Duration::from_millis(2))));
        faults.add(FaultRule::new(FaultAction::Delay(Duration::from_millis(3))));
        let id = faults.add(FaultRule::new(FaultAction::Reset));
        faults.add(FaultRule::new(FaultAction::Hang));
        let decision = faults.decide(S3Operation::ListBuckets, None, None, "", |_| ());
        assert_eq!(decision.delay, Duration::from_millis(5));
        assert_eq!(decision.action, Some(FaultAction::Reset));
        assert_eq!(faults.remove(id), Some(1));
        assert_eq!(faults.hits(id), 0);
    }
}
