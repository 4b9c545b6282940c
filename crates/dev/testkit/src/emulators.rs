//! Starts Azurite and fake-gcs-server, which `cargo xtask setup` installs, and a stand-in for Azure
//! Data Lake Storage.
//!
//! These helpers panic on failure, which fails the test.

#![expect(
    clippy::unwrap_used,
    reason = "test helpers panic on failure, like tests"
)]

use std::io::{self, BufRead as _, BufReader, Read as _, Write as _};
use std::net::{TcpListener, TcpStream};
use std::path::PathBuf;
use std::process::{Child, Command, Stdio};
use std::sync::mpsc::{self, RecvTimeoutError};
use std::time::{Duration, SystemTime};

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use ring::hmac;

use crate::data_lake::DataLake;
use crate::processes::user_cache;

/// The container or bucket that every emulator starts with.
pub const BUCKET: &str = "test";
/// The storage account that is built into Azurite.
pub const AZURITE_ACCOUNT: &str = "devstoreaccount1";
/// The published key of [`AZURITE_ACCOUNT`].
pub const AZURITE_KEY: &str =
    "Eby8vdM02xNOcqFlqUwJPLlmEtlCDXJ1OUzFT50uSRZ6IFsuFq2UVErCz4I6tq/K1SZFPTOtr/KBHBeksoGMGw==";
/// The programs, relative to Arustio's directory in the user's cache.
const AZURITE_PROGRAM: &str = "azurite-3.38.0/bin/azurite-blob";
const FAKE_GCS_PROGRAM: &str = "fake-gcs-server-1.56.1/bin/fake-gcs-server";
/// A timeout that only an emulator that hangs can reach.
const START_TIMEOUT: Duration = Duration::from_secs(300);
/// What Azurite and fake-gcs-server print once they have bound their port.
const READY_MESSAGES: [&str; 2] = ["successfully listens on", "server started at"];
/// How many ports are tried. Another process can take a free port before the emulator binds it.
const MAX_START_ATTEMPTS: usize = 3;

/// An emulator that stores its objects in memory. Dropping it stops the emulator.
#[derive(Debug)]
pub struct Emulator {
    process: Option<Child>,
    data_lake: Option<DataLake>,
    port: u16,
    is_azure: bool,
}

impl Emulator {
    /// Returns whether both emulators are installed.
    pub fn are_installed() -> bool {
        let programs = [AZURITE_PROGRAM, FAKE_GCS_PROGRAM];
        programs.iter().all(|name| program_path(name).exists())
    }

    /// Starts Azurite with the empty container [`BUCKET`].
    pub fn azurite() -> Self {
        let emulator = Self::start(AZURITE_PROGRAM, true, |port| {
            format!(
                "--blobHost 127.0.0.1 --blobPort {port} --inMemoryPersistence --silent \
                 --disableTelemetry --skipApiVersionCheck"
            )
        });
        emulator.send_to_container("PUT", "", "restype=container", &[]);
        emulator
    }

    /// Starts a stand-in for an Azure account with a hierarchical namespace, in this process.
    pub fn data_lake() -> Self {
        let server = DataLake::start();
        Self {
            process: None,
            port: server.port,
            data_lake: Some(server),
            is_azure: true,
        }
    }

    /// Starts fake-gcs-server with the empty bucket [`BUCKET`].
    pub fn fake_gcs() -> Self {
        let emulator = Self::start(FAKE_GCS_PROGRAM, false, |port| {
            format!(
                "-scheme http -host 127.0.0.1 -port {port} -public-host 127.0.0.1:{port} \
                 -external-url http://127.0.0.1:{port} -backend memory"
            )
        });
        let body = format!("{{\"name\": \"{BUCKET}\"}}");
        let headers = "content-type: application/json\n";
        emulator.send("POST /storage/v1/b", headers, &body);
        emulator
    }

