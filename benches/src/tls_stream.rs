//! A plain rustls stream over loopback, the baseline for cached reads over TLS.
//!
//! Each end runs in its own process, and uses the same cipher suite as Arustio. The sizes are those of
//! the raw TCP baseline.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Instant;

use anyhow::{Context, Result};
use arustio_testkit::processes::Process;
use arustio_transport::tls::provider;
use clap::Subcommand;
use futures::future::try_join_all;
use serde_json::json;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tokio::process::Command;
use tokio_rustls::rustls::pki_types::PrivateKeyDer;
use tokio_rustls::rustls::{ClientConfig, RootCertStore, ServerConfig};
use tokio_rustls::{TlsAcceptor, TlsConnector};

use crate::{load_generator, loopback};

const TRANSFER_BYTES: usize = 2 << 30;
/// The size of each write and of the receive buffer, in bytes.
const BUFFER_BYTES: usize = 1 << 20;
/// The size of the payload that the sender cycles through. It is larger than the CPU cache.
const PAYLOAD_BYTES: usize = 64 << 20;
const SERVER_NAME: &str = "baseline";

/// The end of the stream that a process runs.
#[derive(Debug, Subcommand)]
pub(crate) enum TlsStreamEnd {
    /// Write a new certificate, print the listening address, and send data
    Send {
        /// The file to which the certificate is written
        certificate: PathBuf,
        /// The number of connections to accept
        streams: usize,
    },
    /// Receive data from a sender and discard it
    Receive {
        /// The file that holds the sender's certificate
        certificate: PathBuf,
        /// The number of connections to open
        streams: usize,
        /// The address of the sender
        address: String,
    },
}

/// Runs one end of a measurement in this process.
pub(crate) async fn run(end: TlsStreamEnd) -> Result<()> {
    match end {
        TlsStreamEnd::Send {
            certificate,
            streams,
        } => send(&certificate, streams).await,
        TlsStreamEnd::Receive {
            certificate,
            streams,
            address,
        } => {
            let rate = receive(&certificate, streams, &address).await?;
            println!("{}", json!({ "rate": rate }));
            Ok(())
        }
    }
}

/// Returns the combined throughput of `streams` connections, in bytes per second. `certificate` is
/// the path for a temporary file.
pub(crate) async fn rate(certificate: &Path, streams: usize) -> Result<f64> {
    let certificate = certificate.display().to_string();
    let streams = streams.to_string();
    let mut command = Command::new(std::env::current_exe()?);
    command.args(["tls-stream", "send", &certificate, &streams]);
    let mut sender = Process::spawn("the TLS sender", &mut command)?;
    let address = sender.first_line().await?;
    let receive = ["tls-stream", "receive", &certificate, &streams, &address].map(str::to_owned);
    let output = load_generator::run_helper(&receive).await?;
    output["rate"]
        .as_f64()
        .context("the helper's output has no `rate`")
}

async fn send(certificate: &Path, streams: usize) -> Result<()> {
    let issued = rcgen::generate_simple_self_signed([SERVER_NAME.to_owned()])?;
    std::fs::write(certificate, issued.cert.der())?;
    let key = PrivateKeyDer::Pkcs8(issued.signing_key.serialize_der().into());
    let config = ServerConfig::builder_with_provider(provider())
        .with_safe_default_protocol_versions()?
        .with_no_client_auth()
        .with_single_cert(vec![issued.cert.der().clone()], key)?;
    let acceptor = TlsAcceptor::from(Arc::new(config));
    let payload = Arc::new(vec![7; PAYLOAD_BYTES]);
    let listener = loopback::tcp::listen().await?;
    println!("{}", listener.local_addr()?);
    let mut sockets = Vec::new();
    for _ in 0..streams {
        sockets.push(acceptor.accept(listener.accept().await?.0).await?);
    }
    let sending = sockets.into_iter().map(|mut socket| {
        let payload = Arc::clone(&payload);
        tokio::spawn(async move {
            let buffers = payload.chunks(BUFFER_BYTES).cycle();
            for buffer in buffers.take(TRANSFER_BYTES / BUFFER_BYTES / streams) {
                socket.write_all(buffer).await?;
            }
            socket.shutdown().await
        })
    });
    for sent in try_join_all(sending).await? {
        sent?;
    }
    Ok(())
}

async fn receive(certificate: &Path, streams: usize, address: &str) -> Result<f64> {
    let mut roots = RootCertStore::empty();
    roots.add(std::fs::read(certificate)?.into())?;
    let config = ClientConfig::builder_with_provider(provider())
        .with_safe_default_protocol_versions()?
        .with_root_certificates(roots)
        .with_no_client_auth();
    let connector = TlsConnector::from(Arc::new(config));
    let mut sockets = Vec::new();
    for _ in 0..streams {
        let socket = TcpStream::connect(address).await?;
        sockets.push(connector.connect(SERVER_NAME.try_into()?, socket).await?);
    }
    let started = Instant::now();
    let receiving = sockets.into_iter().map(|mut socket| {
        tokio::spawn(async move {
            let mut buffer = vec![0; BUFFER_BYTES];
            let mut bytes = 0;
            loop {
                match socket.read(&mut buffer).await? {
                    0 => return std::io::Result::Ok(bytes),
                    read => bytes += read,
                }
            }
        })
    });
    let mut bytes = 0;
    for received in try_join_all(receiving).await? {
        bytes += received?;
    }
    Ok(bytes as f64 / started.elapsed().as_secs_f64())
}
