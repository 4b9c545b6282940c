//! Glob patterns for paths. `*` matches any text within a path component, `?` matches one character
//! of a component, and `**` matches any text including slashes.

use arustio_client::{FileSystem, Freshness, FsError, ListOptions, Result, StatOptions};
use arustio_client_core::error::is_not_found;
use arustio_types::{ErrorKind, FsPath};
use futures::TryStreamExt as _;
use glob::{MatchOptions, Pattern};

use crate::entry::ancestors;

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
/// If there are include patterns, a file is selected only if it matches one of them. An include
/// pattern overrides an exclude pattern that matches the file itself. It does not override an
/// exclude pattern that matches only an ancestor directory.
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

    /// Returns whether this exclude pattern matches a directory above `path`.
    fn matches_ancestor(&self, path: &str) -> bool {
        ancestors(path).any(|dir| self.pattern.matches_with(dir, OPTIONS))
    }
}

impl Filter {
    /// Compiles include and exclude patterns into a filter.
    ///
    /// # Errors
    /// Returns `InvalidArgument` if a pattern is malformed or uses unsupported syntax, such as
    /// nested braces or backslash escapes.
    pub fn new(include: &[String], exclude: &[String]) -> Result<Self> {
        include
            .iter()
            .chain(exclude)
            .try_for_each(|input| check_syntax(input))?;
        let mut filter = Self::default();
        for input in include {
            for pattern in alternatives(input) {
                filter
                    .include
                    .push(compile(&to_path_glob(&pattern), input)?);
            }
        }
        for input in exclude {
            for pattern in alternatives(input) {
                // A single slash is the top directory, and covers everything.
                let directory = pattern.strip_suffix('/').filter(|dir| !dir.is_empty());
                filter.exclude.push(ExcludePattern {
                    pattern: compile(&to_path_glob(directory.unwrap_or(&pattern)), input)?,
                    only_directories: directory.is_some(),
                });
            }
        }
        Ok(filter)
    }

    /// Returns whether the filter has no patterns, and so selects every entry.
    pub fn selects_all(&self) -> bool {
        self.include.is_empty() && self.exclude.is_empty()
    }

    /// Returns whether the filter selects the file at `path`, which is relative to the top
    /// directory.
    pub fn selects(&self, path: &str) -> bool {
        let mut exclude = self.exclude.iter();
        if self.include.is_empty() {
            return !exclude
                .any(|candidate| candidate.matches_file(path) || candidate.matches_ancestor(path));
        }
        self.include
            .iter()
            .any(|candidate| candidate.matches_with(path, OPTIONS))
            && !exclude
                .any(|candidate| candidate.matches_ancestor(path) && !candidate.matches_file(path))
    }

    /// Returns whether an exclude pattern matches the directory `path` or one above it.
    pub(crate) fn excludes_directory(&self, path: &str) -> bool {
        let mut exclude = self.exclude.iter();
        exclude.any(|candidate| {
            candidate.pattern.matches_with(path, OPTIONS) || candidate.matches_ancestor(path)
        })
    }

    /// Returns whether the directory `path` is copied even if no file under it is selected. The top
    /// directory has an empty path.
    pub(crate) fn selects_directory(&self, path: &str) -> bool {
        self.include.is_empty() && (path.is_empty() || !self.excludes_directory(path))
    }

    /// Returns whether no file under the directory `path` can be selected, so a walk may skip it.
    pub(crate) fn prunes(&self, path: &str) -> bool {
        self.include.is_empty() && self.excludes_directory(path)
    }
}

/// Rejects pattern syntax that has a different meaning in a shell or in rsync. Such a pattern would
/// match other files than the user expects, so a mirror could delete files that were meant to be
/// excluded.
fn check_syntax(input: &str) -> Result<()> {
    // A brace in a character class is literal, as in `[{]`.
    let unquoted = input.replace("[{]", "").replace("[}]", "");
    let has_nested_braces = unquoted
        .split('}')
        .any(|part| part.matches('{').count() > 1);
    let mut groups = unquoted.split('{').skip(1);
    let is_list = |group: &str| {
        group
            .split_once('}')
            .is_some_and(|(list, _)| list.contains(','))
    };
    let has_invalid_component =
        input.contains("//") || input.split('/').any(|name| name == "." || name == "..");
    let reason = if input.is_empty() {
        "it is empty"
    } else if has_nested_braces {
        "nested braces are not supported; list the alternatives in one pair"
    } else if !groups.all(is_list) {
        "braces must enclose alternatives, as in {one,other}; write [{] for a literal brace"
    } else if input.replace("[\\]", "").contains('\\') {
        "a backslash does not escape; put the character in brackets, as in [*]"
    } else if has_invalid_component {
        "it has a `.`, `..` or empty component; start with / to match from the top directory"
    } else if input.contains("[:") && input.contains(":]") {
        "character classes are not supported; use a range such as [a-z]"
    } else if input.contains("[^") {
        "write [!ab] instead of [^ab]"
    } else {
        return Ok(());
    };
    let message = format!("invalid pattern {input:?}: {reason}");
    Err(FsError::new(ErrorKind::InvalidArgument, message))
}

