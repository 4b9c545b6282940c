//! Names by patterns: `*` stands for any text within a name, `?` for one character of it, `**` for any
//! text, slashes included.

use arustio_types::{ErrorKind, FsPath};
use futures::TryStreamExt as _;
use glob::{MatchOptions, Pattern};

use super::place::ancestors;
use crate::error::{FsError, Result};
use crate::fs::{FileSystem, ListOptions, StatOptions};

const OPTIONS: MatchOptions = MatchOptions {
    case_sensitive: true,
    require_literal_separator: true,
    require_literal_leading_dot: false,
};

/// Selects the entries of a mirror by their paths relative to its top directory.
///
/// A pattern with a leading slash matches the whole path, and any other matches its last components.
/// `*`, `?`, `**`, `[ab]` and `{one,other}` are special. An exclude pattern matches files and
/// directories, or only directories if it has a trailing slash, and covers everything under a
/// directory that it matches. An include pattern matches files, or everything under a directory if it
/// has a trailing slash.
///
/// If there are include patterns, a file must match one. That overrides the exclude patterns that
/// match the file itself, but not those that match only a directory above it.
#[derive(Debug, Clone, Default)]
pub struct Filter {
    include: Vec<Pattern>,
    exclude: Vec<ExcludePattern>,
}

#[derive(Debug, Clone)]
struct ExcludePattern {
    pattern: Pattern,
    only_directories: bool,
}

impl ExcludePattern {
    fn matches_file(&self, path: &str) -> bool {
        !self.only_directories && self.pattern.matches_with(path, OPTIONS)
    }

    /// Returns whether it matches a directory above `path`.
    fn matches_ancestor(&self, path: &str) -> bool {
        ancestors(path).any(|dir| self.pattern.matches_with(dir, OPTIONS))
    }
}

impl Filter {
    /// Reads patterns.
    pub fn new(include: &[String], exclude: &[String]) -> Result<Self> {
        include
            .iter()
            .chain(exclude)
            .try_for_each(|typed| check_syntax(typed))?;
        let mut filter = Self::default();
        for typed in include {
            for pattern in alternatives(typed) {
                filter.include.push(compile(&of_path(&pattern), typed)?);
            }
        }
        for typed in exclude {
            for pattern in alternatives(typed) {
                // A single slash is the top directory, and covers everything.
                let directory = pattern.strip_suffix('/').filter(|dir| !dir.is_empty());
                filter.exclude.push(ExcludePattern {
                    pattern: compile(&of_path(directory.unwrap_or(&pattern)), typed)?,
                    only_directories: directory.is_some(),
                });
            }
        }
        Ok(filter)
    }

    /// Whether nothing is left out.
    pub fn takes_all(&self) -> bool {
        self.include.is_empty() && self.exclude.is_empty()
    }

    /// Whether a file takes part.
    pub fn takes(&self, path: &str) -> bool {
        let mut exclude = self.exclude.iter();
        if self.include.is_empty() {
            return !exclude.any(|one| one.matches_file(path) || one.matches_ancestor(path));
        }
        self.include
            .iter()
            .any(|one| one.matches_with(path, OPTIONS))
            && !exclude.any(|one| one.matches_ancestor(path) && !one.matches_file(path))
    }

    /// Returns whether an exclude pattern matches the directory `path` or one above it.
    pub(super) fn excludes_directory(&self, path: &str) -> bool {
        let mut exclude = self.exclude.iter();
        exclude.any(|one| one.pattern.matches_with(path, OPTIONS) || one.matches_ancestor(path))
    }

    /// Returns whether the directory `path` is copied even if no file under it is selected. The top
    /// directory has an empty path.
    pub(super) fn takes_directory(&self, path: &str) -> bool {
        self.include.is_empty() && (path.is_empty() || !self.excludes_directory(path))
    }

    /// Returns whether no file under the directory `path` can be selected, so a walk may skip it.
    pub(super) fn prunes(&self, path: &str) -> bool {
        self.include.is_empty() && self.excludes_directory(path)
    }
}

