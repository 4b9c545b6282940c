//! Collects the error from each metadata server that a request tried, and builds the message for
//! the user.
//!
//! The final error names every server and why it failed, because "connection refused" needs a
//! different fix than "no leader".

use std::time::Duration;

use arustio_client_core::error::FsError;
use arustio_proto::failure::Failure;
use arustio_types::ErrorKind;
use arustio_types::unit::format_duration;

/// The maximum number of servers that one error message lists. More would not help the reader.
const MAX_LISTED_SERVERS: usize = 16;

/// Why one server could not serve a request.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum ServerError {
    /// The connection failed, so the request did not reach the server.
    Unreachable(String),
    /// The request was sent, but no response arrived.
    NoResponse(String),
    /// The host accepted the connection, but the server did not respond to leader discovery in time.
    Busy,
    /// The peer does not appear to be a metadata server. The text includes advice.
    WrongPort(String),
    /// The server is not the leader. Holds the leader's address if the server reported one.
    NotLeader(Option<String>),
    /// The server responded that it could not complete the request in time.
    Undecided(String),
    /// The server responded that it is temporarily unable to serve the request.
    Unavailable(String),
}

impl ServerError {
    fn description(&self) -> String {
        match self {
            Self::Unreachable(reason)
            | Self::NoResponse(reason)
            | Self::WrongPort(reason)
            | Self::Undecided(reason)
            | Self::Unavailable(reason) => reason.clone(),
            Self::Busy => "accepted the connection, but sent no response".to_owned(),
            Self::NotLeader(Some(leader)) => format!("reports that {leader} is the leader"),
            Self::NotLeader(None) => "has no leader".to_owned(),
        }
    }
}

/// The last error from each server, in the order in which the servers were first tried.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct ServerErrors(Vec<(String, ServerError)>);

impl ServerErrors {
    pub(super) fn record(&mut self, address: &str, error: ServerError) {
        if let Some((_, known)) = self.0.iter_mut().find(|(known, _)| known == address) {
            *known = error;
        } else if self.0.len() < MAX_LISTED_SERVERS {
            self.0.push((address.to_owned(), error));
        }
    }

    pub(super) fn extend(&mut self, others: &Self) {
        for (address, error) in &others.0 {
            self.record(address, error.clone());
        }
    }

    /// Returns whether any server sent a response or is only busy.
    pub(super) fn any_running(&self) -> bool {
        self.all().any(|error| {
            matches!(
                error,
                ServerError::Busy
                    | ServerError::NotLeader(_)
                    | ServerError::Undecided(_)
                    | ServerError::Unavailable(_)
            )
        })
    }

    /// Returns whether at least one server was tried, and all are busy.
    pub(super) fn all_busy(&self) -> bool {
        !self.0.is_empty() && self.all().all(|error| *error == ServerError::Busy)
    }

    fn all(&self) -> impl Iterator<Item = &ServerError> {
        self.0.iter().map(|(_, error)| error)
    }

    fn list(&self) -> String {
        let all = self.0.iter();
        let entries = all.map(|(address, error)| format!("{address}: {}", error.description()));
        entries.collect::<Vec<_>>().join("; ")
    }
}

/// The details of a request that failed permanently or ran out of retries.
#[derive(Debug, Default)]
pub struct RequestFailure {
    /// An error response that a retry cannot fix.
    pub(super) final_failure: Option<Box<Failure>>,
    /// The last error response, if it reported a temporary failure and came from a server that is
    /// responsible for the request.
    pub(super) transient_failure: Option<Box<Failure>>,
    /// Whether the request may have been executed, or may still be.
    pub(super) in_doubt: bool,
    /// The servers that were tried, and how each failed.
    pub(super) server_errors: ServerErrors,
    /// The total time spent on the request.
    pub(super) waited: Duration,
}

impl RequestFailure {
    /// Converts the failure of a request that has no side effects into an error.
    pub fn into_query_error(self) -> FsError {
        let message = self.message();
        match self
            .final_failure
            .or(self.transient_failure)
            .map(|failure| *failure)
        {
            Some(failure) => error_from_failure(failure),
            None => FsError::new(ErrorKind::Unavailable, message),
        }
    }

    /// Converts the failure of a mutation into an error, which is `Unknown` if the mutation may
    /// have been applied. `check_advice` tells the user how to find out.
    pub fn into_mutation_error(self, check_advice: &str) -> FsError {
        if !self.in_doubt {
            return self.into_query_error();
        }
        let list = match self.final_failure {
            Some(failure) => failure.message,
            None => self.server_errors.list(),
        };
        FsError::new(
            ErrorKind::Unknown,
            format!(
                "the metadata service did not respond, and the change may have been applied; \
                 {check_advice} before retrying ({list})"
            ),
        )
    }

