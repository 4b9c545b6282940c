//! A packet capture of real servers and clients, in a network namespace.
//!
//! A search alone would miss a token in a compressed HTTP/2 header, so every flow must also be TLS.

mod sniffer;

use std::fs;
use std::io::Write as _;
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::time::Duration;

use arustio_auth::rotation::StoredKeys;
use arustio_fake_s3::S3Server;
use arustio_testkit::test_cluster::{BUCKET, SECRET, eventually};
use arustio_types::token::BearerToken;

use self::sniffer::{Flow, Sniffer};
use crate::security::machine::{CLI, Machine, SERVER, finish, is_in_network_namespace};

const MOUNT: &str = "/confidential-mount";
const FILE_NAME: &str = "confidential-file";
const CONTENT_LINE: &str = "confidential-content";
const WRITER: &str = "confidential-writer";
const READER: &str = "confidential-reader";
const ACCESS_KEY: &str = "confidential-access-key";

fn machine(number: u8) -> Machine {
    Machine::at(format!("192.0.2.{number}"))
}

fn content() -> String {
    CONTENT_LINE.repeat(1_000)
}

fn frames_address(machine: &Machine) -> SocketAddr {
    format!("{}:7412", machine.host).parse().unwrap()
}

/// Starts a server that clients reach only over TCP, as if they were on other hosts.
async fn start(machine: &mut Machine, flags: &str) {
    let listen = format!("--listen {} --http-listen 127.0.0.1:0", machine.address());
    let mut command = machine.command(SERVER, &format!("{flags} {listen}"));
    command.env("ARUSTIO_FRAMES__PASS", "nobody");
    machine.spawn(command).await;
}

async fn mount(server: &Machine, s3: &S3Server) {
    let options = format!(
        "-o endpoint={} -o access_key_id={ACCESS_KEY} -o secret_access_key={SECRET}",
        s3.endpoint()
    );
    server
        .cli(&format!("fs mount {options} {MOUNT} s3://{BUCKET}"))
        .await;
}

/// Runs the CLI on `client`, which has no local token.
async fn run(client: &Machine, server: &Machine, token: Option<&str>, arguments: &str) -> String {
    let mut command = client.command(CLI, arguments);
    command.env("ARUSTIO_SERVER", server.address());
    command.envs(token.map(|token| ("ARUSTIO_TOKEN", token)));
    finish(&mut command).await.unwrap()
}

/// Writes a file, which the reader then reads from the store, and both users from the cache.
async fn write_and_read(server: &Machine, s3: &S3Server, tokens: [Option<&str>; 2]) {
    let client = machine(50);
    let [writer, reader] = tokens;
    fs::write(client.home.path().join("local"), content()).unwrap();
    let run = async |token, command: &str| {
        let arguments = format!("fs {command} {MOUNT}/{FILE_NAME}");
        run(&client, server, token, &arguments).await
    };
    run(writer, "copy-from-local --force local").await;
    run(writer, "free").await;
    assert!(run(reader, "cat").await == content());
    run(writer, "load --wait").await;
    for token in tokens {
        // A client reads from the store if a node is slow.
        eventually(async || {
            s3.stats().reset();
            assert!(run(token, "cat").await == content());
            let is_cached = s3.stats().snapshot().total().bytes_out == 0;
            is_cached
                .then_some(())
                .ok_or("the file was read from the store")
        })
        .await;
    }
}

fn has(flows: &[Flow], marker: impl AsRef<[u8]>) -> bool {
    flows
        .iter()
        .any(|flow| flow.find(marker.as_ref()).is_some())
}

/// Returns the cluster key of `machine`, both as it is stored and as bytes.
fn cluster_key(machine: &Machine) -> [Vec<u8>; 2] {
    let text = fs::read_to_string(machine.data("cluster.key")).unwrap();
    let bytes = StoredKeys::parse(&text).unwrap().newest().secret;
    [text.split_whitespace().last().unwrap().into(), bytes.into()]
}

/// Shows that the checks detect what they look for, also if it is split across packets.
async fn check_that_plaintext_is_detected(s3: &S3Server) {
    let sniffer = Sniffer::start();
    let mut server = machine(9);
    start(&mut server, "--insecure").await;
    mount(&server, s3).await;
    write_and_read(&server, s3, [None, None]).await;
    server.kill().await;
    let listener = TcpListener::bind("192.0.2.9:0").unwrap();
    let mut stream = TcpStream::connect(listener.local_addr().unwrap()).unwrap();
    let (mut peer, _) = listener.accept().unwrap();
    for byte in WRITER.bytes() {
        stream.write_all(&[byte]).unwrap();
        std::io::Read::read_exact(&mut peer, &mut [0]).unwrap();
    }
    let mut flows = sniffer.finish();
    flows.retain(|flow| !flow.involves(s3.address()));
    for marker in [MOUNT, FILE_NAME, CONTENT_LINE, ACCESS_KEY, SECRET, WRITER] {
        assert!(has(&flows, marker), "{marker}");
    }
    let leaks = |flow: &&Flow| flow.find(b"confidential").is_some();
    assert!(!flows.iter().filter(leaks).any(Flow::is_tls));
}