/// Rejects patterns that mean something else in a shell or in rsync, and so would protect the wrong files.
fn check_syntax(typed: &str) -> Result<()> {
    // A brace in a character class is literal, as in `[{]`.
    let unquoted = typed.replace("[{]", "").replace("[}]", "");
    let has_nested_braces = unquoted
        .split('}')
        .any(|part| part.matches('{').count() > 1);
    let mut groups = unquoted.split('{').skip(1);
    let is_list = |group: &str| {
        group
            .split_once('}')
            .is_some_and(|(list, _)| list.contains(','))
    };
    let has_odd_component =
        typed.contains("//") || typed.split('/').any(|name| name == "." || name == "..");
    let reason = if typed.is_empty() {
        "it is empty"
    } else if has_nested_braces {
        "nested braces are not supported; list the alternatives in one pair"
    } else if !groups.all(is_list) {
        "braces must enclose alternatives, as in {one,other}; write [{] for a literal brace"
    } else if typed.replace("[\\]", "").contains('\\') {
        "a backslash does not escape; put the character in brackets, as in [*]"
    } else if has_odd_component {
        "it has a `.`, `..` or empty component; start with / to match from the top directory"
    } else if typed.contains("[:") && typed.contains(":]") {
        "character classes are not supported; use a range such as [a-z]"
    } else if typed.contains("[^") {
        "write [!ab] instead of [^ab]"
    } else {
        return Ok(());
    };
    let message = format!("invalid pattern {typed:?}: {reason}");
    Err(FsError::new(ErrorKind::InvalidArgument, message))
}

/// `a{b,c}d` is `abd` and `acd`.
fn alternatives(pattern: &str) -> Vec<String> {
    let is_literal = |at: &usize| pattern[..*at].ends_with('[') && pattern[*at..].starts_with("{]");
    let mut braces = pattern.match_indices('{').map(|(at, _)| at);
    let parts = braces.find(|at| !is_literal(at)).and_then(|at| {
        let (inside, after) = pattern[at + 1..].split_once('}')?;
        Some((&pattern[..at], inside, after))
    });
    let Some((before, inside, after)) = parts else {
        return vec![pattern.to_owned()];
    };
    let rests = alternatives(after);
    let one = |choice: &str| {
        let whole = rests.iter().map(|rest| format!("{before}{choice}{rest}"));
        whole.collect::<Vec<_>>()
    };
    inside.split(',').flat_map(one).collect()
}

fn of_path(pattern: &str) -> String {
    let below = if pattern.ends_with('/') { "**" } else { "" };
    match pattern.strip_prefix('/') {
        Some(anchored) => format!("{anchored}{below}"),
        None => format!("**/{pattern}{below}"),
    }
}

fn compile(pattern: &str, typed: &str) -> Result<Pattern> {
    Pattern::new(pattern).map_err(|error| {
        let message = format!("cannot read the pattern {typed:?}: {}", error.msg);
        FsError::new(ErrorKind::InvalidArgument, message)
    })
}

/// A pattern for names, of which only stars and question marks are special.
#[derive(Debug, Clone)]
pub struct NamePattern(Pattern);

impl NamePattern {
    /// Reads it.
    pub fn new(typed: &str) -> Result<Self> {
        compile(&only_stars(typed), typed).map(Self)
    }

    /// Whether a name, or a relative path, matches.
    pub fn matches(&self, name: &str) -> bool {
        self.0.matches_with(name, OPTIONS)
    }
}

/// The same for a library that has more special characters, and no escapes.
fn only_stars(pattern: &str) -> String {
    let mut plain = String::with_capacity(pattern.len());
    let mut characters = pattern.chars();
    while let Some(character) = characters.next() {
        match character {
            '*' | '?' => plain.push(character),
            '\\' => {
                let escaped = characters.next().unwrap_or('\\');
                plain.push_str(&Pattern::escape(&escaped.to_string()));
            }
            character => plain.push_str(&Pattern::escape(&character.to_string())),
        }
    }
    plain
}

fn has_pattern(text: &str) -> bool {
    let mut escaped = false;
    text.chars().any(|character| {
        let special = !escaped && matches!(character, '*' | '?');
        escaped = !escaped && character == '\\';
        special
    })
}

