//! Limits how much of the state machine's time one user can claim.
//!
//! The cost of a request is unknown until it runs. So each command and query of a user first runs
//! with the small work budget. If that is not enough, it waits for the user's earlier large requests,
//! and runs again with the full budget. Other users never wait in these queues.
//!
//! Administrators and the system skip the small budget, but their long commands are queued too.
//! Otherwise all concurrent pages of their syncs would be applied ahead of every other request.
//! The syncs that servers run for readers share one queue.

use std::sync::Arc;
use std::time::Duration;

use arustio_meta::error::{StateMachineError, StoreError};
use arustio_meta::namespace::{Namespace, WorkBudget};
use arustio_meta::state_machine::StateMachine as _;
use arustio_meta::{Consensus, MetadataStore as _, ReadOptions};
use arustio_service::auth::audit::Privilege;
use arustio_transport::fair_share::{UserKey, UserTable};
use arustio_types::LogIndex;
use arustio_types::meta::command::Principal;
use arustio_types::meta::{Command, Outcome, RequestContext};
use tokio::sync::Semaphore;

/// The maximum number of one user's small commands that are proposed and not yet applied. Together
/// they can do about as much work as one large command.
const MAX_SMALL_COMMANDS: usize = 128;
/// The encoded size above which a command is large, because decoding it is not metered.
const MAX_SMALL_COMMAND_BYTES: usize = 16 << 10;
/// How long a proposal that is neither applied nor failed counts against its user.
const PROPOSAL_TIMEOUT: Duration = Duration::from_secs(120);

/// Runs the commands and queries of users on the metadata store.
#[derive(Debug)]
pub(crate) struct WorkScheduler {
    store: Arc<Consensus<Namespace>>,
    small_commands: UserTable<Semaphore>,
    large_commands: UserTable<Semaphore>,
    large_queries: UserTable<Semaphore>,
    /// The maximum number of one user's large queries that run concurrently: half of the cores.
    max_large_queries: usize,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Queue {
    SmallCommands,
    LargeCommands,
    LargeQueries,
}

impl WorkScheduler {
    pub(crate) fn new(store: Arc<Consensus<Namespace>>) -> Self {
        let cores = std::thread::available_parallelism().map_or(1, usize::from);
        Self {
            store,
            small_commands: UserTable::default(),
            large_commands: UserTable::default(),
            large_queries: UserTable::default(),
            max_large_queries: cores.div_ceil(2),
        }
    }

    /// Returns the result of `read` on the local state. It may be called twice. Cancel safe.
    pub(crate) async fn read<T>(
        &self,
        principal: &Principal,
        read: impl Fn(&Namespace) -> Result<T, StateMachineError>,
    ) -> Result<T, StateMachineError> {
        if principal.user_name().is_none() {
            return self.store.with_state(read);
        }
        match self.store.with_state(|state| state.read_small(&read)) {
            Err(StateMachineError::WorkLimit) => {}
            result => return result,
        }
        let queue = self.queue(principal, Queue::LargeQueries);
        let _permit = queue.acquire().await;
        self.store.with_state(|state| state.read_large(read))
    }

    /// Returns whether a command of `encoded_bytes` must be passed to [`Self::propose`].
    pub(crate) fn schedules(
        principal: &Principal,
        privilege: Privilege,
        encoded_bytes: usize,
    ) -> bool {
        if privilege == Privilege::Admin {
            encoded_bytes > MAX_SMALL_COMMAND_BYTES
        } else {
            principal.user_name().is_some()
        }
    }

