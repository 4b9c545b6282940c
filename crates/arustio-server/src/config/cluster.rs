//! Cluster settings: how a server with an empty data directory gets into a cluster.
//!
//! It creates one (`init`), or joins one with a token (`join`). Without either, `members` applies,
//! which is meant for containers: a server whose member ID is in the list bootstraps the cluster
//! together with the other listed servers, and any other server contacts them to be added.
//!
//! Once a data directory belongs to a cluster, membership is replicated through Raft, and `join` and
//! `members` are only places to look for servers whose address has changed.

use std::collections::BTreeMap;
use std::path::PathBuf;

use arustio_meta_service::config::MemberSettings;
use arustio_service::error::ServerError;
use arustio_service::net::dial::is_address;
use arustio_types::NodeId;
use arustio_types::input::{DEFAULT_PORT, server_addresses, with_default_port};
use serde::{Deserialize, Serialize};

use super::invalid_setting;
use super::join::{JoinSettings, JoinTokenText};

/// Maximum number of servers in `cluster.members`. More voters would slow down every write, and the
/// extra fault tolerance is not needed in practice.
const MAX_INITIAL_MEMBERS: usize = 9;

/// The `[cluster]` section: cluster membership and the cluster key.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct ClusterConfig {
    /// Creates a cluster that other servers can join with a token, unless the data directory
    /// already belongs to one. The server then listens on all addresses by default. If `join` is
    /// set, only the flag `--init` has this effect.
    pub init: bool,
    /// Addresses (`host` or `host:port`) of metadata servers whose cluster this server joins with a
    /// join token. The server then listens on all addresses by default. A server that belongs to a
    /// cluster looks for its peers at these addresses.
    pub join: Vec<String>,
    /// The join token. It is not needed once the server has joined, and it is never printed. The
    /// variable `ARUSTIO_JOIN_TOKEN` also sets it.
    #[serde(skip_serializing)]
    pub token: Option<JoinTokenText>,
    /// Path of a file that contains the join token, as an alternative to `token`.
    pub token_file: Option<PathBuf>,
    /// Addresses (`host:port`) of the metadata servers, for a server without that role. If empty, the
    /// addresses in `members` are used.
    pub metadata: Vec<String>,
    /// Member ID of this metadata server. It must not be 0 and must never be reused for another
    /// server. Defaults to 1 in a single-server cluster.
    pub member: Option<u64>,
    /// The initial metadata servers of a cluster in containers, each as `ID=host:port`. A server
    /// whose ID is not in the list contacts these servers to join their cluster. With `init` or
    /// `join`, `member` and `members` only provide addresses.
    pub members: Vec<String>,
    /// Path of the cluster key, which encrypts mount credentials. Every metadata server must have
    /// the same key. Defaults to `cluster.key` in the data directory, which also takes precedence
    /// once the server has joined with a token or the key has been rotated.
    pub key_file: Option<PathBuf>,
}

/// Validated cluster settings.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct CheckedCluster {
    pub(crate) members: MemberSettings,
    /// Addresses of the metadata servers that a block node registers with.
    pub(crate) metadata: Vec<String>,
    pub(crate) join: JoinSettings,
}

impl ClusterConfig {
    /// Returns whether this server creates or joins a cluster whose servers join with tokens.
    pub(crate) fn uses_tokens(&self) -> bool {
        self.init || !self.join.is_empty()
    }

    pub(super) fn check(&self, is_metadata: bool) -> Result<CheckedCluster, ServerError> {
        let mut join = self.check_join(is_metadata)?;
        let listed = self.parse_members()?;
        if self.member == Some(0) {
            return Err(invalid_setting(
                "cluster.member",
                "0 is not a valid member ID; use 1, 2, ...",
            ));
        }
        if is_metadata && !self.uses_tokens() && self.member.is_none() && !listed.is_empty() {
            let reason = "required when cluster.members is set; pass --member N with this \
                          server's ID from that list, or with a new ID to join the cluster";
            return Err(invalid_setting("cluster.member", reason));
        }
        let peer_addresses = self.peer_addresses();
        let mut metadata = server_addresses(&self.metadata);
        if metadata.is_empty() {
            metadata.clone_from(&peer_addresses);
        }
        if !is_metadata && join.servers.is_empty() && join.has_token() {
            join.servers.clone_from(&metadata);
        }
        if !is_metadata && metadata.is_empty() {
            let reason = "a server without the metadata role needs the addresses of the metadata servers; pass \
                          --join HOST:PORT and a token, or --metadata HOST:PORT for a server on \
                          this host";
            return Err(invalid_setting("cluster.metadata", reason));
        }
        let members = MemberSettings {
            member: self.member.map(NodeId::new),
            listed,
            peer_addresses,
            key_file: self.key_file.clone(),
            joined_with_token: false,
        };
        Ok(CheckedCluster {
            members,
            metadata,
            join,
        })
    }

    fn check_join(&self, is_metadata: bool) -> Result<JoinSettings, ServerError> {
        let has_token = self.token.is_some() || self.token_file.is_some();
        let has_list = self.member.is_some() || !self.members.is_empty();
        let conflict = if self.init && !self.join.is_empty() && has_token {
            Some("--init creates a cluster and a join token joins one; remove one of them")
        } else if self.init && !is_metadata {
            Some("only a metadata server can create a cluster; remove --init or --role")
        } else if is_metadata && has_token && !(self.uses_tokens() || has_list) {
            Some("a join token needs the address of a metadata server; pass --join HOST:PORT")
        } else {
            None
        };
        if let Some(reason) = conflict {
            return Err(invalid_setting("cluster.init, cluster.join", reason));
        }
        JoinSettings::new(&self.join, self.token.clone(), self.token_file.clone())
    }