fn without_escapes(text: &str) -> String {
    let mut characters = text.chars();
    let mut plain = String::with_capacity(text.len());
    while let Some(character) = characters.next() {
        match character {
            '\\' => plain.extend(characters.next().or(Some('\\'))),
            character => plain.push(character),
        }
    }
    plain
}

/// The names that a path with patterns means, in order. A name that exists literally is meant alone, and
/// `\*` is a star. With a slash at its end it means directories only.
pub async fn expand(fs: &dyn FileSystem, typed: &str) -> Result<Vec<FsPath>> {
    let only_directories = typed.ends_with('/');
    let literal = FsPath::new(typed)?;
    if !only_directories && !typed.contains(['*', '?']) {
        return Ok(vec![literal]);
    }
    match fs.stat(&literal, StatOptions::default()).await {
        Ok(found) if only_directories && !found.is_dir() => {
            let message = "it is a file, and a slash at its end means a directory";
            return Err(FsError::on(ErrorKind::NotADirectory, &literal, message));
        }
        Ok(_) => return Ok(vec![literal]),
        Err(error) if is_missing(&error) => {}
        Err(error) => return Err(error),
    }
    if !typed.contains(['*', '?']) {
        return Ok(vec![literal]);
    }
    if !has_pattern(typed) {
        return Ok(vec![FsPath::new(&without_escapes(typed))?]);
    }
    let names: Vec<&str> = typed.split('/').filter(|name| !name.is_empty()).collect();
    let mut found = vec![FsPath::root()];
    for (at, name) in names.iter().enumerate() {
        let last = at + 1 == names.len();
        if name.contains("**") {
            return below(fs, found, &names[at..], only_directories).await;
        }
        found = match has_pattern(name) {
            false => {
                let name = without_escapes(name);
                let joined = found
                    .iter()
                    .map(|dir| dir.join(&name).map_err(FsError::from));
                let joined = joined.collect::<Result<_>>()?;
                existing(fs, joined, last && only_directories).await?
            }
            true => matching(fs, &found, name, !last || only_directories).await?,
        };
    }
    some(found, typed)
}

fn some(found: Vec<FsPath>, typed: &str) -> Result<Vec<FsPath>> {
    if found.is_empty() {
        let error = FsError::new(ErrorKind::NotFound, "no name matches this pattern");
        return Err(error.at_text(typed));
    }
    Ok(found)
}

/// Nothing has this name; also where something above it is a file.
fn is_missing(error: &FsError) -> bool {
    matches!(error.kind(), ErrorKind::NotFound | ErrorKind::NotADirectory)
}

async fn existing(
    fs: &dyn FileSystem,
    paths: Vec<FsPath>,
    only_directories: bool,
) -> Result<Vec<FsPath>> {
    let mut found = Vec::new();
    for path in paths {
        match fs.stat(&path, StatOptions::default()).await {
            Ok(status) if only_directories && !status.is_dir() => {}
            Ok(_) => found.push(path),
            Err(error) if is_missing(&error) => {}
            Err(error) => return Err(error),
        }
    }
    Ok(found)
}

async fn matching(
    fs: &dyn FileSystem,
    directories: &[FsPath],
    pattern: &str,
    only_directories: bool,
) -> Result<Vec<FsPath>> {
    let pattern = NamePattern::new(pattern)?;
    let mut found = Vec::new();
    for directory in directories {
        let mut entries = fs.list(directory, ListOptions::default());
        while let Some(entry) = entries.try_next().await? {
            let name = entry.path.name().unwrap_or_default();
            // A file lists itself.
            let is_in = entry.path != *directory && (entry.is_dir() || !only_directories);
            if is_in && pattern.matches(name) {
                found.push(entry.path);
            }
        }
    }
    Ok(found)
}

