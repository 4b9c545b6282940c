//! Tests of sessions against a fake metadata service whose clock runs at a different rate.

use arustio_types::cluster::ClusterView;
use arustio_types::meta::lock::{LockKey, LockMode, LockState};
use arustio_types::meta::sync::{SyncCompletion, SyncLockResult, SyncRequest, SyncTarget};
use arustio_types::meta::{Consistency, Query, QueryResponse};
use arustio_types::{FsPath, InodeId, LogIndex, MountId, SystemClock};
use async_trait::async_trait;

use super::*;

/// A metadata service that opens one session and renews it for as long as it is reachable.
#[derive(Debug)]
struct FakeService {
    rate: f64,
    started: Instant,
    lease: Mutex<Lease>,
}

#[derive(Debug, Default)]
struct Lease {
    ttl: Duration,
    until: Duration,
    unreachable: bool,
    is_expired: bool,
    /// When the lease of another session, which has locked every file, ends.
    locked_until: Duration,
    /// How long the next command takes.
    next_delay: Option<Duration>,
    /// How long every other command takes.
    delay: Option<Duration>,
    log: Vec<Command>,
}

impl FakeService {
    /// Creates a fake service whose clock runs at `rate` times the speed of the client's clock.
    fn with_clock_rate(rate: f64) -> Arc<Self> {
        Arc::new(Self {
            rate,
            started: Instant::now(),
            lease: Mutex::default(),
        })
    }

    fn lose_contact(&self) {
        self.lease.lock().unreachable = true;
    }

    /// Returns the time on the fake service's clock, in whole milliseconds like the clock of the
    /// real metadata service.
    fn now(&self) -> Duration {
        let millis = self.time_after(Duration::ZERO).as_millis();
        Duration::from_millis(u64::try_from(millis).unwrap())
    }

    /// Returns the time that the fake service's clock shows after `elapsed` has passed on the
    /// client's clock.
    fn time_after(&self, elapsed: Duration) -> Duration {
        (self.started.elapsed() + elapsed).mul_f64(self.rate)
    }

    fn lease_until(&self) -> Duration {
        self.lease.lock().until
    }
}

#[async_trait]
impl MetadataClient for FakeService {
    async fn identity(&self) -> Result<ClusterIdentity> {
        Ok(ClusterIdentity::default())
    }

    async fn propose(&self, context: &RequestContext, command: &Command) -> Result<CommandReply> {
        let id = context.id;
        assert!(
            id.sequence - id.first_unacked < RequestId::MAX_UNACKED,
            "{id:?}"
        );
        let delay = self.lease.lock().next_delay.take();
        let delay = delay.or(self.lease.lock().delay);
        if let Some(delay) = delay {
            tokio::time::sleep(delay).await;
        }
        let mut lease = self.lease.lock();
        if lease.unreachable {
            return Err(FsError::new(ErrorKind::Unavailable, "unreachable"));
        }
        let outcome = match command {
            Command::OpenSession { ttl, .. } => {
                lease.ttl = *ttl;
                let session = SessionId::new(1 + lease.log.len() as u64);
                Outcome::SessionOpened { session }
            }
            _ if lease.is_expired => Outcome::SessionExpired,
            Command::Lock(_) => Outcome::Locked(None),
            _ => Outcome::Done,
        };
        lease.log.push(command.clone());
        lease.until = self.now() + lease.ttl;
        Ok(CommandReply {
            outcome,
            position: LogIndex::new(1),
            attempts: 1,
        })
    }

    async fn query(&self, _: Query, _: Consistency) -> Result<QueryResponse> {
        let lease = self.lease.lock();
        let last_entry = lease.until.saturating_sub(lease.ttl);
        let expires_in = lease.locked_until.saturating_sub(last_entry);
        Ok(QueryResponse::Lock(LockState {
            held: (!expires_in.is_zero()).then_some(LockMode::Exclusive),
            expires_in,
            ..LockState::default()
        }))
    }

    async fn acquire_sync_lock(&self, _: SyncRequest) -> Result<SyncLockResult> {
        Err(FsError::new(
            ErrorKind::Unsupported,
            "not used in these tests",
        ))
    }

