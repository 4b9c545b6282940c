//! Starts real S3 servers on loopback. `cargo xtask test stores` installs them.

use std::fs::{self, File};
use std::net::{Ipv4Addr, SocketAddr, TcpStream};
use std::path::PathBuf;
use std::process::{Child, Command, Stdio};

use anyhow::ensure;
use arustio_testkit::processes::{find_minio, user_cache, wait_for_http};
use arustio_testkit::test_cluster::{eventually, with_timeout};
use tempfile::TempDir;

use crate::emulators::BUCKET;
use crate::http::{Key, Request};

/// The administrator's key on every server, in the format that Garage requires.
const KEY_ID: &str = "GK0123456789abcdef01234567";
const SECRET: &str = "00112233445566778899aabbccddeeff00112233445566778899aabbccddeeff";
/// The installations, relative to Arustio's directory in the user's cache.
const SEAWEEDFS_PROGRAM: &str = "seaweedfs-4.18/bin/weed";
const GARAGE_PROGRAM: &str = "garage-2.2.0/bin/garage";
const CEPH_ROOT: &str = "ceph";
/// How many lines of a server's log a failing test prints.
const LOG_TAIL_LINES: usize = 20;

/// A running server. Dropping it kills the server and deletes its data.
pub(crate) struct RealServer {
    address: SocketAddr,
    /// The key with which the bucket is mounted.
    key: Key,
    session_token: Option<String>,
    /// Free ports for the server's other listeners.
    ports: [u16; 7],
    env: Vec<(&'static str, String)>,
    processes: Vec<Child>,
    dir: TempDir,
}

impl RealServer {
    /// Starts MinIO with additional environment variables, and with `headers` on the request that
    /// creates the bucket.
    pub(crate) async fn minio(env: &[(&'static str, &str)], headers: &[(&str, &str)]) -> Self {
        let program = find_minio().await.unwrap();
        let own = [
            ("MINIO_ROOT_USER", KEY_ID),
            ("MINIO_ROOT_PASSWORD", SECRET),
            ("MINIO_BROWSER", "off"),
            ("MINIO_UPDATE", "off"),
        ];
        let mut server = Self::new(&[&own[..], env].concat());
        server.spawn(
            program,
            &format!("server --address {} data", server.address),
        );
        server.with_bucket(headers).await
    }

    pub(crate) async fn seaweedfs() -> Self {
        let mut server = Self::new(&[
            ("AWS_ACCESS_KEY_ID", KEY_ID),
            ("AWS_SECRET_ACCESS_KEY", SECRET),
        ]);
        let [
            master,
            master_rpc,
            volume,
            volume_rpc,
            filer,
            filer_rpc,
            s3_rpc,
        ] = server.ports;
        let arguments = format!(
            "-logtostderr server -dir=. -ip=127.0.0.1 -master.peers=none \
             -master.port={master} -master.port.grpc={master_rpc} -master.volumeSizeLimitMB=64 \
             -volume.port={volume} -volume.port.grpc={volume_rpc} -volume.max=40 \
             -volume.minFreeSpace=100MiB -filer.port={filer} -filer.port.grpc={filer_rpc} \
             -filer.localSocket=filer.sock -s3 -s3.port={} -s3.port.grpc={s3_rpc} \
             -s3.port.iceberg=0 -s3.localSocket=s3.sock",
            server.address.port()
        );
        server.spawn(installed(SEAWEEDFS_PROGRAM), &arguments);
        server.with_bucket(&[]).await
    }

    pub(crate) async fn garage() -> Self {
        let mut server = Self::new(&[("GARAGE_CONFIG_FILE", "garage.toml")]);
        let rpc = format!("127.0.0.1:{}", server.ports[0]);
        let config = format!(
            "metadata_dir = 'meta'
            data_dir = 'data'
            replication_factor = 1
            rpc_bind_addr = '{rpc}'
            rpc_public_addr = '{rpc}'
            rpc_secret = '{SECRET}'
            [s3_api]
            s3_region = 'us-east-1'
            api_bind_addr = '{}'",
            server.address
        );
        fs::write(server.dir.path().join("garage.toml"), config).unwrap();
        let program = || installed(GARAGE_PROGRAM);
        server.spawn(program(), "server");
        wait_for_http(&rpc).await.unwrap();
        let node = server.run(program(), "node id --quiet").await;
        for arguments in [
            format!("layout assign --zone a --capacity 1G {}", &node[..16]),
            "layout apply --version 1".to_owned(),
            format!("key import --yes {KEY_ID} {SECRET}"),
            format!("key allow --create-bucket {KEY_ID}"),
        ] {
            server.run(program(), &arguments).await;
        }
        server.with_bucket(&[]).await
    }

    /// Starts a Ceph monitor, one OSD that stores its data in memory, and RGW.
    pub(crate) async fn ceph() -> Self {
        let root = installed(CEPH_ROOT);
        let triple = format!("{}-linux-gnu", std::env::consts::ARCH);
        let lib = format!("{}/usr/lib/{triple}", root.display());
        let search_path = format!("{lib}:{lib}/ceph:{}/lib/{triple}", root.display());
        let mut server = Self::new(&[
            ("LD_LIBRARY_PATH", &search_path),
            ("CEPH_CONF", "ceph.conf"),
        ]);
        let dir = server.dir.path().display();
        let monitor = format!("v2:127.0.0.1:{}", server.ports[0]);
        // Without `ms_mon_client_mode`, RGW hangs if authentication is disabled.
        let config = format!(
            "[global]
            fsid = 00112233-4455-6677-8899-aabbccddeeff
            mon_host = {monitor}
            auth_cluster_required = none
            auth_service_required = none
            auth_client_required = none
            ms_mon_client_mode = crc
            ms_bind_msgr1 = false
            paxos_propose_interval = 0.05
            admin_socket =
            run_dir = {dir}
            log_file = {dir}/log
            mon_cluster_log_file = {dir}/log
            mon_data = {dir}/mon
            mon_data_avail_crit = 0
            osd_data = {dir}/osd
            rgw_data = {dir}/rgw
            plugin_dir = {lib}/ceph
            erasure_code_dir = {lib}/ceph/erasure-code
            osd_class_dir = {lib}/rados-classes
            osd_objectstore = memstore
            osd_pool_default_size = 1
            osd_pool_default_pg_num = 4
            osd_crush_chooseleaf_type = 0
            rgw_frontends = beast endpoint={}
            [mon]
            public_addr = {monitor}
            [osd]
            public_addr = 127.0.0.1
            cluster_addr = 127.0.0.1\n",
            server.address
        );
        // Ceph rejects an indented section header.
        let config = config.replace("    ", "");
        fs::write(server.dir.path().join("ceph.conf"), config).unwrap();
        for name in ["mon", "osd", "rgw"] {
            fs::create_dir(server.dir.path().join(name)).unwrap();
        }
        let program = |name: &str| root.join("usr/bin").join(name);
        server.run(program("ceph-mon"), "-i a --mkfs").await;
        server.spawn(program("ceph-mon"), "-i a -f");
        server
            .run(program("ceph-osd"), "-i 0 --mkfs --no-mon-config")
            .await;
        server.spawn(program("ceph-osd"), "-i 0 -f");
        let user =
            format!("user create --uid t --display-name t --access-key {KEY_ID} --secret {SECRET}");
        server.run(program("radosgw-admin"), &user).await;
        server.spawn(program("radosgw"), "-f");
        server.with_bucket(&[]).await
    }

    /// Returns an administrator's request for `path`, which is relative to the bucket.
    pub(crate) fn request(&self, method: &str, path: &str) -> Request {
        Request::new(self.address, method, &format!("/{BUCKET}{path}")).key(&admin_key())
    }

    /// Replaces the key in [`options`](Self::options) with one from STS that `policy` limits.
    pub(crate) async fn limit_key(&mut self, policy: &str) {
        let policy = policy.bytes().map(|byte| format!("%{byte:02X}"));
        let policy = String::from_iter(policy);
        let mut request = Request::new(self.address, "POST", "/")
            .key(&admin_key())
            .header("content-type", "application/x-www-form-urlencoded")
            .body(format!(
                "Action=AssumeRole&Version=2011-06-15&Policy={policy}"
            ));
        request.service = "sts";
        let response = request.send().await.success();
        self.key.id = response.elements("AccessKeyId").remove(0);
        self.key.secret = response.elements("SecretAccessKey").remove(0);
        let token = response.elements("SessionToken").remove(0);
        let outside = self.request("PUT", "/outside").key(&self.key);
        let outside = outside.header("x-amz-security-token", &token);
        outside.send().await.assert_error(403, "AccessDenied");
        self.session_token = Some(token);
    }

    /// Returns the bucket's mount options, as `key=value`.
    pub(crate) fn options(&self) -> Vec<String> {
        let mut options = vec![
            format!("endpoint=http://{}", self.address),
            format!("access_key_id={}", self.key.id),
            format!("secret_access_key={}", self.key.secret),
        ];
        if let Some(token) = &self.session_token {
            // A temporary key cannot request another one.
            options.extend([
                format!("session_token={token}"),
                "share_credentials=true".to_owned(),
            ]);
        }
        options
    }

    fn new(env: &[(&'static str, &str)]) -> Self {
        let [port, ports @ ..] = free_ports();
        Self {
            address: (Ipv4Addr::LOCALHOST, port).into(),
            key: admin_key(),
            session_token: None,
            ports,
            env: env
                .iter()
                .map(|&(name, value)| (name, value.to_owned()))
                .collect(),
            processes: Vec::new(),
            dir: tempfile::tempdir().unwrap(),
        }
    }

    fn command(&self, program: PathBuf, arguments: &str) -> Command {
        let mut command = Command::new(program);
        command
            .args(arguments.split_whitespace())
            .stdin(Stdio::null());
        command.env_clear().envs(self.env.iter().cloned());
        command.env("HOME", self.dir.path()).current_dir(&self.dir);
        command
    }

    fn spawn(&mut self, program: PathBuf, arguments: &str) {
        let path = self.dir.path().join("log");
        let log = || {
            File::options()
                .create(true)
                .append(true)
                .open(&path)
                .unwrap()
        };
        let mut command = self.command(program, arguments);
        self.processes
            .push(command.stdout(log()).stderr(log()).spawn().unwrap());
    }

    /// Runs a program to completion, and returns its output.
    async fn run(&self, program: PathBuf, arguments: &str) -> String {
        let mut command = tokio::process::Command::from(self.command(program, arguments));
        let output = with_timeout(command.kill_on_drop(true).output())
            .await
            .unwrap();
        assert!(output.status.success(), "{arguments}: {output:?}");
        String::from_utf8(output.stdout).unwrap()
    }

    /// Creates the bucket, and waits until it accepts data.
    async fn with_bucket(self, headers: &[(&str, &str)]) -> Self {
        wait_for_http(&self.address.to_string()).await.unwrap();
        let mut create = self.request("PUT", "");
        for (name, value) in headers {
            create = create.header(name, value);
        }
        for request in [create, self.request("PUT", "/ready").body("x")] {
            eventually(async || {
                let response = request.clone().send().await;
                ensure!(response.status == 200, "{response:?}");
                Ok(())
            })
            .await;
        }
        self
    }
}

impl Drop for RealServer {
    fn drop(&mut self) {
        for process in &mut self.processes {
            // The process may have exited already.
            let _ = process.kill();
            let _ = process.wait();
        }
        // SeaweedFS has no option for the location of these sockets.
        let [_, master, _, volume, _, filer, s3] = self.ports;
        for (name, port) in [
            ("master", master),
            ("volume", volume),
            ("filer", filer),
            ("s3", s3),
        ] {
            let _ = fs::remove_file(format!("/tmp/seaweedfs-{name}-grpc-{port}.sock"));
        }
        if std::thread::panicking() {
            let log = fs::read_to_string(self.dir.path().join("log")).unwrap_or_default();
            let lines = Vec::from_iter(log.lines());
            let tail = &lines[lines.len().saturating_sub(LOG_TAIL_LINES)..];
            println!("the end of the store's log:\n{}", tail.join("\n"));
        }
    }
}

/// Returns consecutive free ports. A server binds them only seconds later, so they are below the
/// range from which Linux assigns ports to other tests.
fn free_ports() -> [u16; 8] {
    loop {
        let mut numbers = rand::random_range(10_000..32_000_u16)..;
        let ports = [(); 8].map(|()| numbers.next().unwrap());
        let is_free = |port: &u16| TcpStream::connect((Ipv4Addr::LOCALHOST, *port)).is_err();
        if ports.iter().all(is_free) {
            return ports;
        }
    }
}

fn admin_key() -> Key {
    Key {
        id: KEY_ID.to_owned(),
        secret: SECRET.to_owned(),
    }
}

fn installed(name: &str) -> PathBuf {
    let path = user_cache().unwrap().join("arustio").join(name);
    assert!(
        path.exists(),
        "{name} is missing; run `cargo xtask test stores --all`"
    );
    path
}