    /// Returns the value of the mount option `endpoint`.
    pub fn endpoint(&self) -> String {
        if self.is_azure {
            format!("http://127.0.0.1:{}/{AZURITE_ACCOUNT}", self.port)
        } else {
            format!("http://127.0.0.1:{}", self.port)
        }
    }

    /// Returns the URI of [`BUCKET`].
    pub fn uri(&self) -> String {
        let scheme = if self.is_azure { "az" } else { "gs" };
        format!("{scheme}://{BUCKET}")
    }

    /// Returns the mount options with which [`uri`](Self::uri) reaches this emulator.
    pub fn options(&self) -> Vec<(&'static str, String)> {
        let mut options = vec![("endpoint", self.endpoint())];
        if self.is_azure {
            options.push(("account", AZURITE_ACCOUNT.to_owned()));
            options.push(("account_key", AZURITE_KEY.to_owned()));
        } else {
            options.push(("anonymous", "true".to_owned()));
        }
        if self.data_lake.is_some() {
            options.push(("hierarchical_namespace", "true".to_owned()));
        }
        options
    }

    /// Returns the names of all objects in [`BUCKET`] in the store's order, including those that the
    /// backends omit from listings. Characters that XML or JSON escapes are not decoded.
    ///
    /// Of the real directories of a data lake, only the empty ones are included, except for the one
    /// that holds uploads.
    pub fn object_names(&self) -> Vec<String> {
        let (listing, before, after) = if self.is_azure {
            let listing = self.send_to_container("GET", "", "comp=list&restype=container", &[]);
            (listing, "<Name>", '<')
        } else {
            let listing = self.send(&format!("GET /storage/v1/b/{BUCKET}/o"), "", "");
            (listing, "\"name\":\"", '"')
        };
        let name = |rest: &str| rest.split_once(after).unwrap().0.to_owned();
        let names: Vec<_> = listing.split(before).skip(1).map(name).collect();
        let is_implied = |name: &String| {
            let prefix = format!("{name}/");
            name == ".arustio-uploads" || names.iter().any(|it| it.starts_with(&prefix))
        };
        let is_kept = |name: &&String| self.data_lake.is_none() || !is_implied(name);
        names.iter().filter(is_kept).cloned().collect()
    }

    /// Creates an empty blob in Azurite as another program would, with `x-ms-` headers in the form
    /// `name:value`. `name` must not need percent-encoding.
    pub fn put_blob(&self, name: &str, headers: &[&str]) {
        let headers = [headers, &["x-ms-blob-type:BlockBlob"]].concat();
        self.send_to_container("PUT", &format!("/{name}"), "", &headers);
    }

    fn start(program: &str, is_azure: bool, arguments: impl Fn(u16) -> String) -> Self {
        let program = program_path(program);
        let shown = program.display();
        assert!(
            program.exists(),
            "{shown} is missing; run `cargo xtask test stores`"
        );
        let started = (0..MAX_START_ATTEMPTS).find_map(|_| {
            let address = TcpListener::bind("127.0.0.1:0").unwrap().local_addr();
            let port = address.unwrap().port();
            let (output, writer) = io::pipe().unwrap();
            let process = Command::new(&program)
                .args(arguments(port).split_whitespace())
                .stdin(Stdio::null())
                .stdout(writer.try_clone().unwrap())
                .stderr(writer)
                .spawn()
                .unwrap();
            let emulator = Self {
                process: Some(process),
                data_lake: None,
                port,
                is_azure,
            };
            wait_until_ready(output).then_some(emulator)
        });
        started.expect("the emulator exited before it bound its port")
    }

