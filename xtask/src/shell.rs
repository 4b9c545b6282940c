//! Helpers to run child processes, display their command lines and report their failures.
//!
//! Commands that run on the user's behalf are printed first, in a form that can be pasted into a
//! shell. No shell is involved in running them, so quoting is only for display.

use std::ffi::{OsStr, OsString};
use std::fmt;
use std::fs::File;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitCode, Stdio};
use std::time::Duration;

use anyhow::{Context as _, Result, bail};

/// The conventional exit code of a check that was skipped.
const EXIT_CODE_SKIPPED: u8 = 77;

/// Environment variables to set for build commands.
pub(crate) type BuildEnv = Vec<(String, OsString)>;

/// A program with its arguments and additional environment variables.
#[derive(Debug, Clone)]
pub(crate) struct Cmd {
    program: OsString,
    args: Vec<OsString>,
    shown_env: Vec<(String, String)>,
    quiet_env: Vec<(String, OsString)>,
    log: Option<PathBuf>,
    current_dir: Option<PathBuf>,
}

impl Cmd {
    pub(crate) fn new(program: impl AsRef<OsStr>) -> Self {
        Self {
            program: program.as_ref().to_owned(),
            args: Vec::new(),
            shown_env: Vec::new(),
            quiet_env: Vec::new(),
            log: None,
            current_dir: None,
        }
    }

    /// Creates a cargo command from whitespace-separated arguments: `Cmd::cargo("fmt --all
    /// --check")`.
    pub(crate) fn cargo(words: &str) -> Self {
        Self::new("cargo").words(words)
    }

    /// Creates a command that runs this program again. Unlike `cargo xtask`, it does not wait for
    /// other builds.
    pub(crate) fn xtask(words: &str) -> Result<Self> {
        let program = std::env::current_exe().context("cannot find the xtask binary")?;
        // xtask finds the workspace with this variable, which other commands must not inherit.
        let name = "CARGO_MANIFEST_DIR";
        let env = [(name.to_owned(), std::env::var_os(name).unwrap_or_default())];
        Ok(Self::new(program).words(words).quiet_env(&env))
    }

    pub(crate) fn words(mut self, words: &str) -> Self {
        self.args
            .extend(words.split_whitespace().map(OsString::from));
        self
    }

    pub(crate) fn arg(mut self, arg: impl AsRef<OsStr>) -> Self {
        self.args.push(arg.as_ref().to_owned());
        self
    }

    pub(crate) fn args<I: IntoIterator<Item = S>, S: AsRef<OsStr>>(mut self, args: I) -> Self {
        self.args
            .extend(args.into_iter().map(|arg| arg.as_ref().to_owned()));
        self
    }

    /// Sets an environment variable that affects the command's behavior. It is displayed before the
    /// command.
    pub(crate) fn env(mut self, name: &str, value: &str) -> Self {
        self.shown_env.push((name.to_owned(), value.to_owned()));
        self
    }

    /// Sets environment variables that are not displayed, such as those that only affect speed.
    pub(crate) fn quiet_env(mut self, vars: &[(String, OsString)]) -> Self {
        self.quiet_env.extend_from_slice(vars);
        self
    }

    /// Redirects the command's standard output and standard error to `file`.
    pub(crate) fn log_to(mut self, file: &Path) -> Self {
        self.log = Some(file.to_owned());
        self
    }

    /// Runs the command in the directory `dir`.
    pub(crate) fn current_dir(mut self, dir: &Path) -> Self {
        self.current_dir = Some(dir.to_owned());
        self
    }

    fn command(&self) -> Command {
        let mut command = Command::new(&self.program);
        for (name, _) in std::env::vars_os().filter(|(name, _)| is_cargo_package_var(name)) {
            command.env_remove(name);
        }
        command
            .args(&self.args)
            .envs(self.shown_env.iter().map(|(name, value)| (name, value)))
            .envs(self.quiet_env.iter().map(|(name, value)| (name, value)));
        if let Some(dir) = &self.current_dir {
            command.current_dir(dir);
        }
        command
    }