    /// Checks the grants for a user's command of `encoded_bytes`, and proposes it if it needs a log entry.
    /// Returns the outcome, and a log index that includes it. Dropping the future does not cancel a
    /// command that has been proposed.
    pub(crate) async fn propose(
        &self,
        context: RequestContext,
        command: Command,
        encoded_bytes: usize,
    ) -> Result<(Outcome, LogIndex), StoreError> {
        self.store.check_cluster(&context)?;
        let deadline = match context.deadline {
            Duration::ZERO => ReadOptions::DEADLINE,
            given => given,
        };
        let attempts = async {
            if encoded_bytes <= MAX_SMALL_COMMAND_BYTES {
                let small = self.attempt(Queue::SmallCommands, context.clone(), command.clone());
                let (outcome, index) = small.await?;
                if outcome != WorkBudget::Small.exceeded() {
                    return Ok((outcome, index));
                }
            }
            self.attempt(Queue::LargeCommands, context, command).await
        };
        let result = tokio::time::timeout(deadline, Box::pin(attempts)).await;
        result.unwrap_or(Err(StoreError::DeadlinePassed { deadline }))
    }

    /// Proposes a command of the system that `user` has requested, after that user's earlier ones.
    /// Dropping the future does not cancel a command that has been proposed.
    pub(crate) async fn propose_for(
        &self,
        user: &Principal,
        context: RequestContext,
        command: Command,
    ) -> Result<Outcome, StoreError> {
        let permit = match user.user_name() {
            Some(_) => Some(self.queue(user, Queue::LargeCommands).acquire_owned().await),
            None => None,
        };
        let store = Arc::clone(&self.store);
        let task = tokio::spawn(async move {
            let _permit = permit;
            Ok(store.propose(context, command).await?.outcome)
        });
        task.await.unwrap_or(Err(StoreError::Stopped))
    }

    async fn attempt(
        &self,
        queue: Queue,
        mut context: RequestContext,
        command: Command,
    ) -> Result<(Outcome, LogIndex), StoreError> {
        context.small_budget = queue == Queue::SmallCommands;
        context.deadline = PROPOSAL_TIMEOUT;
        let queue = self.queue(&context.principal, queue);
        let permit = queue.acquire_owned().await;
        let store = Arc::clone(&self.store);
        // The task holds the permit, so that a caller cannot free it by canceling its request.
        // Stopping the store ends the task.
        let task = tokio::spawn(async move {
            let _permit = permit;
            if outcome_without_proposal(&store, &context, &command)?.is_some() {
                // The local state may lack a grant or a session that has been acknowledged.
                store.wait_until_readable(ReadOptions::default()).await?;
                if let Some(outcome) = outcome_without_proposal(&store, &context, &command)? {
                    return Ok((
                        outcome,
                        store.with_state(|state| state.applied().position.index),
                    ));
                }
            }
            let proposed = store.propose(context, command).await?;
            Ok((proposed.outcome, proposed.position.index))
        });
        task.await.unwrap_or(Err(StoreError::Stopped))
    }

    /// Returns a queue of `user`, which exists for as long as a request uses it.
    fn queue(&self, user: &Principal, queue: Queue) -> Arc<Semaphore> {
        let (table, permits) = match queue {
            Queue::SmallCommands => (&self.small_commands, MAX_SMALL_COMMANDS),
            Queue::LargeCommands => (&self.large_commands, 1),
            Queue::LargeQueries => (&self.large_queries, self.max_large_queries),
        };
        let key = UserKey::new(user.authority, &user.user);
        table.get(&key, || Semaphore::new(permits))
    }
}

/// Runs [`Namespace::outcome_without_proposal`] with the budget of `context`.
fn outcome_without_proposal(
    store: &Consensus<Namespace>,
    context: &RequestContext,
    command: &Command,
) -> Result<Option<Outcome>, StoreError> {
    let check = |state: &Namespace| state.outcome_without_proposal(context, command);
    let result = store.with_state(|state| {
        if context.small_budget {
            state.read_small(check)
        } else {
            state.read_large(check)
        }
    });
    match result {
        Err(StateMachineError::WorkLimit) if context.small_budget => {
            Ok(Some(WorkBudget::Small.exceeded()))
        }
        result => result.map_err(|error| StoreError::Query(Arc::new(error))),
    }
}