    fn message(&self) -> String {
        let Self {
            server_errors,
            waited,
            ..
        } = self;
        let is_unreachable = |error| matches!(error, &ServerError::Unreachable(_));
        if !server_errors.0.is_empty() && server_errors.all().all(is_unreachable) {
            return unreachable_message(server_errors);
        }
        let waited = format_duration(Duration::from_secs(waited.as_secs().max(1)));
        let list = server_errors.list();
        if server_errors
            .all()
            .any(|error| matches!(error, ServerError::NotLeader(_)))
        {
            return format!(
                "the metadata service had no leader for {waited} ({list}). A majority of its \
                 servers must be running and able to reach each other; see: arustio admin raft \
                 list"
            );
        }
        if list.is_empty() {
            return format!("the metadata service did not respond within {waited}; try again");
        }
        let message = format!("the metadata service did not respond within {waited} ({list})");
        if server_errors.all_busy() {
            return format!(
                "{message}. The server may be overloaded, suspended or disconnected; check its \
                 host and its log, or raise the client setting request_timeout"
            );
        }
        // A server without a quorum accepts a query and holds it until a leader is elected.
        let is_silent = |error| {
            matches!(
                error,
                &ServerError::Busy | &ServerError::NoResponse(_) | &ServerError::Undecided(_)
            )
        };
        if !server_errors.all().any(is_silent) {
            return message;
        }
        format!(
            "{message}. The cluster may have no leader: a majority of its metadata servers must \
             be running and able to reach each other; see: arustio admin raft list"
        )
    }
}

fn unreachable_message(server_errors: &ServerErrors) -> String {
    match &server_errors.0[..] {
        [(address, error)] => format!(
            "cannot reach {address}: {}. Is arustio-server running? Check the address, or start it \
             with: arustio-server",
            error.description()
        ),
        _ => format!(
            "cannot reach any metadata server ({}). Are the servers running? Check the addresses, \
             or start one with: arustio-server",
            server_errors.list()
        ),
    }
}

/// Converts an error response from the metadata service into an [`FsError`].
pub fn error_from_failure(failure: Failure) -> FsError {
    let error = FsError::new(failure.kind, failure.message);
    match &failure.path {
        Some(path) => error.at(path),
        None => error,
    }
}

/// Strips the `(os error N)` suffix from `message` and lowercases its first letter, for use inside
/// a sentence.
pub(super) fn clean_message(message: &str) -> String {
    let text = message.split(" (os error").next().unwrap_or(message);
    let mut chars = text.chars();
    match chars.next() {
        Some(first) => first.to_lowercase().chain(chars).collect(),
        None => "unknown reason".to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn failed(server_errors: &[(&str, ServerError)]) -> RequestFailure {
        let mut errors = ServerErrors::default();
        for (address, error) in server_errors {
            errors.record(address, error.clone());
        }
        RequestFailure {
            final_failure: None,
            transient_failure: None,
            in_doubt: false,
            server_errors: errors,
            waited: Duration::from_millis(30_012),
        }
    }

    fn connection_refused() -> ServerError {
        ServerError::Unreachable(clean_message("Connection refused (os error 111)"))
    }

    #[test]
    fn the_error_names_a_single_unreachable_server() {
        let error = failed(&[("h:1", connection_refused())]).into_query_error();
        assert_eq!(error.kind(), ErrorKind::Unavailable);
        assert_eq!(
            error.to_string(),
            "cannot reach h:1: connection refused. Is arustio-server running? Check the address, or \
             start it with: arustio-server"
        );
    }

    #[test]
    fn the_error_names_every_unreachable_server() {
        let error = failed(&[("h:1", connection_refused()), ("h:2", connection_refused())])
            .into_query_error();
        let text = error.to_string();
        assert!(
            text.contains("h:1: connection refused; h:2: connection refused"),
            "{text}"
        );
        assert!(text.contains("running?"), "{text}");
    }

    #[test]
    fn the_error_reports_a_cluster_without_a_leader() {
        let server_errors = [
            ("h:1", ServerError::NotLeader(None)),
            ("h:2", ServerError::NotLeader(Some("h:9".to_owned()))),
            ("h:9", connection_refused()),
        ];
        let error = failed(&server_errors).into_query_error();
        let text = error.to_string();
        assert_eq!(error.kind(), ErrorKind::Unavailable);
        assert!(text.contains("had no leader for 30s"), "{text}");
        assert!(
            text.contains("h:1: has no leader; h:2: reports that h:9 is the leader"),
            "{text}"
        );
        assert!(text.contains("h:9: connection refused"), "{text}");
    }

    #[test]
    fn a_timeout_suggests_a_lost_quorum_but_a_wrong_port_does_not() {
        let suggests_quorum = |error| {
            let error = failed(&[("h:1", error), ("h:2", connection_refused())]).into_query_error();
            error.message().contains("arustio admin raft list")
        };
        assert!(suggests_quorum(ServerError::NoResponse("timeout".into())));
        assert!(suggests_quorum(ServerError::Undecided("timeout".into())));
        assert!(!suggests_quorum(ServerError::WrongPort("not gRPC".into())));
    }

    #[test]
    fn a_mutation_in_doubt_is_unknown_regardless_of_the_last_error() {
        let mut in_doubt = failed(&[("h:1", ServerError::NotLeader(None))]);
        in_doubt.in_doubt = true;
        let error = in_doubt.into_mutation_error("check its result");
        assert_eq!(error.kind(), ErrorKind::Unknown);
        assert!(
            error
                .to_string()
                .contains("check its result before retrying"),
            "{error}"
        );
        let not_in_doubt = failed(&[("h:1", ServerError::NotLeader(None))]);
        assert_eq!(
            not_in_doubt.into_mutation_error("check its result").kind(),
            ErrorKind::Unavailable
        );
    }

    #[test]
    fn only_the_last_error_of_each_server_is_kept() {
        let mut server_errors = ServerErrors::default();
        server_errors.record("h:1", connection_refused());
        server_errors.record("h:1", ServerError::NotLeader(None));
        assert_eq!(server_errors.list(), "h:1: has no leader");
    }
}