    /// Runs the command with inherited output. Fails with an error that includes the command line
    /// unless it exits successfully. If it reports that it was skipped, so does the error.
    pub(crate) fn run(&self) -> Result<()> {
        let mut command = self.command();
        if let Some(log) = &self.log {
            let log =
                File::create(log).with_context(|| format!("cannot create {}", log.display()))?;
            command.stdin(Stdio::null());
            command.stdout(log.try_clone()?).stderr(log);
        }
        let status = command
            .status()
            .with_context(|| format!("cannot start `{self}`"))?;
        if status.success() {
            return Ok(());
        }
        if status.code() == Some(EXIT_CODE_SKIPPED.into()) {
            return Err(Exit::unsupported(format!("`{self}` cannot run on this machine")).into());
        }
        bail!("`{self}` failed ({status})")
    }

    /// Prints the command line on stderr, and then calls [`Self::run`].
    pub(crate) fn print_and_run(&self) -> Result<()> {
        eprintln!("$ {self}");
        self.run()
    }

    /// Prints the command line, and starts the command with its standard output piped.
    pub(crate) fn print_and_spawn(&self) -> Result<Child> {
        eprintln!("$ {self}");
        let child = self.command().stdout(Stdio::piped()).spawn();
        child.with_context(|| format!("cannot start `{self}`"))
    }

    /// Runs the command and returns its standard output. Standard error is inherited.
    pub(crate) fn read(&self) -> Result<String> {
        let output = self
            .command()
            .stderr(Stdio::inherit())
            .output()
            .with_context(|| format!("cannot start `{self}`"))?;
        if !output.status.success() {
            bail!("`{self}` failed ({})", output.status)
        }
        String::from_utf8(output.stdout).with_context(|| format!("`{self}` did not print UTF-8"))
    }

    /// Prints the command line, and replaces this process with the command, which then receives
    /// signals and determines the exit code. Returns only on failure.
    #[cfg(unix)]
    pub(crate) fn exec(&self) -> Result<()> {
        use std::os::unix::process::CommandExt as _;
        eprintln!("$ {self}");
        let error = self.command().exec();
        Err(error).with_context(|| format!("cannot start `{self}`"))
    }

    #[cfg(not(unix))]
    pub(crate) fn exec(&self) -> Result<()> {
        self.print_and_run()
    }
}

/// Formats the command as it would be typed in a shell.
impl fmt::Display for Cmd {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if let Some(dir) = &self.current_dir {
            write!(f, "cd {} && ", quoted(&dir.to_string_lossy()))?;
        }
        for (name, value) in &self.shown_env {
            write!(f, "{name}={} ", quoted(value))?;
        }
        write!(f, "{}", quoted(&self.program.to_string_lossy()))?;
        for arg in &self.args {
            write!(f, " {}", quoted(&arg.to_string_lossy()))?;
        }
        Ok(())
    }
}

/// Returns whether `name` is one of the `CARGO_PKG_*` or `CARGO_MANIFEST_*` environment variables
/// that cargo sets when it runs xtask.
///
/// Child processes must not inherit these variables, because some build scripts rerun when they
/// change. For example, `ring` and all its dependents would be rebuilt after every switch between
/// `cargo build` and `cargo xtask`, or between checkouts.
fn is_cargo_package_var(name: &OsStr) -> bool {
    let name = name.to_string_lossy();
    name.starts_with("CARGO_PKG_") || name.starts_with("CARGO_MANIFEST_")
}

fn quoted(word: &str) -> String {
    let plain = |c: char| c.is_ascii_alphanumeric() || "-_./=:,@%+".contains(c);
    if !word.is_empty() && word.chars().all(plain) {
        return word.to_owned();
    }
    format!("'{}'", word.replace('\'', r"'\''"))
}

/// An error that makes the process exit with a specific code.
#[derive(Debug)]
pub(crate) struct Exit {
    code: u8,
    message: String,
}

impl Exit {
    /// Creates an error with exit code 2, for a problem that the user has to resolve, usually by
    /// running a suggested command.
    pub(crate) fn needs_user(message: impl Into<String>) -> Self {
        Self {
            code: 2,
            message: message.into(),
        }
    }

    /// Creates an error for a check that this machine cannot run. Its exit code is
    /// [`EXIT_CODE_SKIPPED`].
    pub(crate) fn unsupported(message: impl Into<String>) -> Self {
        Self {
            code: EXIT_CODE_SKIPPED,
            message: message.into(),
        }
    }

    /// Returns whether `error` was created by [`Self::unsupported`].
    pub(crate) fn is_unsupported(error: &anyhow::Error) -> bool {
        let exit = error.downcast_ref::<Self>();
        exit.is_some_and(|exit| exit.code == EXIT_CODE_SKIPPED)
    }

