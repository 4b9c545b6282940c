//! A dependency of the gRPC services that becomes available only later during startup.
//!
//! The server serves gRPC from the start, because servers must communicate to bootstrap a cluster.
//! The metadata node that handles client requests exists only after that. Until then, clients get
//! an error that explains what the server is waiting for.

use arustio_proto::failure::Failure;
use arustio_types::ErrorKind;
use parking_lot::Mutex;
use tokio::sync::SetOnce;

/// A value that is set once during startup, with a description of what the server is waiting for
/// until then.
#[derive(Debug)]
pub(crate) struct Deferred<T> {
    value: SetOnce<T>,
    waiting_for: Mutex<String>,
}

impl<T> Deferred<T> {
    pub(crate) fn new(waiting_for: &str) -> Self {
        Self {
            value: SetOnce::new(),
            waiting_for: Mutex::new(waiting_for.to_owned()),
        }
    }

    /// Sets the value. If it is already set, the new value is dropped.
    pub(crate) fn set(&self, value: T) {
        let _ = self.value.set(value);
    }

    /// Waits until the value is set and returns it. Cancel safe.
    pub(crate) async fn wait(&self) -> &T {
        self.value.wait().await
    }

    /// Records what the server is waiting for. Returns `true` if the description changed.
    pub(crate) fn set_waiting_for(&self, reason: &str) -> bool {
        let mut waiting_for = self.waiting_for.lock();
        let changed = *waiting_for != reason;
        if changed {
            reason.clone_into(&mut waiting_for);
        }
        changed
    }

    /// Returns the latest description of what the server is waiting for.
    pub(crate) fn waiting_for(&self) -> String {
        self.waiting_for.lock().clone()
    }

    pub(crate) fn get(&self) -> Option<&T> {
        self.value.get()
    }

    /// Returns the value that is set during startup. If it is not set yet, returns an `Unavailable`
    /// error that makes the client try another server.
    pub(crate) fn get_or_unavailable(&self) -> Result<&T, Failure> {
        let not_ready = || {
            let message = format!(
                "this metadata server is not ready; it is waiting for {}. Try another server, \
                 or retry later",
                self.waiting_for()
            );
            Failure::new(ErrorKind::Unavailable, message).not_leader(None)
        };
        self.get().ok_or_else(not_ready)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_early_request_fails_with_what_the_server_is_waiting_for() {
        let deferred = Deferred::new("its data directory");
        assert!(deferred.set_waiting_for("member 2") && !deferred.set_waiting_for("member 2"));
        let failure = deferred.get_or_unavailable().unwrap_err();
        assert_eq!(failure.kind, ErrorKind::Unavailable);
        assert!(failure.message.contains("member 2"), "{failure}");
        deferred.set(7);
        assert_eq!(deferred.get_or_unavailable().unwrap(), &7);
    }
}
