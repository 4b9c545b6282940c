//! Explores one scenario of the model, and prints the shortest trace of each violation.

#![forbid(unsafe_code)]
#![expect(
    clippy::print_stdout,
    clippy::print_stderr,
    reason = "this is a command-line tool"
)]

use std::fmt::Debug;
use std::process::ExitCode;

use arustio_model::{ModelConfig, ModelRule, Scenario, SearchEnd, StoreProfile, explore};

fn main() -> ExitCode {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    let config = match parse(&arguments) {
        Ok(config) => config,
        Err(message) => {
            eprintln!("error: {message}\n");
            print_usage();
            return ExitCode::from(2);
        }
    };
    let exploration = explore(&config, SearchEnd::AllStates);
    print!("{exploration}");
    if exploration.violations.is_empty() {
        ExitCode::SUCCESS
    } else {
        ExitCode::FAILURE
    }
}

fn parse(arguments: &[String]) -> Result<ModelConfig, String> {
    let [scenario, store, rules @ ..] = arguments else {
        return Err("a scenario and a store are required".to_owned());
    };
    let scenario = find("scenario", &all_scenarios(), scenario)?;
    let store = find("store", StoreProfile::ALL, store)?;
    let rules = rules.iter().map(|rule| find("rule", ModelRule::ALL, rule));
    let rules = rules.collect::<Result<Vec<_>, _>>()?;
    Ok(ModelConfig::new(scenario, store).without(&rules))
}

/// Returns the variant among `choices` that is called `name`, ignoring case.
fn find<T: Copy + Debug>(kind: &str, choices: &[T], name: &str) -> Result<T, String> {
    let found = choices
        .iter()
        .find(|choice| format!("{choice:?}").eq_ignore_ascii_case(name));
    found
        .copied()
        .ok_or_else(|| format!("there is no {kind} `{name}`"))
}

fn all_scenarios() -> Vec<Scenario> {
    [Scenario::STANDARD, Scenario::LARGE].concat()
}

fn print_usage() {
    eprintln!("Usage: arustio-model SCENARIO STORE [RULE_TO_DISABLE]...\n");
    eprintln!("Scenarios: {:?}", all_scenarios());
    eprintln!("Stores: {:?}", StoreProfile::ALL);
    eprintln!("Rules:");
    for rule in ModelRule::ALL {
        eprintln!("  {:28}{}", format!("{rule:?}"), rule.description());
    }
}
