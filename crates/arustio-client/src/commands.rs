//! Proposing until the answer is final.
//!
//! A command that would have to guess is answered *needs sync* (L3): the client looks
//! at the under file system, merges, and repeats with the proof. One whose keys are owed
//! something is answered *pending* (P2): the client finishes or awaits that, and repeats.
//! Users see neither. Both loops are bounded: one proof by how often the same thing is
//! asked for, waiting by time.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;

use arustio_types::meta::command::{PendingOn, Proof};
use arustio_types::meta::{Command, Outcome};
use arustio_types::{ErrorKind, FsPath, LogIndex, SessionId};

use crate::effects::EffectRunner;
use crate::effects::pending::PendingWait;
use crate::error::{FsError, Result};
use crate::metadata::session::Sessions;
use crate::ufs_sync::UfsSync;
use crate::ufs_sync::tree::Depth;

/// Proposes commands, and proves or finishes what they ask for.
#[derive(Debug)]
pub(crate) struct CommandRunner {
    pub(crate) sessions: Sessions,
    pub(crate) ufs_sync: Arc<UfsSync>,
    pub(crate) effects: Arc<EffectRunner>,
}

/// The final answer to a command.
#[derive(Debug)]
pub(crate) struct Executed {
    pub(crate) outcome: Outcome,
    /// It holds whatever was made.
    pub(crate) session: SessionId,
    /// A directory that was looked at for it has keys that cannot be paths (U3).
    pub(crate) saw_unusable: bool,
}

impl CommandRunner {
    /// Proposes what `make` makes of the proofs so far, until the answer is final.
    pub(crate) async fn execute(
        &self,
        depth: Depth,
        make: impl Fn(Vec<Proof>) -> Command + Send + Sync,
    ) -> Result<Executed> {
        self.execute_unless(|_| false, depth, make).await
    }

    /// The same; but where something is owed that is not to be waited for, that is the answer.
    pub(crate) async fn execute_unless(
        &self,
        is_final: impl Fn(&PendingOn) -> bool + Send + Sync,
        depth: Depth,
        make: impl Fn(Vec<Proof>) -> Command + Send + Sync,
    ) -> Result<Executed> {
        let mut saw_unusable = false;
        let mut proofs = Proofs::default();
        let mut waiting = PendingWait::new();
        loop {
            let command = make(proofs.list());
            let guards = command.guards().to_vec();
            let unguarded = |error: FsError| error.unguarded(&guards);
            let rename = match &command {
                Command::Rename { from, to, .. } => Some((from.clone(), to.clone())),
                _ => None,
            };
            let (outcome, session) = self.sessions.propose(command).await?;
            match outcome {
                Outcome::NeedsSync { dir, name } => {
                    proofs.demanded(&dir, name.as_deref(), self.ufs_sync.config.max_rounds)?;
                    match name {
                        Some(name) => {
                            let proof = self.ufs_sync.prove_name(&dir, &name).await;
                            proofs.extend(proof.map_err(unguarded)?);
                        }
                        None => {
                            let loaded = self.ufs_sync.prove_dir(&dir, depth).await;
                            let loaded = loaded.map_err(unguarded)?;
                            // The state machine checks the keys of small trees only (N4).
                            if let Some((from, to)) = rename.filter(|(from, _)| *from == dir)
                                && let Some((mount, len)) = loaded.longest_key
                            {
                                let len =
                                    (len + to.as_str().len()).saturating_sub(from.as_str().len());
                                let mounted = self.ufs_sync.mounts.mounted(mount).await?;
                                let checked = mounted.entry.spec.check_key_len(&to, len);
                                checked.map_err(FsError::from_rejection)?;
                            }
                            saw_unusable |= loaded.summary.unusable > 0;
                            proofs.extend(loaded.proof);
                        }
                    }
                }
                Outcome::Pending(on) if !is_final(&on) => waiting.step(&self.effects, &on).await?,
                Outcome::Rejected(refusal) => return Err(FsError::from_rejection(refusal)),
                outcome => {
                    return Ok(Executed {
                        outcome,
                        session,
                        saw_unusable,
                    });
                }
            }
        }
    }
}

/// Proofs by path, and how often each was asked for.
#[derive(Debug, Default)]
struct Proofs {
    proven: BTreeMap<FsPath, LogIndex>,
    demands: HashMap<(FsPath, Option<String>), usize>,
}

impl Proofs {
    fn list(&self) -> Vec<Proof> {
        let proof = |(path, seen): (&FsPath, &LogIndex)| Proof {
            path: path.clone(),
            seen: *seen,
        };
        self.proven.iter().map(proof).collect()
    }

    fn add(&mut self, proof: Proof) {
        self.proven.insert(proof.path, proof.seen);
    }

    fn extend(&mut self, proofs: impl IntoIterator<Item = Proof>) {
        for proof in proofs {
            self.add(proof);
        }
    }

    fn demanded(&mut self, dir: &FsPath, name: Option<&str>, most: usize) -> Result<()> {
        let demand = (dir.clone(), name.map(str::to_owned));
        let count = self.demands.entry(demand).or_default();
        *count += 1;
        if *count > most {
            return Err(FsError::on(
                ErrorKind::Conflict,
                dir,
                format!(
                    "the directory changed {most} times while its objects were looked at; \
                     repeat the command when its other writers are done"
                ),
            ));
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn l3_a_proof_that_never_suffices_ends_in_a_conflict() {
        let dir = FsPath::new("/data").unwrap();
        let mut proofs = Proofs::default();
        for _ in 0..3 {
            proofs.demanded(&dir, Some("a"), 3).unwrap();
            proofs.demanded(&dir, Some("b"), 3).unwrap();
        }
        let error = proofs.demanded(&dir, Some("a"), 3).unwrap_err();
        assert_eq!(error.kind(), ErrorKind::Conflict);
    }

    #[test]
    fn l3_the_latest_look_at_a_name_is_its_proof() {
        let path = FsPath::new("/data/a").unwrap();
        let mut proofs = Proofs::default();
        for seen in [3, 7] {
            proofs.add(Proof {
                path: path.clone(),
                seen: LogIndex::new(seen),
            });
        }
        assert_eq!(proofs.list()[0].seen, LogIndex::new(7));
    }
}
