//! Runs the short scripts with which tests prepare and inspect files, on a simulated mount.
//!
//! It knows `;`, `&&`, single quotes, `>`, `>>` and a few commands, and panics on anything else.

use std::io::{self, Write as _};
use std::path::{Path, PathBuf};

use rustix::fs::OFlags;

use crate::fs::{self, File};

/// Runs `script` in `dir` until a command fails, and returns the output.
pub(crate) fn run(dir: &Path, script: &str) -> io::Result<String> {
    let is_simple = !script.contains(['|', '$', '*', '{', '(', '<', '!', '"']);
    assert!(is_simple, "this script needs a real shell: {script}");
    let mut dir = dir.to_owned();
    let mut printed = String::new();
    for line in script.replace("&&", ";").split([';', '\n']) {
        let parts = line.split('\'').zip([false, true].into_iter().cycle());
        let words = parts.flat_map(|(part, is_quoted)| match is_quoted {
            true => vec![part],
            false => part.split_whitespace().collect(),
        });
        match words.collect::<Vec<_>>()[..] {
            [] => {}
            ["cd", path] => dir.push(path),
            [ref command @ .., ">", "/dev/null"] => drop(execute(&dir, command)?),
            [ref command @ .., redirection @ (">" | ">>"), path] => {
                let mode = [OFlags::TRUNC, OFlags::APPEND][redirection.len() - 1];
                let mut file = fs::open(dir.join(path), OFlags::WRONLY | OFlags::CREATE | mode)?;
                file.write_all(execute(&dir, command)?.as_bytes())?;
            }
            ref command => printed += &execute(&dir, command)?,
        }
    }
    Ok(printed)
}

fn execute(dir: &Path, words: &[&str]) -> io::Result<String> {
    let (flags, operands): (Vec<_>, Vec<_>) = words[1..].iter().partition(|it| it.starts_with('-'));
    let operands: Vec<&str> = operands;
    let paths: Vec<_> = operands.iter().map(|it| dir.join(it)).collect();
    let each = |call: fn(PathBuf) -> io::Result<()>| paths.iter().cloned().try_for_each(call);
    let is_directory = |path| fs::symlink_metadata(path).is_ok_and(|it| it.is_dir());
    match (words[0], &flags[..], &paths[..]) {
        (":", [], []) => {}
        ("echo", [], _) => return Ok(operands.join(" ") + "\n"),
        ("printf", [], [_]) => return Ok(operands[0].replace("\\n", "\n")),
        ("cat", [], _) => return paths.iter().map(fs::read_to_string).collect(),
        ("ls", [], []) => return list(dir),
        ("ls", [], [path]) => return list(path),
        ("mkdir", [], _) => each(fs::create_dir)?,
        ("mkdir", ["-p"], _) => each(fs::create_dir_all)?,
        ("touch", [], _) => each(|it| fs::close(fs::open(it, OFlags::WRONLY | OFlags::CREATE)?))?,
        ("sync", [], _) => each(|it| File::open(it)?.sync_all())?,
        ("rm", [], _) => each(fs::remove_file)?,
        ("rm", ["-r"], _) => each(fs::remove_dir_all)?,
        ("ln", ["-s"], [_, link]) => fs::symlink(operands[0], link)?,
        ("mv", [], [from, to]) if is_directory(to) => {
            fs::rename(from, to.join(from.file_name().unwrap()))?;
        }
        ("mv", [] | ["-T"], [from, to]) => fs::rename(from, to)?,
        _ => panic!("this command needs a real shell: {words:?}"),
    }
    Ok(String::new())
}

fn list(dir: &Path) -> io::Result<String> {
    Ok(fs::names(dir)?.into_iter().map(|it| it + "\n").collect())
}
