//! The exchange in which the node driver passes a mounted `/dev/fuse` descriptor to a supervisor.
//!
//! 1. The driver connects to the mounter and sends one line with the name of the volume's directory.
//!    The mounter starts a supervisor unless one is running, and reports the result.
//! 2. The supervisor connects to the driver, and reports whether its token gives access to the path.
//! 3. The driver mounts, sends one byte with the descriptor, and closes its own copy.
//! 4. The supervisor reports whether it serves the descriptor.
//!
//! After the unmount, the supervisor connects once more and reports whether all writes were uploaded.
//! Until then, it connects periodically to report [`STILL_MOVING`] while its renames make progress.
//!
//! A report is one line: a gRPC status code, a space and a message. The driver is privileged and
//! does not trust the supervisor, so it only shows that message to the user.

use std::io::{self, IoSlice, IoSliceMut};
use std::mem::MaybeUninit;
use std::os::fd::{AsFd as _, OwnedFd};

use rustix::net::{
    RecvAncillaryBuffer, RecvAncillaryMessage, RecvFlags, SendAncillaryBuffer,
    SendAncillaryMessage, SendFlags, recvmsg, sendmsg,
};
use tokio::io::{AsyncBufReadExt as _, AsyncReadExt as _, AsyncWriteExt as _, BufReader, Interest};
use tokio::net::UnixStream;
use tonic::{Code, Status};

use crate::status::failure;

const MAX_REPORT_BYTES: u64 = 8 * 1024;
/// The code of the report that an unmounted volume is still moving objects in the store.
pub(crate) const STILL_MOVING: Code = Code::Aborted;

/// One end of the exchange.
#[derive(Debug)]
pub(crate) struct Handoff(BufReader<UnixStream>);

impl Handoff {
    pub(crate) fn new(stream: UnixStream) -> Self {
        Self(BufReader::new(stream))
    }

    /// Requests that the mounter starts the supervisor of the volume `name`, and returns its report.
    pub(crate) async fn request_start(&mut self, name: &str) -> Result<(), Status> {
        // After an error, no report arrives.
        let _ = self.0.write_all(format!("{name}\n").as_bytes()).await;
        self.receive_report().await
    }

    /// Waits for the driver's request, and returns the name in it.
    pub(crate) async fn receive_start(&mut self) -> String {
        self.receive_line().await
    }

    /// Reports success, or `error`. If the driver has exited, the report is dropped. The next
    /// driver checks whether the volume is served, and treats a missing final report as an error.
    pub(crate) async fn report(&mut self, error: Option<&Status>) {
        let line = match error {
            Some(error) => format!("{} {}\n", error.code() as i32, error.message()),
            None => "0 \n".to_owned(),
        };
        let _ = self.0.write_all(line.as_bytes()).await;
    }

    /// Waits for the next report, and returns its error if it has one.
    pub(crate) async fn receive_report(&mut self) -> Result<(), Status> {
        match self.receive_line().await.split_once(' ') {
            Some(("0", _)) => Ok(()),
            Some((code, message)) => match Code::from_bytes(code.as_bytes()) {
                Code::Ok => Err(failure(Code::Unknown, message)),
                code => Err(failure(code, message)),
            },
            None => Err(Status::unavailable(
                "the volume's process exited while it was starting; ask an administrator to check \
                 the log of the node's mounter pod",
            )),
        }
    }

    /// Sends `device` and closes it.
    pub(crate) async fn send_device(&mut self, device: OwnedFd) -> io::Result<()> {
        let stream = self.0.get_ref();
        let send = || {
            let fds = [device.as_fd()];
            let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(1))];
            let mut control = SendAncillaryBuffer::new(&mut space);
            if !control.push(SendAncillaryMessage::ScmRights(&fds)) {
                return Err(io::ErrorKind::InvalidInput.into());
            }
            let flags = SendFlags::DONTWAIT | SendFlags::NOSIGNAL;
            Ok(sendmsg(stream, &[IoSlice::new(&[0])], &mut control, flags)?)
        };
        stream.async_io(Interest::WRITABLE, send).await.map(drop)
    }

    /// Waits for the descriptor. Fails with `UnexpectedEof` if the driver has closed the socket.
    pub(crate) async fn receive_device(&mut self) -> io::Result<OwnedFd> {
        let stream = self.0.get_ref();
        let receive = || {
            let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(1))];
            let mut control = RecvAncillaryBuffer::new(&mut space);
            let flags = RecvFlags::DONTWAIT | RecvFlags::CMSG_CLOEXEC;
            let mut byte = [0];
            recvmsg(
                stream,
                &mut [IoSliceMut::new(&mut byte)],
                &mut control,
                flags,
            )?;
            let device = control.drain().find_map(|message| match message {
                RecvAncillaryMessage::ScmRights(mut fds) => fds.next(),
                _ => None,
            });
            device.ok_or_else(|| io::ErrorKind::UnexpectedEof.into())
        };
        stream.async_io(Interest::READABLE, receive).await
    }

    /// Returns the next line without its end. After an error, it is empty or incomplete.
    async fn receive_line(&mut self) -> String {
        let mut line = String::new();
        let mut limited = (&mut self.0).take(MAX_REPORT_BYTES);
        let _ = limited.read_line(&mut line).await;
        line.trim_end_matches('\n').to_owned()
    }
}
