//! Files that programs append to and do not close, such as logs.
//!
//! Others see a file when it is closed, or made safe. Nobody does that to a log, so one that was opened for
//! appending is published while it is open, too. Any other file is not: who reads it elsewhere would take a
//! half for the whole.
//!
//! To publish is to make a whole object, so this takes a bounded share of the time, however long it is.

use std::sync::Arc;
use std::time::Duration;

use tokio::time::{Instant, sleep};
use tokio_util::sync::DropGuard;

use crate::draft::Growth;
use crate::node::Node;
use crate::tree::Tree;

/// Nothing was written for so long: a program has said what it had to say.
const QUIET: Duration = Duration::from_secs(5);
/// Longest that others wait for a file that is written all the time.
const LONGEST: Duration = Duration::from_secs(60);
/// They wait for less where so much of the file is new: one part in ten.
const PART: u64 = 10;
/// How many times as long as it takes to publish a log it is left alone afterwards.
const REST: u32 = 10;

/// How long to wait before somebody looks again; `None`: the log is to be published now.
fn pause(log: &Growth) -> Option<Duration> {
    let much = log.new.saturating_mul(PART) >= log.size && log.waits >= QUIET;
    match log.quiet >= QUIET || log.waits >= LONGEST || much {
        true => None,
        false => Some(QUIET.saturating_sub(log.quiet)),
    }
}

impl Tree {
    /// Publishes a file now and then, as long as the guard lives.
    pub(crate) fn tend(self: &Arc<Self>, node: &Arc<Node>) -> DropGuard {
        let closed = self.ended.child_token();
        let (tree, node, ended) = (Arc::clone(self), Arc::clone(node), closed.clone());
        self.tasks.spawn(async move {
            let mut pause = QUIET;
            while ended.run_until_cancelled(sleep(pause)).await.is_some() {
                pause = tree.publish_log(&node).await;
            }
        });
        closed.drop_guard()
    }

    async fn publish_log(&self, node: &Arc<Node>) -> Duration {
        let Some(draft) = node.draft() else {
            return QUIET;
        };
        let Some(growth) = draft.growth() else {
            return QUIET;
        };
        if let Some(pause) = pause(&growth) {
            return pause;
        }
        let began = Instant::now();
        // The log of the mount has the reason where it fails, and whoever closes the file is told.
        let _told = self.publish(node, &draft).await;
        (began.elapsed() * REST).max(QUIET)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_log_is_published_when_it_is_quiet_or_others_have_waited_long_enough() {
        let growth = |quiet, waits, size, new| Growth {
            quiet: Duration::from_secs(quiet),
            waits: Duration::from_secs(waits),
            size,
            new,
        };
        let seconds = |growth: Growth| pause(&growth).map(|pause| pause.as_secs());
        assert_eq!(seconds(growth(5, 5, 1_000, 1)), None, "quiet");
        assert_eq!(seconds(growth(2, 20, 1_000, 1)), Some(3), "goes on");
        assert_eq!(seconds(growth(0, 60, 1_000, 1)), None, "for a minute");
        assert_eq!(seconds(growth(1, 20, 1_000, 100)), None, "a tenth is new");
        assert_eq!(seconds(growth(1, 3, 1_000, 100)), Some(4), "not at once");
    }
}
