//! Parses values as people type them: in any letter case, and with stray spaces.

use std::net::Ipv6Addr;
use std::path::{Path, PathBuf};

/// The default port of a server's gRPC listener.
pub const DEFAULT_PORT: u16 = 7411;

/// The error returned when a string is not a boolean. It does not quote the string, which may be a
/// misplaced secret.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("expected true or false")]
pub struct InvalidBool;

/// Returns `text` without surrounding white space and byte order marks. `$(cat FILE)` retains both a
/// mark and a carriage return.
pub fn trim(text: &str) -> &str {
    text.trim_matches(|c: char| c.is_whitespace() || c == '\u{feff}')
}

/// Returns whether `text` is `keyword`.
pub fn is_keyword(text: &str, keyword: &str) -> bool {
    trim(text).eq_ignore_ascii_case(keyword)
}

/// Parses `true`, `yes`, `on` or `1`, and `false`, `no`, `off` or `0`.
///
/// # Errors
/// Fails for any other text.
pub fn parse_bool(text: &str) -> Result<bool, InvalidBool> {
    match trim(text).to_ascii_lowercase().as_str() {
        "true" | "yes" | "on" | "1" => Ok(true),
        "false" | "no" | "off" | "0" => Ok(false),
        _ => Err(InvalidBool),
    }
}

/// Returns `address` as `host:port`, adding `port` if it is only a host name or an IP address.
pub fn with_default_port(address: &str, port: u16) -> String {
    let address = trim(address);
    let bare = address
        .strip_prefix('[')
        .and_then(|ip| ip.strip_suffix(']'));
    match bare.unwrap_or(address).parse::<Ipv6Addr>() {
        Ok(ip) => format!("[{ip}]:{port}"),
        // A longer label is not part of a host name, and may be a misplaced token.
        Err(_) if address.contains(':') || address.split('.').any(|it| it.len() > 63) => {
            address.to_owned()
        }
        Err(_) => format!("{address}:{port}"),
    }
}

/// Returns the servers in `addresses` as `host:port`. Skips empty items, as after a trailing comma.
pub fn server_addresses(addresses: &[String]) -> Vec<String> {
    let given = addresses.iter().filter(|it| !trim(it).is_empty());
    given
        .map(|address| with_default_port(address, DEFAULT_PORT))
        .collect()
}

/// Returns the local `path` with the user's home directory in place of a leading `~`. Without a home
/// directory, the result does not exist, so that no caller creates a directory named `~`.
pub fn expand_home(path: impl AsRef<Path>) -> PathBuf {
    let path = path.as_ref();
    let Ok(rest) = path.strip_prefix("~") else {
        return path.to_owned();
    };
    let home = std::env::home_dir().unwrap_or_else(|| "/dev/null/HOME-is-not-set".into());
    home.components().chain(rest.components()).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn booleans_have_their_usual_spellings() {
        for text in ["true", "True", "YES", "on", "1", " yes\r"] {
            assert_eq!(parse_bool(text), Ok(true), "{text}");
        }
        for text in ["false", "False", "No", "OFF", "0"] {
            assert_eq!(parse_bool(text), Ok(false), "{text}");
        }
        assert_eq!(["", "2", "truee"].map(parse_bool), [Err(InvalidBool); 3]);
    }

    #[test]
    fn a_server_has_the_default_port() {
        let typed = ["node1", " Node2:80", "::1", "[fd00::1]", "10.0.0.1\r", " "];
        assert_eq!(
            server_addresses(&typed.map(String::from)).join(" "),
            "node1:7411 Node2:80 [::1]:7411 [fd00::1]:7411 10.0.0.1:7411"
        );
        let token = "f".repeat(64);
        assert_eq!(with_default_port(&token, 1), token);
    }

    #[test]
    fn only_a_leading_tilde_is_the_home_directory() {
        let home = std::env::home_dir().unwrap();
        assert_eq!(expand_home("~/a/b"), home.join("a/b"));
        assert_eq!(expand_home("~"), home);
        for path in ["~a/b", "a/~/b", "./~", "/~", ""] {
            assert_eq!(expand_home(path), Path::new(path));
        }
    }
}
