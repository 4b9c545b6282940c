//! Renews each team's credentials before they expire, and checks which requests are accepted.

use std::time::{Duration, Instant};

use anyhow::{Result, bail, ensure};

use super::analytics::duckdb;
use super::deployment::{ANALYSTS, Deployment, Login, TRAINERS, Team};
use super::journal::{Criterion, Journal};

/// How long before its expiry a token is replaced.
const RENEWAL_LEAD_TIME: Duration = Duration::from_secs(75);
/// Leaves time to check an expired token before the next renewal.
const MIN_LIFETIME: Duration = Duration::from_secs(180);
const EXPIRY_MARGIN: Duration = Duration::from_secs(2);

/// Returns the lifetime of tokens in a run of `minutes`.
pub(super) fn lifetime(minutes: u32) -> Duration {
    MIN_LIFETIME.max(Duration::from_secs(u64::from(minutes) * 60 / 10))
}

pub(super) async fn run(deployment: &Deployment, journal: &Journal) {
    tokio::join!(
        maintain(deployment, journal, TRAINERS, ANALYSTS),
        maintain(deployment, journal, ANALYSTS, TRAINERS),
    );
}

async fn maintain(deployment: &Deployment, journal: &Journal, team: Team, other: Team) {
    let pause_until = |time: Instant| journal.pause(time.saturating_duration_since(Instant::now()));
    let check = |subject: &str, result| {
        let subject = format!("{}: {subject}", team.user);
        journal.check(Criterion::Access, &subject, result);
    };
    loop {
        let old = deployment.login(team);
        if !pause_until(old.expiry - RENEWAL_LEAD_TIME).await {
            return;
        }
        check("the renewal", deployment.renew(team).await);
        let [token, key] = list(deployment, &old, team).await;
        check("the old token before its expiry", token);
        check("the old S3 key before its expiry", key);
        let [token, key] = list(deployment, &old, other).await;
        check("the other team's files", rejected(token, "NotFound"));
        check("the other team's bucket", rejected(key, "HTTP 404"));
        if !pause_until(old.expiry.max(Instant::now()) + EXPIRY_MARGIN).await {
            return;
        }
        journal.log(&format!("a token of {} has expired", team.user));
        let [token, key] = list(deployment, &old, team).await;
        check("the expired token", rejected(token, "Unauthenticated"));
        check("the expired S3 key", rejected(key, "HTTP 403"));
    }
}

/// Lists the pinned directory of `owner` with the token and with the S3 key of `login`.
async fn list(deployment: &Deployment, login: &Login, owner: Team) -> [Result<()>; 2] {
    let command = format!("fs ls {}", owner.pinned);
    let with_token = deployment.cli_as(&login.token, &command).await;
    let query = format!("FROM glob('s3:/{}/*')", owner.pinned);
    let with_key = duckdb(deployment, login, &query).await;
    [with_token.map(drop), with_key.map(drop)]
}

/// Fails unless `result` is an error that contains `reason`.
fn rejected(result: Result<()>, reason: &str) -> Result<()> {
    let Err(error) = result else {
        bail!("the request was accepted");
    };
    let error = format!("{error:#}");
    ensure!(error.contains(reason), "expected {reason}, but got {error}");
    Ok(())
}

#[cfg(test)]
mod tests {
    use anyhow::anyhow;

    use super::*;

    #[test]
    fn only_the_expected_error_counts_as_a_rejection() {
        rejected(Err(anyhow!("error[Unauthenticated]")), "Unauthenticated").unwrap();
        assert!(rejected(Err(anyhow!("error[Unavailable]")), "Unauthenticated").is_err());
        assert!(rejected(Ok(()), "Unauthenticated").is_err());
    }
}
