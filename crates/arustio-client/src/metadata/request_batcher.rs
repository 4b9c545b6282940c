//! Questions that would wait are asked together.
//!
//! A question about a name costs the servers little and the way to them much, and so does a command.
//! So only a few requests are under way at a time; whoever asks meanwhile waits, and
//! when one comes back, all who wait ask with one request. So do those who ask in the same
//! moment, as everybody does whose answers came together. Who is alone never waits, and what
//! is asked together was asked by everybody before it was sent, so an answer is as new as it
//! would have been (linearizable).
//!
//! Requests are sent by tasks of their own. One of those who wait could do it for all, but nobody knows
//! when he is polled: he may be a listing that goes on only when one of the others has his answer.

use std::collections::VecDeque;
use std::fmt;
use std::sync::Arc;

use arustio_proto::convert::MAX_REQUESTS_PER_BATCH;
use arustio_types::ErrorKind;
use futures::FutureExt as _;
use futures::future::BoxFuture;
use parking_lot::Mutex;
use tokio::sync::oneshot;

use crate::error::{FsError, Result};

/// The answer to the first question of a request, and those to the others in their order. Whose answer
/// is missing asks again, and an error is that of the first alone.
pub(super) type Answers<A> = BoxFuture<'static, Result<(A, Vec<A>)>>;

/// Who waits, and who asks for them. `Q`: a question; `A`: its answer.
pub(super) struct RequestBatcher<Q, A>(Arc<Shared<Q, A>>);

struct Shared<Q, A> {
    send: Box<dyn Fn(Vec<Q>) -> Answers<A> + Send + Sync>,
    most_senders: usize,
    state: Mutex<State<Q, A>>,
}

struct State<Q, A> {
    senders: usize,
    /// Of these, how many are about to take what waits.
    gathering: usize,
    waiting: VecDeque<(Q, oneshot::Sender<Result<A>>)>,
}

impl<Q: Clone + Send + 'static, A: Send + 'static> RequestBatcher<Q, A> {
    /// With so many requests under way at a time, each of which is made by `send`.
    pub(super) fn new(
        most_under_way: usize,
        send: impl Fn(Vec<Q>) -> Answers<A> + Send + Sync + 'static,
    ) -> Self {
        Self(Arc::new(Shared {
            send: Box::new(send),
            most_senders: most_under_way,
            state: Mutex::new(State {
                senders: 0,
                gathering: 0,
                waiting: VecDeque::new(),
            }),
        }))
    }

    /// Asks one question.
    pub(super) async fn ask(&self, question: Q) -> Result<A> {
        loop {
            let (word, heard) = oneshot::channel();
            let sender = self.enqueue(question.clone(), word);
            let task = sender.map(|sender| tokio::spawn(sender.run()));
            if let Ok(answer) = heard.await {
                return answer;
            }
            // On a runtime that has ended, the next task would not run either.
            if let Some(Err(error)) = task.and_then(|task| task.now_or_never()) {
                let message = format!("the metadata service cannot be asked: {error}");
                return Err(FsError::new(ErrorKind::Internal, message));
            }
        }
    }

    /// Returns one more sender where those that gather have no room for the question.
    fn enqueue(&self, question: Q, word: oneshot::Sender<Result<A>>) -> Option<Sender<Q, A>> {
        let mut state = self.0.state.lock();
        state.waiting.push_back((question, word));
        let has_room = state.waiting.len() <= state.gathering * MAX_REQUESTS_PER_BATCH;
        if has_room || state.senders == self.0.most_senders {
            return None;
        }
        state.senders += 1;
        state.gathering += 1;
        Some(Sender {
            shared: Arc::clone(&self.0),
            gathers: true,
        })
    }
}

impl<Q, A> fmt::Debug for RequestBatcher<Q, A> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("RequestBatcher").finish_non_exhaustive()
    }
}

/// Sends one request after the other, as long as somebody waits.
struct Sender<Q, A> {
    shared: Arc<Shared<Q, A>>,
    gathers: bool,
}

impl<Q, A> Sender<Q, A> {
    async fn run(mut self) {
        loop {
            // Lets those ask who can at this moment, as after an answer to all of them.
            tokio::task::yield_now().await;
            self.send_next().await;
            let mut state = self.shared.state.lock();
            if state.waiting.len() <= state.gathering * MAX_REQUESTS_PER_BATCH {
                return;
            }
            state.gathering += 1;
            self.gathers = true;
        }
    }

    async fn send_next(&mut self) {
        let (questions, mut words): (Vec<_>, VecDeque<_>) = {
            let mut state = self.shared.state.lock();
            state.gathering -= 1;
            self.gathers = false;
            let waiting = std::iter::from_fn(|| state.waiting.pop_front());
            let wanted = waiting.filter(|(_, word)| !word.is_closed());
            wanted.take(MAX_REQUESTS_PER_BATCH).unzip()
        };
        let Some(mut first) = words.pop_front() else {
            return;
        };
        let answers = tokio::select! {
            biased;
            // The request has his deadline, and ends with him.
            () = first.closed() => return,
            answers = (self.shared.send)(questions) => answers,
        };
        // Any of them may have stopped waiting.
        let own = answers.map(|(own, others)| {
            for (word, answer) in words.into_iter().zip(others) {
                let _ = word.send(Ok(answer));
            }
            own
        });
        let _ = first.send(own);
    }
}