    /// Returns the addresses in `members` and `join`. Skips a setting that is invalid.
    pub(crate) fn peer_addresses(&self) -> Vec<String> {
        let listed = self.parse_members().unwrap_or_default();
        let join = JoinSettings::new(&self.join, None, None).unwrap_or_default();
        listed.into_values().chain(join.servers).collect()
    }

    fn parse_members(&self) -> Result<BTreeMap<NodeId, String>, ServerError> {
        let mut listed = BTreeMap::new();
        for text in &self.members {
            let (member_id, address) = parse_member(text).map_err(|why| {
                let reason = format!("{text:?} {why}; use ID=HOST:PORT, as in 1=node1:7411");
                invalid_setting("cluster.members", reason)
            })?;
            if listed.values().any(|known| *known == address) {
                let reason =
                    format!("{address} is listed twice; each server needs its own address");
                return Err(invalid_setting("cluster.members", reason));
            }
            if listed.insert(member_id, address).is_some() {
                let reason = format!(
                    "two servers have member ID {member_id}; give each server a unique ID that \
                     has never been used before"
                );
                return Err(invalid_setting("cluster.members", reason));
            }
        }
        if listed.len() > MAX_INITIAL_MEMBERS {
            let reason = format!(
                "too many servers ({}); the maximum is {MAX_INITIAL_MEMBERS}. 3 servers \
                 tolerate one failure, and 5 tolerate two",
                listed.len()
            );
            return Err(invalid_setting("cluster.members", reason));
        }
        Ok(listed)
    }
}

fn parse_member(text: &str) -> Result<(NodeId, String), &'static str> {
    let (member_id, address) = text.split_once('=').ok_or("has no member ID")?;
    let member_id: u64 = member_id
        .trim()
        .parse()
        .map_err(|_| "does not start with a numeric member ID")?;
    if member_id == 0 {
        return Err("has member ID 0, which is not allowed");
    }
    let address = with_default_port(address, DEFAULT_PORT);
    if is_address(&address) {
        Ok((NodeId::new(member_id), address))
    } else {
        Err("has no valid address")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn config(member: Option<u64>, members: &[&str]) -> ClusterConfig {
        ClusterConfig {
            member,
            members: members.iter().map(|text| (*text).to_owned()).collect(),
            ..ClusterConfig::default()
        }
    }

    fn check_error(member: Option<u64>, members: &[&str]) -> String {
        let error = config(member, members).check(true).unwrap_err();
        error.to_string()
    }

    #[test]
    fn one_member_list_works_for_initial_members_joiners_and_block_nodes() {
        let all = ["1=a:1", "2=b:2", "3=[::1]:3"];
        let initial_member = config(Some(2), &all).check(true).unwrap();
        assert_eq!(initial_member.members.own_address(), Some("b:2"));
        assert!(initial_member.members.has_others() && initial_member.members.warning().is_none());
        let joiner = config(Some(4), &all).check(true).unwrap();
        assert_eq!(joiner.members.own_address(), None);
        let block = config(None, &all).check(false).unwrap();
        assert_eq!(block.metadata, ["a:1", "b:2", "[::1]:3"]);
        let single = config(Some(7), &[]).check(true).unwrap();
        assert!(!single.members.has_others());
    }

    #[test]
    fn a_member_list_adds_to_the_addresses_in_join() {
        let mut config = config(None, &["1=a:1"]);
        config.join = vec!["b".to_owned()];
        for init in [false, true] {
            config.init = init;
            let checked = config.check(true).unwrap();
            assert_eq!(checked.members.peer_addresses, ["a:1", "b:7411"]);
        }
        config.token_file = Some("join.token".into());
        let error = config.check(true).unwrap_err().to_string();
        assert!(error.contains("remove one of them"), "{error}");
    }

    #[test]
    fn invalid_member_lists_are_rejected() {
        let cases: [(&[&str], &str); 8] = [
            (&["1=a:1", "1=b:1"], "two servers have member ID 1"),
            (&["1=a:1", "2=a:1"], "is listed twice"),
            (&["0=a:1"], "member ID 0"),
            (&["a:1"], "has no member ID"),
            (&["x=a:1"], "does not start with a numeric member ID"),
            (&["1=a:b"], "has no valid address"),
            (&["1=a:0"], "has no valid address"),
            (&["1=http://a:1"], "has no valid address"),
        ];
        for (members, why) in cases {
            let error = check_error(Some(1), members);
            assert!(error.contains(why), "{members:?}: {error}");
        }
        assert!(check_error(None, &["1=a:1"]).contains("--member"));
        assert!(check_error(Some(0), &[]).contains("cluster.member"));
        let many: Vec<String> = (1..=10).map(|n| format!("{n}=h{n}:1")).collect();
        let many: Vec<&str> = many.iter().map(String::as_str).collect();
        assert!(check_error(Some(1), &many).contains("too many"));
    }

    #[test]
    fn an_even_number_of_initial_members_causes_a_warning() {
        let two = config(Some(1), &["1=a:1", "2=b:2"]).check(true).unwrap();
        assert!(two.members.warning().unwrap().contains("even number"));
        let joining = config(Some(3), &["1=a:1", "2=b:2"]).check(true).unwrap();
        assert_eq!(joining.members.warning(), None);
    }
}
