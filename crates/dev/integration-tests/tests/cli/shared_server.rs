//! A server for the tests that neither change its cluster nor restart it.
//!
//! The tests that run at the same time share one. It stops when the last of them ends, because a
//! static is never dropped.

use std::sync::{Arc, Weak};
use std::thread::{self, JoinHandle};

use arustio_testkit::cluster::ServerProcess;
use tokio::process::Command;
use tokio::sync::{Mutex, oneshot};

/// The addresses of a running server.
pub(crate) struct SharedServer {
    pub(crate) grpc: String,
    pub(crate) http: String,
    /// The thread that owns the process, because each test's runtime ends with that test.
    owner: Option<(oneshot::Sender<()>, JoinHandle<()>)>,
}

impl SharedServer {
    /// Returns the running server, or starts one with the command for a data directory.
    pub(crate) async fn get(command: fn(&std::path::Path) -> Command) -> Arc<Self> {
        static RUNNING: Mutex<Weak<SharedServer>> = Mutex::const_new(Weak::new());
        let mut running = RUNNING.lock().await;
        if let Some(server) = running.upgrade() {
            return server;
        }
        let (started, addresses) = oneshot::channel();
        let (stop, stopped) = oneshot::channel();
        let serve = async move {
            let dir = tempfile::tempdir().unwrap();
            let server = ServerProcess::spawn(&mut command(dir.path()))
                .await
                .unwrap();
            started.send((server.grpc, server.http)).unwrap();
            let _dropped = stopped.await;
            server.process.kill().await.unwrap();
        };
        let mut runtime = tokio::runtime::Builder::new_current_thread();
        let thread = thread::spawn(move || runtime.enable_all().build().unwrap().block_on(serve));
        let (grpc, http) = addresses.await.unwrap();
        let owner = Some((stop, thread));
        let server = Arc::new(Self { grpc, http, owner });
        *running = Arc::downgrade(&server);
        server
    }
}

impl Drop for SharedServer {
    fn drop(&mut self) {
        if let Some((stop, thread)) = self.owner.take() {
            drop(stop);
            let _already_reported = thread.join();
        }
    }
}