    async fn release_sync_lock(&self, _: SyncTarget, _: u64, _: SyncCompletion) -> Result<()> {
        Ok(())
    }

    async fn cluster_view(&self) -> Result<Arc<ClusterView>> {
        Ok(Arc::default())
    }
}

/// A client's [`Sessions`], connected to a [`FakeService`].
struct Fixture {
    service: Arc<FakeService>,
    sessions: Sessions,
}

impl Fixture {
    fn new(service: Arc<FakeService>, late_request: Duration) -> Self {
        let metadata: Arc<dyn MetadataClient> = Arc::<FakeService>::clone(&service);
        let sessions = Sessions::new(SessionConfig {
            cached: CachedMetadata::new(
                Arc::clone(&metadata),
                ClientTasks::on_current_runtime(),
                0,
            ),
            metadata,
            identity: ClusterIdentity::default(),
            principal: Principal::default(),
            clock: Arc::new(SystemClock),
            entropy: Arc::new(Entropy::from_seed(1)),
            tasks: ClientTasks::on_current_runtime(),
            ttl: Duration::from_secs(60),
            request_timeout: Duration::from_secs(30),
            late_request,
        });
        Self { service, sessions }
    }
}

const REQUEST_DEADLINE: Duration = Duration::from_secs(20);

/// Creates a fixture in which the service's clock runs as fast as the clock drift limit allows.
/// This is the worst case for the client, because the service then expires leases earliest.
fn fixture(late_request: Duration) -> Fixture {
    Fixture::new(FakeService::with_clock_rate(16.0 / 15.0), late_request)
}

#[tokio::test(start_paused = true)]
async fn no_request_outlives_the_lease_on_the_service_clock() {
    for late_request in [Duration::ZERO, Duration::from_secs(40)] {
        let fixture = fixture(late_request);
        let session = fixture.sessions.open().await.unwrap();
        fixture.service.lose_contact();
        let mut seconds = 0;
        while let Ok(deadline) = fixture.sessions.deadline(session, REQUEST_DEADLINE).await {
            let end = fixture.service.time_after(deadline + late_request);
            let lease = fixture.service.lease_until();
            assert!(end <= lease, "after {seconds} s: {end:?} of {lease:?}");
            tokio::time::advance(Duration::from_secs(1)).await;
            seconds += 1;
        }
        assert!(seconds > 50, "only {seconds} s of the lease were usable");
    }
}

#[tokio::test(start_paused = true)]
async fn a_request_in_doubt_ends_before_the_service_considers_it_expired() {
    for late_request in [Duration::ZERO, Duration::from_secs(40)] {
        let fixture = fixture(late_request);
        let sent = SentRequest::now(REQUEST_DEADLINE);
        for elapsed in 0..20 {
            let recorded = fixture.service.now() + fixture.sessions.time_until_expiry(sent);
            let time_left = REQUEST_DEADLINE - Duration::from_secs(elapsed);
            let end = fixture.service.time_after(time_left + late_request);
            assert!(
                end <= recorded,
                "after {elapsed} s: {end:?} of {recorded:?}"
            );
            tokio::time::advance(Duration::from_secs(1)).await;
        }
        tokio::time::advance(late_request * 2 + Duration::from_secs(1)).await;
        assert_eq!(fixture.sessions.time_until_expiry(sent), Duration::ZERO);
    }
}

#[tokio::test(start_paused = true)]
async fn request_expiry_allows_for_a_slow_store_clock() {
    let late_request = Duration::from_secs(150);
    let fixture = fixture(late_request);
    let sent = SentRequest::now(REQUEST_DEADLINE);
    let waited = fixture.sessions.expires_at(sent) - sent.at;
    assert!(
        waited >= REQUEST_DEADLINE + late_request * 16 / 15,
        "{waited:?}"
    );
}