    pub(crate) fn code(&self) -> ExitCode {
        ExitCode::from(self.code)
    }
}

impl fmt::Display for Exit {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.message)
    }
}

impl std::error::Error for Exit {}

/// Returns the command that installs `packages` from conda-forge into its next argument.
pub(crate) fn conda_create(packages: &str) -> Result<Cmd> {
    let micromamba = find_program("micromamba").ok_or_else(|| {
        Exit::unsupported(format!(
            "this command needs `{packages}` from conda-forge; install micromamba and retry"
        ))
    })?;
    let create = Cmd::new(micromamba)
        .words("create --yes --quiet --override-channels --channel conda-forge");
    Ok(create.words(packages).arg("--prefix"))
}

pub(crate) fn is_root() -> bool {
    Cmd::new("id")
        .arg("-u")
        .read()
        .is_ok_and(|id| id.trim() == "0")
}

/// Returns whether the variable `CI` is set and not empty.
pub(crate) fn is_ci() -> bool {
    std::env::var_os("CI").is_some_and(|value| !value.is_empty())
}

/// Returns the path of the executable `name` on the `PATH`, if there is one.
pub(crate) fn find_program(name: &str) -> Option<PathBuf> {
    std::env::split_paths(&std::env::var_os("PATH")?)
        .map(|dir| dir.join(name))
        .find(|file| is_program(file))
}

#[cfg(unix)]
fn is_program(file: &Path) -> bool {
    use std::os::unix::fs::PermissionsExt as _;
    file.metadata()
        .is_ok_and(|meta| meta.is_file() && meta.permissions().mode() & 0o111 != 0)
}

#[cfg(not(unix))]
fn is_program(file: &Path) -> bool {
    file.is_file()
}

pub(crate) fn plural(count: usize, noun: &str) -> String {
    format!("{count} {noun}{}", if count == 1 { "" } else { "s" })
}

/// Formats a duration, for example as `950 ms`, `8.3 s` or `17 min 5 s`.
pub(crate) fn human_time(time: Duration) -> String {
    match time.as_secs() {
        0 => format!("{} ms", time.as_millis()),
        1..60 => format!("{:.1} s", time.as_secs_f64()),
        seconds => format!("{} min {} s", seconds / 60, seconds % 60),
    }
}

/// Formats a size in bytes, for example as `0 B`, `12.0 KiB` or `3.4 GiB`.
pub(crate) fn human_size(bytes: u64) -> String {
    const UNITS: [&str; 4] = ["KiB", "MiB", "GiB", "TiB"];
    if bytes < 1024 {
        return format!("{bytes} B");
    }
    let mut size = bytes as f64 / 1024.0;
    let mut unit = UNITS[0];
    for next in &UNITS[1..] {
        if size < 1024.0 {
            break;
        }
        size /= 1024.0;
        unit = next;
    }
    format!("{size:.1} {unit}")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_command_is_displayed_with_shell_quoting() {
        let cmd = Cmd::cargo("doc --no-deps")
            .env("RUSTDOCFLAGS", "-D warnings")
            .arg("it's");
        assert_eq!(
            cmd.to_string(),
            r"RUSTDOCFLAGS='-D warnings' cargo doc --no-deps 'it'\''s'"
        );
    }

    #[test]
    fn a_command_does_not_inherit_cargo_package_variables() {
        assert!(std::env::var_os("CARGO_MANIFEST_DIR").is_some());
        let printed = Cmd::new("env").read().unwrap();
        let described = printed
            .lines()
            .find(|line| line.starts_with("CARGO_MANIFEST_") || line.starts_with("CARGO_PKG_"));
        assert_eq!(described, None);
    }

    #[test]
    fn times_and_sizes_are_readable() {
        let time = |millis| human_time(Duration::from_millis(millis));
        assert_eq!(
            [time(950), time(8_340), time(1_025_000)],
            ["950 ms", "8.3 s", "17 min 5 s"]
        );
        assert_eq!(human_size(1023), "1023 B");
        assert_eq!(human_size(12 * 1024), "12.0 KiB");
        assert_eq!(human_size(3_650_722_201), "3.4 GiB");
    }

    #[test]
    fn the_error_of_a_failed_command_includes_its_command_line() {
        let error = Cmd::new("false")
            .run()
            .expect_err("`false` never succeeds")
            .to_string();
        assert!(error.starts_with("`false` failed"), "{error}");
    }
}