/// From a name with `**` on, everything below is compared as a whole.
async fn below(
    fs: &dyn FileSystem,
    directories: Vec<FsPath>,
    names: &[&str],
    only_directories: bool,
) -> Result<Vec<FsPath>> {
    let pattern = names.join("/");
    let matcher = NamePattern::new(&pattern)?;
    let mut found = Vec::new();
    for directory in &directories {
        let options = ListOptions {
            recursive: true,
            ..ListOptions::default()
        };
        let mut entries = fs.list(directory, options);
        while let Some(entry) = entries.try_next().await? {
            let relative = entry.path.relative_to(directory).unwrap_or_default();
            if matcher.matches(relative) && (entry.is_dir() || !only_directories) {
                found.push(entry.path);
            }
        }
    }
    some(found, &pattern)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn filter(include: &[&str], exclude: &[&str]) -> Filter {
        let owned =
            |patterns: &[&str]| patterns.iter().map(|p| (*p).to_owned()).collect::<Vec<_>>();
        Filter::new(&owned(include), &owned(exclude)).unwrap()
    }

    #[test]
    fn filters_read_patterns_as_rclone_does() {
        let cases = [
            ("*.jpg", "a/b.jpg", true),
            ("/*.jpg", "a/b.jpg", false),
            ("/*.jpg", "b.jpg", true),
            ("dir/", "x/dir/a/b", true),
            ("dir/**", "dir/a/b", true),
            ("/dir/**", "x/dir/a", false),
            ("file?.{txt,md}", "d/file1.md", true),
            ("a[0-9]", "a7", true),
            ("a[0-9]", "ab", false),
        ];
        for (pattern, path, matches) in cases {
            assert_eq!(
                filter(&[pattern], &[]).takes(path),
                matches,
                "{pattern} {path}"
            );
            assert_eq!(
                filter(&[], &[pattern]).takes(path),
                !matches,
                "{pattern} {path}"
            );
        }
        let both = filter(&["keep.log"], &["*.log"]);
        assert!(both.takes("keep.log") && !both.takes("other.log") && !both.takes("other.txt"));
        assert!(Filter::new(&["a[".to_owned()], &[]).is_err());
    }

    #[test]
    fn t6_patterns_with_unsupported_syntax_are_rejected() {
        for pattern in [
            "",
            "{a,{b,keep}}",
            "[[:lower:]]eep",
            "[^f]*",
            r"a\[1\]",
            "./keep",
            "keep//",
            "log{1..3}",
            "{abc}",
            "{a,b",
        ] {
            assert!(
                Filter::new(&[], &[pattern.to_owned()]).is_err(),
                "{pattern}"
            );
        }
        assert!(!filter(&[], &["{a,b}{c,d}[!x]"]).takes("bcy"));
        assert!(!filter(&[], &[r"[{]a[}][\]{b,c}"]).takes(r"{a}\c"));
    }

    #[test]
    fn exclude_patterns_cover_directories() {
        for pattern in ["cache", "cache/", "/cache", "/cache/", "c*e", "{x,cache}"] {
            let filter = filter(&[], &[pattern]);
            assert!(!filter.takes("cache/d/f"), "{pattern}");
            assert!(filter.prunes("cache") && filter.prunes("cache/d"));
            assert!(filter.takes("cache2/f") && !filter.prunes("cache2"));
            assert_eq!(filter.takes("cache"), pattern.ends_with('/'));
            assert_eq!(filter.takes("a/cache/f"), pattern.starts_with('/'));
        }
        assert!(!filter(&["*.jpg"], &[]).takes("a/b.jpg/c"));
        assert!(filter(&["*.csv"], &["*"]).takes("d/a.csv"));
        let both = filter(&["*.csv"], &[".git"]);
        assert!(both.takes("d/a.csv") && !both.takes(".git/a.csv"));
    }

    #[test]
    fn on_a_command_line_only_stars_and_question_marks_are_special() {
        assert!(has_pattern("a*") && has_pattern("a\\\\*") && !has_pattern("a\\*b"));
        assert_eq!(without_escapes("a\\*b"), "a*b");
        let matches = |pattern, name| NamePattern::new(pattern).unwrap().matches(name);
        assert!(matches("a[1]{x,y}*", "a[1]{x,y}z"));
        assert!(!matches("a[1]", "a1"));
        assert!(matches("\\**", "*x") && !matches("\\**", "x*"));
        assert!(matches("gr?n", "grün"));
    }
}