#[tokio::test(start_paused = true)]
async fn work_outlasts_lease_renewals_and_stops_when_the_lease_expires() {
    let fixture = fixture(Duration::ZERO);
    let session = fixture.sessions.open().await.unwrap();
    let long = tokio::time::sleep(Duration::from_secs(600));
    fixture
        .sessions
        .run_under_lease(session, long)
        .await
        .unwrap();
    fixture.service.lose_contact();
    let never = std::future::pending::<()>();
    let ended = fixture.sessions.run_under_lease(session, never).await;
    assert_eq!(ended.unwrap_err().kind(), ErrorKind::Unknown);
    let lease = fixture.service.lease_until();
    assert!(
        fixture.service.now() <= lease,
        "the work continued after the lease expired"
    );
}

#[test]
fn first_unacked_advances_only_past_finished_requests() {
    let session = SessionId::new(7);
    let mut requests = RequestTracker::default();
    let one = requests.begin(session);
    let two = requests.begin(session);
    assert_eq!((one.sequence, one.first_unacked), (1, 1));
    assert_eq!((two.sequence, two.first_unacked), (2, 1));
    requests.end(2);
    assert_eq!(requests.begin(session).first_unacked, 1);
    requests.end(1);
    assert_eq!(requests.first_unacked(), 3);
    requests.end(3);
    assert_eq!(requests.begin(session).first_unacked, 4);
}

fn any_command() -> Command {
    Command::Unmount {
        path: FsPath::root(),
        force: false,
    }
}

#[tokio::test(start_paused = true)]
async fn commands_wait_while_a_slow_one_holds_back_the_window() {
    let Fixture { service, sessions } = fixture(Duration::ZERO);
    let session = sessions.open().await.unwrap();
    service.lease.lock().next_delay = Some(Duration::from_secs(25));
    let commands = (0..3 * RequestId::MAX_UNACKED).map(|_| sessions.propose(any_command()));
    for result in futures::future::join_all(commands).await {
        assert_eq!(result.unwrap(), (Outcome::Done, session));
    }
}

#[tokio::test(start_paused = true)]
async fn a_burst_can_take_longer_than_the_request_timeout() {
    let Fixture { service, sessions } = fixture(Duration::ZERO);
    let session = sessions.open().await.unwrap();
    service.lease.lock().delay = Some(Duration::from_secs(12));
    let commands = (0..4 * COMMAND_SLOTS).map(|_| sessions.propose(any_command()));
    for result in futures::future::join_all(commands).await {
        assert_eq!(result.unwrap(), (Outcome::Done, session));
    }
}

/// Fills the request window, and returns the unpolled command that holds it back.
async fn fill_window<'a>(service: &FakeService, sessions: &'a Sessions) -> impl Sized + use<'a> {
    service.lease.lock().next_delay = Some(Duration::from_secs(1));
    let mut unpolled = Box::pin(sessions.propose(any_command()));
    assert!(futures::poll!(&mut unpolled).is_pending());
    for _ in 1..COMMAND_SLOTS {
        sessions.propose(any_command()).await.unwrap();
    }
    service.lease.lock().log.clear();
    unpolled
}

#[tokio::test(start_paused = true)]
async fn a_change_that_is_canceled_while_the_window_is_full_is_never_sent() {
    let Fixture { service, sessions } = fixture(Duration::ZERO);
    sessions.open().await.unwrap();
    let unpolled = fill_window(&service, &sessions).await;
    let proposer = sessions.clone();
    let work = Box::pin(async move { proposer.propose_change(any_command()).await });
    let change = sessions.0.config.tasks.change(&[], work);
    let canceled = tokio::time::timeout(Duration::from_secs(1), change).await;
    assert!(canceled.is_err());

    drop(unpolled);
    tokio::time::sleep(Duration::from_secs(1)).await;
    assert_eq!(service.lease.lock().log, []);
}

#[tokio::test(start_paused = true)]
async fn a_waiting_command_is_sent_under_a_new_session_if_the_old_one_ends() {
    let Fixture { service, sessions } = fixture(Duration::ZERO);
    let old = sessions.open().await.unwrap();
    let _unpolled = fill_window(&service, &sessions).await;
    let mut waiting = Box::pin(sessions.propose(any_command()));
    assert!(futures::poll!(&mut waiting).is_pending());

    service.lease.lock().is_expired = true;
    sessions.renew(old).await.unwrap_err();
    service.lease.lock().is_expired = false;
    let (outcome, new) = waiting.await.unwrap();
    assert_eq!(outcome, Outcome::Done);
    assert_ne!(new, old);
}