impl<Q, A> Drop for Sender<Q, A> {
    fn drop(&mut self) {
        let mut state = self.shared.state.lock();
        state.senders -= 1;
        state.gathering -= usize::from(self.gathers);
        // Whoever counted on this one asks again.
        let room = state.gathering * MAX_REQUESTS_PER_BATCH;
        state.waiting.truncate(room);
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use futures::future::join_all;
    use tokio::sync::Semaphore;
    use tokio::time::timeout;

    use super::*;

    /// On a paused clock: until nothing can go on.
    const IDLE: Duration = Duration::from_secs(1);
    /// A request that begins with this question fails.
    const BAD: u32 = 999;

    /// Answers ten times the question, when it may, and notes what was asked together.
    #[derive(Debug)]
    struct Server {
        may: Semaphore,
        seen: Mutex<Vec<Vec<u32>>>,
        /// How many of the questions it answers.
        answers: usize,
    }

    impl Server {
        async fn ask(self: Arc<Self>, questions: Vec<u32>) -> Result<(u32, Vec<u32>)> {
            self.seen.lock().push(questions.clone());
            self.may.acquire().await.unwrap().forget();
            if questions[0] == BAD {
                return Err(FsError::new(ErrorKind::Timeout, "no answer"));
            }
            let mut answers = questions.iter().map(|question| question * 10);
            let first = answers.next().unwrap();
            Ok((first, answers.take(self.answers - 1).collect()))
        }
    }

    fn served(may: usize, answers: usize) -> (Arc<Server>, RequestBatcher<u32, u32>) {
        let server = Arc::new(Server {
            may: Semaphore::new(may),
            seen: Mutex::default(),
            answers,
        });
        let asked = Arc::clone(&server);
        let send = move |questions| Arc::clone(&asked).ask(questions).boxed();
        (server, RequestBatcher::new(2, send))
    }

    async fn all(together: &RequestBatcher<u32, u32>, count: u32) -> Vec<u32> {
        let answers = join_all((0..count).map(|question| together.ask(question))).await;
        answers.into_iter().map(|answer| answer.unwrap()).collect()
    }

    #[test]
    fn a_question_fails_where_the_runtime_has_ended() {
        let runtime = tokio::runtime::Builder::new_current_thread()
            .build()
            .unwrap();
        let handle = runtime.handle().clone();
        drop(runtime);
        let (_, together) = served(1, 1);
        let answer = handle.block_on(async { together.ask(1).now_or_never() });
        assert_eq!(answer.unwrap().unwrap_err().kind(), ErrorKind::Internal);
    }

    /// Questions that come one after the other, and have no answer yet.
    async fn begun(
        together: &RequestBatcher<u32, u32>,
        count: u32,
    ) -> Vec<BoxFuture<'_, Result<u32>>> {
        let mut all: Vec<_> = (0..count).map(|it| together.ask(it).boxed()).collect();
        for asking in &mut all {
            timeout(IDLE, asking).await.unwrap_err();
        }
        all
    }

    #[tokio::test]
    async fn who_asks_in_one_moment_asks_with_as_few_requests_as_carry_them() {
        let (server, together) = served(100, 100);
        let count = u32::try_from(MAX_REQUESTS_PER_BATCH).unwrap() * 3 + 5;
        let expected: Vec<_> = (0..count).map(|question| question * 10).collect();
        assert_eq!(all(&together, count).await, expected);
        let sizes: Vec<usize> = server.seen.lock().iter().map(Vec::len).collect();
        assert_eq!(
            sizes,
            [
                MAX_REQUESTS_PER_BATCH,
                MAX_REQUESTS_PER_BATCH,
                MAX_REQUESTS_PER_BATCH,
                5
            ]
        );
        assert_eq!(together.0.state.lock().senders, 0);
    }

    #[tokio::test(start_paused = true)]
    async fn who_asks_while_two_are_under_way_asks_together() {
        let (server, together) = served(0, 100);
        let asking = begun(&together, 5).await;
        server.may.add_permits(3);
        assert!(join_all(asking).await.iter().all(Result::is_ok));
        assert_eq!(*server.seen.lock(), [vec![0], vec![1], vec![2, 3, 4]]);
    }

    #[tokio::test]
    async fn who_is_not_answered_asks_again() {
        let (_, together) = served(100, 1);
        assert_eq!(all(&together, 5).await, [0, 10, 20, 30, 40]);
        let (bad, good) = tokio::join!(biased; together.ask(BAD), together.ask(1));
        assert_eq!((bad.ok(), good.ok()), (None, Some(10)));
    }

    #[tokio::test(start_paused = true)]
    async fn who_stops_holds_nobody_up_and_is_not_asked_for() {
        let (server, together) = served(0, 100);
        let late = begun(&together, 4).await.pop().unwrap();
        server.may.add_permits(1);
        assert_eq!(timeout(IDLE, late).await.unwrap().unwrap(), 30);
        assert_eq!(*server.seen.lock(), [[0], [1], [3]]);
    }

    #[tokio::test(start_paused = true)]
    async fn who_is_not_polled_holds_nobody_up() {
        let (server, together) = served(0, 100);
        let _resting = begun(&together, 3).await;
        server.may.add_permits(100);
        assert_eq!(timeout(IDLE, together.ask(7)).await.unwrap().unwrap(), 70);
    }
}
