//! The keys that requests are signed with, as they are now.
//!
//! In this order: those of the mount, which may change while the store is open; those of
//! the process, from its environment or the files of the AWS command line, which somebody
//! may renew; and a service that lends them (web identity, container, instance).
//!
//! A service that does not answer is no missing credential: keys that it lent before are
//! used on as long as they may be good, and after that the request fails for the moment.

use std::sync::Arc;
use std::time::Duration;

use object_store::aws::{AwsCredential, AwsCredentialProvider};
use parking_lot::Mutex;
use tokio::time::Instant;

use super::fault::Fault;
use super::s3_settings::Keys;
use crate::provider::{Environment, OpenRequest};
use crate::secrets::Secrets;

/// Files of the command line are read again after this.
const READ_AGAIN: Duration = Duration::from_secs(30);
/// A service is asked five minutes before its keys end: so long they are used on without it.
const USED_ON: Duration = Duration::from_secs(5 * 60);
/// Between two questions to a service that did not answer, as long as there are keys.
const ASK_AGAIN: Duration = Duration::from_secs(10);

/// Finds the keys of one bucket.
#[derive(Debug)]
pub(super) struct Keyring {
    secrets: Secrets,
    /// Only those of the mount are used.
    for_others: bool,
    process: Process,
    /// Asked when nobody else has any.
    service: AwsCredentialProvider,
    /// Somebody has named that service.
    named: bool,
    lent: Mutex<Lent>,
}

/// Keys that a service has lent.
#[derive(Debug, Default)]
struct Lent {
    last: Option<Arc<AwsCredential>>,
    /// Since when, and when last, the service has not answered.
    silent: Option<(Instant, Instant)>,
}

impl Lent {
    /// Keys that do without the service, which did not answer just now.
    fn without_service(&self, now: Instant) -> Option<Arc<AwsCredential>> {
        let (_, last) = self.silent?;
        let keys = self.last.as_ref()?;
        (now < last + ASK_AGAIN && self.good(now)).then(|| Arc::clone(keys))
    }

    /// Whether the last keys may still be good.
    fn good(&self, now: Instant) -> bool {
        self.silent.is_none_or(|(since, _)| now < since + USED_ON)
    }

    fn came(&mut self, keys: &Arc<AwsCredential>) {
        self.last = Some(Arc::clone(keys));
        self.silent = None;
    }

    /// The service did not answer: the last keys, as long as they may be good.
    fn failed(&mut self, now: Instant) -> Option<Arc<AwsCredential>> {
        let since = self.silent.map_or(now, |(since, _)| since);
        self.silent = Some((since, now));
        self.last.clone().filter(|_| self.good(now))
    }
}

/// What the process has by itself.
#[derive(Debug)]
struct Process {
    environment: Environment,
    read: Mutex<Option<(Instant, Option<Keys>)>>,
}

impl Process {
    fn keys(&self) -> Option<Keys> {
        let mut read = self.read.lock();
        match &*read {
            Some((at, keys)) if at.elapsed() < READ_AGAIN => keys.clone(),
            _ => {
                let keys = Keys::of_process(&self.environment);
                *read = Some((Instant::now(), keys.clone()));
                keys
            }
        }
    }
}

impl Keyring {
    /// `service` lends keys where neither the mount nor the process has any.
    pub(super) fn new(request: &OpenRequest, service: AwsCredentialProvider, named: bool) -> Self {
        let given = || Secrets::fixed(request.options.secret.clone());
        Self {
            secrets: request.secrets.clone().unwrap_or_else(given),
            for_others: request.for_others,
            process: Process {
                environment: request.environment.clone(),
                read: Mutex::default(),
            },
            service,
            named,
            lent: Mutex::default(),
        }
    }

    /// The keys of now.
    pub(super) async fn keys(&self) -> Result<Arc<AwsCredential>, Fault> {
        let given = Keys::given(&self.secrets.now());
        let given = given.map_err(|error| Fault::NoCredentials(error.to_string()))?;
        if let Some(keys) = given {
            return Ok(Arc::new(keys.into()));
        }
        if self.for_others {
            return Err(none());
        }
        if let Some(keys) = self.process.keys() {
            return Ok(Arc::new(keys.into()));
        }
        if let Some(keys) = self.lent.lock().without_service(Instant::now()) {
            return Ok(keys);
        }
        let error = match self.service.get_credential().await {
            Ok(keys) => {
                self.lent.lock().came(&keys);
                return Ok(keys);
            }
            Err(error) => error,
        };
        let mut lent = self.lent.lock();
        if let Some(keys) = lent.failed(Instant::now()) {
            tracing::debug!(%error, "credentials could not be renewed and are used on");
            return Ok(keys);
        }
        // An instance without a role, or no instance at all, has no such service.
        let fault = Fault::of(&error);
        let there = self.named || lent.last.is_some() || matches!(fault, Fault::Refused(_));
        Err(match there {
            true => Fault::CredentialsAway(fault.words()),
            false => none(),
        })
    }
}

fn none() -> Fault {
    Fault::NoCredentials(
        "there are none: give -o access_key_id and -o secret_access_key, set AWS_ACCESS_KEY_ID \
         and AWS_SECRET_ACCESS_KEY, or use a profile"
            .to_owned(),
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    fn keys() -> Arc<AwsCredential> {
        Arc::new(AwsCredential {
            key_id: "AK".to_owned(),
            secret_key: "SK".to_owned(),
            token: None,
        })
    }

    #[test]
    fn keys_that_may_be_good_outlive_the_service_that_lent_them() {
        let start = Instant::now();
        let mut lent = Lent::default();
        assert!(lent.failed(start).is_none(), "there never were any");
        lent.came(&keys());
        assert!(lent.without_service(start).is_none(), "it is asked");
        assert!(lent.failed(start).is_some());
        assert!(lent.without_service(start + ASK_AGAIN / 2).is_some());
        assert!(lent.without_service(start + ASK_AGAIN).is_none(), "again");
        assert!(lent.failed(start + USED_ON / 2).is_some());
        assert!(lent.failed(start + USED_ON).is_none(), "they have ended");
        lent.came(&keys());
        assert!(lent.failed(start + USED_ON).is_some());
    }
}