/// Expands the braces in a pattern: `a{b,c}d` becomes `abd` and `acd`.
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
    let expand_choice = |choice: &str| {
        let whole = rests.iter().map(|rest| format!("{before}{choice}{rest}"));
        whole.collect::<Vec<_>>()
    };
    inside.split(',').flat_map(expand_choice).collect()
}

fn to_path_glob(pattern: &str) -> String {
    let below = if pattern.ends_with('/') { "**" } else { "" };
    match pattern.strip_prefix('/') {
        Some(anchored) => format!("{anchored}{below}"),
        None => format!("**/{pattern}{below}"),
    }
}

fn compile(pattern: &str, input: &str) -> Result<Pattern> {
    Pattern::new(pattern).map_err(|error| {
        let message = format!("invalid pattern {input:?}: {}", error.msg);
        FsError::new(ErrorKind::InvalidArgument, message)
    })
}

/// A glob pattern in which only `*`, `**` and `?` are special. A backslash escapes the next
/// character.
#[derive(Debug, Clone)]
pub struct NamePattern(Pattern);

impl NamePattern {
    /// Compiles a pattern.
    ///
    /// # Errors
    /// Returns `InvalidArgument` if the pattern is malformed.
    pub fn new(input: &str) -> Result<Self> {
        compile(&escape_except_wildcards(input), input).map(Self)
    }

    /// Returns whether the pattern matches `name`, which may also be a relative path.
    pub fn matches(&self, name: &str) -> bool {
        self.0.matches_with(name, OPTIONS)
    }
}