#[tokio::test(start_paused = true)]
async fn a_full_window_fails_commands_unsent_and_keeps_the_lease() {
    let Fixture { service, sessions } = fixture(Duration::ZERO);
    let session = sessions.open().await.unwrap();
    let unpolled = fill_window(&service, &sessions).await;

    let error = sessions.propose(any_command()).await.unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Unavailable);
    assert_eq!(service.lease.lock().log, [Command::KeepSession]);
    tokio::time::sleep(Duration::from_secs(600)).await;
    assert_eq!(sessions.lease_state(session), LeaseState::Valid);

    drop(unpolled);
    let proposed = sessions.propose(any_command()).await;
    assert_eq!(proposed.unwrap(), (Outcome::Done, session));
}

const FILE: LockKey = LockKey {
    mount: MountId::new(1),
    inode: InodeId::new(2),
};

#[tokio::test(start_paused = true)]
async fn a_waiter_notices_an_expired_holder_without_a_log_entry_per_poll() {
    let Fixture { service, sessions } =
        Fixture::new(FakeService::with_clock_rate(1.0), Duration::from_secs(20));
    // The waiter's regular renewals are at 80 s and 100 s.
    service.lease.lock().locked_until = Duration::from_secs(81);
    let attempt = sessions.lock(FILE, FsPath::root(), LockMode::Shared).await;
    assert!(attempt.unwrap().is_none());
    sessions
        .wait_for_lock(FILE, LockMode::Shared)
        .await
        .unwrap();
    assert_eq!(service.now().as_secs(), 81);
    assert_eq!(
        service.lease.lock().log[1..],
        [const { Command::KeepSession }; 5]
    );
}

#[tokio::test(start_paused = true)]
async fn a_partitioned_holder_doubts_its_lease_before_the_service_expires_it() {
    let Fixture { service, sessions } = fixture(Duration::from_secs(20));
    let grant = sessions.lock(FILE, FsPath::root(), LockMode::Shared).await;
    let lease = grant.unwrap().unwrap().lease;
    tokio::time::sleep(Duration::from_secs(300)).await;
    assert!(!lease.is_in_doubt() && !lease.is_lost());
    service.lose_contact();
    while !lease.is_in_doubt() {
        assert!(service.now() < service.lease_until());
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
}

#[tokio::test(start_paused = true)]
async fn a_lease_in_doubt_is_lost_only_if_the_service_has_expired_it() {
    for is_expired in [false, true] {
        let Fixture { service, sessions } = fixture(Duration::from_secs(20));
        let grant = sessions.lock(FILE, FsPath::root(), LockMode::Shared).await;
        let lease = grant.unwrap().unwrap().lease;
        let session = sessions.open().await.unwrap();
        service.lose_contact();
        tokio::time::sleep(Duration::from_secs(605)).await;
        sessions.open().await.unwrap_err();
        let deadline = || sessions.deadline(session, REQUEST_DEADLINE);
        deadline().await.unwrap_err();
        assert!(lease.is_in_doubt());

        service.lease.lock().is_expired = is_expired;
        service.lease.lock().unreachable = false;
        tokio::time::sleep(RENEWAL_BACKOFF * 2).await;
        assert!(!lease.is_in_doubt());
        assert_eq!(sessions.open().await.unwrap() != session, is_expired);
        assert_eq!(lease.is_lost(), is_expired);
        assert_eq!(deadline().await.is_err(), is_expired);
    }
}

#[tokio::test(start_paused = true)]
async fn an_unlock_that_is_in_doubt_is_fenced_before_the_next_lock() {
    let Fixture { service, sessions } = fixture(Duration::ZERO);
    sessions.open().await.unwrap();
    service.lose_contact();
    sessions.unlock(FILE, None).await.unwrap_err();
    service.lease.lock().unreachable = false;
    for mode in [LockMode::Shared, LockMode::Exclusive] {
        sessions.lock(FILE, FsPath::root(), mode).await.unwrap();
    }
    assert!(matches!(
        service.lease.lock().log[1..],
        [Command::KeepSession, Command::Lock(_), Command::Lock(_)]
    ));
}
