//! Every check, the quickest first, each with the one line that repeats it alone.
//!
//! The first failure ends the run: what comes later takes longer and would mostly say the same. The last
//! line says in words whether all is well. A step whose subject does not exist yet says so and passes.

use std::path::PathBuf;
use std::thread;
use std::time::Instant;

use anyhow::{Context as _, Result};
use cargo_metadata::{Metadata, Package, TargetKind};

use crate::chaos::{self, Chaos};
use crate::programs::{self, Profile};
use crate::setup::{self, BuildEnv};
use crate::shell::{Cmd, find_program, human_time};
use crate::suite::Phase;
use crate::{busy, layers, package, suite, tidy, workspace};

/// What a step does: a command of this program, or commands of others.
enum Work {
    Own(fn() -> Result<()>),
    Commands(Vec<Cmd>),
    Phase(Phase),
    Tests { beside: Vec<Cmd> },
    Nothing(&'static str),
}

struct Step {
    name: &'static str,
    /// What to type to repeat it, where it is a command of this program.
    own: &'static str,
    work: Work,
}

impl Step {
    fn own(name: &'static str, own: &'static str, work: fn() -> Result<()>) -> Self {
        Self {
            name,
            own,
            work: Work::Own(work),
        }
    }

    fn commands(name: &'static str, commands: Vec<Cmd>) -> Self {
        Self {
            name,
            own: "",
            work: Work::Commands(commands),
        }
    }

    fn phase(name: &'static str, phase: Phase) -> Self {
        Self {
            name,
            own: "",
            work: Work::Phase(phase),
        }
    }

    fn tests(name: &'static str, beside: Vec<Cmd>) -> Self {
        Self {
            name,
            own: "",
            work: Work::Tests { beside },
        }
    }

    fn nothing(name: &'static str, why: &'static str) -> Self {
        Self {
            name,
            own: "",
            work: Work::Nothing(why),
        }
    }