#[tokio::test(flavor = "multi_thread")]
#[cfg_attr(lacks = "netns", ignore = "needs user namespaces and `ip`")]
async fn a_full_run_sends_no_content_path_token_or_secret_in_plaintext() {
    let name = "security::capture::a_full_run_sends_no_content_path_token_or_secret_in_plaintext";
    if !is_in_network_namespace(name).await {
        return;
    }
    let s3 = S3Server::builder()
        .listen("192.0.2.100:9000".parse().unwrap())
        .credentials(ACCESS_KEY, SECRET)
        .sts(Duration::from_secs(900))
        .bucket(BUCKET);
    let s3 = s3.start().await.unwrap();

    let sniffer = Sniffer::start();
    let [mut one, mut two, mut three, mut cache] = [1, 2, 3, 4].map(machine);
    start(&mut one, "--init --advertise 192.0.2.1 --role metadata").await;
    let join_token = one.first_join_token().await;
    for (machine, role) in [
        (&mut two, "metadata"),
        (&mut three, "metadata"),
        (&mut cache, "block"),
    ] {
        let flags = format!("{} --role {role}", machine.join_flags(&one, &join_token));
        start(machine, &flags).await;
    }
    one.wait_for_members(&[(1, &one, "voter"), (2, &two, "voter"), (3, &three, "voter")])
        .await;
    one.wait_for_nodes(&[(4, &cache, "serves")]).await;
    // A local token is valid on one server only, so the followers must forward these requests.
    mount(&one, &s3).await;
    let writer = two.cli(&format!("admin user add {WRITER}")).await;
    let reader = three.cli(&format!("admin user add {READER}")).await;
    two.cli(&format!("admin grant {WRITER} {MOUNT} write"))
        .await;
    three
        .cli(&format!("admin grant {READER} {MOUNT} read"))
        .await;
    write_and_read(&two, &s3, [Some(&writer), Some(&reader)]).await;
    let mut secrets = Vec::from(cluster_key(&one));
    eventually(async || one.run(CLI, "admin rotate-key").await).await;
    secrets.extend(cluster_key(&one));
    let listing = three.cli_as(&reader, &format!("fs ls {MOUNT}")).await;
    assert!(listing.unwrap().contains(FILE_NAME));
    let mut tokens = vec![join_token, writer, reader];
    for machine in [&mut one, &mut two, &mut three, &mut cache] {
        for file in fs::read_dir(machine.home.path().join("arustio")).unwrap() {
            tokens.push(fs::read_to_string(file.unwrap().path()).unwrap());
        }
        machine.kill().await;
    }
    let flows = sniffer.finish().into_iter();
    let (store, cluster): (Vec<_>, Vec<_>) = flows.partition(|flow| flow.involves(s3.address()));

    for flow in &cluster {
        assert!(flow.is_tls(), "{} to {} is not TLS", flow.from, flow.to);
    }
    for server in [&one, &two, &three] {
        let address = server.address().parse().unwrap();
        assert!(cluster.iter().any(|flow| flow.to == address));
    }
    let from_cache = cluster
        .iter()
        .filter(|flow| flow.from == frames_address(&cache));
    assert!(from_cache.map(|flow| flow.bytes.len()).sum::<usize>() > 2 * content().len());

    // The store receives these in plaintext, and nothing else does.
    let sts_responses = store.iter().filter_map(|flow| {
        let text = String::from_utf8_lossy(&flow.bytes);
        let (_, rest) = text.split_once("<SecretAccessKey>")?;
        Some(rest.split_once('<')?.0.to_owned())
    });
    let temporary_secrets: Vec<_> = sts_responses.collect();
    assert!(!temporary_secrets.is_empty());
    let markers = [
        FILE_NAME,
        CONTENT_LINE,
        ACCESS_KEY,
        WRITER,
        "X-Amz-Signature",
    ];
    for marker in temporary_secrets.iter().map(String::as_str).chain(markers) {
        assert!(has(&store, marker) && !has(&cluster, marker), "{marker}");
    }
    for token in &tokens {
        secrets.push(token.trim().into());
        secrets.push(token.parse::<BearerToken>().unwrap().body);
    }
    secrets.extend([MOUNT, READER, SECRET].map(Vec::from));
    for (index, secret) in secrets.iter().enumerate() {
        assert!(!has(&cluster, secret) && !has(&store, secret), "{index}");
    }

    Box::pin(check_that_plaintext_is_detected(&s3)).await;
}