    /// Sends a signed request for `path` in Azurite's container. The parameters of `query` must be
    /// sorted.
    fn send_to_container(&self, method: &str, path: &str, query: &str, headers: &[&str]) -> String {
        let date = chrono::DateTime::<chrono::Utc>::from(SystemTime::now());
        let date = date.format("%a, %d %b %Y %H:%M:%S GMT");
        let date = format!("x-ms-date:{date}");
        let mut headers = [headers, &[&date, "x-ms-version:2023-11-03"]].concat();
        headers.sort_by_key(|header| header.to_lowercase());
        let headers = headers.join("\n") + "\n";
        let path = format!("/{AZURITE_ACCOUNT}/{BUCKET}{path}");
        // The 11 standard headers of a Shared Key signature are all empty.
        let empty = "\n".repeat(11);
        let parameters = query.replace('=', ":").replace('&', "\n");
        let signed = format!("{method}\n{empty}{headers}/{AZURITE_ACCOUNT}{path}\n{parameters}");
        let signed = signed.trim_end().replace("x-ms-meta-H", "x-ms-meta-h");
        let key = hmac::Key::new(hmac::HMAC_SHA256, &STANDARD.decode(AZURITE_KEY).unwrap());
        let signature = STANDARD.encode(hmac::sign(&key, signed.as_bytes()));
        let headers = format!("{headers}authorization: SharedKey {AZURITE_ACCOUNT}:{signature}\n");
        self.send(&format!("{method} {path}?{query}"), &headers, "")
    }

    /// Sends a request, asserts that it succeeds, and returns the response. Each line of `headers`
    /// ends with `\n`. HTTP/1.0 keeps the response from being chunked.
    fn send(&self, method_and_path: &str, headers: &str, body: &str) -> String {
        let head = format!(
            "{method_and_path} HTTP/1.0\nhost: 127.0.0.1:{}\nconnection: close\n\
             content-length: {}\n{headers}\n",
            self.port,
            body.len()
        );
        let request = head.replace('\n', "\r\n") + body;
        let mut stream = TcpStream::connect(("127.0.0.1", self.port)).unwrap();
        stream.set_read_timeout(Some(START_TIMEOUT)).unwrap();
        stream.write_all(request.as_bytes()).unwrap();
        let mut response = String::new();
        stream.read_to_string(&mut response).unwrap();
        assert_eq!(response.get(8..11), Some(" 20"), "{response}");
        response
    }
}

impl Drop for Emulator {
    fn drop(&mut self) {
        // The process may have exited already.
        if let Some(process) = &mut self.process {
            let _ = process.kill();
            let _ = process.wait();
        }
    }
}

/// Waits until an emulator reports in its `output` that it is ready, and returns `false` if it exits
/// first. A successful connection would not prove that: the port may belong to another process, or
/// to a copy of the socket that reserved it, which a concurrent `fork` keeps open for a moment.
fn wait_until_ready(output: io::PipeReader) -> bool {
    let (ready, result) = mpsc::channel();
    // Keep reading, so that the emulator never blocks on a full pipe.
    std::thread::spawn(move || {
        for line in BufReader::new(output).split(b'\n').map_while(Result::ok) {
            let line = String::from_utf8_lossy(&line);
            if READY_MESSAGES.iter().any(|message| line.contains(message)) {
                let _ = ready.send(());
            } else if !line.contains("level=INFO") {
                eprintln!("{line}");
            }
        }
    });
    let result = result.recv_timeout(START_TIMEOUT);
    assert_ne!(result, Err(RecvTimeoutError::Timeout), "the emulator hangs");
    result.is_ok()
}

fn program_path(program: &str) -> PathBuf {
    user_cache().unwrap().join("arustio").join(program)
}

#[cfg(test)]
mod tests {
    use std::cell::RefCell;

    use super::*;

    #[test]
    fn a_port_on_which_another_socket_listens_is_not_mistaken_for_the_emulator() {
        let other = RefCell::new(None);
        let emulator = Emulator::start("/bin/echo", false, |port| {
            if other.borrow().is_some() {
                return READY_MESSAGES[0].to_owned();
            }
            // If this fails, the port is taken anyway.
            other.replace(Some((port, TcpListener::bind(("127.0.0.1", port)))));
            "address already in use".to_owned()
        });
        assert_ne!(emulator.port, other.take().unwrap().0);
    }
}