    fn run(self, env: &BuildEnv) -> Result<()> {
        match self.work {
            Work::Own(work) => {
                println!("$ {}", self.own);
                work()
            }
            Work::Commands(commands) => commands.into_iter().try_for_each(|command| {
                println!("$ {command}");
                command.quiet_env(env).run()
            }),
            Work::Phase(phase) => phase.run(None, env),
            Work::Tests { beside } => tests(&beside, env),
            Work::Nothing(why) => {
                println!("{why}");
                Ok(())
            }
        }
    }
}

pub(crate) fn run() -> Result<()> {
    let start = Instant::now();
    let env = setup::ready()?;
    let steps = steps(&workspace::members()?)?;
    let count = steps.len();
    let mut done = Vec::new();
    for (index, step) in steps.into_iter().enumerate() {
        let (name, step_start) = (step.name, Instant::now());
        let skipped = matches!(step.work, Work::Nothing(_));
        println!("\nci {}/{count}: {name}", index + 1);
        let result = step.run(&env);
        let time = human_time(step_start.elapsed());
        if let Err(error) = result {
            println!(
                "\nci: FAILED in step {}/{count}, {name}, after {time}",
                index + 1
            );
            return Err(error).with_context(|| format!("ci step {name}"));
        }
        let outcome = if skipped {
            "skipped".to_owned()
        } else {
            format!("passed in {time}")
        };
        println!("ci {}/{count}: {name} {outcome}", index + 1);
        done.push((name, outcome));
    }
    println!();
    for (name, outcome) in done {
        println!("{name:<10} {outcome}");
    }
    println!(
        "ci: all {count} steps passed in {}",
        human_time(start.elapsed())
    );
    Ok(())
}

fn steps(metadata: &Metadata) -> Result<Vec<Step>> {
    let clippy =
        Cmd::cargo("clippy --workspace --all-targets --all-features --").args(["-D", "warnings"]);
    let compiled = alone(metadata).into_iter().chain(package::docs(metadata));
    Ok(vec![
        Step::commands("format", vec![Cmd::cargo("fmt --all --check")]),
        Step::own("tidy", "cargo xtask tidy", tidy::run),
        Step::own("layers", "cargo xtask layers", layers::run),
        Step::own("package", "cargo xtask package", package::run),
        deny(),
        Step::commands("clippy", vec![clippy]),
        Step::tests("tests", compiled.collect()),
        Step::phase("doc tests", suite::doc_tests()),
        Step::own("busy", "cargo xtask busy", busy::run),
        examples(metadata),
        benches(metadata),
        Step::own("sim, chaos", "cargo xtask chaos", sim_and_chaos),
        demo()?,
        e2e(),
    ])
}

/// Tests mostly wait, and cargo lets go of its folder while they run: what is only compiled, to see that
/// it can be, goes beside them. The model of the whole file system takes more steps than for a person.
fn tests(beside: &[Cmd], env: &BuildEnv) -> Result<()> {
    let steps = ("ARUSTIO_MODEL_STEPS".to_owned(), "10000".into());
    // The deepest tree that the 1,024 bytes of an S3 key allow.
    let depth = ("TREE_DEPTH".to_owned(), "510".into());
    let env = &[env.as_slice(), &[steps, depth]].concat();
    let phases = suite::phases();
    phases.iter().try_for_each(|phase| phase.build(env))?;
    thread::scope(|scope| {
        let compiled = scope.spawn(|| {
            beside.iter().try_for_each(|command| {
                println!("$ {command}");
                command.clone().arg("--quiet").quiet_env(env).run()
            })
        });
        let tested = phases.iter().try_for_each(|phase| phase.test(None, env));
        let compiled = compiled.join();
        tested.and_then(|()| compiled.unwrap_or_else(|panic| std::panic::resume_unwind(panic)))
    })
}

/// The bans are in the table of layers as well; this adds licences and sources where the tool is.
fn deny() -> Step {
    match find_program("cargo-deny") {
        Some(_) => Step::commands(
            "deny",
            vec![Cmd::cargo(
                "deny --all-features check bans licenses sources",
            )],
        ),
        None => Step::nothing(
            "deny",
            "cargo-deny is not installed; the bans were checked by `cargo xtask layers`",
        ),
    }
}

/// Every library builds without what only its neighbours switch on, and without the packages that its
/// default features bring.
fn alone(metadata: &Metadata) -> Vec<Cmd> {
    let mut libraries: Vec<_> = metadata
        .packages
        .iter()
        .filter(|package| is_library(package))
        .collect();
    libraries.sort_by(|a, b| a.name.cmp(&b.name));
    let mut commands = Vec::new();
    for package in libraries {
        let check = Cmd::cargo("check --package").arg(package.name.as_str());
        commands.push(check.clone());
        if brings_packages(package) {
            commands.push(check.arg("--no-default-features"));
        }
    }
    commands
}

fn brings_packages(package: &Package) -> bool {
    let mut names = vec!["default"];
    while let Some(feature) = names.pop() {
        let enabled = package.features.get(feature).into_iter().flatten();
        for one in enabled {
            if one.starts_with("dep:") {
                return true;
            }
            names.push(one);
        }
    }
    false
}

fn is_library(package: &Package) -> bool {
    let beside =
        ["arustio-testkit", "arustio-benches", "arustio-examples"].contains(&package.name.as_str());
    !beside && !workspace::targets(package, TargetKind::Lib).is_empty()
}

/// Built by the tests already, now run: an example that only compiles teaches nothing. Started without
/// cargo, which would compile every crate again for the features that one package alone asks for.
fn examples(metadata: &Metadata) -> Step {
    let Some(package) = workspace::find(metadata, "arustio-examples") else {
        return Step::nothing("examples", "there is no package arustio-examples yet");
    };
    let built = programs::folder(metadata, Profile::Dev);
    let run = |kind: TargetKind, folder: PathBuf| {
        let targets = workspace::targets(package, kind).into_iter();
        targets.map(move |target| Cmd::new(folder.join(&target.name)))
    };
    let examples = run(TargetKind::Example, built.join("examples"));
    let programs: Vec<Cmd> = examples.chain(run(TargetKind::Bin, built)).collect();
    match programs.is_empty() {
        true => Step::nothing(
            "examples",
            "the package arustio-examples has no programs yet",
        ),
        false => {
            let build = [suite::programs()].into_iter();
            Step::commands("examples", build.chain(programs).collect())
        }
    }
}

/// Every benchmark runs once, to show that it still runs; it measures nothing here. All in one command:
/// a package alone has other features, and everything would be compiled again.
fn benches(metadata: &Metadata) -> Step {
    let mut names: Vec<&str> = metadata
        .packages
        .iter()
        .flat_map(|package| workspace::targets(package, TargetKind::Bench))
        .map(|bench| bench.name.as_str())
        .collect();
    names.sort_unstable();
    if names.is_empty() {
        return Step::nothing("benches", "there are no benchmarks yet");
    }
    let command = names
        .into_iter()
        .fold(Cmd::cargo("test --workspace"), |command, name| {
            command.arg("--bench").arg(name)
        });
    Step::commands("benches", vec![command])
}

/// Runs the simulation and two minutes of chaos concurrently. Chaos mostly waits, and the simulation
/// only computes and does not depend on real time.
fn sim_and_chaos() -> Result<()> {
    let sim = || {
        let command = Cmd::cargo("xtask sim --seeds 300 --seed 1");
        println!("$ {command}");
        command.run()
    };
    if let Some(reason) = chaos::unsupported() {
        println!("chaos: skipped, because {reason}");
        return sim();
    }
    // Build first: the simulation's optimized build uses the same directory.
    let chaos = Chaos::default().prepare()?;
    thread::scope(|scope| {
        let simulated = scope.spawn(sim);
        let survived = chaos.run();
        let simulated = simulated.join();
        survived.and_then(|()| simulated.unwrap_or_else(|panic| std::panic::resume_unwind(panic)))
    })
}

/// With what the tests have built: here it has to work, not to be quick.
fn demo() -> Result<Step> {
    Ok(match programs::demo_exists()? {
        true => Step::commands("demo", vec![Cmd::cargo("xtask demo --small --profile dev")]),
        false => Step::nothing(
            "demo",
            "the package arustio-testkit has no program arustio-demo yet",
        ),
    })
}

/// The same, and the small tree: the rows of docs/reliability.md are measured with release builds.
fn e2e() -> Step {
    Step::commands("e2e", vec![Cmd::cargo("xtask e2e --small --profile dev")])
}