/// Translates a pattern for the `glob` crate, which has more special characters and no backslash
/// escapes. Only unescaped `*` and `?` stay special.
fn escape_except_wildcards(pattern: &str) -> String {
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

/// Expands an absolute path that may contain `*`, `?` or `**` to the matching paths of the
/// namespace, in listing order.
///
/// If the path exists literally, it is the only result. `\*` is a literal star, and a trailing
/// slash matches only directories. A path without wildcards is returned even if it does not exist.
///
/// # Errors
/// Returns `NotFound` if nothing matches the pattern, `InvalidPath` if the path is malformed, and
/// `NotADirectory` if it has a trailing slash but is a file.
pub async fn expand(fs: &dyn FileSystem, input: &str) -> Result<Vec<FsPath>> {
    let only_directories = input.ends_with('/');
    let literal = FsPath::new(input)?;
    if !only_directories && !input.contains(['*', '?']) {
        return Ok(vec![literal]);
    }
    match fs
        .stat(&literal, StatOptions::new().freshness(Freshness::Strict))
        .await
    {
        Ok(status) if only_directories && !status.is_dir() => {
            let message = "it is a file, but the trailing slash requires a directory";
            return Err(FsError::on(ErrorKind::NotADirectory, &literal, message));
        }
        Ok(_) => return Ok(vec![literal]),
        Err(error) if is_not_found(&error) => {}
        Err(error) => return Err(error),
    }
    if !input.contains(['*', '?']) {
        return Ok(vec![literal]);
    }
    if !has_pattern(input) {
        return Ok(vec![FsPath::new(&without_escapes(input))?]);
    }
    let names: Vec<&str> = input.split('/').filter(|name| !name.is_empty()).collect();
    let mut matches = vec![FsPath::root()];
    for (at, name) in names.iter().enumerate() {
        let last = at + 1 == names.len();
        if name.contains("**") {
            return matching_recursively(fs, matches, &names[at..], only_directories).await;
        }
        matches = if has_pattern(name) {
            matching(fs, &matches, name, !last || only_directories).await?
        } else {
            let name = without_escapes(name);
            let joined = matches
                .iter()
                .map(|dir| dir.join(&name).map_err(FsError::from));
            let joined = joined.collect::<Result<_>>()?;
            existing(fs, joined, last && only_directories).await?
        };
    }
    require_matches(matches, input)
}

fn require_matches(matches: Vec<FsPath>, input: &str) -> Result<Vec<FsPath>> {
    if matches.is_empty() {
        let error = FsError::new(ErrorKind::NotFound, "no path matches this pattern");
        return Err(error.at_text(input));
    }
    Ok(matches)
}

async fn existing(
    fs: &dyn FileSystem,
    paths: Vec<FsPath>,
    only_directories: bool,
) -> Result<Vec<FsPath>> {
    let mut matches = Vec::new();
    for path in paths {
        let mut found = fs
            .stat(&path, StatOptions::new().freshness(Freshness::Strict))
            .await;
        if found.as_ref().is_err_and(is_not_found) {
            // A name that is only cached as missing would be omitted without an error.
            found = fs
                .stat(&path, StatOptions::new().freshness(Freshness::Refresh))
                .await;
        }
        match found {
            Ok(status) if only_directories && !status.is_dir() => {}
            Ok(_) => matches.push(path),
            Err(error) if is_not_found(&error) => {}
            Err(error) => return Err(error),
        }
    }
    Ok(matches)
}

async fn matching(
    fs: &dyn FileSystem,
    directories: &[FsPath],
    pattern: &str,
    only_directories: bool,
) -> Result<Vec<FsPath>> {
    let pattern = NamePattern::new(pattern)?;
    let mut matches = Vec::new();
    for directory in directories {
        let mut entries = fs.list(directory, ListOptions::new().freshness(Freshness::Strict));
        while let Some(entry) = entries.try_next().await? {
            let name = entry.path.name().unwrap_or_default();
            // Listing a file returns the file itself, which is not a child entry.
            let is_in = entry.path != *directory && (entry.is_dir() || !only_directories);
            if is_in && pattern.matches(name) {
                matches.push(entry.path);
            }
        }
    }
    Ok(matches)
}

/// Lists `directories` recursively and returns the entries whose relative path matches `names`.
/// `names` holds the remaining components of a glob pattern, starting with the first component that
/// contains `**`.
async fn matching_recursively(
    fs: &dyn FileSystem,
    directories: Vec<FsPath>,
    names: &[&str],
    only_directories: bool,
) -> Result<Vec<FsPath>> {
    let pattern = names.join("/");
    let matcher = NamePattern::new(&pattern)?;
    let mut matches = Vec::new();
    for directory in &directories {
        let options = ListOptions::new()
            .recursive(true)
            .freshness(Freshness::Strict);
        let mut entries = fs.list(directory, options);
        while let Some(entry) = entries.try_next().await? {
            let relative = entry.path.relative_to(directory).unwrap_or_default();
            if matcher.matches(relative) && (entry.is_dir() || !only_directories) {
                matches.push(entry.path);
            }
        }
    }
    require_matches(matches, &pattern)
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
    fn filter_patterns_match_like_rclone() {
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
                filter(&[pattern], &[]).selects(path),
                matches,
                "{pattern} {path}"
            );
            assert_eq!(
                filter(&[], &[pattern]).selects(path),
                !matches,
                "{pattern} {path}"
            );
        }
        let both = filter(&["keep.log"], &["*.log"]);
        assert!(
            both.selects("keep.log") && !both.selects("other.log") && !both.selects("other.txt")
        );
        assert!(Filter::new(&["a[".to_owned()], &[]).is_err());
    }

    #[test]
    fn patterns_with_unsupported_syntax_are_rejected() {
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
        assert!(!filter(&[], &["{a,b}{c,d}[!x]"]).selects("bcy"));
        assert!(!filter(&[], &[r"[{]a[}][\]{b,c}"]).selects(r"{a}\c"));
    }

    #[test]
    fn exclude_patterns_cover_directories() {
        for pattern in ["cache", "cache/", "/cache", "/cache/", "c*e", "{x,cache}"] {
            let filter = filter(&[], &[pattern]);
            assert!(!filter.selects("cache/d/f"), "{pattern}");
            assert!(filter.prunes("cache") && filter.prunes("cache/d"));
            assert!(filter.selects("cache2/f") && !filter.prunes("cache2"));
            assert_eq!(filter.selects("cache"), pattern.ends_with('/'));
            assert_eq!(filter.selects("a/cache/f"), pattern.starts_with('/'));
        }
        assert!(!filter(&["*.jpg"], &[]).selects("a/b.jpg/c"));
        assert!(filter(&["*.csv"], &["*"]).selects("d/a.csv"));
        let both = filter(&["*.csv"], &[".git"]);
        assert!(both.selects("d/a.csv") && !both.selects(".git/a.csv"));
    }

    #[test]
    fn command_line_patterns_support_only_stars_and_question_marks() {
        assert!(has_pattern("a*") && has_pattern("a\\\\*") && !has_pattern("a\\*b"));
        assert_eq!(without_escapes("a\\*b"), "a*b");
        let matches = |pattern, name| NamePattern::new(pattern).unwrap().matches(name);
        assert!(matches("a[1]{x,y}*", "a[1]{x,y}z"));
        assert!(!matches("a[1]", "a1"));
        assert!(matches("\\**", "*x") && !matches("\\**", "x*"));
        assert!(matches("gr?n", "grün"));
    }
}
