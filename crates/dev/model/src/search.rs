//! A breadth-first search of all reachable states, which finds the shortest counterexamples.
//!
//! To save memory, the search stores a visited state only as a 64-bit fingerprint. It would skip a
//! state whose fingerprint collides, which happens in about one of 400,000 searches of ten million
//! states.

use std::collections::{BTreeMap, HashSet, VecDeque};
use std::fmt;
use std::hash::{Hash, Hasher};

use xxhash_rust::xxh3::xxh3_64;

use crate::actors::{client, environment, recovery};
use crate::config::ModelConfig;
use crate::ids::ClientId;
use crate::invariants;
use crate::normalize::normalize;
use crate::state::State;
use crate::successors::Successors;
use crate::violation::ModelViolation;

/// The number of states after which a search stops. It limits the memory to about 1 GiB.
const MAX_STATES: usize = 24_000_000;

/// When a search stops.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum SearchEnd {
    /// After it has visited every state. It does not continue from a state with a violation, so one
    /// violation can hide others.
    AllStates,
    /// At the first violation.
    FirstViolation,
}

/// The result of a search.
#[derive(Debug, Default)]
pub struct Exploration {
    /// The number of distinct states.
    pub states: usize,
    /// The number of steps, including those to a state that was already visited.
    pub steps: u64,
    /// Whether the search visited every state.
    pub is_complete: bool,
    /// The violations that the search found.
    pub violations: BTreeMap<ModelViolation, Counterexample>,
    /// The shortest trace, if any, in which a DELETE removes an object that an external writer
    /// created after the HEAD. This race is unavoidable in a store that ignores the condition.
    pub delete_race: Option<Vec<String>>,
}

/// The evidence for a violation.
#[derive(Debug)]
pub struct Counterexample {
    /// The number of states with the violation.
    pub states: usize,
    /// The shortest sequence of steps to such a state. It can end before the damage, if recovery or
    /// a sync from its last state causes that.
    pub trace: Vec<String>,
}

/// Searches the states of `config`, and checks the invariants in each.
pub fn explore(config: &ModelConfig, end: SearchEnd) -> Exploration {
    let mut search = Search::new(config, end);
    let is_complete = search.run();
    Exploration {
        states: search.origins.len(),
        is_complete,
        ..search.result
    }
}

/// The step by which the search first reached a state.
#[derive(Clone, Copy, Default)]
struct Origin {
    /// The number of the previous state.
    parent: u32,
    /// The position of the step among the successors of that state.
    choice: u8,
}

struct Search<'a> {
    config: &'a ModelConfig,
    end: SearchEnd,
    fingerprints: HashSet<u64>,
    encoder: Encoder,
    /// The origin of each visited state, by its number. The initial state has the number 0.
    origins: Vec<Origin>,
    /// The states whose successors have not been visited, with their numbers.
    queue: VecDeque<(State, u32)>,
    result: Exploration,
}

impl<'a> Search<'a> {
    fn new(config: &'a ModelConfig, end: SearchEnd) -> Self {
        let initial = initial_state(config);
        let mut encoder = Encoder::default();
        Self {
            config,
            end,
            fingerprints: HashSet::from([encoder.fingerprint(&initial)]),
            encoder,
            origins: vec![Origin::default()],
            queue: VecDeque::from([(initial, 0)]),
            result: Exploration::default(),
        }
    }

    /// Visits states until the search ends. Returns whether it visited all of them.
    fn run(&mut self) -> bool {
        let mut successors = Successors::default();
        while let Some((state, parent)) = self.queue.pop_front() {
            successors.states.clear();
            add_successors(&state, self.config, &mut successors);
            for (next, choice) in successors.states.iter().zip(0..) {
                self.visit(next, Origin { parent, choice });
                if self.end == SearchEnd::FirstViolation && !self.result.violations.is_empty() {
                    return false;
                }
            }
            if self.origins.len() > MAX_STATES {
                return false;
            }
        }
        true
    }

    fn visit(&mut self, state: &State, origin: Origin) {
        self.result.steps += 1;
        if !self.fingerprints.insert(self.encoder.fingerprint(state)) {
            return;
        }
        let number = self.origins.len() as u32;
        self.origins.push(origin);
        let trace = || replay(self.config, &self.origins, number);
        if state.history.has_delete_race || state.history.has_delayed_delete_race {
            self.result.delete_race.get_or_insert_with(trace);
        }
        match invariants::check(state, self.config) {
            Ok(()) => self.queue.push_back((*state, number)),
            Err(violation) => {
                let first = || Counterexample {
                    states: 0,
                    trace: trace(),
                };
                self.result
                    .violations
                    .entry(violation)
                    .or_insert_with(first)
                    .states += 1;
            }
        }
    }
}

fn initial_state(config: &ModelConfig) -> State {
    let mut state = State::initial(config);
    normalize(&mut state);
    state
}

fn add_successors(state: &State, config: &ModelConfig, out: &mut Successors) {
    for id in ClientId::ALL {
        client::steps(state, config, id, out);
    }
    recovery::steps(state, config, out);
    environment::steps(state, config, out);
    out.states.iter_mut().for_each(normalize);
}

/// Returns the descriptions of the steps that lead to the state `number`.
fn replay(config: &ModelConfig, origins: &[Origin], mut number: u32) -> Vec<String> {
    let mut choices = Vec::new();
    while number != 0 {
        let origin = origins[number as usize];
        choices.push(usize::from(origin.choice));
        number = origin.parent;
    }
    let mut state = initial_state(config);
    let mut trace = Vec::new();
    for choice in choices.into_iter().rev() {
        let mut successors = Successors {
            states: Vec::new(),
            descriptions: Some(Vec::new()),
        };
        add_successors(&state, config, &mut successors);
        state = successors.states[choice];
        trace.extend(successors.descriptions.into_iter().flatten().nth(choice));
    }
    trace
}

/// Collects the fields of a state and hashes them together, which is much faster than hashing each.
#[derive(Default)]
struct Encoder {
    bytes: Vec<u8>,
}

impl Encoder {
    fn fingerprint(&mut self, state: &State) -> u64 {
        self.bytes.clear();
        state.hash(self);
        self.finish()
    }
}

impl Hasher for Encoder {
    fn write(&mut self, bytes: &[u8]) {
        self.bytes.extend_from_slice(bytes);
    }

    /// Writes an array's length or an enum's discriminant, which always fits in one byte.
    fn write_usize(&mut self, value: usize) {
        self.bytes.push(value as u8);
    }

    fn finish(&self) -> u64 {
        xxh3_64(&self.bytes)
    }
}

impl fmt::Display for Exploration {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let extent = if self.is_complete {
            "complete"
        } else {
            "incomplete"
        };
        writeln!(f, "{} states, {} steps, {extent}", self.states, self.steps)?;
        for (violation, counterexample) in &self.violations {
            writeln!(
                f,
                "violation in {} states: {violation}",
                counterexample.states
            )?;
            write_trace(f, &counterexample.trace)?;
        }
        if let Some(trace) = &self.delete_race {
            writeln!(f, "permitted race between HEAD and DELETE:")?;
            write_trace(f, trace)?;
        }
        Ok(())
    }
}

fn write_trace(f: &mut fmt::Formatter<'_>, trace: &[String]) -> fmt::Result {
    trace.iter().try_for_each(|step| writeln!(f, "    {step}"))
}
