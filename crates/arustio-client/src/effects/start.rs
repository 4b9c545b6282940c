//! Starts the background tasks of an [`EffectRunner`].

use std::sync::Arc;

use super::abandoned::sweep_orphans;
use super::move_wait::drop_finished_moves;
use super::pending::recover_abandoned_work;
use super::runner::{EffectRunner, RunnerServices, WaitPolicy};
use crate::runtime::entropy::Entropy;
use crate::runtime::tasks::ClientTasks;

impl EffectRunner {
    /// Creates a runner, and starts the background tasks that complete abandoned operations. They
    /// stop when the runner is dropped or `tasks` is stopped.
    pub(crate) fn start(
        services: RunnerServices,
        tasks: ClientTasks,
        entropy: Arc<Entropy>,
        waits: WaitPolicy,
    ) -> Arc<Self> {
        let failed_commands = services.sessions.failed_commands();
        let runner = Arc::new(Self::new(services, tasks, entropy, waits));
        let tasks = &runner.tasks;
        tasks.background(sweep_orphans(Arc::downgrade(&runner), failed_commands));
        tasks.background(recover_abandoned_work(Arc::downgrade(&runner)));
        tasks.background(drop_finished_moves(Arc::downgrade(&runner)));
        runner
    }
}
