//! `arustio admin clients`: lists the clients and their traffic.

use std::io::IsTerminal as _;
use std::time::Duration;

use arustio_admin::{Admin, ClientList, ReportedClient};
use arustio_client::types::{SystemClock, Timestamp, WallClock as _};
use arustio_client::{ErrorKind, FsError};
use serde_json::{Value, json};

use super::columns;
use super::nodes::percent;
use super::report::usage_json;
use crate::output::{Output, age, error_line, local_time, printable, rfc3339, size};

const WATCH_INTERVAL: Duration = Duration::from_secs(2);
/// The escape sequence that moves the cursor to the top left corner and clears the terminal.
const CLEAR_SCREEN: &[u8] = b"\x1b[H\x1b[2J";

/// Prints the clients once or, with `watch`, repeatedly until the user interrupts the command.
pub(super) async fn run(admin: &Admin, out: &mut Output, watch: bool) -> Result<(), FsError> {
    if !watch {
        return print(out, &admin.clients().await?, SystemClock.now());
    }
    loop {
        match admin.clients().await {
            Ok(list) => {
                let now = SystemClock.now();
                if !out.is_json() {
                    if std::io::stdout().is_terminal() {
                        out.bytes(CLEAR_SCREEN)?;
                    }
                    out.line(&local_time(now))?;
                }
                print(out, &list, now)?;
                out.flush()?;
            }
            // An operator watches during an outage, too.
            Err(error) if matches!(error.kind(), ErrorKind::Unavailable | ErrorKind::Timeout) => {
                eprintln!("{}", error_line(&error));
            }
            Err(error) => return Err(error),
        }
        tokio::time::sleep(WATCH_INTERVAL).await;
    }
}

fn print(out: &mut Output, list: &ClientList, now: Timestamp) -> Result<(), FsError> {
    if out.is_json() {
        let mut clients = list.clients.iter();
        return clients.try_for_each(|client| out.object(&client_json(client, now)));
    }
    out.lines(table(list))
}

fn table(list: &ClientList) -> Vec<String> {
    if list.clients.is_empty() {
        return vec!["no client has reported in the last 10 minutes".to_owned()];
    }
    let header = [
        "USER",
        "HOST",
        "PID",
        "KIND",
        "READ",
        "READ/S",
        "HITS",
        "REQUESTS",
        "REQUESTS/S",
        "ERRORS",
        "DOWNLOADED",
        "WRITTEN",
        "STATE",
    ];
    let mut rows = vec![header.map(str::to_owned)];
    rows.extend(list.clients.iter().map(row));
    let mut lines = columns(&rows);
    let omitted = list.total.saturating_sub(list.clients.len() as u64);
    lines.extend((omitted > 0).then(|| format!("and {omitted} more")));
    lines
}

fn row(client: &ReportedClient) -> [String; 13] {
    let usage = &client.usage;
    let store = client.usage.ufs_total();
    let mut state = if client.is_active {
        "connected".to_owned()
    } else {
        format!("last seen {} ago", age(client.since_report))
    };
    for node in &client.unreachable_nodes {
        state += &format!(", cannot reach node {node}");
    }
    [
        printable(&client.user),
        printable(&client.host),
        client.pid.to_string(),
        client.kind.name().to_owned(),
        size(usage.read_bytes(), true),
        size(client.read_bytes_per_second, true),
        percent(usage.hit_bytes(), usage.read_bytes()),
        store.requests.to_string(),
        client.ufs_requests_per_second.to_string(),
        store.errors.to_string(),
        size(store.bytes_in, true),
        size(store.bytes_out, true),
        state,
    ]
}

fn client_json(client: &ReportedClient, now: Timestamp) -> Value {
    let unreachable: Vec<_> = client.unreachable_nodes.iter().map(|id| id.get()).collect();
    let fields = json!({
        "time": rfc3339(now),
        "id": format!("{:032x}", client.id),
        "user": client.user,
        "host": client.host,
        "pid": client.pid,
        "kind": client.kind.name(),
        "version": client.version,
        "active": client.is_active,
        "report_age_seconds": client.since_report.as_secs(),
        "read_bytes_per_second": client.read_bytes_per_second,
        "ufs_requests_per_second": client.ufs_requests_per_second,
        "unreachable_nodes": unreachable,
    });
    usage_json(&client.usage, fields)
}

#[cfg(test)]
mod tests {
    use arustio_client::ClientKind;
    use arustio_client::types::NodeId;
    use arustio_client::types::client_usage::ClientUsage;

    use super::*;

    #[test]
    fn table_escapes_host_names_and_shows_downloads_and_unreachable_nodes() {
        let mut client = ReportedClient {
            id: 1,
            user: "ann".to_owned(),
            host: "evil\x1b[2J\n".to_owned(),
            pid: 7,
            kind: ClientKind::Fuse,
            version: String::new(),
            is_active: true,
            since_report: Duration::ZERO,
            usage: ClientUsage {
                local_bytes: u64::MAX,
                store_bytes: u64::MAX,
                ..ClientUsage::default()
            },
            read_bytes_per_second: 0,
            ufs_requests_per_second: 0,
            unreachable_nodes: vec![NodeId::new(3)],
        };
        client.usage.ufs[ClientUsage::operation_index("read")].bytes_in = 3 << 20;
        let clients = vec![client];
        let lines = table(&ClientList { clients, total: 5 });
        assert!(
            lines[1].starts_with("ann   evil\\u{1b}[2J\\n  7    fuse"),
            "{lines:?}"
        );
        assert!(lines[1].ends_with("connected, cannot reach node 3"));
        let column = lines[0].find("DOWNLOADED").unwrap();
        assert!(lines[1][column..].starts_with("3 MiB"), "{lines:?}");
        assert_eq!(lines[2], "and 4 more");
    }
}
